//! `componentstatuses`: computed from this server's state for each request and never stored.
//!
//! Kubernetes has deprecated the resource, but old clients and scripts still read it. The
//! controller manager and the scheduler count as healthy while their Lease is being renewed.

use http::{Response, StatusCode};
use jiff::{SignedDuration, Timestamp};
use kontiki_api::{
    object::text,
    registry::{self, Resource},
    resources::LEASES,
    status::Status,
};
use serde_json::{Value, json};

use super::{encode, read};
use crate::{
    negotiate::{self, Representation},
    response::Body,
    service::{ApiServer, Call},
};

/// Namespace of the components' Leases.
const NAMESPACE: &str = "kube-system";
/// Pairs of component name and leader election Lease name.
const LEADER_LEASES: [(&str, &str); 2] =
    [("controller-manager", "kube-controller-manager"), ("scheduler", "kube-scheduler")];

/// Handles `get` and `list`.
pub fn handle(
    server: &ApiServer,
    call: &Call,
    resource: &'static Resource,
) -> Result<Response<Body>, Status> {
    let accepted = negotiate::accept(&call.headers, resource)?;
    let components = statuses(server);
    let name = call.info.name.as_str();
    let selected = if name.is_empty() {
        let (labels, fields) = read::parse_selectors(resource, &call.info)?;
        let is_selected = |status: &Value| {
            let name = text(status, "/metadata/name");
            labels.matches(&Value::Null)
                && fields.matches(|path| if path == "metadata.name" { name } else { "" })
        };
        components.into_iter().filter(is_selected).collect()
    } else {
        let found: Vec<Value> =
            components.into_iter().filter(|status| status["metadata"]["name"] == name).collect();
        if found.is_empty() {
            return Err(Status::not_found("", resource.key.plural, name));
        }
        found
    };
    let include = encode::include_object(&call.info)?;
    let value = match &accepted.representation {
        Representation::Table(version) => {
            let version = encode::meta_version(version);
            let metadata = serde_json::Map::new();
            kontiki_api::table::table(
                resource,
                &version,
                metadata,
                selected.iter(),
                Timestamp::now(),
                include,
            )
        }
        _ if !name.is_empty() => selected.into_iter().next().unwrap_or_default(),
        _ => {
            json!({
                "kind": "ComponentStatusList",
                "apiVersion": "v1",
                "metadata": {},
                "items": selected,
            })
        }
    };
    encode::value_response(StatusCode::OK, &value, &accepted)
}

fn statuses(server: &ApiServer) -> Vec<Value> {
    let has_leader = server.options.kv.leadership().borrow().leader_id.is_some();
    let store = component("etcd-0", (!has_leader).then_some("the store has no leader"));
    let leases = registry::find_by_key(&LEASES);
    let elected = LEADER_LEASES.into_iter().map(|(name, lease)| {
        let lease =
            leases.and_then(|leases| server.storage.get_cached(leases, NAMESPACE, lease).ok());
        let is_renewed =
            lease.is_some_and(|lease| is_held(&lease.encoded.value(), Timestamp::now()));
        component(name, (!is_renewed).then_some("the component's Lease is not being renewed"))
    });
    elected.chain(std::iter::once(store)).collect()
}

/// Whether a Lease was renewed within its duration.
fn is_held(lease: &Value, now: Timestamp) -> bool {
    let Ok(renewed) = text(lease, "/spec/renewTime").parse::<Timestamp>() else { return false };
    let seconds = lease["spec"]["leaseDurationSeconds"].as_i64().unwrap_or(0);
    now.duration_since(renewed) <= SignedDuration::from_secs(seconds)
}

/// The status of a component, which is healthy unless there is an `error`.
fn component(name: &str, error: Option<&str>) -> Value {
    let condition = match error {
        None => json!({ "type": "Healthy", "status": "True", "message": "ok" }),
        Some(error) => {
            json!({ "type": "Healthy", "status": "False", "message": "", "error": error })
        }
    };
    json!({
        "kind": "ComponentStatus",
        "apiVersion": "v1",
        "metadata": { "name": name },
        "conditions": [condition],
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_component_is_healthy_while_its_lease_is_renewed() {
        let lease = json!({
            "spec": {"renewTime": "2026-01-01T00:00:00.000000Z", "leaseDurationSeconds": 15},
        });
        let at = |text: &str| text.parse::<Timestamp>().unwrap();
        assert!(is_held(&lease, at("2026-01-01T00:00:15Z")));
        assert!(!is_held(&lease, at("2026-01-01T00:00:16Z")));
        assert!(!is_held(&json!({}), at("2026-01-01T00:00:16Z")));
    }
}
