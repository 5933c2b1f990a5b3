//! TCP socket options shared by accepted and outbound connections.

use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::TcpStream;

/// Idle time before the first keepalive probe. A peer that loses power never closes its
/// connections.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// Unacknowledged probes after which the connection is dropped.
const KEEPALIVE_PROBES: u32 = 9;

/// Disables Nagle's algorithm and enables keepalive. A failure is only logged, because the
/// connection works without them.
pub fn set_socket_options(stream: &TcpStream) {
    let set = || {
        stream.set_nodelay(true)?;
        sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
        sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
        sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)?;
        std::io::Result::Ok(sockopt::set_socket_keepalive(stream, true)?)
    };
    if let Err(error) = set() {
        tracing::debug!(%error, "cannot set TCP socket options; using the system defaults");
    }
}
