//! `NodeRestriction`: limits a node's writes to its own objects, such as its Node, its Lease, and
//! its pods' status and tokens.
//! <https://kubernetes.io/docs/reference/access-authn-authz/admission-controllers/#noderestriction>

mod audience;
mod node;
mod pod;

use async_trait::async_trait;
use kontiki_api::{
    object::{Parts, text},
    resources::{NODES, PODS},
    status::Status,
};
use serde_json::Value;

use super::{Context, Operation, Plugin, Request, lookup};
use crate::auth::user;

/// Namespace of the nodes' leases.
const LEASE_NAMESPACE: &str = "kube-node-lease";
/// The fields that the checks of an Eviction or a TokenRequest read from its pod.
const BOUND_POD_FIELDS: Parts<'static> =
    Parts::Only(&[&["metadata.name", "metadata.uid", "spec.nodeName", "spec.volumes"]]);

pub struct NodeRestriction;

#[async_trait]
impl Plugin for NodeRestriction {
    fn name(&self) -> &'static str {
        "NodeRestriction"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.operation != Operation::Connect && request.user.is_in(user::GROUP_NODES)
    }

    fn needs_pod_spec(&self, _: &Context, _: &Request<'_>) -> bool {
        false
    }

    async fn mutate(
        &self,
        context: &Context,
        request: &Request<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        let Some(node) = user::node_name(request.user) else { return Ok(()) };
        if node.is_empty() {
            return Err(request
                .forbidden(format!("could not determine node from user {:?}", request.user.name)));
        }
        let pod = match bound_pod(request, object) {
            Some(name) => {
                lookup::find_encoded(&context.storage, &PODS, request.namespace, name).await?
            }
            None => None,
        };
        let pod = pod.map(|pod| pod.encoded.parts(BOUND_POD_FIELDS));
        let node_object = match request.operation {
            Operation::Create if request.is(&PODS) => {
                lookup::find(&context.storage, &NODES, "", node).await?
            }
            _ => None,
        };
        let node_context =
            NodeContext { node, pod: pod.as_ref(), node_object: node_object.as_ref() };
        node_context.check(request, object, old).map_err(|rejection| match rejection {
            Rejection::Forbidden(message) => request.forbidden(message),
            Rejection::NotFound(resource, name) => Status::not_found("", resource, &name),
        })?;
        match &pod {
            Some(pod) if request.subresource == "token" => {
                Box::pin(audience::check(context, request, object, pod)).await
            }
            _ => Ok(()),
        }
    }
}

/// Name of the pod that an Eviction or TokenRequest refers to.
fn bound_pod<'a>(request: &'a Request<'_>, object: &'a Value) -> Option<&'a str> {
    match (request.resource.key.plural, request.subresource) {
        ("pods", "eviction") => Some(request.name),
        ("serviceaccounts", "token") => {
            Some(text(object, "/spec/boundObjectRef/name")).filter(|name| !name.is_empty())
        }
        _ => None,
    }
}

/// Inputs to the decision, in addition to the request.
struct NodeContext<'a> {
    node: &'a str,
    /// The pod that [`bound_pod`] names.
    pod: Option<&'a Value>,
    /// The requester's Node object.
    node_object: Option<&'a Value>,
}

/// The reason for rejecting a node's request.
#[derive(Debug, PartialEq, Eq)]
enum Rejection {
    Forbidden(String),
    NotFound(&'static str, String),
}

fn forbid(message: impl Into<String>) -> Result<(), Rejection> {
    Err(Rejection::Forbidden(message.into()))
}

impl NodeContext<'_> {
    fn check(&self, request: &Request<'_>, object: &Value, old: &Value) -> Result<(), Rejection> {
        let node = self.node;
        let key = &request.resource.key;
        let subresource = request.subresource;
        match (key.group, key.plural) {
            ("", "pods") => self.check_pod(request, object, old),
            ("", "nodes") => node::check(node, request, object, old),
            ("", "persistentvolumeclaims") if subresource == "status" => {
                self.check_claim_status(request, object, old)
            }
            ("", "persistentvolumeclaims") => forbid("may only update PVC status"),
            ("", "serviceaccounts") if subresource == "token" => self.check_token(request, object),
            ("coordination.k8s.io", "leases") if request.namespace != LEASE_NAMESPACE => forbid(
                format!("can only access leases in the {LEASE_NAMESPACE:?} system namespace"),
            ),
            ("coordination.k8s.io", "leases") if request.name != node => {
                forbid("can only access node lease with the same name as the requesting node")
            }
            ("storage.k8s.io", "csinodes") if request.name != node => {
                forbid("can only access CSINode with the same name as the requesting node")
            }
            ("resource.k8s.io", "resourceslices") => self.check_slice(request, object, old),
            ("certificates.k8s.io", "certificatesigningrequests") => {
                self.check_certificate(request, object)
            }
            _ => Ok(()),
        }
    }

    fn check_slice(
        &self,
        request: &Request<'_>,
        object: &Value,
        old: &Value,
    ) -> Result<(), Rejection> {
        let (slice, verb) = match request.operation {
            Operation::Create => (object, "create"),
            Operation::Delete => (old, "delete"),
            Operation::Update | Operation::Connect => return Ok(()),
        };
        if text(slice, "/spec/nodeName") == self.node {
            return Ok(());
        }
        forbid(format!(
            "can only {verb} ResourceSlice with the same NodeName as the requesting node"
        ))
    }

    fn check_claim_status(
        &self,
        request: &Request<'_>,
        object: &Value,
        old: &Value,
    ) -> Result<(), Rejection> {
        if request.operation != Operation::Update {
            return forbid(format!("unexpected operation {:?}", request.operation.name()));
        }
        let protected_fields = |claim: &Value| {
            let mut claim = claim.clone();
            for (section, fields) in [
                ("metadata", &["resourceVersion", "managedFields"][..]),
                (
                    "status",
                    &["capacity", "conditions", "allocatedResourceStatuses", "allocatedResources"]
                        [..],
                ),
            ] {
                if let Some(section) = claim.get_mut(section).and_then(Value::as_object_mut) {
                    section.retain(|name, _| !fields.contains(&name.as_str()));
                }
            }
            claim
        };
        if protected_fields(object) == protected_fields(old) {
            return Ok(());
        }
        forbid(format!(
            "node {:?} is not allowed to update fields other than status.quantity and \
             status.conditions",
            self.node
        ))
    }

    /// A node may request only tokens that are bound to its own pods.
    fn check_token(&self, request: &Request<'_>, object: &Value) -> Result<(), Rejection> {
        if request.operation != Operation::Create {
            return Ok(());
        }
        let reference = |field: &str| text(object, &format!("/spec/boundObjectRef/{field}"));
        if (reference("apiVersion"), reference("kind")) != ("v1", "Pod")
            || reference("name").is_empty()
        {
            return forbid("node requested token not bound to a pod");
        }
        if reference("uid").is_empty() {
            return forbid("node requested token with a pod binding without a uid");
        }
        let Some(pod) = self.pod else {
            return Err(Rejection::NotFound("pods", reference("name").to_owned()));
        };
        if reference("uid") != text(pod, "/metadata/uid") {
            return forbid(format!(
                "the UID in the bound object reference ({}) does not match the UID in record. The \
                 object might have been deleted and then recreated",
                reference("uid")
            ));
        }
        if text(pod, "/spec/nodeName") != self.node {
            return forbid("node requested token bound to a pod scheduled on a different node");
        }
        Ok(())
    }

    /// A node may request kubelet certificates only for its own name.
    fn check_certificate(&self, request: &Request<'_>, object: &Value) -> Result<(), Rejection> {
        let kubelet_signers =
            ["kubernetes.io/kubelet-serving", "kubernetes.io/kube-apiserver-client-kubelet"];
        if request.operation != Operation::Create
            || !kubelet_signers.contains(&text(object, "/spec/signerName"))
        {
            return Ok(());
        }
        let name = format!("system:node:{}", self.node);
        match crate::auth::signing_request::parse(text(object, "/spec/request")) {
            Ok(parsed) if parsed.common_name == name => Ok(()),
            Ok(_) => forbid(format!("can only create a node CSR with CN={name}")),
            Err(error) => forbid(format!("unable to parse csr: {error}")),
        }
    }
}

#[cfg(test)]
mod tests;
