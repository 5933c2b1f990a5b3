//! Forwards queries for names outside the cluster to other DNS servers, unchanged except for the
//! ID.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    sync::Semaphore,
};

use super::PORT;

/// Timeout per upstream server.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of a UDP response.
const DATAGRAM_BYTES_MAX: usize = 4096;

/// Size of the ID at the start of a DNS message.
const ID_BYTES: usize = 2;

/// Returns the nameservers in a node's `resolv.conf`, excluding this server to avoid a forwarding
/// loop. A link-local address may have a zone, as in `fe80::1%eth0`.
#[must_use]
pub fn resolvers(resolv_conf: &str, local_address: Ipv4Addr) -> Vec<SocketAddr> {
    let nameservers = resolv_conf
        .lines()
        .filter_map(|line| line.trim().strip_prefix("nameserver")?.split_whitespace().next());
    // Keep only IP literals, so that `to_socket_addrs` does no DNS lookup.
    let addresses = nameservers.filter(|text| {
        text.split('%').next().is_some_and(|address| address.parse::<IpAddr>().is_ok())
    });
    let servers = addresses.filter_map(|address| (address, PORT).to_socket_addrs().ok()?.next());
    servers.filter(|server| server.ip() != local_address).collect()
}

/// Maximum number of queries in flight. Each holds a socket, for seconds if the upstream servers
/// are down. The kubelet shares this process and must not run out of file descriptors, of which a
/// service gets 1024 by default.
const IN_FLIGHT_MAX: usize = 256;

/// A list of equivalent DNS servers.
pub struct Upstream {
    resolvers: Vec<SocketAddr>,
    /// Index of the server that responded last. Queries start there, because a dead server costs a
    /// full timeout.
    preferred_index: AtomicUsize,
    /// Limits the number of queries in flight.
    in_flight: Arc<Semaphore>,
}

impl Upstream {
    pub fn new(resolvers: Vec<SocketAddr>) -> Self {
        Self {
            resolvers,
            preferred_index: AtomicUsize::new(0),
            in_flight: Arc::new(Semaphore::new(IN_FLIGHT_MAX)),
        }
    }

    /// Creates an `Upstream` for different servers that shares the in-flight query limit with
    /// `self`.
    pub fn with_servers(&self, resolvers: Vec<SocketAddr>) -> Self {
        Self {
            resolvers,
            preferred_index: AtomicUsize::new(0),
            in_flight: Arc::clone(&self.in_flight),
        }
    }

    /// The servers, in their configured order.
    pub fn servers(&self) -> &[SocketAddr] {
        &self.resolvers
    }

    /// Tries the servers in turn and returns the first response. Fails immediately if too many
    /// queries are in flight. The query gets a random ID, so that a pod cannot spoof the response
    /// and poison the shared cache.
    pub async fn forward(&self, query: &[u8]) -> io::Result<Vec<u8>> {
        let Some((original_id, rest)) = query.split_at_checked(ID_BYTES) else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        let query_id: [u8; ID_BYTES] = rand::random();
        let mut response = self.query_with_failover(&[&query_id, rest].concat()).await?;
        response[..ID_BYTES].copy_from_slice(original_id);
        Ok(response)
    }

    async fn query_with_failover(&self, query: &[u8]) -> io::Result<Vec<u8>> {
        let busy_error = |_| {
            io::Error::new(
                io::ErrorKind::ResourceBusy,
                "too many queries to upstream resolvers are pending",
            )
        };
        let _permit = self.in_flight.try_acquire().map_err(busy_error)?;
        let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the node has no resolver");
        let preferred_index = self.preferred_index.load(Ordering::Relaxed);
        for (index, server) in self
            .resolvers
            .iter()
            .enumerate()
            .cycle()
            .skip(preferred_index)
            .take(self.resolvers.len())
        {
            match tokio::time::timeout(QUERY_TIMEOUT, query_udp(*server, query)).await {
                Ok(Ok(response)) => {
                    self.preferred_index.store(index, Ordering::Relaxed);
                    return Ok(response);
                }
                Ok(Err(error)) => last_error = error,
                Err(_) => last_error = io::ErrorKind::TimedOut.into(),
            }
        }
        Err(last_error)
    }
}

async fn query_udp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let local_address: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((local_address, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut response = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let length = socket.recv(&mut response).await?;
        // Ignore responses with a different ID.
        if length > 3 && response[..ID_BYTES] == query[..ID_BYTES] {
            // Retry over TCP if the TC (truncated) bit is set.
            if response[2] & 0x02 != 0 {
                drop(socket);
                return query_tcp(server, query).await;
            }
            response.truncate(length);
            return Ok(response);
        }
    }
}

async fn query_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(query.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
    stream.write_all(&[&length.to_be_bytes(), query].concat()).await?;
    let length = stream.read_u16().await?;
    let mut response = vec![0; length.into()];
    stream.read_exact(&mut response).await?;
    if response.len() < ID_BYTES { Err(io::ErrorKind::InvalidData.into()) } else { Ok(response) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeSet;

    use futures::{StreamExt, stream::FuturesUnordered};

    use super::*;

    const QUERY: &[u8] = b"\x01\x02\x00 a question";

    /// Starts a server that echoes every query.
    async fn resolver(address: &str) -> SocketAddr {
        let socket = UdpSocket::bind(address).await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut bytes = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut bytes).await {
                socket.send_to(&bytes[..length], from).await.unwrap();
            }
        });
        address
    }

    #[test]
    fn resolv_conf_parsing_skips_own_and_invalid_addresses() {
        let local_address = Ipv4Addr::new(10, 96, 0, 10);
        let servers = resolvers(
            "search x\n\
             nameserver 10.96.0.10\n\
             nameserver 10.0.0.2 # one\n nameserver\tfe80::1%lo\n\
             nameserver x\n",
            local_address,
        );
        assert_eq!(servers, ["10.0.0.2:53".parse().unwrap(), "[fe80::1%1]:53".parse().unwrap()]);
    }

    #[tokio::test]
    async fn queries_over_the_in_flight_limit_fail_immediately() {
        let unresponsive = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let upstream = Upstream::new(vec![unresponsive.local_addr().unwrap()]);
        let mut requests: FuturesUnordered<_> =
            (0..IN_FLIGHT_MAX + 50).map(|_| upstream.forward(QUERY)).collect();
        for _ in 0..50 {
            assert_eq!(
                requests.next().await.unwrap().unwrap_err().kind(),
                io::ErrorKind::ResourceBusy
            );
        }
        assert_eq!(requests.next().await.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn forwards_to_ipv4_and_ipv6_servers() {
        for address in ["127.0.0.1:0", "[::1]:0"] {
            assert_eq!(
                Upstream::new(vec![resolver(address).await]).forward(QUERY).await.unwrap(),
                QUERY,
                "{address}"
            );
        }
    }

    #[tokio::test]
    async fn unresponsive_server_delays_only_the_first_query() {
        let unresponsive = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let upstream =
            Upstream::new(vec![unresponsive.local_addr().unwrap(), resolver("127.0.0.1:0").await]);
        for _ in 0..2 {
            assert_eq!(upstream.forward(QUERY).await.unwrap(), QUERY);
        }
        let mut bytes = [0; 512];
        assert_eq!(unresponsive.try_recv(&mut bytes).unwrap(), QUERY.len());
        assert!(
            unresponsive.try_recv(&mut bytes).is_err(),
            "the second query is sent first to the server that responded"
        );
    }

    #[tokio::test]
    async fn upstream_query_ids_are_random() {
        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let upstream = Upstream::new(vec![server.local_addr().unwrap()]);
        let mut query_ids = BTreeSet::new();
        for _ in 0..4 {
            let respond = async {
                let mut bytes = [0; 512];
                let (length, from) = server.recv_from(&mut bytes).await.unwrap();
                assert_eq!(bytes[2..length], QUERY[2..]);
                server.send_to(&bytes[..length], from).await.unwrap();
                bytes[..2].to_vec()
            };
            let (response, query_id) = tokio::join!(upstream.forward(QUERY), respond);
            assert_eq!(
                response.unwrap(),
                QUERY,
                "the response carries the client's original query ID"
            );
            query_ids.insert(query_id);
        }
        assert!(query_ids.len() > 1, "{query_ids:?}");
    }
}
