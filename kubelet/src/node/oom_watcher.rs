//! System OOM watcher: reads new kernel log messages and produces an event message for each process killed because the whole
//! machine ran out of memory. A kill at a pod's own limit appears in the pod's status; these would otherwise go unreported.

use std::{
    fs::File,
    io::{self, ErrorKind, Read, Seek, SeekFrom},
    os::unix::fs::OpenOptionsExt,
    time::Duration,
};

use nix::libc::O_NONBLOCK;

/// Where the kernel gives its messages, one at a read.
const MESSAGES: &str = "/dev/kmsg";
/// How often they are looked at.
const PERIOD: Duration = Duration::from_secs(5);
/// Longest message.
const MESSAGE_BYTES_MAX: usize = 8192;

/// Tells of each, until the kernel's messages cannot be read any more, as on a machine whose kernel is somebody else's.
pub async fn watch(tell: impl Fn(&str)) -> io::Result<()> {
    let mut file = File::options().read(true).custom_flags(O_NONBLOCK).open(MESSAGES)?;
    file.seek(SeekFrom::End(0))?;
    let mut record = vec![0; MESSAGE_BYTES_MAX];
    loop {
        match file.read(&mut record) {
            // Some containers have an empty file there.
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(length) => {
                if let Some(message) = victim(record.get(..length).unwrap_or_default()) {
                    tell(&message);
                }
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => tokio::time::sleep(PERIOD).await,
            // Some were written over before they were read.
            Err(error) if [ErrorKind::BrokenPipe, ErrorKind::Interrupted].contains(&error.kind()) => {}
            Err(error) => return Err(error),
        }
    }
}

/// The event that a message is worth: it begins with numbers, and of a group's end it says so.
fn victim(record: &[u8]) -> Option<String> {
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
    fn only_the_machines_own_want_is_told_of() {
        let told = |message: &str| victim(format!("3,1042,77023301,-;{message}\n SUBSYSTEM=memory\n").as_bytes());
        let rest = "total-vm:4kB, anon-rss:4kB, UID:0 pgtables:4kB oom_score_adj:0";
        assert_eq!(
            told(&format!("Out of memory: Killed process 4242 (a (b)) {rest}")).as_deref(),
            Some("System OOM encountered, victim process: a (b), pid: 4242")
        );
        assert_eq!(told(&format!("Memory cgroup out of memory: Killed process 4242 (a) {rest}")), None);
        assert_eq!(told("eth0: link up"), None);
    }
}
