//! Executes one plugin with a deadline and bounded output, and turns a failure into a message.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    process::{ExitStatus, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, bail};
use nix::{
    sys::signal::{Signal, kill, killpg},
    unistd::Pid,
};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

const OUTPUT_BYTES_MAX: u64 = 1 << 20;
/// Maximum length of a plugin's error text in an event or a condition.
const MESSAGE_CHARACTERS_MAX: usize = 600;

/// Parameters shared by all plugin invocations in a chain.
pub struct Invocation<'a> {
    /// `CNI_COMMAND`.
    pub command: &'static str,
    pub bin_dirs: &'a [PathBuf],
    /// The other `CNI_*` variables.
    pub environment: Vec<(&'static str, String)>,
    /// Timeout of each plugin invocation.
    pub timeout: Duration,
}

/// Finds the first executable named `kind` in `bin_dirs`.
pub fn find(bin_dirs: &[PathBuf], kind: &str) -> Result<PathBuf> {
    let is_executable = |path: &PathBuf| {
        path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
    };
    let program = bin_dirs.iter().map(|directory| directory.join(kind)).find(is_executable);
    program.with_context(|| format!("failed to find plugin {kind:?} in path {bin_dirs:?}"))
}

impl Invocation<'_> {
    /// Runs the plugin and returns its standard output.
    pub async fn run(&self, kind: &str, input: &Value) -> Result<Vec<u8>> {
        let output = self.execute(kind, input).await;
        output.with_context(|| {
            format!("plugin type={kind:?} failed ({})", self.command.to_lowercase())
        })
    }

    async fn execute(&self, kind: &str, input: &Value) -> Result<Vec<u8>> {
        let program = find(self.bin_dirs, kind)?;
        let mut child = kontiki_host::environment::async_command(&program)
            .env("CNI_COMMAND", self.command)
            .env("CNI_PATH", std::env::join_paths(self.bin_dirs)?)
            .envs(self.environment.iter().cloned())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .spawn()
            .with_context(|| format!("start {}", program.display()))?;
        let mut group =
            ProcessGroup(child.id().and_then(|pid| i32::try_from(pid).ok()).map(Pid::from_raw));
        let stdin = child.stdin.take();
        let stdout = child.stdout.take();
        let stderr = child.stderr.take();
        let write = async {
            if let Some(mut stdin) = stdin {
                // A plugin may exit without reading its input.
                let _ = stdin.write_all(input.to_string().as_bytes()).await;
            }
        };
        let finish = async {
            let ((), stdout, stderr) = tokio::join!(write, read(stdout), read(stderr));
            // Reap the child last, so that its process group ID cannot be reused while `group` may
            // still signal it.
            anyhow::Ok((stdout?, stderr?, child.wait().await?))
        };
        let Ok(finished) = tokio::time::timeout(self.timeout, finish).await else {
            bail!("timed out after {:?}", self.timeout)
        };
        let (stdout, stderr, status) = finished?;
        group.0 = None;
        if status.success() { Ok(stdout) } else { bail!(failure_message(status, &stdout, &stderr)) }
    }
}

/// Kills a plugin and the plugins that it delegates to when dropped.
struct ProcessGroup(Option<Pid>);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // The processes may have exited already.
            let _ = killpg(group, Signal::SIGKILL);
        }
    }
}

/// Drains a stream and returns its first `OUTPUT_BYTES_MAX` bytes.
async fn read(stream: Option<impl AsyncRead + Unpin>) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(mut stream) = stream {
        (&mut stream).take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes).await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
    }
    Ok(bytes)
}

/// Formats a plugin failure from its CNI error result, falling back to the exit status and the raw
/// output.
fn failure_message(status: ExitStatus, stdout: &[u8], stderr: &[u8]) -> String {
    let error: Value = serde_json::from_slice(stdout).unwrap_or_default();
    let (summary, details) = match error["msg"].as_str() {
        Some(message) => {
            (message.to_owned(), error["details"].as_str().unwrap_or_default().to_owned())
        }
        None => (
            status.to_string(),
            String::from_utf8_lossy(&[stdout, stderr].concat()).trim().to_owned(),
        ),
    };
    let text = if details.is_empty() { summary } else { format!("{summary}; {details}") };
    text.replace(char::is_control, " ").chars().take(MESSAGE_CHARACTERS_MAX).collect()
}

/// Kills the plugins that a crashed kubelet left running for a sandbox. One of them could otherwise
/// complete its ADD after the DEL.
pub fn kill_orphans(container_id: &str) {
    let variable = format!("CNI_CONTAINERID={container_id}");
    for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Some(pid) = process.file_name().to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        let environment = fs::read(process.path().join("environ")).unwrap_or_default();
        if environment.split(|byte| *byte == 0).any(|entry| entry == variable.as_bytes()) {
            // The process may have exited since it was listed.
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn a_failure_is_described_by_the_error_result_or_the_output() {
        let status = ExitStatus::from_raw(1 << 8);
        assert_eq!(
            failure_message(
                status,
                br#"{"code": 7, "msg": "invalid", "details": "no subnet"}"#,
                b"log"
            ),
            "invalid; no subnet"
        );
        assert_eq!(
            failure_message(status, b"", b"panic\nline 2\n"),
            "exit status: 1; panic line 2"
        );
        assert_eq!(failure_message(status, &[b'x'; 5000], b"").len(), MESSAGE_CHARACTERS_MAX);
    }
}
