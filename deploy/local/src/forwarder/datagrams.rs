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
const DATAGRAM_MAX: usize = 65_535;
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
const PAUSE: Duration = Duration::from_millis(50);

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

/// Serves the `mapped` listeners and each Service listener received from `doors`, until `cancel`
/// fires.
pub(super) async fn serve(
    mapped: Vec<UdpListener>,
    mut doors: mpsc::Receiver<UdpListener>,
    places: CurrentBackends,
    entrances: watch::Receiver<ForwardedPorts>,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    for door in mapped {
        tokio::spawn(forward(door, places.clone(), entrances.clone()));
    }
    while let Some(door) =
        tokio::select! { next = doors.recv() => next, () = cancel.cancelled() => None }
    {
        tokio::spawn(forward(door, places.clone(), entrances.clone()));
    }
    Ok(())
}

/// Handle of a client's session.
struct Client {
    datagrams: mpsc::Sender<Vec<u8>>,
    /// Time of the client's last datagram.
    at: Instant,
}

/// Removes ended sessions, and the least recently active one if the table is still full. An evicted
/// client gets a new session with its next datagram.
fn evict_clients(clients: &mut HashMap<SocketAddr, Client>, most: usize) {
    clients.retain(|_, known| !known.datagrams.is_closed());
    let silent = clients.iter().min_by_key(|(_, known)| known.at).map(|(client, _)| *client);
    if let Some(silent) = silent.filter(|_| clients.len() >= most) {
        clients.remove(&silent);
    }
}

/// Dispatches a listener's datagrams to one session per client.
async fn forward(
    door: UdpListener,
    places: CurrentBackends,
    entrances: watch::Receiver<ForwardedPorts>,
) {
    let UdpListener { socket, node_port, node, stop } = door;
    let near = match UdpSocket::from_std(socket) {
        Ok(near) => Arc::new(near),
        Err(error) => {
            return tracing::warn!(node_port, %error, "cannot forward datagrams to a Service");
        }
    };
    let mut clients: HashMap<SocketAddr, Client> = HashMap::new();
    let mut buffer = vec![0; DATAGRAM_MAX];
    let silent = UnresponsiveNodes::default();
    loop {
        let heard = tokio::select! { heard = near.recv_from(&mut buffer) => heard, () = stop.cancelled() => return };
        let Ok((length, client)) = heard else {
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        if clients.get(&client).is_none_or(|known| known.datagrams.is_closed()) {
            evict_clients(&mut clients, CLIENTS_MAX);
            let turn = if entrances.borrow().spread.contains(&node_port) {
                usize::from(client.port())
            } else {
                0
            };
            let (sender, receiver) = mpsc::channel(PENDING_MAX);
            let nodes = node.map_or_else(
                || responsive_first(places.borrow().at(node_port, turn), &silent),
                |node| vec![node],
            );
            tokio::spawn(session(
                Arc::clone(&near),
                client,
                receiver,
                (nodes, Arc::clone(&silent)),
                FAILOVER_TIMEOUT,
            ));
            clients.insert(client, Client { datagrams: sender, at: Instant::now() });
        }
        if let (Some(known), Some(datagram)) = (clients.get_mut(&client), buffer.get(..length)) {
            known.at = Instant::now();
            // Drop the datagram if the queue is full.
            let _ = known.datagrams.try_send(datagram.to_vec());
        }
    }
}

/// Unresponsive nodes, with the time of their last timeout.
type UnresponsiveNodes = Arc<Mutex<BTreeMap<SocketAddr, Instant>>>;

/// Moves recently unresponsive nodes to the end. The demotion expires, because a node may have
/// gained an endpoint.
fn responsive_first(mut nodes: Vec<SocketAddr>, silent: &UnresponsiveNodes) -> Vec<SocketAddr> {
    let silent = silent.lock();
    nodes.sort_by_key(|node| silent.get(node).is_some_and(|since| since.elapsed() < IDLE_TIMEOUT));
    nodes
}

/// Forwards a client's datagrams to one of the nodes, and the responses back.
async fn session(
    near: Arc<UdpSocket>,
    client: SocketAddr,
    mut receiver: mpsc::Receiver<Vec<u8>>,
    (nodes, silent): (Vec<SocketAddr>, UnresponsiveNodes),
    failover_timeout: Duration,
) {
    // With a single node there is nothing to fail over to, and a new socket would change the source
    // port, which breaks one-way streams.
    let has_fallback = nodes.len() > 1;
    let mut nodes = nodes.into_iter().cycle();
    let Some(mut node) = nodes.next() else { return };
    let Ok(mut far) = connect_udp(node).await else { return };
    let mut unanswered: Option<Instant> = None;
    let mut buffer = vec![0; DATAGRAM_MAX];
    loop {
        tokio::select! {
            datagram = receiver.recv() => {
                let Some(datagram) = datagram else { return };
                if has_fallback && unanswered.is_some_and(|since| since.elapsed() >= failover_timeout) {
                    silent.lock().insert(node, Instant::now());
                    node = nodes.next().unwrap_or(node);
                    let Ok(next) = connect_udp(node).await else { return };
                    (far, unanswered) = (next, None);
                }
                unanswered.get_or_insert_with(Instant::now);
                // The client retries if it gets no response.
                let _ = far.send(&datagram).await;
            }
            // An error, such as connection refused, does not count as a response.
            Ok(length) = far.recv(&mut buffer) => {
                unanswered = None;
                silent.lock().remove(&node);
                let _ = near.send_to(buffer.get(..length).unwrap_or_default(), client).await;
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

    const DEADLINE: Duration = Duration::from_secs(20);

    async fn bound() -> UdpSocket {
        UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap()
    }

    async fn heard(socket: &UdpSocket) -> (String, SocketAddr) {
        let mut buffer = [0; 9];
        let (length, from) =
            tokio::time::timeout(DEADLINE, socket.recv_from(&mut buffer)).await.unwrap().unwrap();
        (String::from_utf8(buffer[..length].to_vec()).unwrap(), from)
    }

    #[tokio::test]
    async fn responses_are_routed_to_the_right_client() {
        let node = bound().await;
        let clients = [bound().await, bound().await];
        let stop = CancellationToken::new();
        let door = UdpListener::open(
            (Ipv4Addr::LOCALHOST, 0).into(),
            node.local_addr().unwrap().port(),
            stop.clone(),
        )
        .unwrap();
        let address = door.socket.local_addr().unwrap();
        let places = Backends { nodes: vec![Ipv4Addr::LOCALHOST], ..Backends::default() };
        let (_entrances, known) = watch::channel(ForwardedPorts::default());
        let leading = tokio::spawn(forward(door, watch::channel(Arc::new(places)).1, known));
        for (client, name) in clients.iter().zip(["a", "b"]) {
            client.send_to(name.as_bytes(), address).await.unwrap();
        }
        for _ in &clients {
            let (received, from) = heard(&node).await;
            node.send_to(format!("to {received}").as_bytes(), from).await.unwrap();
        }
        assert_eq!(heard(&clients[0]).await, ("to a".to_owned(), address));
        assert_eq!(heard(&clients[1]).await, ("to b".to_owned(), address));
        stop.cancel();
        tokio::time::timeout(DEADLINE, leading).await.unwrap().unwrap();
    }

    #[test]
    fn least_recently_active_client_is_evicted() {
        let began = Instant::now();
        let mut clients: HashMap<SocketAddr, Client> = HashMap::new();
        let mut others = Vec::new();
        for (port, seconds) in [(1_u16, 2), (2, 1), (3, 3), (4, 0)] {
            let (sender, other) = mpsc::channel(1);
            // The last client's session has ended.
            others.extend(Some(other).filter(|_| port != 4));
            clients.insert(
                (Ipv4Addr::LOCALHOST, port).into(),
                Client { datagrams: sender, at: began + Duration::from_secs(seconds) },
            );
        }
        let mut left = |most| {
            evict_clients(&mut clients, most);
            let mut ports: Vec<_> = clients.keys().map(SocketAddr::port).collect();
            ports.sort_unstable();
            ports
        };
        assert_eq!(left(4), [1, 2, 3]);
        assert_eq!(left(3), [1, 3]);
    }

    #[tokio::test]
    async fn session_fails_over_and_demotes_unresponsive_node() {
        let near = bound().await;
        let client = bound().await;
        let mute = bound().await;
        let node = bound().await;
        let nodes = [&mute, &node].map(|socket| socket.local_addr().unwrap());
        let silent = UnresponsiveNodes::default();
        let client_address = client.local_addr().unwrap();
        let (say, receiver) = mpsc::channel(PENDING_MAX);
        let talking = tokio::spawn(session(
            Arc::new(near),
            client_address,
            receiver,
            (nodes.to_vec(), Arc::clone(&silent)),
            Duration::ZERO,
        ));
        say.send(b"once".to_vec()).await.unwrap();
        assert_eq!(heard(&mute).await.0, "once");
        say.send(b"again".to_vec()).await.unwrap();
        let (received, from) = heard(&node).await;
        assert_eq!(received, "again");
        node.send_to(b"yes", from).await.unwrap();
        assert_eq!(heard(&client).await.0, "yes");
        assert_eq!(responsive_first(nodes.to_vec(), &silent), [nodes[1], nodes[0]]);
        drop(say);
        tokio::time::timeout(DEADLINE, talking).await.unwrap().unwrap();
    }
}
