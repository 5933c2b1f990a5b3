//! The background tasks of a server. Tasks that must run on only one server, such as learner
//! promotion and the VIP, act only on the store's leader.

pub(super) mod backups;
pub(super) mod firewall;
mod learners;
mod load_balancer;
mod manifests;
mod pod_network;
pub(super) mod revocations;
pub mod upkeep;
mod vip;

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use kontiki_apiserver::service::Handle;
use kontiki_client::https::HttpsTransport;
use kontiki_node::sleep_with_jitter;
use kontiki_store::kv::Kv;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::{
    autoscaler, encryption,
    server::{Created, Running, check_epoch},
};

/// Interval at which a server polls the others to detect a cluster reset.
const EPOCH_INTERVAL: Duration = Duration::from_secs(5);
const PRUNE_INTERVAL: Duration = Duration::from_mins(10);

/// Runs the tasks until `cancel`. Fails if the cluster was reset without this server.
pub(super) async fn run(
    running: Arc<Running>,
    api: Handle,
    agent: Option<Arc<HttpsTransport>>,
    on_created: fn(&Created),
    cancel: CancellationToken,
) -> Result<()> {
    let settings = running.server.settings();
    let mut tasks = JoinSet::new();
    if agent.is_some() {
        tasks.spawn(firewall::run(settings.cluster_cidr));
    }
    tasks.spawn(upkeep::renew_certificates(Arc::clone(&running)));
    tasks.spawn(upkeep::sync_server_list(Arc::clone(&running), agent.clone()));
    tasks.spawn(encryption::run(Arc::clone(&running)));
    tasks.spawn(revocations::run(Arc::clone(&running)));
    tasks.spawn(learners::run(Arc::clone(&running)));
    let with_api = async {
        api.bootstrapped().await;
        tasks.spawn(upkeep::publish(Arc::clone(&running), agent.is_some(), on_created));
        tasks.spawn(crate::removal::run(Arc::clone(&running)));
        tasks.spawn(prune_expulsions(Arc::clone(&running)));
        tasks.spawn(crate::ca_rotation::server::run(Arc::clone(&running)));
        tasks.spawn(backups::run(Arc::clone(&running)));
        tasks.spawn(manifests::run(Arc::clone(&running)));
        if let Some(options) = &running.server.options.autoscaler {
            // Spawn the autoscaler outside `tasks`, which is aborted on shutdown, so that it can
            // release its Lease on cancellation.
            tokio::spawn(autoscaler::run(&running, options, cancel.clone()));
        }
        if settings.load_balancer {
            tasks.spawn(load_balancer::run(Arc::clone(&running), cancel.clone()));
        }
        std::future::pending().await
    };
    let until_stopped = async {
        let result = tokio::select! {
            result = with_api => result,
            result = watch_epoch(&running) => result,
            () = cancel.cancelled() => Ok(()),
        };
        cancel.cancel();
        result
    };
    tokio::join!(until_stopped, vip::run(&running, &api, &cancel)).0
}

/// Polls the other servers for a higher epoch. Polling continues even while this server has a
/// leader, because former members may form a quorum among themselves.
async fn watch_epoch(running: &Running) -> Result<()> {
    loop {
        sleep_with_jitter(EPOCH_INTERVAL).await;
        check_epoch(&running.server).await?;
    }
}

async fn prune_expulsions(running: Arc<Running>) {
    loop {
        sleep_with_jitter(PRUNE_INTERVAL).await;
        let result = if running.is_leader() {
            crate::expulsion::prune(&running, jiff::Timestamp::now()).await
        } else {
            Ok(())
        };
        running.report_result("delete the records of former nodes", result);
    }
}

impl Running {
    pub(super) fn is_leader(&self) -> bool {
        self.store.leadership().borrow().leader_id == Some(self.store.member_id())
    }

    /// Replaces a task's list of problems, which `kontiki status` shows, and logs each new problem.
    pub(super) fn report(&self, task: &'static str, problems: Vec<String>) {
        let known = self.problems.lock().insert(task, problems.clone()).unwrap_or_default();
        problems
            .iter()
            .filter(|problem| !known.contains(problem))
            .for_each(|problem| tracing::warn!("{problem}"));
    }

    fn report_result(&self, task: &'static str, result: Result<()>) {
        self.report(
            task,
            result.err().map(|error| format!("cannot {task}: {error:#}")).into_iter().collect(),
        );
    }
}
