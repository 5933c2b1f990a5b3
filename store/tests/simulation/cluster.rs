//! A cluster that a trial drives step by step, without random faults.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use kontiki_proto::etcdserverpb as pb;
use kontiki_store::kv::Kv;
use kontiki_store::{Handle, Options};
use parking_lot::Mutex;

use crate::disk::{Disk, DiskLatency};
use crate::member::Member;
use crate::network::{Latency, Network, host};
use crate::trace::Trace;
use crate::trial::SEED;
use crate::{clock, entropy};

/// Timeout of each wait, in simulation steps of 1 ms.
const STEPS_MAX: u64 = 30_000;

/// Options for member `number` of a cluster of `count`.
pub fn options(number: usize, count: usize, change: fn(&mut Options)) -> Options {
    let any_address = SocketAddr::from(([0, 0, 0, 0], 0));
    let mut options = Options::new(&host(number), "".into(), any_address, any_address);
    options.initial_cluster =
        (0..count).map(|number| (host(number), format!("http://{}:1", host(number)))).collect();
    options.rocksdb_bytes = 1 << 20;
    change(&mut options);
    options
}

/// Members with fast disks on a fast network.
pub struct Cluster {
    pub trace: Arc<Trace>,
    pub network: Arc<Network>,
    pub members: Vec<Member>,
    options: Vec<Options>,
}

impl Cluster {
    /// Starts `count` members, waits for a leader and runs for another second.
    pub fn start(root: &Path, count: usize, change: fn(&mut Options)) -> Result<Self, String> {
        clock::set(0);
        let trace = Arc::new(Trace::default());
        let network = Network::new(SEED, Latency { min_ms: 1, jitter_ms: 0 }, trace.clone());
        let mut members = vec![];
        let mut all_options = vec![];
        for number in 0..count {
            let options = options(number, count, change);
            all_options.push(options.clone());
            let mut member = Member::new(
                number,
                Disk::new(DiskLatency { sync_ms: 0 }, entropy::generator(SEED, 0)),
                root,
            );
            member
                .start(options, &network, trace.clone(), drop)
                .map_err(|error| error.to_string())?;
            members.push(member);
        }
        let mut cluster = Self { trace, network, members, options: all_options };
        cluster.leader()?;
        cluster.advance(1000);
        Ok(cluster)
    }

    /// Cuts the power of a member, and starts it again.
    pub fn power_cycle(&mut self, number: usize) -> Result<(), String> {
        let member = &mut self.members[number];
        let options = self.options[number].clone();
        let restarted = member
            .power_cut(&self.network)
            .and_then(|()| member.start(options, &self.network, self.trace.clone(), drop));
        restarted.map_err(|error| error.to_string())
    }

    /// Advances the simulation.
    pub fn advance(&mut self, milliseconds: u64) {
        for _ in 0..milliseconds {
            clock::set(self.trace.tick());
            self.network.deliver();
            self.members.iter_mut().for_each(Member::step);
        }
    }

    /// Advances the simulation until `condition` returns a value.
    pub fn until<T>(
        &mut self,
        description: &str,
        condition: impl Fn(&Self) -> Option<T>,
    ) -> Result<T, String> {
        for _ in 0..STEPS_MAX {
            if let Some(value) = condition(self) {
                return Ok(value);
            }
            self.advance(1);
        }
        Err(format!("no {description} in {STEPS_MAX} ms"))
    }

    /// Waits for a leader and returns its index.
    pub fn leader(&mut self) -> Result<usize, String> {
        let is_leader =
            |handle: Handle| handle.leadership().borrow().leader_id == Some(handle.member_id());
        self.until("leader", |cluster| {
            cluster.members.iter().position(|member| member.handle().is_some_and(is_leader))
        })
    }

    /// The Raft terms of the running members.
    pub fn terms(&self) -> Vec<u64> {
        self.members
            .iter()
            .filter_map(Member::handle)
            .map(|handle| handle.leadership().borrow().term)
            .collect()
    }

    /// Returns a member's handle. Fails if it is not running.
    pub fn handle(&self, number: usize) -> Result<Handle, String> {
        self.members[number].handle().ok_or_else(|| format!("member {number} is not running"))
    }

    /// Runs a request on a member and advances the simulation until it completes.
    pub fn run_request<E: Display>(
        &mut self,
        number: usize,
        request: impl Future<Output = Result<i64, E>> + Send + 'static,
    ) -> Result<i64, String> {
        let result: Arc<Mutex<Option<Result<i64, String>>>> = Arc::default();
        let slot = result.clone();
        self.members[number].spawn(async move {
            let response = request.await.map_err(|error| error.to_string());
            *slot.lock() = Some(response);
        });
        self.until("answer", |_| result.lock().take())?
    }

    pub fn grant(&mut self, number: usize, ttl: i64) -> Result<i64, String> {
        let handle = self.handle(number)?;
        let request = pb::LeaseGrantRequest { id: 0, ttl };
        self.run_request(number, async move {
            handle.lease_grant(request).await.map(|granted| granted.id)
        })
    }

    /// A lease's remaining TTL in seconds; negative if it does not exist.
    pub fn remaining_ttl(&mut self, number: usize, id: i64) -> Result<i64, String> {
        let handle = self.handle(number)?;
        let request = pb::LeaseTimeToLiveRequest { id, keys: false };
        self.run_request(number, async move {
            handle.lease_time_to_live(request).await.map(|response| response.ttl)
        })
    }
}
