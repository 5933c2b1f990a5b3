//! Runs the host's programs, such as `systemctl` and `nft`, with a deadline.

use std::{
    process::{Output, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use kontiki_host::environment;

/// Longer than `systemctl stop` can take with the unit's `TimeoutStopSec`.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Returns the program's output, whatever its exit status.
pub(super) async fn output(program: &str, arguments: &[&str]) -> Result<Output> {
    let mut command = environment::async_command(program);
    command
        .args(arguments)
        .env("PATH", environment::search_path())
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let output = tokio::time::timeout(TIMEOUT, command.output()).await;
    output
        .with_context(|| format!("{program} {} did not finish", arguments.join(" ")))?
        .with_context(|| format!("run {program}"))
}

/// Returns the program's standard output. If the program fails, the error includes its standard
/// error.
pub(super) async fn run(program: &str, arguments: &[&str]) -> Result<String> {
    let output = output(program, arguments).await?;
    ensure!(
        output.status.success(),
        "{program} {}: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
