//! HTTP requests to a Service from a node's network namespace, with one connection each and no
//! retries.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

use anyhow::{Context, Result, ensure};

use super::{Clock, SharedLog};
use crate::{
    cluster::ClusterHandle,
    history::Request,
    node::{enter_network, init},
};

/// Timeout for each connect, read and write. Generous, to allow for a busy machine.
const IO_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: service\r\nConnection: close\r\n\r\n";

/// Threads that send requests until they are stopped.
pub struct Requests {
    /// The outcome of each request.
    pub record: SharedLog<Request>,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Requests {
    /// Creates a generator with no nodes. Add them with `add_node`.
    #[must_use]
    pub fn new() -> Self {
        Self { record: SharedLog::default(), stop: Arc::default(), threads: Vec::new() }
    }

    /// Sends a request to `service` from `node` every `interval`.
    pub fn add_node(
        &mut self,
        cluster: &ClusterHandle,
        clock: Clock,
        node: &str,
        service: SocketAddr,
        interval: Duration,
    ) {
        let cluster = cluster.clone();
        let node = node.to_owned();
        let record = self.record.clone();
        let stop = Arc::clone(&self.stop);
        self.threads.push(std::thread::spawn(move || {
            let mut entered_pid = 0;
            while !stop.load(Ordering::Relaxed) {
                let started_at = clock.now();
                let failure = enter(&cluster, &node, &mut entered_pid)
                    .and_then(|()| send_request(service))
                    .err();
                let ended_at = clock.now();
                record.push(Request {
                    node: node.clone(),
                    started_at,
                    ended_at,
                    failure: failure.map(|error| format!("{error:#}")),
                });
                std::thread::sleep(interval.saturating_sub(ended_at - started_at));
            }
        }));
    }

    /// Stops and joins all threads.
    pub fn stop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            // A panic is ignored: the thread's recorded requests are still valid.
            let _ = thread.join();
        }
    }
}

impl Default for Requests {
    fn default() -> Self {
        Self::new()
    }
}

impl Drop for Requests {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Enters the node's current network namespace, which changes when the node restarts.
fn enter(cluster: &ClusterHandle, node: &str, entered_pid: &mut i32) -> Result<()> {
    let current_pid = init(cluster, node)?;
    if current_pid != *entered_pid {
        enter_network(cluster, node)?;
        *entered_pid = current_pid;
    }
    Ok(())
}

fn send_request(service: SocketAddr) -> Result<()> {
    let connected = TcpStream::connect_timeout(&service, IO_TIMEOUT);
    let mut stream = connected.with_context(|| {
        let flows =
            std::fs::read_to_string("/proc/thread-self/net/nf_conntrack").unwrap_or_default();
        format!("connect by way of {}", endpoint(&flows, service).unwrap_or("no endpoint"))
    })?;
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    stream.write_all(REQUEST).context("ask")?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).context("read the answer")?;
    ensure!(
        response.starts_with(b"HTTP/1.1 200") && response.windows(7).any(|part| part == b"</html>"),
        "{}",
        String::from_utf8_lossy(&response)
    );
    Ok(())
}

/// Returns the endpoint of the newest unreplied conntrack flow to a Service.
fn endpoint(flows: &str, service: SocketAddr) -> Option<&str> {
    let destination = format!(" dst={} ", service.ip());
    let unreplied =
        flows.lines().filter(|flow| flow.contains("SYN_SENT") && flow.contains(&destination));
    // The fifth field is the entry's TTL. The second `src=` is the reply source.
    let newest = unreplied
        .max_by_key(|flow| flow.split_whitespace().nth(4).and_then(|ttl| ttl.parse::<u32>().ok()));
    newest?.split_whitespace().filter_map(|word| word.strip_prefix("src=")).nth(1)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn endpoint_is_taken_from_newest_unreplied_flow() {
        let flow = |ttl: u32, state: &str, endpoint: &str| {
            let tuples = format!(
                "src=10.89.0.101 dst=10.96.0.7 sport=4{ttl} dport=80 [UNREPLIED] src={endpoint} \
                 dst=10.89.0.101"
            );
            format!(
                "ipv4     2 tcp      6 {ttl} {state} {tuples} sport=80 dport=4{ttl} mark=0 use=2\n"
            )
        };
        let flows = flow(80, "SYN_SENT", "10.244.1.2")
            + &flow(119, "SYN_SENT", "10.244.1.3")
            + &flow(300, "ESTABLISHED", "10.244.1.4");
        assert_eq!(endpoint(&flows, "10.96.0.7:80".parse().unwrap()), Some("10.244.1.3"));
        assert_eq!(endpoint(&flows, "10.96.0.8:80".parse().unwrap()), None);
    }
}
