//! The simulated world: a whole cluster and its environment, advanced one millisecond at a time.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kontiki_proto::etcdserverpb as pb;
use kontiki_store::{ClusterState, Handle, Options};
use parking_lot::Mutex;
use rand::Rng;
use rand::rngs::StdRng;

use crate::check::historical_reads::ReadHistory;
use crate::check::{self, linearizability};
use crate::clock;
use crate::disk::{Disk, DiskLatency};
use crate::entropy::{generator, mix};
use crate::faults::{self, Fault, Schedule};
use crate::historical_reads;
use crate::history::History;
use crate::leases::{self, Leases};
use crate::member::Member;
use crate::mutations::Injection;
use crate::network::{Latency, Network, host};
use crate::reconfiguration::{MemberChange, Operator, has_detected_removal};
use crate::trace::Trace;
use crate::workload;

/// Start and end of the fault injection window.
const FAULTS_MS: (u64, u64) = (1000, 6500);
/// How long clients keep running after all faults are healed.
const QUIET_MS: u64 = 800;
/// Timeout for the cluster to converge after the clients stop.
const CONVERGENCE_TIMEOUT_MS: u64 = 20_000;

/// The parameters of a run, derived from its seed.
#[derive(Debug)]
struct Plan {
    members: usize,
    latency: Latency,
    disk: DiskLatency,
    clients: u64,
    pause_ms: u64,
    flush_entries: u64,
    keep_entries: u64,
    /// Whether clocks may drift, in which case leases are not tested.
    has_clock_drift: bool,
    schedule: Schedule,
    /// Whether history is compacted.
    compacts: bool,
    /// Whether a member joins.
    adds_member: bool,
}

impl Plan {
    fn generate(seed: u64, random: &mut StdRng) -> Self {
        let members = match seed % 20 {
            7 => 1,
            17 => 5,
            _ => 3,
        };
        let has_clock_drift = random.random_bool(0.3);
        let mut plan = Self {
            members,
            latency: Latency {
                // Occasionally make a round trip longer than the heartbeat interval.
                min_ms: if random.random_bool(0.1) {
                    random.random_range(25..45)
                } else {
                    random.random_range(1..4)
                },
                jitter_ms: random.random_range(0..8),
            },
            disk: DiskLatency { sync_ms: random.random_range(0..10) },
            clients: random.random_range(1..4),
            pause_ms: random.random_range(60..400),
            // Small, so that members fall behind the log and get snapshots.
            flush_entries: random.random_range(10..200),
            keep_entries: random.random_range(0..50),
            schedule: faults::generate(random, members, FAULTS_MS, has_clock_drift),
            has_clock_drift,
            compacts: random.random_bool(0.5),
            adds_member: false,
        };
        if members == 1 {
            // A single member has no replica to survive a bit flip, and cannot be removed.
            return plan;
        }
        if random.random_bool(0.25) {
            faults::generate_flip(random, members, FAULTS_MS, &mut plan.schedule);
        } else if random.random_bool(0.3) {
            plan.adds_member = true;
            faults::generate_membership(random, members, FAULTS_MS, &mut plan.schedule);
        }
        plan
    }
}

pub struct World {
    seed: u64,
    plan: Plan,
    trace: Arc<Trace>,
    network: Arc<Network>,
    members: Vec<Member>,
    operator: Operator,
    history: Arc<History>,
    leases: Arc<Leases>,
    historical_reads: Arc<Mutex<ReadHistory>>,
    /// Set to stop all clients.
    closed: Arc<AtomicBool>,
}

/// The result of a run.
pub struct Report {
    /// The failure; `None` if all checks passed.
    pub error: Option<String>,
    /// The event log.
    pub trace: String,
    /// One line with the request counts and the final revision.
    pub summary: String,
}

/// Runs a seed, storing files under `root`.
pub fn run(seed: u64, bug: Option<Injection>, root: &Path) -> Report {
    let mut world = World::new(seed, root);
    match bug {
        Some(Injection::Store(bug)) => kontiki_store::fault::inject(bug),
        Some(Injection::IgnoredSyncs) => {
            world
                .members
                .iter()
                .for_each(|member| member.disk.ignores_sync.store(true, Ordering::SeqCst));
        }
        Some(Injection::Network(forgery)) => world.network.forge(forgery),
        Some(Injection::FastClocks) => {
            world.members.iter_mut().for_each(|member| member.speed *= 2);
        }
        None => {}
    }
    let error = world.run().err();
    let operations = world.history.operations();
    let answered = operations.iter().filter(|operation| operation.completion.is_some()).count();
    let summary = format!(
        "{answered} of {} requests answered, revision {}",
        operations.len(),
        world.history.last_revision()
    );
    Report { error, trace: world.trace.text(), summary }
}

impl World {
    fn new(seed: u64, root: &Path) -> Self {
        let mut random = generator(seed, 0);
        let plan = Plan::generate(seed, &mut random);
        clock::set(0);
        let trace = Arc::new(Trace::default());
        trace.log(format_args!("{plan:?}"));
        let network = Network::new(seed, plan.latency, trace.clone());
        let member = |number: usize| {
            let purpose = 100 + u64::try_from(number).unwrap_or(u64::MAX);
            Member::new(number, Disk::new(plan.disk, generator(seed, purpose)), root)
        };
        let mut members: Vec<Member> =
            (0..plan.members + usize::from(plan.adds_member)).map(member).collect();
        for later in &mut members[plan.members..] {
            later.is_in_cluster = false;
        }
        let history = Arc::new(History::new(trace.clone()));
        Self {
            seed,
            plan,
            trace,
            network,
            members,
            operator: Operator::default(),
            history,
            leases: Arc::default(),
            historical_reads: Arc::default(),
            closed: Arc::default(),
        }
    }

    fn options(&self, member: usize) -> Options {
        let any_address = SocketAddr::from(([0, 0, 0, 0], 0));
        let mut options = Options::new(&host(member), "".into(), any_address, any_address);
        let first = self.plan.members;
        let cluster_size = if member < first { first } else { member + 1 };
        options.initial_cluster = (0..cluster_size)
            .map(|number| (host(number), format!("http://{}:1", host(number))))
            .collect();
        // Otherwise membership changes require the members to have been healthy for several
        // seconds.
        options.strict_reconfig_check = false;
        if member >= first {
            options.initial_cluster_state = ClusterState::Existing;
        }
        options.flush_entries = self.plan.flush_entries;
        options.keep_entries = self.plan.keep_entries;
        options.rocksdb_bytes = 1 << 20;
        options
    }

    fn start(&mut self, number: usize) -> Result<(), String> {
        if self.members[number].is_running() || !self.members[number].is_in_cluster {
            return Ok(());
        }
        let options = self.options(number);
        let clients = Clients {
            purpose: mix(self.trace.now_ms(), u64::try_from(number).unwrap_or(u64::MAX)),
            seed: self.seed,
            count: self.plan.clients,
            pause_ms: self.plan.pause_ms,
            with_leases: !self.plan.has_clock_drift,
            history: self.history.clone(),
            leases: self.leases.clone(),
            compacts: self.plan.compacts,
            historical_reads: self.historical_reads.clone(),
            trace: self.trace.clone(),
            closed: self.closed.clone(),
        };
        let trace = self.trace.clone();
        let start_clients = move |handle: Handle| clients.spawn(number, &handle);
        self.members[number]
            .start(options, &self.network, trace, start_clients)
            .map_err(|error| format!("world: {error}"))
    }

    fn run(&mut self) -> Result<(), String> {
        for number in 0..self.plan.members {
            self.start(number)?;
        }
        let mut schedule = self.plan.schedule.clone().into_iter().peekable();
        while self.trace.now_ms() < FAULTS_MS.1 {
            while let Some((_, fault)) = schedule.next_if(|(at, _)| *at <= self.trace.now_ms()) {
                self.apply_fault(&fault)?;
            }
            self.step()?;
        }
        self.heal()?;
        let quiet_until = self.trace.now_ms() + QUIET_MS;
        while self.trace.now_ms() < quiet_until {
            self.step()?;
        }
        self.closed.store(true, Ordering::SeqCst);
        let revision = self.wait_for_convergence()?;
        self.check(revision)
    }

    fn step(&mut self) -> Result<(), String> {
        let now = self.trace.tick();
        clock::set(now);
        self.network.deliver();
        // Vary which member runs first.
        let first = usize::try_from(mix(self.seed, now) % 64).unwrap_or(0);
        let count = self.members.len();
        for offset in 0..count {
            self.members[(first + offset) % count].step();
        }
        self.reconfigure()
    }

    /// Steps the operator, starts an added member and stops members that have detected their
    /// removal.
    fn reconfigure(&mut self) -> Result<(), String> {
        if !self.plan.adds_member {
            return Ok(());
        }
        if let Some(MemberChange::Add(member)) =
            self.operator.step(self.seed, &self.members, &self.trace)
        {
            self.members[member].is_in_cluster = true;
            self.start(member)?;
        }
        let removed: Vec<usize> = self
            .members
            .iter()
            .filter(|member| has_detected_removal(member))
            .map(|member| member.number)
            .collect();
        for member in removed {
            self.trace.log(format_args!("member {member} knows that it was removed"));
            self.members[member].is_in_cluster = false;
            self.members[member]
                .power_cut(&self.network)
                .map_err(|error| format!("world: {error}"))?;
        }
        Ok(())
    }

    fn apply_fault(&mut self, fault: &Fault) -> Result<(), String> {
        self.trace.log(format_args!("fault {fault:?}"));
        match *fault {
            Fault::PowerCut(member) => {
                self.members[member]
                    .power_cut(&self.network)
                    .map_err(|error| format!("world: {error}"))?;
                self.members[member].disk.broken.store(false, Ordering::SeqCst);
            }
            Fault::Start(member) => self.start(member)?,
            Fault::Cut(from, to) => self.network.set_cut(from, to, true),
            Fault::Heal(from, to) => self.network.set_cut(from, to, false),
            Fault::Reset(one, other) => self.network.reset(one, other),
            Fault::Pause(member) => self.members[member].paused = true,
            Fault::Resume(member) => self.members[member].paused = false,
            Fault::Stall(member, time) => *self.members[member].disk.stall_ms.lock() = time,
            Fault::Drift(member, speed) => self.members[member].speed = speed,
            Fault::Add(member) => self.operator.pending.push(MemberChange::Add(member)),
            Fault::Remove(member) => self.operator.pending.push(MemberChange::Remove(member)),
            Fault::Flip(member, number) => {
                self.members[member].damaged = true;
                self.members[member].disk.flip(number);
            }
            Fault::Break(member) => self.members[member].disk.broken.store(true, Ordering::SeqCst),
        }
        Ok(())
    }

    /// Repairs all faults and restarts members whose disk failed.
    fn heal(&mut self) -> Result<(), String> {
        self.trace.log(format_args!("everything heals"));
        self.network.heal();
        for number in 0..self.members.len() {
            let was_broken = self.members[number].disk.broken.load(Ordering::SeqCst);
            // Also restart a joining member that failed to start because no peer responded.
            if was_broken
                || number >= self.plan.members && self.members[number].startup_error().is_some()
            {
                self.apply_fault(&Fault::PowerCut(number))?;
            }
            self.members[number].paused = false;
            self.members[number].speed = 1000;
            *self.members[number].disk.stall_ms.lock() = 0;
            self.start(number)?;
        }
        Ok(())
    }

    /// Waits until all members reach the same revision and their watchers have caught up.
    fn wait_for_convergence(&mut self) -> Result<i64, String> {
        let deadline = self.trace.now_ms() + CONVERGENCE_TIMEOUT_MS;
        while self.trace.now_ms() < deadline {
            self.step()?;
            let live_members = || {
                self.members
                    .iter()
                    .filter(|member| member.is_in_cluster && !member.has_stopped_on_corruption())
            };
            let revisions: Vec<Option<i64>> =
                live_members().map(|member| Some(member.handle()?.revision())).collect();
            let Some(highest) =
                check::convergence::converged_revision(&revisions, self.history.last_revision())
            else {
                continue;
            };
            if self.operator.pending.is_empty()
                && live_members().all(|member| member.watchers_caught_up(highest))
            {
                return Ok(highest);
            }
        }
        let failure =
            self.members.iter().find_map(|member| Some((member.number, member.startup_error()?)));
        if let Some((number, failure)) = failure {
            return Err(format!("start: member {number} does not start: {failure}"));
        }
        Err(format!(
            "agreement: {CONVERGENCE_TIMEOUT_MS} ms after all faults were healed, the members \
             have not converged"
        ))
    }

    fn check(&mut self, revision: i64) -> Result<(), String> {
        let operations = self.history.operations();
        linearizability::check(&operations).map_err(|error| format!("linearizability: {error}"))?;
        let watched: Vec<_> =
            self.members.iter().map(|member| member.watched.lock().clone()).collect();
        let parked: Vec<_> =
            self.members.iter().map(|member| member.parked.lock().clone()).collect();
        check::check_watches(&watched, &parked, &self.historical_reads.lock())
            .map_err(|error| error.to_string())?;
        check::leases::check(&self.leases.lock(), &watched).map_err(|error| error.to_string())?;
        self.check_hashes(revision)?;
        // Checked last, so that a quarantine does not hide what the other checks find.
        match self.members.iter().find(|member| member.found_divergence()) {
            Some(member) => Err(format!(
                "divergence: member {} has found that the states differ",
                member.number
            )),
            None => Ok(()),
        }
    }

    fn check_hashes(&mut self, revision: i64) -> Result<(), String> {
        let deadline = self.trace.now_ms() + CONVERGENCE_TIMEOUT_MS;
        loop {
            let responses = self.hashes()?;
            let comparable = check::convergence::comparable_revision(&responses, revision);
            if comparable.is_some() || self.trace.now_ms() >= deadline {
                return check::convergence::check_hashes(
                    &responses,
                    comparable.unwrap_or(revision),
                )
                .map_err(|error| error.to_string());
            }
        }
    }

    /// Each member's KV hash; `None` for a member that fails or does not respond.
    fn hashes(&mut self) -> Result<Vec<Option<pb::HashKvResponse>>, String> {
        let mut calls = vec![];
        for member in self
            .members
            .iter()
            .filter(|member| member.is_in_cluster && !member.has_stopped_on_corruption())
        {
            let result: Arc<Mutex<Option<pb::HashKvResponse>>> = Arc::default();
            calls.push(result.clone());
            if let Some(handle) = member.handle() {
                member.spawn(async move {
                    let response = handle.hash_kv(0).await.ok();
                    *result.lock() = response;
                });
            }
        }
        for _ in 0..10 {
            self.step()?;
        }
        Ok(calls.iter().map(|result| *result.lock()).collect())
    }
}

/// The clients of one run of a member.
struct Clients {
    seed: u64,
    purpose: u64,
    count: u64,
    pause_ms: u64,
    with_leases: bool,
    history: Arc<History>,
    leases: Arc<Leases>,
    compacts: bool,
    historical_reads: Arc<Mutex<ReadHistory>>,
    trace: Arc<Trace>,
    closed: Arc<AtomicBool>,
}

impl Clients {
    fn spawn(self, member: usize, handle: &Handle) {
        let random = |client| generator(self.seed, mix(self.purpose, client));
        let now = self.trace.now_ms();
        for client in 0..self.count {
            let name = format!("client {client} of member {member}, begun at {now}");
            let client = workload::client(
                name,
                handle.clone(),
                self.history.clone(),
                random(client),
                self.pause_ms,
            );
            tokio::spawn(run_until_closed(self.closed.clone(), client));
        }
        if self.with_leases {
            let name = format!("holder of leases of member {member}, begun at {now}");
            let history = self.history.clone();
            let leases = self.leases.clone();
            let trace = self.trace.clone();
            let client =
                leases::client(name, handle.clone(), history, leases, trace, random(1 << 32));
            tokio::spawn(run_until_closed(self.closed.clone(), client));
        }
        let reader = historical_reads::reader(
            handle.clone(),
            self.historical_reads.clone(),
            self.trace.clone(),
            random(1 << 33),
        );
        tokio::spawn(run_until_closed(self.closed.clone(), reader));
        if self.compacts {
            let compactor = historical_reads::compactor(
                handle.clone(),
                self.historical_reads.clone(),
                self.trace.clone(),
                random(1 << 34),
            );
            tokio::spawn(run_until_closed(self.closed.clone(), compactor));
        }
    }
}

/// Runs `client` until `closed` is set.
async fn run_until_closed(closed: Arc<AtomicBool>, client: impl Future<Output = ()>) {
    let end = async {
        while !closed.load(Ordering::SeqCst) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        biased;
        () = end => {}
        () = client => {}
    }
}
