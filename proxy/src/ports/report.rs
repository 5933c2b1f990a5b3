//! Reports the ledger's conflicts: in a Node annotation for the controllers, and as events of the
//! objects that have no controller.

use std::{
    collections::{BTreeSet, HashMap},
    time::{Duration, Instant},
};

use kontiki_api::resources::NODES;
use kontiki_client::{
    Patch,
    events::{EventType, ObjectReference, Recorder},
    reflector::Reflector,
};
use kontiki_routes::{CONFLICTS_ANNOTATION, PortConflict};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{
    claims::ClaimKind,
    ledger::{Conflict, Ledger},
};
use crate::{Options, model::Node};

/// Bounds the annotation's size, and the number of events.
const CONFLICTS_MAX: usize = 100;
/// How often an unchanged event is repeated: well within its lifetime of an hour.
const EVENT_INTERVAL: Duration = Duration::from_mins(25);

/// The value of [`CONFLICTS_ANNOTATION`], or an empty string.
#[must_use]
pub fn annotation(ledger: &Ledger) -> String {
    let entry = |Conflict { loser, holder }: &Conflict| {
        let namespace = match loser.kind {
            ClaimKind::Ingress => None,
            ClaimKind::LoadBalancer | ClaimKind::PendingLoadBalancer => {
                Some(loser.namespace.clone())
            }
            _ => return None,
        };
        Some(PortConflict {
            namespace,
            protocol: loser.port.protocol.clone(),
            port: loser.port.number,
            holder: holder.claimant(),
        })
    };
    let sorted: BTreeSet<_> = ledger.conflicts.iter().filter_map(entry).collect();
    let entries: Vec<_> = sorted.into_iter().take(CONFLICTS_MAX).collect();
    if entries.is_empty() { String::new() } else { json!(entries).to_string() }
}

/// The object that gets an event for a conflict. The kubelet reports a `hostPort`, and the
/// controllers the annotation's entries.
fn event_object(Conflict { loser, holder }: &Conflict) -> Option<ObjectReference> {
    let kind = match loser.kind {
        ClaimKind::NodePort | ClaimKind::ExternalIp | ClaimKind::Vip => "Service",
        // The socket may be the pod's own.
        ClaimKind::HostNetwork if holder.kind != ClaimKind::Program => "Pod",
        _ => return None,
    };
    Some(ObjectReference {
        api_version: "v1".to_owned(),
        kind: kind.to_owned(),
        namespace: loser.namespace.clone(),
        name: loser.name.clone(),
        uid: loser.uid.clone(),
        ..ObjectReference::default()
    })
}

/// Never returns.
pub(super) async fn run(options: &Options, nodes: &Reflector<Node>, cancel: &CancellationToken) {
    let recorder = Recorder::start(
        options.client.clone(),
        "service-proxy",
        &options.node_name,
        cancel.clone(),
    );
    let mut ledger_updates = options.ports.subscribe();
    let mut recorded: HashMap<(ObjectReference, String), Instant> = HashMap::new();
    loop {
        let ledger = ledger_updates.borrow_and_update().clone().unwrap_or_default();
        let earlier = std::mem::take(&mut recorded);
        let events = ledger
            .conflicts
            .iter()
            .filter_map(|conflict| Some((event_object(conflict)?, conflict)));
        for (object, conflict) in events.take(CONFLICTS_MAX) {
            let event =
                (object, format!("not served on the node {}: {conflict}", options.node_name));
            let recent = earlier.get(&event).copied().filter(|at| at.elapsed() < EVENT_INTERVAL);
            if recent.is_none() {
                recorder.event(&event.0, EventType::Warning, "PortInUse", &event.1);
            }
            recorded.insert(event, recent.unwrap_or_else(Instant::now));
        }
        let value = annotation(&ledger);
        if nodes
            .get("", &options.node_name)
            .is_some_and(|node| node.metadata.annotations.port_conflicts != value)
        {
            let annotations = json!({ CONFLICTS_ANNOTATION: (!value.is_empty()).then_some(value) });
            let patch = Patch::Merge(json!({ "metadata": { "annotations": annotations } }));
            if let Err(error) =
                options.client.patch::<Value>(NODES, "", &options.node_name, None, patch).await
            {
                tracing::warn!(%error, "cannot publish the port conflicts; retrying");
            }
        }
        drop(tokio::time::timeout(super::poll_interval(), ledger_updates.changed()).await);
    }
}
