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
    records::{Records, received_revision},
    watchers::watch,
};
use crate::cluster::eventually;

/// Timeout for any condition that must eventually hold.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for one maintenance request to a member.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Key-value clients per member.
const CLIENTS_PER_MEMBER: usize = 2;
/// Progress thresholds: new revisions (`PROGRESS_REVISIONS`) and responses per member
/// (`PROGRESS_RESPONSES`). Both exceed what requests already in flight could produce.
const PROGRESS_REVISIONS: i64 = 30;
const PROGRESS_RESPONSES: u64 = 30;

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
    let result = std::thread::scope(|scope| {
        scope
            .spawn(|| TestCluster::new(binary, directory, records.clone())?.run(steps, seed))
            .join()
    });
    std::fs::write(directory.join("trace"), records.trace.text())?;
    result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

struct TestCluster {
    runtime: Runtime,
    members: Vec<Member>,
    endpoints: Vec<Endpoint>,
    records: Arc<Records>,
}

impl TestCluster {
    fn new(binary: &Path, directory: &Path, records: Arc<Records>) -> Result<Self> {
        let network = Namespace::for_clients()?;
        network.enter()?;
        let members = (0..MEMBERS)
            .map(|index| Member::new(index, binary, directory, &network))
            .collect::<Result<_>>()?;
        let endpoints = (0..MEMBERS)
            .map(|index| Endpoint::from_shared(client_url(index)))
            .collect::<Result<_, _>>()?;
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        Ok(Self { runtime, members, endpoints, records })
    }

    fn run(mut self, steps: &[Step], seed: u64) -> Result<Outcome> {
        self.members.iter_mut().try_for_each(Member::start)?;
        let (mut clients, mut watchers) = self.start_clients(seed);
        self.wait_until_all_serve()?;
        for step in steps {
            self.inject(step)
                .and_then(|()| self.wait_until_all_serve())
                .with_context(|| format!("{step:?}"))?;
        }
        for (index, (description, _)) in self.records.counts().into_iter().enumerate() {
            self.wait_until(&format!("there are {description}"), |cluster| {
                Ok(cluster.records.counts()[index].1 > 0)
            })?;
        }
        self.runtime.block_on(clients.shutdown());
        let (revision, hashes) =
            self.wait_for("the members agree", |cluster| Ok(cluster.converged_hashes()))?;
        self.wait_until("every watcher has heard everything", |cluster| {
            Ok(cluster
                .records
                .all_keys_watchers
                .iter()
                .chain(&cluster.records.one_key_watchers)
                .all(|watched| received_revision(watched) >= revision))
        })?;
        self.runtime.block_on(watchers.shutdown());
        let finding = self
            .records
            .validate()
            .and_then(|()| convergence::check_hashes(&hashes, revision))
            .err()
            .map(|error| format!("{error:#}"));
        let operations = self.records.history.operations();
        let completed =
            operations.iter().filter(|operation| operation.completion.is_some()).count();
        let counts = self
            .records
            .counts()
            .map(|(description, count)| format!("{count} {description}"))
            .join(", ");
        let requests = format!("{completed} of {} requests answered", operations.len());
        Ok(Outcome {
            finding,
            summary: format!("{} faults, {requests}, revision {revision}, {counts}", steps.len()),
        })
    }

    /// Returns a channel that connects lazily and reconnects automatically.
    fn channel(&self, member: usize) -> Channel {
        let _guard = self.runtime.enter();
        self.endpoints[member].connect_lazy()
    }

    /// Starts clients and watchers.
    fn start_clients(&self, seed: u64) -> (JoinSet<()>, JoinSet<()>) {
        let _guard = self.runtime.enter();
        let mut rng = StdRng::seed_from_u64(seed);
        let mut new_rng = || StdRng::from_rng(&mut rng);
        let mut clients = JoinSet::new();
        let mut watchers = JoinSet::new();
        for member in 0..MEMBERS {
            let mut client = || Client {
                member,
                channel: self.channel(member),
                records: self.records.clone(),
                rng: new_rng(),
            };
            for _ in 0..CLIENTS_PER_MEMBER {
                clients.spawn(client().read_and_write());
            }
            clients.spawn(client().hold_leases());
            clients.spawn(client().read_past_revisions());
            for one_key in [false, true] {
                let channels = std::array::from_fn(|member| self.channel(member));
                watchers.spawn(watch(self.records.clone(), member, one_key, channels, new_rng()));
            }
        }
        (clients, watchers)
    }

    /// Injects a fault, holds it until it has taken effect, and reverts it.
    fn inject(&mut self, step: &Step) -> Result<()> {
        let leader = self.wait_for("a member leads", |cluster| Ok(cluster.leader()))?;
        let target = (leader + step.leader_offset) % MEMBERS;
        self.records.trace.log(format_args!("fault {step:?} at member {target}"));
        match step.fault {
            Fault::Kill => {
                self.members[target].kill();
                self.hold(step)?;
                self.members[target].start()
            }
            Fault::PowerCut => {
                cut_power(&mut self.members[target..=target], step.seed);
                self.hold(step)?;
                self.members[target].start()
            }
            Fault::PowerCutOfAll | Fault::PowerCutWithIgnoredFsync => {
                if step.fault == Fault::PowerCutWithIgnoredFsync {
                    self.members.iter().for_each(|member| member.disk.ignore_fsync());
                }
                self.hold(step)?;
                cut_power(&mut self.members, step.seed);
                self.members.iter_mut().try_for_each(Member::start)
            }
            Fault::Pause => {
                self.members[target].signal(Signal::SIGSTOP)?;
                self.wait_until("the member stands still", |cluster| {
                    cluster.members[target].is_stopped()
                })?;
                self.hold(step)?;
                self.members[target].signal(Signal::SIGCONT)
            }
            Fault::Partition(direction) => {
                self.members[target].network.partition(direction)?;
                self.wait_until("packets are dropped", |cluster| {
                    cluster.members[target].network.has_dropped()
                })?;
                self.hold(step)?;
                self.members[target].network.heal()
            }
        }
    }

    /// Holds the fault until writes progress, which may require an election, and then for
    /// `step.longer`.
    fn hold(&mut self, step: &Step) -> Result<()> {
        self.wait_for_write_progress()?;
        std::thread::sleep(step.extra_hold);
        self.members.iter_mut().try_for_each(Member::ensure_not_exited)
    }

    fn wait_for_write_progress(&mut self) -> Result<()> {
        let target_revision = self.records.history.last_revision() + PROGRESS_REVISIONS;
        self.wait_until("writes are acknowledged", |cluster| {
            Ok(cluster.records.history.last_revision() >= target_revision)
        })
    }

    fn wait_until_all_serve(&mut self) -> Result<()> {
        self.records.trace.log(format_args!("everything is whole"));
        // Pause each member's clients once it has served enough requests. Otherwise, on a slow
        // machine, a lagging member would keep falling behind and needing another snapshot.
        *self.records.response_limits.lock() = Some(
            self.records.responses.each_ref().map(|responses| responses.get() + PROGRESS_RESPONSES),
        );
        for member in 0..MEMBERS {
            self.wait_until(&format!("member {member} answers"), |cluster| {
                Ok(cluster.records.has_reached_limit(member))
            })?;
        }
        *self.records.response_limits.lock() = None;
        self.wait_for_write_progress()
    }

    fn wait_until(
        &mut self,
        description: &str,
        condition: impl Fn(&Self) -> Result<bool>,
    ) -> Result<()> {
        self.wait_for(description, |cluster| Ok(condition(cluster)?.then_some(())))
    }

    /// Polls until `poll` returns a value. Fails early if a member exits.
    fn wait_for<T>(
        &mut self,
        description: &str,
        poll: impl Fn(&Self) -> Result<Option<T>>,
    ) -> Result<T> {
        eventually(WAIT_TIMEOUT, description, || {
            match self.members.iter_mut().try_for_each(Member::ensure_not_exited) {
                Ok(()) => Ok(poll(self)?.map(Ok)),
                Err(exit_error) => Ok(Some(Err(exit_error))),
            }
        })?
    }

    /// Sends a maintenance request to each member. A failure or timeout yields `None`.
    fn query_all<T>(
        &self,
        query: impl AsyncFn(MaintenanceClient<Channel>) -> Result<Response<T>, Status>,
    ) -> Vec<Option<T>> {
        let query_member = async |member| {
            tokio::time::timeout(
                REQUEST_TIMEOUT,
                query(MaintenanceClient::new(self.channel(member))),
            )
            .await
        };
        (0..MEMBERS)
            .map(|member| {
                Some(self.runtime.block_on(query_member(member)).ok()?.ok()?.into_inner())
            })
            .collect()
    }

    fn leader(&self) -> Option<usize> {
        let is_leader = |status: &pb::StatusResponse| {
            status.header.as_ref().is_some_and(|header| header.member_id == status.leader)
        };
        let statuses = self.query_all(async |mut member| member.status(pb::StatusRequest {}).await);
        statuses.iter().position(|status| status.as_ref().is_some_and(is_leader))
    }

    /// Returns the common revision and each member's hash, once the members have converged.
    fn converged_hashes(&self) -> Option<(i64, Vec<Option<pb::HashKvResponse>>)> {
        let hashes = self
            .query_all(async |mut member| member.hash_kv(pb::HashKvRequest { revision: 0 }).await);
        Some((
            convergence::comparable_revision(&hashes, self.records.history.last_revision())?,
            hashes,
        ))
    }
}

/// Ensures that nothing is written after the power fails, and that no disk is restored before its
/// member has exited.
fn cut_power(members: &mut [Member], seed: u64) {
    members.iter().for_each(|member| member.disk.power_off());
    members.iter_mut().for_each(Member::kill);
    for (index, member) in (0..).zip(members) {
        member.disk.power_on(seed.wrapping_add(index));
    }
}
