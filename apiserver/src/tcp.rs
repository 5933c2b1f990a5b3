//! TCP socket options shared by accepted and outbound connections.

use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::TcpStream;

/// TCP keepalive: idle time before the first probe, interval between probes, and number of probes.
/// A peer that loses power never closes its connections.
const KEEPALIVE: (Duration, Duration, u32) = (Duration::from_secs(30), Duration::from_secs(15), 9);

/// Disables Nagle's algorithm and enables keepalive. A failure is only logged, because the
/// connection works without them.
pub fn prepare(stream: &TcpStream) {
    let (idle, interval, probes) = KEEPALIVE;
    let set = || {
        stream.set_nodelay(true)?;
        sockopt::set_tcp_keepidle(stream, idle)?;
        sockopt::set_tcp_keepintvl(stream, interval)?;
        sockopt::set_tcp_keepcnt(stream, probes)?;
        std::io::Result::Ok(sockopt::set_socket_keepalive(stream, true)?)
    };
    if let Err(error) = set() {
        tracing::debug!(%error, "cannot set TCP socket options; using the system defaults");
    }
}
