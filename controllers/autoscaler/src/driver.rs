//! The leader's loop: applies watch events, plans, stores the new state, and only then carries out
//! the plan.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
    time::Duration,
};

use anyhow::Result;
use jiff::Timestamp;
use kontiki_api::resources::DAEMON_SETS;
use kontiki_client::reflector::{Reflector, ReflectorOptions};
use kontiki_host::lasting_failures::{Operation, Scope};
use kontiki_scheduler::{model::Node, simulation::Watcher};
use tokio::{sync::Notify, time::Instant};
use tokio_util::sync::CancellationToken;

use crate::{
    Options,
    executor::Executor,
    metrics::{self, CounterEvent},
    plan::{DaemonSet, Input, Planner},
    storage::StoredState,
};

/// How long events are collected before a pass, so that the pods of one scale-up are planned
/// together.
const BATCH_WINDOW: Duration = Duration::from_millis(100);
/// The pause after a pass is at least this multiple of its duration, which bounds the CPU time in a
/// large cluster.
const DELAY_FACTOR: u32 = 4;
/// Maximum time between two passes, which bounds how late an expired deadline is detected.
const MAX_PASS_INTERVAL: Duration = Duration::from_secs(1);

const RUN: Operation = Operation::new(
    Scope::Server,
    "run the cluster autoscaler",
    "fix the cause, and the autoscaler retries by itself",
)
.retried_within(Duration::from_secs(30));

pub async fn lead(options: Options, leading: CancellationToken) {
    if let Some(Err(error)) = leading.run_until_cancelled(Box::pin(run(&options, &leading))).await {
        RUN.fail("", &error);
        tracing::error!("the cluster autoscaler failed: {error:#}");
        leading.run_until_cancelled(tokio::time::sleep(options.settings.scan_interval)).await;
    }
    metrics::clear();
}

async fn run(options: &Options, leading: &CancellationToken) -> Result<()> {
    let client = &options.client;
    let changed = Arc::new(Notify::new());
    let watcher = Watcher::start(client, &changed, leading);
    let daemon_sets = Reflector::<DaemonSet>::start(
        client.clone(),
        DAEMON_SETS,
        ReflectorOptions::default(),
        |_| {},
        leading.clone(),
    );
    let mut stored = loop {
        match StoredState::load(client).await {
            Ok(stored) => break stored,
            Err(error) => back_off(&error).await,
        }
    };
    tokio::join!(watcher.synced(), daemon_sets.synced());
    let mut executor = Executor::new(options, leading);
    let mut engine = Box::new((watcher, Planner::new(options.settings)));
    loop {
        let started_at = Instant::now();
        let mut state = stored.state.clone();
        let daemon_sets = daemon_sets.list();
        let groups = executor.groups();
        let results = executor.take_results();
        let running = executor.running();
        let are_groups_outdated = executor.are_groups_outdated;
        // Plan on a blocking thread: simulating thousands of pods must not stall a runtime worker
        // shared with the API server.
        let planned = tokio::task::spawn_blocking(move || {
            let (watcher, planner) = &mut *engine;
            let (cluster, pods) = watcher.update();
            let nodes: Vec<Arc<Node>> =
                cluster.nodes().map(|(_, info)| Arc::clone(&info.node)).collect();
            let plan = groups.map(|groups| {
                let groups = groups.as_ref().as_deref();
                let now = Timestamp::now();
                let jitter = rand::random_range(0.9..1.1);
                let input = Input {
                    groups,
                    are_groups_outdated,
                    pods: &pods,
                    daemon_sets: &daemon_sets,
                    results: &results,
                    running: &running,
                    now,
                    jitter,
                };
                planner.plan(&input, cluster, &mut state)
            });
            (engine, state, nodes, plan)
        });
        let (returned, state, nodes, plan) = planned.await?;
        engine = returned;
        let duration = started_at.elapsed();
        if let Some(plan) = plan {
            let is_stored = loop {
                match stored.save(client, &state).await {
                    Ok(is_stored) => break is_stored,
                    Err(error) => back_off(&error).await,
                }
            };
            if is_stored {
                metrics::record(&state, &plan.statistics, duration);
                plan.actions.into_iter().for_each(|action| executor.start(action));
            }
        }
        executor.poll_provider(fingerprint(&nodes), nodes);
        tokio::select! {
            () = changed.notified() => {}
            () = executor.wait_for_task() => {}
            () = tokio::time::sleep(MAX_PASS_INTERVAL.min(options.settings.scan_interval)) => {}
        }
        tokio::time::sleep(BATCH_WINDOW.max(duration * DELAY_FACTOR)).await;
    }
}

async fn back_off(error: &anyhow::Error) {
    RUN.fail("", error);
    tracing::warn!("cannot read or write the cluster autoscaler's state: {error:#}");
    metrics::increment(CounterEvent::ApiError);
    tokio::time::sleep(MAX_PASS_INTERVAL.mul_f64(rand::random_range(1.0..3.0))).await;
}

/// A hash of the node fields that can affect group membership.
fn fingerprint(nodes: &[Arc<Node>]) -> u64 {
    let mut hasher = DefaultHasher::new();
    nodes.iter().for_each(|node| {
        (&node.metadata.uid, &node.spec.provider_id, &node.metadata.labels).hash(&mut hasher);
    });
    hasher.finish()
}
