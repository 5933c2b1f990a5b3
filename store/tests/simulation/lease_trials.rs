//! What no seed draws, because it takes too long: leases while disks stall for ten seconds, while the time of day jumps, and from
//! one leader to the next after their time was noted. Nothing else breaks meanwhile.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kontiki_proto::etcdserverpb as pb;
use kontiki_store::kv::Kv;
use kontiki_store::{Handle, Options};
use parking_lot::Mutex;

use crate::disk::{Disk, Speed};
use crate::member::Member;
use crate::network::{Latency, Network, host};
use crate::trace::Trace;
use crate::{clock, entropy, runner};

const SEED: u64 = 1;
/// What is waited for has to come within so many steps.
const STEPS_MAX: u64 = 30_000;
const STALL_MS: u64 = 10_000;
/// Seconds of the leases that are held.
const TTL: i64 = 3;
const RENEWAL_PAUSE: Duration = Duration::from_millis(500);

/// It gets a folder, and says what does not hold.
pub type Trial = fn(&Path) -> Result<(), String>;

const TRIALS: [(&str, Trial); 6] = [
    ("the leader's disk stalls", a_leader_whose_disk_stalls_keeps_its_office_and_the_leases),
    ("a follower's disk stalls", a_follower_whose_disk_stalls_starts_no_election_and_renews_leases),
    ("all disks stall", leader_and_leases_outlast_a_stall_of_all_disks),
    ("a lone member's disk stalls", a_lone_member_whose_disk_stalls_renews_leases),
    ("the time of day jumps", the_time_of_day_means_nothing_to_leases),
    ("another member leads", the_next_leader_goes_on_with_the_time_that_was_noted),
];

/// Runs them all.
pub fn all() -> ExitCode {
    run("leases", &TRIALS)
}

/// Runs the trials of a subject.
pub fn run(subject: &str, trials: &[(&str, Trial)]) -> ExitCode {
    entropy::begin(SEED);
    let mut code = ExitCode::SUCCESS;
    for (name, trial) in trials {
        let root = runner::folder();
        match trial(&root) {
            Ok(()) => println!("{subject}, {name}: holds"),
            Err(error) => {
                println!("{subject}, {name}: fails: {error}");
                code = ExitCode::FAILURE;
            }
        }
        drop(std::fs::remove_dir_all(&root));
    }
    code
}

fn a_leader_whose_disk_stalls_keeps_its_office_and_the_leases(root: &Path) -> Result<(), String> {
    // The followers are a quorum, and each of these writes waits for the leader's disk as an entry of its own.
    let written = stall(root, 3, &[0], Duration::from_millis(1))?;
    demand(written > 1024, format_args!("only {written} writes went on"))
}

fn a_follower_whose_disk_stalls_starts_no_election_and_renews_leases(root: &Path) -> Result<(), String> {
    let written = stall(root, 3, &[1], Duration::from_millis(50))?;
    demand(written > 100, format_args!("only {written} writes went on"))
}

fn leader_and_leases_outlast_a_stall_of_all_disks(root: &Path) -> Result<(), String> {
    let written = stall(root, 3, &[0, 1, 2], Duration::from_millis(50))?;
    demand(written == 0, format_args!("{written} writes were acknowledged without a disk"))
}

fn a_lone_member_whose_disk_stalls_renews_leases(root: &Path) -> Result<(), String> {
    let written = stall(root, 1, &[0], Duration::from_millis(50))?;
    demand(written == 0, format_args!("{written} writes were acknowledged without a disk"))
}

/// Stalls the disks of some members, counted from the leader, while a client writes with pauses and others hold leases. The
/// term and the leases that are held must outlast it, one that nobody holds must not. Returns how many writes were
/// acknowledged meanwhile.
fn stall(root: &Path, members: usize, stalled: &[usize], pause: Duration) -> Result<u64, String> {
    let mut cluster = Cluster::start(root, members, |_| {})?;
    let leader = cluster.leader()?;
    let terms = cluster.terms();
    let mut held = vec![];
    for (number, needs_leader) in (0..members).map(|number| (number, false)).chain([(leader, true)]) {
        let id = cluster.grant(leader, TTL)?;
        cluster.members[number].spawn(hold(cluster.handle(number)?, id, needs_leader));
        held.push(id);
    }
    let forsaken = cluster.grant(leader, TTL)?;
    let written = Arc::new(AtomicU64::new(0));
    cluster.members[leader].spawn(write(cluster.handle(leader)?, pause, written.clone()));
    cluster.pass(100);

    let disks: Vec<Arc<Disk>> = stalled.iter().map(|place| cluster.members[(leader + place) % members].disk.clone()).collect();
    disks.iter().for_each(|disk| *disk.stall_ms.lock() = STALL_MS);
    // By then each disk has begun the one sync that takes so long.
    cluster.pass(500);
    disks.iter().for_each(|disk| *disk.stall_ms.lock() = 0);
    let before = written.load(Ordering::SeqCst);
    cluster.pass(STALL_MS - 600);
    let meanwhile = written.load(Ordering::SeqCst) - before;
    cluster.pass(5000);

    let later = cluster.terms();
    demand(later == terms, format_args!("there was an election: terms {terms:?} became {later:?}"))?;
    for (holder, id) in held.into_iter().enumerate() {
        demand(cluster.left(leader, id)? > 0, format_args!("the lease of holder {holder} has ended"))?;
    }
    demand(cluster.left(leader, forsaken)? < 0, "a lease that nobody renews is still there")?;
    Ok(meanwhile)
}

fn the_time_of_day_means_nothing_to_leases(root: &Path) -> Result<(), String> {
    let mut cluster = Cluster::start(root, 3, |_| {})?;
    let leader = cluster.leader()?;
    let terms = cluster.terms();
    let id = cluster.grant(leader, 5)?;
    cluster.pass(1000);
    clock::set_ahead(Duration::from_secs(86_400));
    cluster.pass(1500);
    let left = cluster.left(leader, id);
    clock::set_ahead(Duration::ZERO);
    demand(matches!(left, Ok(2..=3)), format_args!("after half of five seconds, {left:?} are left"))?;
    cluster.pass(4000);
    demand(cluster.left(leader, id)? < 0, "the lease outlives its time")?;
    demand(cluster.terms() == terms, "there was an election")
}

fn the_next_leader_goes_on_with_the_time_that_was_noted(root: &Path) -> Result<(), String> {
    // Minutes pass in long steps, which makes the network as slow.
    let patient = |options: &mut Options| {
        options.heartbeat = Duration::from_millis(500);
        options.election = (Duration::from_secs(2), Duration::from_secs(4));
    };
    let mut cluster = Cluster::start(root, 3, patient)?;
    let first = cluster.leader()?;
    let id = cluster.grant(first, 1000)?;
    for _ in 0..320 * 50 {
        cluster.members.iter().for_each(|member| member.spawn(tokio::time::advance(Duration::from_millis(20))));
        cluster.pass(1);
    }
    let before = cluster.left(first, id)?;
    cluster.members[first].power_cut(&cluster.network).map_err(|error| error.to_string())?;
    let next = cluster.leader()?;
    let left = cluster.left(next, id)?;
    // Seven hundred were left when they were noted, after five minutes.
    demand((before..=720).contains(&left), format_args!("{before} seconds were left under one leader, {left} under the next"))
}

pub fn demand(holds: bool, otherwise: impl Display) -> Result<(), String> {
    if holds { Ok(()) } else { Err(otherwise.to_string()) }
}

/// Renews a lease until that fails once. Whoever needs a leader, as etcd's client does, is not served by a member
/// that knows of none.
pub async fn hold(handle: Handle, id: i64, needs_leader: bool) {
    loop {
        let is_refused = needs_leader && handle.leadership().borrow().leader_id.is_none();
        if !is_refused && handle.lease_keep_alive(id).await.is_err() {
            return;
        }
        tokio::time::sleep(RENEWAL_PAUSE).await;
    }
}

/// Writes until a stall that begins about now is over, and counts what is acknowledged.
async fn write(handle: Handle, pause: Duration, written: Arc<AtomicU64>) {
    let end = tokio::time::Instant::now() + Duration::from_millis(STALL_MS + 500);
    while tokio::time::Instant::now() < end {
        let answer = handle.put(pb::PutRequest { key: "written".into(), ..Default::default() }).await;
        written.fetch_add(u64::from(answer.is_ok()), Ordering::SeqCst);
        tokio::time::sleep(pause).await;
    }
}

/// Members with fast disks on a fast network.
pub struct Cluster {
    trace: Arc<Trace>,
    pub network: Arc<Network>,
    pub members: Vec<Member>,
    options: Vec<Options>,
}

impl Cluster {
    /// Starts so many, and lets them settle.
    pub fn start(root: &Path, many: usize, change: fn(&mut Options)) -> Result<Self, String> {
        clock::set(0);
        let trace = Arc::new(Trace::default());
        let network = Network::new(SEED, Latency { least_ms: 1, spread_ms: 0 }, trace.clone());
        let nowhere = SocketAddr::from(([0, 0, 0, 0], 0));
        let (mut members, mut all_options) = (vec![], vec![]);
        for number in 0..many {
            let mut options = Options::new(&host(number), "".into(), nowhere, nowhere);
            options.initial_cluster = (0..many).map(|number| (host(number), format!("http://{}:1", host(number)))).collect();
            options.rocksdb_bytes = 1 << 20;
            change(&mut options);
            all_options.push(options.clone());
            let mut member = Member::new(number, Disk::new(Speed { sync_ms: 0 }, entropy::generator(SEED, 0)), root);
            member.start(options, &network, trace.clone(), drop).map_err(|error| error.to_string())?;
            members.push(member);
        }
        let mut cluster = Self { trace, network, members, options: all_options };
        cluster.leader()?;
        cluster.pass(1000);
        Ok(cluster)
    }

    /// Cuts the power of a member, and starts it again.
    pub fn restart(&mut self, number: usize) -> Result<(), String> {
        let (member, options) = (&mut self.members[number], self.options[number].clone());
        let restarted =
            member.power_cut(&self.network).and_then(|()| member.start(options, &self.network, self.trace.clone(), drop));
        restarted.map_err(|error| error.to_string())
    }

    pub fn pass(&mut self, milliseconds: u64) {
        for _ in 0..milliseconds {
            clock::set(self.trace.tick());
            self.network.deliver();
            self.members.iter_mut().for_each(Member::step);
        }
    }

    pub fn until<T>(&mut self, what: &str, found: impl Fn(&Self) -> Option<T>) -> Result<T, String> {
        for _ in 0..STEPS_MAX {
            if let Some(found) = found(self) {
                return Ok(found);
            }
            self.pass(1);
        }
        Err(format!("no {what} in {STEPS_MAX} ms"))
    }

    /// The member that leads, once one does.
    pub fn leader(&mut self) -> Result<usize, String> {
        let leads = |handle: Handle| handle.leadership().borrow().leader_id == Some(handle.member_id());
        self.until("leader", |cluster| cluster.members.iter().position(|member| member.handle().is_some_and(leads)))
    }

    pub fn terms(&self) -> Vec<u64> {
        self.members.iter().filter_map(Member::handle).map(|handle| handle.leadership().borrow().term).collect()
    }

    pub fn handle(&self, number: usize) -> Result<Handle, String> {
        self.members[number].handle().ok_or_else(|| format!("member {number} does not run"))
    }

    /// Lets time pass until a member has answered.
    pub fn ask<E: Display>(
        &mut self,
        number: usize,
        question: impl Future<Output = Result<i64, E>> + Send + 'static,
    ) -> Result<i64, String> {
        let told: Arc<Mutex<Option<Result<i64, String>>>> = Arc::default();
        let slot = told.clone();
        self.members[number].spawn(async move {
            let answer = question.await.map_err(|error| error.to_string());
            *slot.lock() = Some(answer);
        });
        self.until("answer", |_| told.lock().take())?
    }

    pub fn grant(&mut self, number: usize, ttl: i64) -> Result<i64, String> {
        let (handle, request) = (self.handle(number)?, pb::LeaseGrantRequest { id: 0, ttl });
        self.ask(number, async move { handle.lease_grant(request).await.map(|granted| granted.id) })
    }

    /// Seconds that a lease has left; less than none if it is gone.
    pub fn left(&mut self, number: usize, id: i64) -> Result<i64, String> {
        let (handle, request) = (self.handle(number)?, pb::LeaseTimeToLiveRequest { id, keys: false });
        self.ask(number, async move { handle.lease_time_to_live(request).await.map(|time| time.ttl) })
    }
}
