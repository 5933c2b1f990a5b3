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

use super::{Clock, Record};
use crate::{
    cluster::Records,
    history::Request,
    node::{enter_network, init},
};

/// Timeout for each connect, read and write. Generous, to allow for a busy machine.
const DEADLINE: Duration = Duration::from_secs(10);
const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: service\r\nConnection: close\r\n\r\n";

/// Threads that send requests until they are stopped.
pub struct Requests {
    /// The outcome of each request.
    pub record: Record<Request>,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Requests {
    /// Creates a generator with no nodes. Add them with `from_node`.
    #[must_use]
    pub fn new() -> Self {
        Self { record: Record::default(), stop: Arc::default(), threads: Vec::new() }
    }

    /// Sends a request to `service` from `node` every `period`.
    pub fn from_node(
        &mut self,
        cluster: &Records,
        clock: Clock,
        node: &str,
        service: SocketAddr,
        period: Duration,
    ) {
        let cluster = cluster.clone();
        let node = node.to_owned();
        let record = self.record.clone();
        let stop = Arc::clone(&self.stop);
        self.threads.push(std::thread::spawn(move || {
            let mut entered = 0;
            while !stop.load(Ordering::Relaxed) {
                let began = clock.now();
                let failure =
                    enter(&cluster, &node, &mut entered).and_then(|()| send_request(service)).err();
                let ended = clock.now();
                record.push(Request {
                    node: node.clone(),
                    began,
                    ended,
                    failure: failure.map(|error| format!("{error:#}")),
                });
                std::thread::sleep(period.saturating_sub(ended - began));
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
fn enter(cluster: &Records, node: &str, entered: &mut i32) -> Result<()> {
    let now = init(cluster, node)?;
    if now != *entered {
        enter_network(cluster, node)?;
        *entered = now;
    }
    Ok(())
}

fn send_request(service: SocketAddr) -> Result<()> {
    let connected = TcpStream::connect_timeout(&service, DEADLINE);
    let mut stream = connected.with_context(|| {
        let flows =
            std::fs::read_to_string("/proc/thread-self/net/nf_conntrack").unwrap_or_default();
        format!("connect by way of {}", endpoint(&flows, service).unwrap_or("no endpoint"))
    })?;
    stream.set_read_timeout(Some(DEADLINE))?;
    stream.set_write_timeout(Some(DEADLINE))?;
    stream.write_all(REQUEST).context("ask")?;
    let mut page = Vec::new();
    stream.read_to_end(&mut page).context("read the answer")?;
    ensure!(
        page.starts_with(b"HTTP/1.1 200") && page.windows(7).any(|part| part == b"</html>"),
        "{}",
        String::from_utf8_lossy(&page)
    );
    Ok(())
}

/// Returns the endpoint of the newest unreplied conntrack flow to a Service.
fn endpoint(flows: &str, service: SocketAddr) -> Option<&str> {
    let to = format!(" dst={} ", service.ip());
    let unanswered = flows.lines().filter(|flow| flow.contains("SYN_SENT") && flow.contains(&to));
    // The fifth field is the entry's TTL. The second `src=` is the reply source.
    let newest = unanswered.max_by_key(|flow| {
        flow.split_whitespace().nth(4).and_then(|left| left.parse::<u32>().ok())
    });
    newest?.split_whitespace().filter_map(|word| word.strip_prefix("src=")).nth(1)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn endpoint_is_taken_from_newest_unreplied_flow() {
        let flow = |left: u32, state: &str, endpoint: &str| {
            let ways = format!(
                "src=10.89.0.101 dst=10.96.0.7 sport=4{left} dport=80 [UNREPLIED] src={endpoint} \
                 dst=10.89.0.101"
            );
            format!(
                "ipv4     2 tcp      6 {left} {state} {ways} sport=80 dport=4{left} mark=0 use=2\n"
            )
        };
        let flows = flow(80, "SYN_SENT", "10.244.1.2")
            + &flow(119, "SYN_SENT", "10.244.1.3")
            + &flow(300, "ESTABLISHED", "10.244.1.4");
        assert_eq!(endpoint(&flows, "10.96.0.7:80".parse().unwrap()), Some("10.244.1.3"));
        assert_eq!(endpoint(&flows, "10.96.0.8:80".parse().unwrap()), None);
    }
}
