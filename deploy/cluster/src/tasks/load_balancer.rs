//! Gives LoadBalancer Services addresses of the pool, or else the VIP and the addresses of the
//! ready nodes. The service proxy on each node then serves their ports.
//!
//! [`PoolSync`] and [`Planner`] decide. A condition marks a Service as managed here, and reports a
//! port conflict, as does an event.

use std::{net::IpAddr, sync::Arc, time::Duration};

use anyhow::{Result, anyhow};
use jiff::Timestamp;
use kontiki_api::{
    records,
    resources::{CONFIG_MAPS, NODES, ResourceKey, SECRETS, SERVICES},
};
use kontiki_client::{
    events::Recorder,
    reflector::{Reflector, ReflectorOptions},
};
use kontiki_controllers::load_balancer::{
    Node, Observed, Outcome, Planner, PoolConfigMap, Service, Shard, Vip,
};
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::{
    load_balancer_pool::PoolSync,
    service_status::{patch_status, warn},
};
use crate::server::ServerContext;

const TASK: &str = "update a LoadBalancer Service";
/// Interval of the periodic resync, which picks up a change of leader and retries failed updates.
const RESYNC_INTERVAL: Duration = Duration::from_secs(5);
/// The resync interval while a port or an address is being released.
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
    let pool_map =
        watch::<PoolConfigMap>(&context, CONFIG_MAPS, PoolConfigMap::selector(), &changed, &cancel);
    tokio::join!(services.synced(), nodes.synced(), pool_map.synced());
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
    let name = context.server.name();
    let vip = context.server.settings().vip.filter(|_| options.kubelet_port.is_some());
    let vip = vip.map(|address| Vip { address: IpAddr::V4(address), holder: &name });
    let mut planner = Planner::default();
    let mut pool = PoolSync::new(&context, &recorder, pool_map);
    // A cancelled reflector ends the wait without a list.
    while !cancel.is_cancelled() {
        let mut result = Ok(());
        let all_services = services.list();
        if !context.is_leader() {
            planner = Planner::default();
            pool.reset();
        } else if planner.has_grants()
            || pool.is_needed(&all_services)
            || all_services.iter().any(|service| service.is_handled())
        {
            let nodes = nodes.list();
            let shards = shards.list();
            // If the pool cannot be read, it is unknown which Services get the nodes' addresses.
            if let Some(pooled) = pool.sync(&all_services, &nodes, &shards).await {
                let observed = Observed {
                    services: &all_services,
                    nodes: &nodes,
                    shards: &shards,
                    reserved: &reserved,
                    vip,
                    pooled: &pooled,
                };
                for (service, outcome) in planner.plan(&observed, Timestamp::now()) {
                    result = result.and(apply(&context, &recorder, &service, &outcome).await);
                }
            }
        } else {
            pool.reset();
        }
        context.report_result(TASK, result);
        let is_releasing = planner.is_releasing() || pool.is_releasing;
        let interval = if is_releasing { RELEASE_INTERVAL } else { RESYNC_INTERVAL };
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
    if patch_status(context, service, outcome.status(Timestamp::now())).await?
        && let Some(warning) = outcome.warning()
    {
        warn(recorder, service, outcome.warning_reason(), warning);
    }
    Ok(())
}
