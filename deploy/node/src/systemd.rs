//! Readiness notification for systemd units of `Type=notify`, which the units of etcd and
//! kube-apiserver use. Without it systemd times out the start and kills the service.

use std::ffi::OsStr;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// Environment variable with the path of the notification socket.
const SOCKET: &str = "NOTIFY_SOCKET";
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// Reports that the service is ready, if systemd started it.
pub fn notify_ready() {
    if let Some(socket) = std::env::var_os(SOCKET).filter(|socket| !socket.is_empty())
        && let Err(error) = notify(&socket)
    {
        tracing::warn!(%error, ?socket, "failed to notify systemd for readiness");
    }
}

fn notify(socket: &OsStr) -> std::io::Result<()> {
    let address = match socket.as_bytes().split_first() {
        Some((b'@', name)) => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(socket)?,
    };
    let sender = UnixDatagram::unbound()?;
    sender.set_write_timeout(Some(SEND_TIMEOUT))?;
    sender.send_to_addr(b"READY=1", &address).map(drop)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn received(systemd: &UnixDatagram) -> String {
        systemd.set_read_timeout(Some(SEND_TIMEOUT)).unwrap();
        let mut bytes = [0; 64];
        let length = systemd.recv(&mut bytes).unwrap();
        String::from_utf8_lossy(&bytes[..length]).into_owned()
    }

    #[test]
    fn systemd_receives_the_notification() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let systemd = UnixDatagram::bind(&path).unwrap();
        notify(path.as_os_str()).unwrap();
        assert_eq!(received(&systemd), "READY=1");
        let name = format!("@{}", path.display());
        let systemd =
            UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name[1..]).unwrap()).unwrap();
        notify(OsStr::new(&name)).unwrap();
        assert_eq!(received(&systemd), "READY=1");
    }
}
