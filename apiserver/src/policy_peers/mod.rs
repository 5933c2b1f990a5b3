//! Serves each node the pods that it needs to enforce NetworkPolicies.
//!
//! An agent lists and watches `/api/v1/pods`. A node that may not list pods, but may list
//! `pods/policy-peers`, receives its view instead of 403: its own pods and the peers of their
//! policies, each reduced to a [`crate::cache::PolicyPod`]. Every server computes views from its
//! watch cache. Agents of all releases send the same request, so a node has no version to
//! misreport.

mod scope;
#[cfg(test)]
mod tests;
mod view;
mod watch;

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use http::{Method, Response, StatusCode, header};
use kontiki_api::{registry, resources::PODS, status::Status};
use parking_lot::Mutex;

use self::{
    view::View,
    watch::{Sources, Watch},
};
use crate::{
    auth::user,
    authorization::Attributes,
    handlers::{read, watch::limit},
    negotiate::{self, Encoding},
    response::{self, Body, Outbox},
    service::{ApiServer, Call},
};

/// Exists only in authorization rules.
const SUBRESOURCE: &str = "policy-peers";
/// A request with one of these parameters is an ordinary read of pods.
const UNSUPPORTED_PARAMETERS: [&str; 5] =
    ["fieldSelector", "labelSelector", "continue", "resourceVersionMatch", "sendInitialEvents"];
const LIST_RETENTION: Duration = Duration::from_secs(30);

/// The view that each node has listed and not yet watched. Without it, a view that changes often
/// could never be watched.
#[derive(Default)]
pub struct ListedViews(Mutex<HashMap<String, (Instant, View)>>);

impl ListedViews {
    fn insert(&self, node: &str, view: View, now: Instant) {
        let mut views = self.0.lock();
        views.retain(|_, (listed, _)| now.duration_since(*listed) < LIST_RETENTION);
        views.insert(node.to_owned(), (now, view));
    }

    fn take(&self, node: &str) -> Option<View> {
        self.0.lock().remove(node).map(|(_, view)| view)
    }
}

/// The node's name, if the call is a node's list or watch of all pods, as plain JSON.
pub fn requesting_node(call: &Call) -> Option<&str> {
    if call.info.path != "/api/v1/pods" || call.info.method != Method::GET || call.grpc.is_some() {
        return None;
    }
    // An empty name would match the `spec.nodeName` of unscheduled pods.
    let node = user::node_name(&call.user).filter(|node| !node.is_empty())?;
    let is_supported =
        UNSUPPORTED_PARAMETERS.iter().all(|name| call.info.parameter(name).is_empty())
            && !call.headers.contains_key(header::UPGRADE)
            && negotiate::accept(&call.headers, registry::find_by_key(&PODS)?)
                .is_ok_and(|accepted| accepted.is_plain());
    is_supported.then_some(node)
}

/// Whether the caller may read its view but not all pods. If so, records the decision in the audit
/// entry.
pub async fn is_limited_to_view(server: &ApiServer, call: &Call) -> Result<bool, Status> {
    let all_pods = Attributes::from_request(&call.info);
    if server.access.decide(&call.user, &all_pods).await?.is_allowed() {
        return Ok(false);
    }
    let peers = Attributes { subresource: SUBRESOURCE.to_owned(), ..all_pods };
    let decision = server.access.decide(&call.user, &peers).await?;
    if let Some(entry) = call.audit_entry.as_ref().filter(|_| decision.is_allowed()) {
        entry.record_decision(&decision);
        entry.annotate("kontiki.io/view", SUBRESOURCE);
    }
    Ok(decision.is_allowed())
}

/// Lists or watches a node's view. A list is always current and has one page.
pub async fn respond(
    server: &ApiServer,
    call: &Call,
    node: &str,
) -> Result<Response<Body>, Status> {
    server.storage.catch_up().await?;
    let sources = Sources::new(&server.storage).ok_or_else(Status::no_such_path)?;
    if call.info.verb == "watch" {
        return start_watch(server, call, node, sources);
    }
    let view = View::for_node(node, &sources.snapshot()?);
    let chunks = view.list();
    server.listed_views.insert(node, view, Instant::now());
    Ok(response::from_chunks(StatusCode::OK, Encoding::Json.media_type(), chunks))
}

fn start_watch(
    server: &ApiServer,
    call: &Call,
    node: &str,
    sources: Sources,
) -> Result<Response<Body>, Status> {
    let info = &call.info;
    let seconds = info
        .query
        .get("timeoutSeconds")
        .map(|text| read::parse_integer(text))
        .transpose()?
        .unwrap_or_default();
    let max_timeout =
        server.options.settings.min_watch_timeout.mul_f64(rand::random_range(1.0..2.0));
    let timeout = if seconds > 0 {
        Duration::from_secs(seconds.unsigned_abs()).min(max_timeout)
    } else {
        max_timeout
    };
    let slot = (
        limit::acquire(&server.watches, &call.user.name)?,
        server.request_metrics.long_running(info, &call.headers),
    );
    let version = read::parse_version(info.parameter("resourceVersion"))?;
    let objects = sources.snapshot()?;
    let view = match server.listed_views.take(node) {
        _ if version == 0 => View::default(),
        Some(listed) if listed.version() == version => listed,
        _ => View::for_node(node, &objects),
    };
    if version != 0 && view.version() != version {
        return Err(Status::expired(format!(
            "the node's policy peers have changed since resource version {version}"
        )));
    }
    let watch = Watch::new(sources, node, view);
    let outbox = Outbox::default();
    let shutdown = server.shutdown.clone();
    let mut leader_lost = server.storage.leader_lost.clone();
    let body = outbox.clone().into_body(async move {
        let _slot = slot;
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = tokio::time::sleep(timeout) => {}
            _ = leader_lost.wait_for(|leader_lost| *leader_lost) => {}
            () = watch.run(outbox) => {}
        }
    });
    Ok(response::with_body(StatusCode::OK, Encoding::Json.media_type(), body))
}
