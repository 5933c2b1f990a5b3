//! System OOM watcher: reads new kernel log messages and produces an event message for each process
//! killed because the whole machine ran out of memory. Kills at a pod's own limit appear in the
//! pod's status, but system-wide kills would otherwise go unreported.

use std::{
    fs::File,
    io::{self, ErrorKind, Read, Seek, SeekFrom},
    os::unix::fs::OpenOptionsExt,
    time::Duration,
};

use nix::libc::O_NONBLOCK;

/// The kernel log device. Each read returns one record.
const KERNEL_LOG: &str = "/dev/kmsg";
/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum size of a record.
const MESSAGE_BYTES_MAX: usize = 8192;

/// Calls `on_oom_kill` for each system OOM kill. Returns only if the kernel log is unreadable, as
/// in a container.
pub async fn watch(on_oom_kill: impl Fn(&str)) -> io::Result<()> {
    let mut file = File::options().read(true).custom_flags(O_NONBLOCK).open(KERNEL_LOG)?;
    file.seek(SeekFrom::End(0))?;
    let mut record = vec![0; MESSAGE_BYTES_MAX];
    loop {
        match file.read(&mut record) {
            // In some containers the device is an empty file.
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(length) => {
                if let Some(message) = oom_event_message(record.get(..length).unwrap_or_default()) {
                    on_oom_kill(&message);
                }
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            // `EPIPE` means that records were overwritten before they were read.
            Err(error)
                if [ErrorKind::BrokenPipe, ErrorKind::Interrupted].contains(&error.kind()) => {}
            Err(error) => return Err(error),
        }
    }
}

/// The event message for a record (`metadata;message`) of a system OOM kill. Cgroup OOM kills have
/// a different prefix and are ignored.
fn oom_event_message(record: &[u8]) -> Option<String> {
    let record = String::from_utf8_lossy(record);
    let (_, message) = record.split_once(';')?;
    let (pid, rest) = message.strip_prefix("Out of memory: Killed process ")?.split_once(" (")?;
    let (name, _) = rest.split_once(") ")?;
    Some(format!("System OOM encountered, victim process: {name}, pid: {pid}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_system_oom_kills_are_reported() {
        let message_for = |message: &str| {
            oom_event_message(
                format!("3,1042,77023301,-;{message}\n SUBSYSTEM=memory\n").as_bytes(),
            )
        };
        let rest = "total-vm:4kB, anon-rss:4kB, UID:0 pgtables:4kB oom_score_adj:0";
        assert_eq!(
            message_for(&format!("Out of memory: Killed process 4242 (a (b)) {rest}")).as_deref(),
            Some("System OOM encountered, victim process: a (b), pid: 4242")
        );
        assert_eq!(
            message_for(&format!("Memory cgroup out of memory: Killed process 4242 (a) {rest}")),
            None
        );
        assert_eq!(message_for("eth0: link up"), None);
    }
}
