//! CPU time and resident memory of the servers and of the generator itself, sampled from `/proc`.

use anyhow::{Result, ensure};
use parking_lot::Mutex;

/// `USER_HZ`, the unit of the CPU times in `/proc/PID/stat`.
const TICKS_PER_SECOND: f64 = 100.0;

pub struct Processes {
    /// Each PID with its totals. A process that has exited keeps its last CPU time.
    processes: Mutex<Vec<(u32, Usage)>>,
}

#[derive(Clone, Default)]
pub struct Usage {
    pub name: String,
    pub cpu_seconds: f64,
    /// Peak resident memory sampled during the phase.
    pub resident_kib: u64,
}

impl Processes {
    /// Fails if one of `servers` is not running.
    pub fn new(servers: &[(String, u32)]) -> Result<Self> {
        let mut processes = Vec::new();
        for (name, pid) in
            servers.iter().cloned().chain([("generator".to_owned(), std::process::id())])
        {
            ensure!(read_sample(pid).is_some(), "--process {name}={pid}: no such process");
            processes.push((pid, Usage { name, ..Usage::default() }));
        }
        Ok(Self { processes: Mutex::new(processes) })
    }

    pub fn sample(&self) {
        for (pid, usage) in self.processes.lock().iter_mut() {
            if let Some(Sample { cpu_seconds, resident_kib }) = read_sample(*pid) {
                usage.cpu_seconds = cpu_seconds;
                usage.resident_kib = usage.resident_kib.max(resident_kib);
            }
        }
    }

    /// Starts a phase and returns the baseline usage to pass to [`Self::usage_since`].
    pub fn start_phase(&self) -> Vec<Usage> {
        self.processes.lock().iter_mut().for_each(|(_, usage)| usage.resident_kib = 0);
        self.sample();
        self.processes.lock().iter().map(|(_, usage)| usage.clone()).collect()
    }

    pub fn usage_since(&self, before: &[Usage]) -> Vec<Usage> {
        self.sample();
        let processes = self.processes.lock();
        processes
            .iter()
            .zip(before)
            .map(|((_, now), baseline)| Usage {
                cpu_seconds: now.cpu_seconds - baseline.cpu_seconds,
                ..now.clone()
            })
            .collect()
    }
}

struct Sample {
    cpu_seconds: f64,
    resident_kib: u64,
}

/// Returns `None` if the process has exited.
fn read_sample(pid: u32) -> Option<Sample> {
    let file = |name: &str| std::fs::read_to_string(format!("/proc/{pid}/{name}")).ok();
    let stat = file("stat")?;
    let status = file("status")?;
    // utime and stime. The command name before them may contain spaces.
    let ticks: f64 = stat
        .rsplit_once(')')?
        .1
        .split_whitespace()
        .skip(11)
        .take(2)
        .flat_map(str::parse::<f64>)
        .sum();
    let resident_kib = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?
        .split_whitespace()
        .next()?
        .parse()
        .ok()?;
    Some(Sample { cpu_seconds: ticks / TICKS_PER_SECOND, resident_kib })
}
