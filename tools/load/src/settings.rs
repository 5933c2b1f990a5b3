//! The environment variables that the benchmark scripts pass to the load generators.

use anyhow::{Context, Result, bail};

/// Microseconds in a clock tick of `/proc/PID/stat` (`USER_HZ` is 100).
const TICK_MICROS: u64 = 10_000;

/// Whether `LOAD_CLIENT` selects a stock client (tonic, reqwest). The default is the minimal client
/// of [`crate::http2`].
pub fn is_stock_client() -> Result<bool> {
    match std::env::var("LOAD_CLIENT").unwrap_or_default().as_str() {
        "stock" => Ok(true),
        "minimal" | "" => Ok(false),
        other => bail!("LOAD_CLIENT is {other:?}; expected stock or minimal"),
    }
}

/// A sample of the CPU time of the processes in `SERVER_PIDS` (space-separated), including the
/// children that they have reaped.
pub struct ServerCpu(Option<u64>);

impl ServerCpu {
    /// Fails if one of the processes is not running.
    pub fn sample() -> Result<Self> {
        let mut total = None;
        for pid in std::env::var("SERVER_PIDS").unwrap_or_default().split_whitespace() {
            let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))
                .with_context(|| format!("SERVER_PIDS: {pid}"))?;
            // utime, stime, cutime and cstime. The command name before them may contain spaces.
            let fields =
                stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(4);
            *total.get_or_insert(0) +=
                fields.flat_map(str::parse::<u64>).sum::<u64>() * TICK_MICROS;
        }
        Ok(Self(total))
    }

    /// Prints the CPU time since this sample, divided by `operations`. Prints nothing without
    /// `SERVER_PIDS`.
    pub fn print(&self, name: &str, operations: usize) -> Result<()> {
        if let Some((before, after)) = self.0.zip(Self::sample()?.0) {
            println!(
                "{name} server CPU: {:.1} µs each",
                after.saturating_sub(before) as f64 / operations.max(1) as f64
            );
        }
        Ok(())
    }
}
