//! The cluster actions and observations that these trials share.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use futures::FutureExt;
use kontiki_proto::etcdserverpb as pb;
use kontiki_store::error::Error;
use kontiki_store::kv::Kv;
use kontiki_store::state::rocks::Budget;
use kontiki_store::state::store::{Identity, State};
use kontiki_store::{Handle, Options};
use parking_lot::Mutex;

use crate::cluster::{Cluster, options};

/// The response slot of a request in progress.
pub struct PendingResponse<T>(Arc<Mutex<Option<T>>>);

impl<T> PendingResponse<T> {
    /// Takes the response, if it has arrived.
    pub fn take(&self) -> Option<T> {
        self.0.lock().take()
    }
}

/// Sets a long election timeout, so that no election starts while a trial blocks links or disks.
pub fn slow_elections(options: &mut Options) {
    options.election = (Duration::from_secs(3), Duration::from_secs(4));
}

/// A put request with an empty value.
pub fn put(key: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), ..Default::default() }
}

impl Cluster {
    /// Starts `COUNT` members and returns their indexes, beginning with the leader.
    pub fn start_with_leader<const COUNT: usize>(
        root: &Path,
        change: fn(&mut Options),
    ) -> Result<(Self, [usize; COUNT])> {
        let mut cluster = Self::start(root, COUNT, change).map_err(anyhow::Error::msg)?;
        let leader = cluster.leader().map_err(anyhow::Error::msg)?;
        Ok((cluster, std::array::from_fn(|index| (leader + index) % COUNT)))
    }

    /// Returns a member's handle. Fails if it is not running.
    pub fn running_handle(&self, number: usize) -> Result<Handle> {
        self.handle(number).map_err(anyhow::Error::msg)
    }

    /// Advances the simulation until `condition` returns a value.
    pub fn wait<T>(
        &mut self,
        description: &str,
        condition: impl Fn(&Self) -> Option<T>,
    ) -> Result<T> {
        self.until(description, condition).map_err(anyhow::Error::msg)
    }

    /// Starts a request on a member without advancing the simulation.
    pub fn start_request<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        number: usize,
        request: impl FnOnce(Handle) -> F,
    ) -> Result<PendingResponse<T>> {
        let result = Arc::new(Mutex::new(None));
        let slot = result.clone();
        self.members[number].spawn(
            request(self.running_handle(number)?)
                .map(move |response| *slot.lock() = Some(response)),
        );
        Ok(PendingResponse(result))
    }

    /// Runs a request on a member and advances the simulation until it completes.
    pub fn call<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &mut self,
        number: usize,
        make_request: impl FnOnce(Handle) -> F,
    ) -> Result<T> {
        let request = self.start_request(number, make_request)?;
        self.wait("answer", |_| request.take())
    }

    /// Starts a put without waiting for it.
    pub fn start_put(
        &self,
        number: usize,
        key: &'static str,
    ) -> Result<PendingResponse<Result<pb::PutResponse, Error>>> {
        self.start_request(number, |handle| async move { handle.put(put(key)).await })
    }

    /// Writes a key `times` times, with one log entry per write.
    pub fn write(&mut self, number: usize, key: &'static str, times: usize) -> Result<()> {
        for _ in 0..times {
            self.call(number, |handle| async move { handle.put(put(key)).await })??;
        }
        Ok(())
    }

    /// Cuts the power of a member.
    pub fn stop(&mut self, number: usize) -> Result<()> {
        Ok(self.members[number].power_cut(&self.network)?)
    }

    /// Restarts a member and advances the simulation until its startup succeeds or fails.
    pub fn restart(&mut self, number: usize, change: fn(&mut Options)) -> Result<()> {
        let options = options(number, self.members.len(), change);
        self.members[number].start(options, &self.network, self.trace.clone(), drop)?;
        self.wait("start", |cluster| {
            let member = &cluster.members[number];
            member
                .handle()
                .map(|_| Ok(()))
                .or_else(|| member.startup_error().map(|reason| Err(anyhow!(reason))))
        })?
    }

    /// The index of a member's last durable entry.
    pub fn last_synced_index(&self, number: usize) -> u64 {
        self.members[number].disk.last_synced()
    }

    /// Waits until a member has caught up, then returns its revision and KV hash.
    pub fn contents(&mut self, number: usize) -> Result<(i64, u32)> {
        let response = self.call(number, |handle| async move {
            handle.ready().await?;
            handle.read_index().await?;
            handle.hash_kv(0).await
        })??;
        Ok((response.hash_revision, response.hash))
    }

    /// Checks that all members converge on the same revision and hash.
    pub fn check_convergence(&mut self) -> Result<()> {
        let states = (0..self.members.len())
            .map(|number| self.contents(number))
            .collect::<Result<Vec<_>>>()?;
        ensure!(
            states.iter().all(|contents| *contents == states[0]),
            "the members differ: {states:?}"
        );
        Ok(())
    }
}

/// Opens the state in a data directory that no member uses.
pub fn open_state(data_dir: &Path) -> Result<State> {
    let identity = Identity { cluster_id: 1, member_id: 1 };
    Ok(State::open(
        &data_dir.join("state"),
        identity,
        Arc::new(Budget::new(1 << 20)),
        Arc::default(),
    )?)
}
