//! One run: start the clients, inject the faults in turn, wait for the members to converge, and
//! validate the history.

use std::{path::Path, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use kontiki_judge::check::convergence;
use kontiki_proto::etcdserverpb::{self as pb, maintenance_client::MaintenanceClient};
use nix::sys::signal::Signal;
use rand::{SeedableRng, rngs::StdRng};
use tokio::{runtime::Runtime, task::JoinSet};
use tonic::{
    Response, Status,
    transport::{Channel, Endpoint},
};

use super::{
    MEMBERS,
    clients::Client,
    faults::{Fault, Step},
    member::Member,
    network::{Namespace, client_url},
    records::{Records, reach},
    watchers::watch,
};
use crate::cluster::eventually;

/// Timeout for any condition that must eventually hold.
const DEADLINE: Duration = Duration::from_secs(120);
/// Timeout for one maintenance request to a member.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Key-value clients per member.
const CALLERS: usize = 2;
/// Progress thresholds: new revisions (`REVISIONS`) and responses per member (`ANSWERS`). Both
/// exceed what requests already in flight could produce.
const REVISIONS: i64 = 30;
const ANSWERS: u64 = 30;

/// The result of a run.
pub struct Outcome {
    /// The violation that a checker found, if any.
    pub finding: Option<String>,
    /// Counts of the faults, requests and events that the run covered.
    pub summary: String,
}

/// Injects each step's fault, and fails if the cluster does not recover. Writes the members' logs
/// and the `trace` file to `directory`.
pub fn run(binary: &Path, directory: &Path, steps: &[Step], seed: u64) -> Result<Outcome> {
    let records = Arc::new(Records::new());
    // Use a dedicated thread, because it stays in the clients' network namespace.
    let ran = std::thread::scope(|scope| {
        scope.spawn(|| World::new(binary, directory, records.clone())?.live(steps, seed)).join()
    });
    std::fs::write(directory.join("trace"), records.trace.text())?;
    ran.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

struct World {
    runtime: Runtime,
    members: Vec<Member>,
    endpoints: Vec<Endpoint>,
    records: Arc<Records>,
}

impl World {
    fn new(binary: &Path, directory: &Path, records: Arc<Records>) -> Result<Self> {
        let network = Namespace::of_clients()?;
        network.enter()?;
        let members = (0..MEMBERS)
            .map(|number| Member::new(number, binary, directory, &network))
            .collect::<Result<_>>()?;
        let endpoints = (0..MEMBERS)
            .map(|number| Endpoint::from_shared(client_url(number)))
            .collect::<Result<_, _>>()?;
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        Ok(Self { runtime, members, endpoints, records })
    }

    fn live(mut self, steps: &[Step], seed: u64) -> Result<Outcome> {
        self.members.iter_mut().try_for_each(Member::start)?;
        let (mut clients, mut watchers) = self.begin(seed);
        self.until_all_serve()?;
        for step in steps {
            self.inject(step)
                .and_then(|()| self.until_all_serve())
                .with_context(|| format!("{step:?}"))?;
        }
        for (place, (what, _)) in self.records.counts().into_iter().enumerate() {
            self.until(&format!("there are {what}"), |world| {
                Ok(world.records.counts()[place].1 > 0)
            })?;
        }
        self.runtime.block_on(clients.shutdown());
        let (revision, hashes) = self.find("the members agree", |world| Ok(world.agreed()))?;
        self.until("every watcher has heard everything", |world| {
            Ok(world
                .records
                .of_all
                .iter()
                .chain(&world.records.of_one_key)
                .all(|watched| reach(watched) >= revision))
        })?;
        self.runtime.block_on(watchers.shutdown());
        let finding =
            self.records.judge().and_then(|()| convergence::check_hashes(&hashes, revision)).err();
        let operations = self.records.history.operations();
        let answered = operations.iter().filter(|operation| operation.end.is_some()).count();
        let counts =
            self.records.counts().map(|(what, count)| format!("{count} {what}")).join(", ");
        let requests = format!("{answered} of {} requests answered", operations.len());
        Ok(Outcome {
            finding,
            summary: format!("{} faults, {requests}, revision {revision}, {counts}", steps.len()),
        })
    }

    /// Returns a channel that connects lazily and reconnects automatically.
    fn channel(&self, member: usize) -> Channel {
        let _within = self.runtime.enter();
        self.endpoints[member].connect_lazy()
    }

    /// Starts clients and watchers.
    fn begin(&self, seed: u64) -> (JoinSet<()>, JoinSet<()>) {
        let _within = self.runtime.enter();
        let mut luck = StdRng::seed_from_u64(seed);
        let mut random = || StdRng::from_rng(&mut luck);
        let mut clients = JoinSet::new();
        let mut watchers = JoinSet::new();
        for member in 0..MEMBERS {
            let mut client = || Client {
                member,
                channel: self.channel(member),
                records: self.records.clone(),
                random: random(),
            };
            for _ in 0..CALLERS {
                clients.spawn(client().call());
            }
            clients.spawn(client().hold_leases());
            clients.spawn(client().look_back());
            for one_key in [false, true] {
                let channels = std::array::from_fn(|member| self.channel(member));
                watchers.spawn(watch(self.records.clone(), member, one_key, channels, random()));
            }
        }
        (clients, watchers)
    }

    /// Injects a fault, holds it until it has taken effect, and reverts it.
    fn inject(&mut self, step: &Step) -> Result<()> {
        let leader = self.find("a member leads", |world| Ok(world.leader()))?;
        let hit = (leader + step.after_leader) % MEMBERS;
        self.records.trace.note(format_args!("fault {step:?} at member {hit}"));
        match step.fault {
            Fault::Kill => {
                self.members[hit].kill();
                self.hold(step)?;
                self.members[hit].start()
            }
            Fault::PowerCut => {
                cut_power(&mut self.members[hit..=hit], step.seed);
                self.hold(step)?;
                self.members[hit].start()
            }
            Fault::PowerCutOfAll | Fault::PowerCutOfLyingDisks => {
                if step.fault == Fault::PowerCutOfLyingDisks {
                    self.members.iter().for_each(|member| member.disk.lie());
                }
                self.hold(step)?;
                cut_power(&mut self.members, step.seed);
                self.members.iter_mut().try_for_each(Member::start)
            }
            Fault::Pause => {
                self.members[hit].signal(Signal::SIGSTOP)?;
                self.until("the member stands still", |world| world.members[hit].is_stopped())?;
                self.hold(step)?;
                self.members[hit].signal(Signal::SIGCONT)
            }
            Fault::CutOff(cut) => {
                self.members[hit].network.cut(cut)?;
                self.until("packets are dropped", |world| {
                    world.members[hit].network.has_dropped()
                })?;
                self.hold(step)?;
                self.members[hit].network.mend()
            }
        }
    }

    /// Holds the fault until writes progress, which may require an election, and then for
    /// `step.longer`.
    fn hold(&mut self, step: &Step) -> Result<()> {
        self.until_writes_go_on()?;
        std::thread::sleep(step.longer);
        self.members.iter_mut().try_for_each(Member::ensure_it_has_not_ended)
    }

    fn until_writes_go_on(&mut self) -> Result<()> {
        let wanted = self.records.history.last_revision() + REVISIONS;
        self.until("writes are acknowledged", |world| {
            Ok(world.records.history.last_revision() >= wanted)
        })
    }

    fn until_all_serve(&mut self) -> Result<()> {
        self.records.trace.note(format_args!("everything is whole"));
        // Pause each member's clients once it has served enough requests. Otherwise, on a slow
        // machine, a lagging member would keep falling behind and needing another snapshot.
        *self.records.enough.lock() =
            Some(self.records.answers.each_ref().map(|answers| answers.get() + ANSWERS));
        for member in 0..MEMBERS {
            self.until(&format!("member {member} answers"), |world| {
                Ok(world.records.has_enough(member))
            })?;
        }
        *self.records.enough.lock() = None;
        self.until_writes_go_on()
    }

    fn until(&mut self, what: &str, holds: impl Fn(&Self) -> Result<bool>) -> Result<()> {
        self.find(what, |world| Ok(holds(world)?.then_some(())))
    }

    /// Polls until `look` returns a value. Fails early if a member exits.
    fn find<T>(&mut self, what: &str, look: impl Fn(&Self) -> Result<Option<T>>) -> Result<T> {
        eventually(DEADLINE, what, || {
            match self.members.iter_mut().try_for_each(Member::ensure_it_has_not_ended) {
                Ok(()) => Ok(look(self)?.map(Ok)),
                Err(ended) => Ok(Some(Err(ended))),
            }
        })?
    }

    /// Sends a maintenance request to each member. A failure or timeout yields `None`.
    fn query_all<T>(
        &self,
        ask: impl AsyncFn(MaintenanceClient<Channel>) -> Result<Response<T>, Status>,
    ) -> Vec<Option<T>> {
        let one = async |member| {
            tokio::time::timeout(REQUEST_TIMEOUT, ask(MaintenanceClient::new(self.channel(member))))
                .await
        };
        (0..MEMBERS)
            .map(|member| Some(self.runtime.block_on(one(member)).ok()?.ok()?.into_inner()))
            .collect()
    }

    fn leader(&self) -> Option<usize> {
        let leads = |status: &pb::StatusResponse| {
            status.header.as_ref().is_some_and(|header| header.member_id == status.leader)
        };
        let statuses = self.query_all(async |mut member| member.status(pb::StatusRequest {}).await);
        statuses.iter().position(|status| status.as_ref().is_some_and(leads))
    }

    /// Returns the common revision and each member's hash, once the members have converged.
    fn agreed(&self) -> Option<(i64, Vec<Option<pb::HashKvResponse>>)> {
        let hashes = self
            .query_all(async |mut member| member.hash_kv(pb::HashKvRequest { revision: 0 }).await);
        Some((convergence::comparable(&hashes, self.records.history.last_revision())?, hashes))
    }
}

/// Ensures that nothing is written after the power fails, and that no disk is restored before its
/// member has exited.
fn cut_power(members: &mut [Member], seed: u64) {
    members.iter().for_each(|member| member.disk.power_off());
    members.iter_mut().for_each(Member::kill);
    for (number, member) in (0..).zip(members) {
        member.disk.power_on(seed.wrapping_add(number));
    }
}
