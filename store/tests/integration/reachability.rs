//! Tests that depend on inbound connections: networks that let members connect in one direction
//! only, and the notification of a removed member.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::FutureExt;
use kontiki_proto::etcdserverpb as pb;
use kontiki_proto::kontiki::store::v1::change_membership_request::Change;
use kontiki_store::error::Error;
use kontiki_store::kv::Kv;
use kontiki_store::{ClusterState, Options, Service};
use pb::cluster_client::ClusterClient;
use pb::maintenance_client::MaintenanceClient;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tonic::transport::Channel;

use crate::common::{Running, unique_loopback_address};

/// Test timeout: several times the combined duration of failure detection, an election and a write.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A TCP proxy in front of a member's peer port. It closes new connections from addresses in
/// `blocked`. When an address is added to `blocked`, its existing connections are silently
/// blackholed in both directions.
async fn peer_proxy(
    listener: TcpListener,
    member: SocketAddr,
    blocked: watch::Receiver<Vec<IpAddr>>,
) {
    while let Ok((mut downstream, from)) = listener.accept().await {
        let mut blocked = blocked.clone();
        if blocked.borrow().contains(&from.ip()) {
            continue;
        }
        tokio::spawn(async move {
            let closed =
                async { drop(blocked.wait_for(|blocked| blocked.contains(&from.ip())).await) };
            let forward = async {
                let mut upstream = TcpStream::connect(member).await?;
                tokio::io::copy_bidirectional(&mut downstream, &mut upstream).await
            };
            tokio::select! {
                biased;
                () = closed => {}
                _ = forward => return,
            }
            // Keep the socket open, so that the dialer sees no error.
            std::future::pending::<()>().await;
        });
    }
}

struct Cluster {
    addresses: Vec<IpAddr>,
    blocklists: Vec<watch::Sender<Vec<IpAddr>>>,
    members: Vec<Running>,
    _directory: tempfile::TempDir,
}

impl Cluster {
    /// Starts three members whose proxies all block the members in `blocked`.
    async fn start(blocked: &[usize]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let name = |member: usize| format!("m{member}");
        let addresses: Vec<_> = (0..3).map(|_| unique_loopback_address()).collect();
        let at = |port| addresses.iter().map(move |ip| SocketAddr::new(*ip, port));
        let blocked: Vec<_> = blocked.iter().map(|member| addresses[*member]).collect();
        let blocklists: Vec<_> =
            addresses.iter().map(|_| watch::Sender::new(blocked.clone())).collect();
        for ((outside, inside), blocked) in at(2381).zip(at(2380)).zip(&blocklists) {
            tokio::spawn(peer_proxy(
                TcpListener::bind(outside).await.unwrap(),
                inside,
                blocked.subscribe(),
            ));
        }
        let mut members = Vec::new();
        for (number, (client, peer)) in at(2379).zip(at(2380)).enumerate() {
            let mut options =
                Options::new(&name(number), directory.path().join(name(number)), client, peer);
            options.initial_cluster = at(2381)
                .enumerate()
                .map(|(other, proxy)| (name(other), format!("http://{proxy}")))
                .collect();
            options.peer_address = Some(peer.ip());
            members.push(Running(Service::start(options).await.unwrap()));
        }
        Self { addresses, blocklists, members, _directory: directory }
    }

    /// Writes through a member, retrying because a write can fail during a leader change.
    async fn write(&self, member: usize) {
        let put = || pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
        let writing = async { while self.members[member].put(put()).await.is_err() {} };
        tokio::time::timeout(TIMEOUT, writing).await.unwrap();
    }

    fn leader(&self, seen_by: usize) -> Option<usize> {
        let leader = self.members[seen_by].leadership().borrow().leader_id;
        self.members.iter().position(|member| Some(member.member_id()) == leader)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_that_cannot_be_dialed_transfers_leadership() {
    let cluster = Cluster::start(&[]).await;
    for member in 0..3 {
        cluster.write(member).await;
    }
    let leader = cluster.leader(0).unwrap();
    cluster.blocklists[leader].send_replace(cluster.addresses.clone());
    let other = (leader + 1) % 3;
    let another = (leader + 2) % 3;
    let moved = async {
        let mut leadership = cluster.members[other].leadership();
        let old = Some(cluster.members[leader].member_id());
        drop(
            leadership
                .wait_for(|observed| observed.leader_id.is_some() && observed.leader_id != old)
                .await
                .unwrap(),
        );
    };
    tokio::time::timeout(TIMEOUT, moved).await.unwrap();
    cluster.write(other).await;
    cluster.write(another).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_cannot_dial_peers_still_serves_clients() {
    let cluster = Cluster::start(&[1]).await;
    cluster.write(1).await;
    assert!(
        cluster.leader(1).is_some_and(|leader| leader != 1),
        "member 1 cannot become leader, because its vote requests reach no peer"
    );
    let read = pb::RangeRequest { key: "k".into(), ..Default::default() };
    let fetched =
        tokio::time::timeout(TIMEOUT, cluster.members[1].range(read)).await.unwrap().unwrap();
    assert_eq!(fetched.count, 1);
}

/// The notification arrives while the member's own removal request is in flight.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_member_is_notified_even_if_the_others_stop() {
    let cluster = Cluster::start(&[]).await;
    cluster.write(0).await;
    let leader = cluster.leader(0).unwrap();
    let removed = &cluster.members[(leader + 1) % 3];
    let other = &cluster.members[(leader + 2) % 3];
    let removing = async {
        while removed.member_change(Change::Remove(removed.member_id())).await.is_err() {}
    };
    tokio::time::timeout(TIMEOUT, removing).await.unwrap();
    tokio::join!(cluster.members[leader].shutdown(), other.shutdown());
    tokio::time::timeout(TIMEOUT, removed.removed()).await.unwrap();
}

/// The member's address is mistakenly configured as the third member of another cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_ignores_leader_of_another_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let [single_ip, first, second] =
        [unique_loopback_address(), unique_loopback_address(), unique_loopback_address()];
    let start = async |name: &str, cluster: &[(&str, IpAddr)]| {
        let ip = cluster.iter().find(|(member, _)| *member == name).unwrap().1;
        let [client, peer] = [2379, 2380].map(|port| SocketAddr::new(ip, port));
        let mut options = Options::new(name, directory.path().join(name), client, peer);
        let url = |(name, ip): &(&str, IpAddr)| {
            ((*name).to_owned(), format!("http://{}", SocketAddr::new(*ip, 2380)))
        };
        options.initial_cluster = cluster.iter().map(url).collect();
        Running(Service::start(options).await.unwrap())
    };
    let write = async |member: &Running, key: &str| {
        let put = || pb::PutRequest { key: key.to_owned().into(), ..Default::default() };
        let writing = async { while member.put(put()).await.is_err() {} };
        tokio::time::timeout(TIMEOUT, writing).await.unwrap();
    };
    let single = start("alone", &[("alone", single_ip)]).await;
    write(&single, "own").await;
    let cluster = [("first", first), ("second", second), ("mistake", single_ip)];
    let (leader, _other) = tokio::join!(start("first", &cluster), start("second", &cluster));
    for number in 0..100 {
        write(&leader, &format!("their-{number}")).await;
    }
    write(&single, "own-too").await;
    let all = pb::RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
    let fetched = tokio::time::timeout(TIMEOUT, single.range(all)).await.unwrap().unwrap();
    let keys: Vec<_> = fetched.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key)).collect();
    assert_eq!(keys, ["own", "own-too"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_removal_completes_after_request_is_cancelled() {
    let directory = tempfile::tempdir().unwrap();
    let addresses = [("a", unique_loopback_address()), ("b", unique_loopback_address())];
    let url = |ip: IpAddr| format!("http://{ip}:2380");
    let options = |number: usize| {
        let (name, ip) = addresses[number];
        let mut options = Options::new(
            name,
            directory.path().join(name),
            SocketAddr::new(ip, 2379),
            SocketAddr::new(ip, 2380),
        );
        options.initial_cluster =
            addresses[..=number].iter().map(|(name, ip)| ((*name).to_owned(), url(*ip))).collect();
        // Keep the first member as leader throughout.
        options.election = (TIMEOUT, 2 * TIMEOUT);
        options.strict_reconfig_check = false;
        options
    };
    let removing = async {
        let a = Running(Service::start(options(0)).await.unwrap());
        a.ready().await.unwrap();
        let id = a.member_add(vec![url(addresses[1].1)], true, 1).await.unwrap().id;
        let b = Running(
            Service::start(Options { initial_cluster_state: ClusterState::Existing, ..options(1) })
                .await
                .unwrap(),
        );
        b.ready().await.unwrap();
        while a.member_change(Change::Promote(id)).await != Err(Error::MemberNotLearner) {
            tokio::task::yield_now().await;
        }
        // After this response the leader has determined reachability, so the next removal starts
        // immediately.
        while a.member_change(Change::Remove(0)).await != Err(Error::MemberNotFound) {
            tokio::task::yield_now().await;
        }
        drop(a.member_change(Change::Remove(id)).now_or_never());
        while a.members().len() > 1 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, Box::pin(removing))
        .await
        .expect("the member is neither there nor gone");
}

/// Opens a gRPC client channel to the member at `ip`.
async fn channel(ip: IpAddr) -> Channel {
    Channel::from_shared(format!("http://{ip}:2379")).unwrap().connect().await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_is_dialed_at_its_updated_peer_url() {
    let directory = tempfile::tempdir().unwrap();
    let [first, wrong, correct] =
        [unique_loopback_address(), unique_loopback_address(), unique_loopback_address()];
    let url = |ip: IpAddr| format!("http://{ip}:2380");
    let options = |name: &str, ip: IpAddr| {
        let mut options = Options::new(
            name,
            directory.path().join(name),
            SocketAddr::new(ip, 2379),
            SocketAddr::new(ip, 2380),
        );
        options.initial_cluster = vec![("a".to_owned(), url(first))];
        // Keep the first member as leader throughout.
        options.election = (TIMEOUT, 2 * TIMEOUT);
        options
    };
    let updating = async {
        let a = Running(Service::start(options("a", first)).await.unwrap());
        a.ready().await.unwrap();
        let id = a.member_add(vec![url(wrong)], true, 1).await.unwrap().id;
        let mut client = ClusterClient::new(channel(first).await);
        let update = |id: u64, url: String| pb::MemberUpdateRequest { id, peer_ur_ls: vec![url] };
        for (request, expected) in [
            (update(id, url(first)), Error::PeerUrlExists),
            (update(id, "nowhere".to_owned()), Error::MemberBadUrls),
            (update(0, url(correct)), Error::MemberNotFound),
        ] {
            assert_eq!(
                client.member_update(request).await.unwrap_err().message(),
                expected.to_string()
            );
        }
        let members =
            client.member_update(update(id, url(correct))).await.unwrap().into_inner().members;
        let moved = members.iter().find(|member| member.id == id).unwrap();
        assert_eq!(moved.peer_ur_ls, [url(correct)]);
        assert!(moved.is_learner);
        let mut joining =
            Options { initial_cluster_state: ClusterState::Existing, ..options("b", correct) };
        joining.initial_cluster.push(("b".to_owned(), url(correct)));
        let b = Running(Service::start(joining).await.unwrap());
        b.ready().await.unwrap();
        assert_eq!(b.member_id(), id);
    };
    tokio::time::timeout(TIMEOUT, Box::pin(updating))
        .await
        .expect("the leader calls where the member was");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_leader_requires_the_leader_and_a_valid_target() {
    let cluster = Cluster::start(&[]).await;
    let move_leader = async |member: usize, target_id: u64| {
        let mut client = MaintenanceClient::new(channel(cluster.addresses[member]).await);
        client
            .move_leader(pb::MoveLeaderRequest { target_id })
            .await
            .map(drop)
            .map_err(|status| status.message().to_owned())
    };
    let rejected = |error: Error| Err::<(), String>(error.to_string());
    // An election can occur between any two requests; if so, repeat the whole sequence.
    let moving = async {
        loop {
            cluster.write(0).await;
            let Some(leader) = cluster.leader(0) else { continue };
            let next = (leader + 1) % 3;
            let id = cluster.members[next].member_id();
            if move_leader(next, id).await == rejected(Error::NotLeader)
                && move_leader(leader, 1).await == rejected(Error::BadLeaderTransferee)
                && move_leader(leader, id).await.is_ok()
                && move_leader(leader, id).await == rejected(Error::NotLeader)
                && move_leader(next, id).await.is_ok()
            {
                break;
            }
        }
    };
    tokio::time::timeout(2 * TIMEOUT, Box::pin(moving))
        .await
        .expect("leadership does not move as it is asked to");
}
