//! The Node authorizer: a node may read only the objects that its pods reference.
//!
//! In: the [`Graph`] of those references, and a request from a node. Out: allowed, or the reason
//! for denial in Kubernetes' wording. Resources that are not restricted per object follow the rules
//! of the `system:node` role, which has no subjects.
//! <https://kubernetes.io/docs/reference/access-authn-authz/node/>

mod graph;
mod references;

use super::{Attributes, Decision, rules::PolicyRule};
pub use graph::{Graph, Kind};

/// Namespace of the nodes' leases.
const NODE_LEASE_NAMESPACE: &str = "kube-node-lease";

/// Authorizes a node's request. `rules` are the rules of the `system:node` ClusterRole.
#[must_use]
pub fn authorize(
    graph: &Graph,
    rules: &[&PolicyRule],
    node: &str,
    request: &Attributes,
) -> Decision {
    // An empty name would match a list of all nodes, and the `spec.nodeName` of unscheduled pods.
    if node.is_empty() {
        return no_opinion(r#"unknown node for user "system:node:""#);
    }
    let read = |kind| authorize_read(graph, node, kind, request);
    let get = |kind| authorize_get(graph, node, kind, request);
    match (request.group.as_str(), request.resource.as_str()) {
        ("", "secrets") if reads_routing_table(request) => allow(),
        ("", "secrets") => read(Kind::Secret),
        ("", "configmaps") => read(Kind::ConfigMap),
        ("", "persistentvolumeclaims") if request.subresource == "status" => {
            match request.verb.as_str() {
                "update" | "patch" => {
                    authorize_related(graph, node, Kind::PersistentVolumeClaim, request)
                }
                _ => no_opinion("can only get/update/patch this type"),
            }
        }
        ("", "persistentvolumeclaims") => get(Kind::PersistentVolumeClaim),
        ("", "persistentvolumes") => get(Kind::PersistentVolume),
        ("resource.k8s.io", "resourceclaims") => get(Kind::ResourceClaim),
        ("storage.k8s.io", "volumeattachments") => get(Kind::VolumeAttachment),
        ("", "serviceaccounts") => authorize_service_account(graph, node, request),
        ("coordination.k8s.io", "leases") => authorize_lease(node, request),
        ("storage.k8s.io", "csinodes") => authorize_csi_node(node, request),
        ("resource.k8s.io", "resourceslices") => authorize_resource_slice(graph, node, request),
        ("", "nodes") => authorize_node(node, request),
        ("", "pods") => authorize_pod(graph, node, request),
        _ if rules.iter().any(|rule| rule.allows(request)) => allow(),
        _ => no_opinion(""),
    }
}

fn allow() -> Decision {
    Decision::Allow(String::new())
}

fn no_opinion(reason: impl Into<String>) -> Decision {
    Decision::NoOpinion(reason.into())
}

/// Every node can serve the built-in ingress. Only a selector on the reserved type limits a request
/// to its table.
fn reads_routing_table(request: &Attributes) -> bool {
    matches!((request.verb.as_str(), request.name.as_str()), ("list" | "watch", ""))
        && request.namespace == kontiki_api::records::NAMESPACE
        && request.field_selector.required("type") == Some(kontiki_routes::SECRET_TYPE)
}

fn authorize_related(graph: &Graph, node: &str, kind: Kind, request: &Attributes) -> Decision {
    if request.name.is_empty() {
        return no_opinion("No Object name found");
    }
    if graph.has_path(node, kind, &request.namespace, &request.name) {
        return allow();
    }
    no_opinion(format!("no relationship found between node '{node}' and this object"))
}

fn authorize_get(graph: &Graph, node: &str, kind: Kind, request: &Attributes) -> Decision {
    match (request.verb.as_str(), request.subresource.as_str()) {
        ("get", "") => authorize_related(graph, node, kind, request),
        ("get", _) => no_opinion("cannot get subresource"),
        _ => no_opinion("can only get individual resources of this type"),
    }
}

fn authorize_read(graph: &Graph, node: &str, kind: Kind, request: &Attributes) -> Decision {
    match (request.verb.as_str(), request.subresource.as_str()) {
        ("get" | "list" | "watch", "") if request.namespace.is_empty() => {
            no_opinion("can only read namespaced object of this type")
        }
        ("get" | "list" | "watch", "") => authorize_related(graph, node, kind, request),
        ("get" | "list" | "watch", _) => no_opinion("cannot read subresource"),
        _ => no_opinion("can only read resources of this type"),
    }
}

fn authorize_service_account(graph: &Graph, node: &str, request: &Attributes) -> Decision {
    match (request.verb.as_str(), request.subresource.as_str()) {
        ("get", "") => authorize_read(graph, node, Kind::ServiceAccount, request),
        ("create", _) if request.name.is_empty() => {
            no_opinion("can only create tokens for individual service accounts")
        }
        ("create", "token") => authorize_related(graph, node, Kind::ServiceAccount, request),
        ("create", _) => no_opinion("can only create token subresource of serviceaccount"),
        _ => no_opinion("can only create tokens for individual service accounts"),
    }
}

fn authorize_lease(node: &str, request: &Attributes) -> Decision {
    let verb = request.verb.as_str();
    if !matches!(verb, "get" | "create" | "update" | "patch" | "delete") {
        return no_opinion("can only get, create, update, patch, or delete a node lease");
    }
    if request.namespace != NODE_LEASE_NAMESPACE {
        return no_opinion(format!(
            "can only access leases in the {NODE_LEASE_NAMESPACE:?} system namespace"
        ));
    }
    // A create has no name at authorization time; admission checks it.
    if verb != "create" && request.name != node {
        return no_opinion("can only access node lease with the same name as the requesting node");
    }
    allow()
}

fn authorize_csi_node(node: &str, request: &Attributes) -> Decision {
    let verb = request.verb.as_str();
    if !matches!(verb, "get" | "create" | "update" | "patch" | "delete") {
        return no_opinion("can only get, create, update, patch, or delete a CSINode");
    }
    if !request.subresource.is_empty() {
        return no_opinion("cannot authorize CSINode subresources");
    }
    if verb != "create" && request.name != node {
        return no_opinion("can only access CSINode with the same name as the requesting node");
    }
    allow()
}

fn authorize_resource_slice(graph: &Graph, node: &str, request: &Attributes) -> Decision {
    if !request.subresource.is_empty() {
        return no_opinion("cannot authorize ResourceSlice subresources");
    }
    match request.verb.as_str() {
        "create" => allow(),
        "get" | "update" | "patch" | "delete" => {
            authorize_related(graph, node, Kind::ResourceSlice, request)
        }
        "watch" | "list" | "deletecollection"
            if request.field_selector.required("spec.nodeName") == Some(node) =>
        {
            allow()
        }
        "watch" | "list" | "deletecollection" => no_opinion(
            "can only list/watch/deletecollection resourceslices with nodeName field selector",
        ),
        _ => no_opinion(
            "only the following verbs are allowed for a ResourceSlice: get, watch, list, create, \
             update, patch, delete, deletecollection",
        ),
    }
}

fn authorize_node(node: &str, request: &Attributes) -> Decision {
    match (request.subresource.as_str(), request.verb.as_str()) {
        // The NodeRestriction plugin limits writes to the node's own object.
        ("", "create" | "update" | "patch") | ("status", "update" | "patch") => allow(),
        ("", "get" | "list" | "watch") if request.name == node => allow(),
        ("", "get" | "list" | "watch") if request.name.is_empty() => {
            no_opinion(format!("node '{node}' cannot read all nodes, only its own Node object"))
        }
        ("", "get" | "list" | "watch") => no_opinion(format!(
            "node '{node}' cannot read '{}', only its own Node object",
            request.name
        )),
        _ => no_opinion(""),
    }
}

fn authorize_pod(graph: &Graph, node: &str, request: &Attributes) -> Decision {
    match (request.subresource.as_str(), request.verb.as_str()) {
        ("", "get") => authorize_related(graph, node, Kind::Pod, request),
        ("", "list" | "watch")
            if request.field_selector.required("spec.nodeName") == Some(node) =>
        {
            allow()
        }
        ("", "list" | "watch") if !request.name.is_empty() => {
            authorize_related(graph, node, Kind::Pod, request)
        }
        ("", "list" | "watch") => {
            no_opinion("can only list/watch pods with spec.nodeName field selector")
        }
        // The NodeRestriction plugin limits these to the node's own pods.
        ("", "create" | "delete") | ("status", "update" | "patch") | ("eviction", "create") => {
            allow()
        }
        _ => no_opinion(""),
    }
}

#[cfg(test)]
mod tests;
