//! Forwards UDP datagrams from the host to a Service or a node, and the responses back.
//!
//! There is one socket in the host's network namespace for each UDP port of a Service or port
//! mapping. Each active client has its own socket inside the cluster, so that responses can be
//! routed back to it. All of this runs on the link thread, because a socket belongs to the
//! namespace in which it was created.

use std::{
    collections::{BTreeMap, HashMap},
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    net::UdpSocket,
    sync::{mpsc, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use super::{backends::CurrentBackends, services::ForwardedPorts};

/// Maximum datagram size in bytes.
const DATAGRAM_BYTES_MAX: usize = 65_535;
/// Maximum number of concurrent clients per port. A new client evicts the least recently active
/// one.
const CLIENTS_MAX: usize = 1024;
/// Maximum number of queued datagrams per client.
const PENDING_MAX: usize = 64;
/// A session expires after this time without a datagram in either direction.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// If a node has not responded within this time, the client's next datagram goes to the next node.
/// The node may be down, or have no endpoint of a Service whose `externalTrafficPolicy` is `Local`.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(1);
/// Backoff after a receive error.
const ERROR_BACKOFF: Duration = Duration::from_millis(50);

/// A UDP socket on the host, and the node port that it forwards to.
pub struct UdpListener {
    socket: std::net::UdpSocket,
    node_port: u16,
    /// The target node of a port mapping. `None` for a Service, which is reachable through any
    /// node.
    node: Option<SocketAddr>,
    stop: CancellationToken,
}

/// Binds a non-blocking socket in the calling thread's network namespace.
pub fn bind(address: SocketAddr) -> io::Result<std::net::UdpSocket> {
    let socket = std::net::UdpSocket::bind(address)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

impl UdpListener {
    /// Binds `address`, to be forwarded until `stop` is cancelled.
    pub fn open(address: SocketAddr, node_port: u16, stop: CancellationToken) -> io::Result<Self> {
        Ok(Self { socket: bind(address)?, node_port, node: None, stop })
    }

    /// Forwards a socket from [`bind`] to one node until `stop`.
    pub fn to_node(socket: std::net::UdpSocket, node: SocketAddr, stop: CancellationToken) -> Self {
        Self { socket, node_port: node.port(), node: Some(node), stop }
    }
}

/// Serves the `mapped` listeners and each Service listener received from `udp_listeners`, until
/// `cancel` fires.
pub(super) async fn serve(
    mapped: Vec<UdpListener>,
    mut udp_listeners: mpsc::Receiver<UdpListener>,
    backends: CurrentBackends,
    forwarded_ports: watch::Receiver<ForwardedPorts>,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    for listener in mapped {
        tokio::spawn(forward(listener, backends.clone(), forwarded_ports.clone()));
    }
    while let Some(listener) =
        tokio::select! { next = udp_listeners.recv() => next, () = cancel.cancelled() => None }
    {
        tokio::spawn(forward(listener, backends.clone(), forwarded_ports.clone()));
    }
    Ok(())
}

/// Handle of a client's session.
struct SessionHandle {
    datagrams: mpsc::Sender<Vec<u8>>,
    /// Time of the client's last datagram.
    last_active: Instant,
}

/// Removes ended sessions, and the least recently active one if the table is still full. An evicted
/// client gets a new session with its next datagram.
fn evict_clients(clients: &mut HashMap<SocketAddr, SessionHandle>, max_clients: usize) {
    clients.retain(|_, session| !session.datagrams.is_closed());
    let least_recent =
        clients.iter().min_by_key(|(_, session)| session.last_active).map(|(client, _)| *client);
    if let Some(least_recent) = least_recent.filter(|_| clients.len() >= max_clients) {
        clients.remove(&least_recent);
    }
}

/// Dispatches a listener's datagrams to one session per client.
async fn forward(
    listener: UdpListener,
    backends: CurrentBackends,
    forwarded_ports: watch::Receiver<ForwardedPorts>,
) {
    let UdpListener { socket, node_port, node, stop } = listener;
    let downstream = match UdpSocket::from_std(socket) {
        Ok(downstream) => Arc::new(downstream),
        Err(error) => {
            return tracing::warn!(node_port, %error, "cannot forward datagrams to a Service");
        }
    };
    let mut clients: HashMap<SocketAddr, SessionHandle> = HashMap::new();
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    let unresponsive = UnresponsiveNodes::default();
    loop {
        let received = tokio::select! { received = downstream.recv_from(&mut buffer) => received, () = stop.cancelled() => return };
        let Ok((length, client)) = received else {
            tokio::time::sleep(ERROR_BACKOFF).await;
            continue;
        };
        if clients.get(&client).is_none_or(|session| session.datagrams.is_closed()) {
            evict_clients(&mut clients, CLIENTS_MAX);
            let rotation = if forwarded_ports.borrow().round_robin.contains(&node_port) {
                usize::from(client.port())
            } else {
                0
            };
            let (sender, receiver) = mpsc::channel(PENDING_MAX);
            let nodes = node.map_or_else(
                || {
                    responsive_first(
                        backends.borrow().node_addresses(node_port, rotation),
                        &unresponsive,
                    )
                },
                |node| vec![node],
            );
            tokio::spawn(run_session(
                Arc::clone(&downstream),
                client,
                receiver,
                nodes,
                Arc::clone(&unresponsive),
                FAILOVER_TIMEOUT,
            ));
            clients
                .insert(client, SessionHandle { datagrams: sender, last_active: Instant::now() });
        }
        if let (Some(session), Some(datagram)) = (clients.get_mut(&client), buffer.get(..length)) {
            session.last_active = Instant::now();
            // Drop the datagram if the queue is full.
            let _ = session.datagrams.try_send(datagram.to_vec());
        }
    }
}

/// Unresponsive nodes, with the time of their last timeout.
type UnresponsiveNodes = Arc<Mutex<BTreeMap<SocketAddr, Instant>>>;

/// Moves recently unresponsive nodes to the end. The demotion expires, because a node may have
/// gained an endpoint.
fn responsive_first(
    mut nodes: Vec<SocketAddr>,
    unresponsive: &UnresponsiveNodes,
) -> Vec<SocketAddr> {
    let unresponsive = unresponsive.lock();
    nodes.sort_by_key(|node| {
        unresponsive.get(node).is_some_and(|since| since.elapsed() < IDLE_TIMEOUT)
    });
    nodes
}

/// Forwards a client's datagrams to one of the nodes, and the responses back.
async fn run_session(
    downstream: Arc<UdpSocket>,
    client: SocketAddr,
    mut receiver: mpsc::Receiver<Vec<u8>>,
    nodes: Vec<SocketAddr>,
    unresponsive: UnresponsiveNodes,
    failover_timeout: Duration,
) {
    // With a single node there is nothing to fail over to, and a new socket would change the source
    // port, which breaks one-way streams.
    let has_fallback = nodes.len() > 1;
    let mut nodes = nodes.into_iter().cycle();
    let Some(mut node) = nodes.next() else { return };
    let Ok(mut upstream) = connect_udp(node).await else { return };
    let mut awaiting_response_since: Option<Instant> = None;
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        tokio::select! {
                    datagram = receiver.recv() => {
                        let Some(datagram) = datagram else { return };
                        if has_fallback && awaiting_response_since.is_some_and(|since| since.elapsed() >= failover_timeout) {
                            unresponsive.lock().insert(node, Instant::now());
                            node = nodes.next().unwrap_or(node);
                            let Ok(next) = connect_udp(node).await else { return };
                            upstream = next;
        awaiting_response_since = None;
                        }
                        awaiting_response_since.get_or_insert_with(Instant::now);
                        // The client retries if it gets no response.
                        let _ = upstream.send(&datagram).await;
                    }
                    // An error, such as connection refused, does not count as a response.
                    Ok(length) = upstream.recv(&mut buffer) => {
                        awaiting_response_since = None;
                        unresponsive.lock().remove(&node);
                        let _ = downstream.send_to(buffer.get(..length).unwrap_or_default(), client).await;
                    }
                    () = tokio::time::sleep(IDLE_TIMEOUT) => return,
                }
    }
}

async fn connect_udp(node: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    socket.connect(node).await?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::{super::backends::Backends, *};

    const TEST_TIMEOUT: Duration = Duration::from_secs(20);

    async fn bind_test_socket() -> UdpSocket {
        UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap()
    }

    async fn receive_datagram(socket: &UdpSocket) -> (String, SocketAddr) {
        let mut buffer = [0; 9];
        let (length, from) = tokio::time::timeout(TEST_TIMEOUT, socket.recv_from(&mut buffer))
            .await
            .unwrap()
            .unwrap();
        (String::from_utf8(buffer[..length].to_vec()).unwrap(), from)
    }

    #[tokio::test]
    async fn responses_are_routed_to_the_right_client() {
        let node = bind_test_socket().await;
        let clients = [bind_test_socket().await, bind_test_socket().await];
        let stop = CancellationToken::new();
        let listener = UdpListener::open(
            (Ipv4Addr::LOCALHOST, 0).into(),
            node.local_addr().unwrap().port(),
            stop.clone(),
        )
        .unwrap();
        let address = listener.socket.local_addr().unwrap();
        let backends = Backends { nodes: vec![Ipv4Addr::LOCALHOST], ..Backends::default() };
        let (_entrances, session) = watch::channel(ForwardedPorts::default());
        let leading =
            tokio::spawn(forward(listener, watch::channel(Arc::new(backends)).1, session));
        for (client, name) in clients.iter().zip(["a", "b"]) {
            client.send_to(name.as_bytes(), address).await.unwrap();
        }
        for _ in &clients {
            let (received, from) = receive_datagram(&node).await;
            node.send_to(format!("to {received}").as_bytes(), from).await.unwrap();
        }
        assert_eq!(receive_datagram(&clients[0]).await, ("to a".to_owned(), address));
        assert_eq!(receive_datagram(&clients[1]).await, ("to b".to_owned(), address));
        stop.cancel();
        tokio::time::timeout(TEST_TIMEOUT, leading).await.unwrap().unwrap();
    }

    #[test]
    fn least_recently_active_client_is_evicted() {
        let started_at = Instant::now();
        let mut clients: HashMap<SocketAddr, SessionHandle> = HashMap::new();
        let mut others = Vec::new();
        for (port, seconds) in [(1_u16, 2), (2, 1), (3, 3), (4, 0)] {
            let (sender, other) = mpsc::channel(1);
            // The last client's session has ended.
            others.extend(Some(other).filter(|_| port != 4));
            clients.insert(
                (Ipv4Addr::LOCALHOST, port).into(),
                SessionHandle {
                    datagrams: sender,
                    last_active: started_at + Duration::from_secs(seconds),
                },
            );
        }
        let mut remaining = |max_clients| {
            evict_clients(&mut clients, max_clients);
            let mut ports: Vec<_> = clients.keys().map(SocketAddr::port).collect();
            ports.sort_unstable();
            ports
        };
        assert_eq!(remaining(4), [1, 2, 3]);
        assert_eq!(remaining(3), [1, 3]);
    }

    #[tokio::test]
    async fn session_fails_over_and_demotes_unresponsive_node() {
        let downstream = bind_test_socket().await;
        let client = bind_test_socket().await;
        let unresponsive_node = bind_test_socket().await;
        let node = bind_test_socket().await;
        let nodes = [&unresponsive_node, &node].map(|socket| socket.local_addr().unwrap());
        let unresponsive = UnresponsiveNodes::default();
        let client_address = client.local_addr().unwrap();
        let (send, receiver) = mpsc::channel(PENDING_MAX);
        let responsive_node = tokio::spawn(run_session(
            Arc::new(downstream),
            client_address,
            receiver,
            nodes.to_vec(),
            Arc::clone(&unresponsive),
            Duration::ZERO,
        ));
        send.send(b"once".to_vec()).await.unwrap();
        assert_eq!(receive_datagram(&unresponsive_node).await.0, "once");
        send.send(b"again".to_vec()).await.unwrap();
        let (received, from) = receive_datagram(&node).await;
        assert_eq!(received, "again");
        node.send_to(b"yes", from).await.unwrap();
        assert_eq!(receive_datagram(&client).await.0, "yes");
        assert_eq!(responsive_first(nodes.to_vec(), &unresponsive), [nodes[1], nodes[0]]);
        drop(send);
        tokio::time::timeout(TEST_TIMEOUT, responsive_node).await.unwrap().unwrap();
    }
}
