//! Gives LoadBalancer Services the addresses of the ready nodes. The service proxy on each node
//! then serves their ports.
//!
//! [`Planner`] decides. A condition marks a Service as managed here, and reports a port conflict,
//! as does an event.

use std::{sync::Arc, time::Duration};

use anyhow::{Result, anyhow};
use jiff::Timestamp;
use kontiki_api::{
    records,
    resources::{NODES, ResourceKey, SECRETS, SERVICES},
};
use kontiki_client::{
    Patch,
    events::{EventType, ObjectReference, Recorder},
    reflector::{Reflector, ReflectorOptions},
};
use kontiki_controllers::load_balancer::{
    Node, Observed, Outcome, PORT_IN_USE, Planner, Service, Shard,
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::server::ServerContext;

const TASK: &str = "update a LoadBalancer Service";
/// Interval of the periodic resync, which picks up a change of leader and retries failed updates.
const RESYNC_INTERVAL: Duration = Duration::from_secs(5);
/// The resync interval while a port is being released.
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);
/// Delay that coalesces a burst of changes into one sync.
const DEBOUNCE: Duration = Duration::from_millis(200);
/// A list of the routing table that takes longer is reported as a problem.
const LIST_TIMEOUT: Duration = Duration::from_secs(60);

fn watch<T: DeserializeOwned + Send + Sync + 'static>(
    context: &ServerContext,
    resource: ResourceKey,
    options: ReflectorOptions,
    changed: &Arc<Notify>,
    cancel: &CancellationToken,
) -> Reflector<T> {
    let changed = Arc::clone(changed);
    Reflector::start(
        context.client.clone(),
        resource,
        options,
        move |_| changed.notify_one(),
        cancel.clone(),
    )
}

pub async fn run(context: Arc<ServerContext>, cancel: CancellationToken) {
    let changed = Arc::new(Notify::new());
    let routing_table = ReflectorOptions {
        namespace: records::NAMESPACE.to_owned(),
        field_selector: Shard::FIELD_SELECTOR.to_owned(),
        ..ReflectorOptions::default()
    };
    let services =
        watch::<Service>(&context, SERVICES, ReflectorOptions::default(), &changed, &cancel);
    let nodes = watch::<Node>(&context, NODES, ReflectorOptions::default(), &changed, &cancel);
    let shards = watch::<Shard>(&context, SECRETS, routing_table, &changed, &cancel);
    tokio::join!(services.synced(), nodes.synced());
    while tokio::time::timeout(LIST_TIMEOUT, shards.synced()).await.is_err() {
        context.report_result(TASK, Err(anyhow!("the ingress routing table cannot be listed")));
    }
    let recorder = Recorder::start(context.client.clone(), "load-balancer", "", cancel.clone());
    let options = &context.server.options;
    let tcp_ports = [
        22,
        options.store_client_port,
        options.store_peer_port,
        context.server.settings().api_port,
    ];
    let reserved = kontiki_node::agent::ports::fixed_ports_with(
        tcp_ports.into_iter().chain(options.kubelet_port),
    );
    let mut planner = Planner::default();
    // A cancelled reflector ends the wait without a list.
    while !cancel.is_cancelled() {
        let mut result = Ok(());
        let all_services = services.list();
        if !context.is_leader() {
            planner = Planner::default();
        } else if planner.has_grants() || all_services.iter().any(|service| service.is_handled()) {
            let observed = Observed {
                services: &all_services,
                nodes: &nodes.list(),
                shards: &shards.list(),
                reserved: &reserved,
            };
            for (service, outcome) in planner.plan(&observed, Timestamp::now()) {
                result = result.and(apply(&context, &recorder, &service, &outcome).await);
            }
        }
        context.report_result(TASK, result);
        let interval = if planner.is_releasing() { RELEASE_INTERVAL } else { RESYNC_INTERVAL };
        drop(tokio::time::timeout(interval, changed.notified()).await);
        tokio::time::sleep(DEBOUNCE).await;
    }
}

async fn apply(
    context: &ServerContext,
    recorder: &Recorder,
    service: &Service,
    outcome: &Outcome,
) -> Result<()> {
    let meta = &service.metadata;
    // A plan from a stale cache must not overwrite a newer record of the Service's ports.
    let patch = json!({
        "metadata": { "resourceVersion": meta.resource_version },
        "status": outcome.status(Timestamp::now()),
    });
    match context
        .client
        .patch::<Value>(
            SERVICES,
            &meta.namespace,
            &meta.name,
            Some("status"),
            Patch::Strategic(patch),
        )
        .await
    {
        Err(error) if error.is_not_found() || error.is_conflict() => return Ok(()),
        Err(error) => return Err(anyhow::Error::from(error).context(meta.key().to_string())),
        Ok(_) => {}
    }
    if let Some(warning) = outcome.warning() {
        let object = ObjectReference {
            api_version: SERVICES.api_version(),
            kind: SERVICES.kind.to_owned(),
            namespace: meta.namespace.clone(),
            name: meta.name.clone(),
            uid: meta.uid.clone(),
            ..ObjectReference::default()
        };
        recorder.event(&object, EventType::Warning, PORT_IN_USE, warning);
    }
    Ok(())
}
