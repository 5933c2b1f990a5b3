//! Concurrency limits. Each service has its own share of the supervisor's file descriptors, so none
//! can starve another.

use rustix::process::{Resource, getrlimit};

/// Concurrency limit of each service.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Relayed TCP connections; two descriptors each.
    pub tcp_connections: usize,
    /// Relayed UDP flows; two descriptors each.
    pub udp_flows: usize,
    /// Limit for DNS queries over UDP and, separately, for DNS connections over TCP; up to four
    /// descriptors each.
    pub dns_queries: usize,
    /// Connections to the HTTP proxy; two descriptors each.
    pub proxy_connections: usize,
}

impl Limits {
    /// Limits that fit this process's `RLIMIT_NOFILE` and leave a quarter of it to the forwarder.
    pub fn from_open_file_limit() -> Self {
        let files = getrlimit(Resource::Nofile)
            .current
            .and_then(|files| usize::try_from(files).ok())
            .unwrap_or(usize::MAX);
        Self {
            tcp_connections: (files / 8).clamp(1, 8192),
            udp_flows: (files / 16).clamp(1, 4096),
            dns_queries: (files / 32).clamp(1, 1024),
            proxy_connections: (files / 16).clamp(1, 1024),
        }
    }
}
