//! Restricts a node's writes to pods: it may update the status of its own pods, delete and evict
//! them, and create mirror pods.

use kontiki_api::object::{Pointer, meta, text};
use serde_json::Value;

use super::{NodeContext, Rejection, forbid};
use crate::admission::{Operation, Request, service_account::references_secrets};

const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

impl NodeContext<'_> {
    pub(super) fn check_pod(
        &self,
        request: &Request<'_>,
        object: &Value,
        old: &Value,
    ) -> Result<(), Rejection> {
        let node = self.node;
        let is_on_node = |pod: &Value| text(pod, "/spec/nodeName") == node;
        match (request.subresource, request.operation) {
            ("", Operation::Create) => self.check_mirror(object),
            ("", Operation::Delete) if is_on_node(old) => Ok(()),
            ("", Operation::Delete) => forbid(format!(
                "node {node:?} can only delete pods with spec.nodeName set to itself"
            )),
            ("", operation) => forbid(format!(
                "unexpected operation {:?}, node {node:?} can only create and delete mirror pods",
                operation.name()
            )),
            ("status", Operation::Update) if is_on_node(old) => self.check_status(object, old),
            ("status", Operation::Update) => forbid(format!(
                "node {node:?} can only update pod status for pods with spec.nodeName set to itself"
            )),
            ("eviction", Operation::Create) => match self.pod {
                Some(pod) if is_on_node(pod) => Ok(()),
                Some(_) => forbid(format!(
                    "node {node} can only evict pods with spec.nodeName set to itself"
                )),
                None => Err(Rejection::NotFound("pods", request.name.to_owned())),
            },
            ("status" | "eviction", operation) => {
                forbid(format!("unexpected operation {:?}", operation.name()))
            }
            (subresource, _) => forbid(format!(
                "unexpected pod subresource {subresource:?}, only 'status' and 'eviction' are \
                 allowed"
            )),
        }
    }

    fn check_status(&self, object: &Value, old: &Value) -> Result<(), Rejection> {
        let labels = |pod: &Value| {
            meta::get(pod, "labels")
                .and_then(Value::as_object)
                .filter(|labels| !labels.is_empty())
                .cloned()
        };
        if labels(object) != labels(old) {
            return forbid(format!("node {:?} cannot update labels through pod status", self.node));
        }
        let field =
            |pod: &Value, pointer: &str| pod.at(pointer).filter(|value| !value.is_null()).cloned();
        if field(object, "/status/resourceClaimStatuses")
            != field(old, "/status/resourceClaimStatuses")
        {
            return forbid(format!("node {:?} cannot update resource claim statues", self.node));
        }
        let extended = "/status/extendedResourceClaimStatus";
        if field(object, extended) != field(old, extended) {
            return forbid(format!(
                "node {:?} cannot update extended resource claim status",
                self.node
            ));
        }
        Ok(())
    }

    fn check_mirror(&self, pod: &Value) -> Result<(), Rejection> {
        let node = self.node;
        if meta::annotation(pod, MIRROR_ANNOTATION).is_none() {
            return forbid(format!(
                "pod does not have {MIRROR_ANNOTATION:?} annotation, node {node:?} can only \
                 create mirror pods"
            ));
        }
        if text(pod, "/spec/nodeName") != node {
            return forbid(format!(
                "node {node:?} can only create pods with spec.nodeName set to itself"
            ));
        }
        let owners = meta::get(pod, "ownerReferences")
            .and_then(Value::as_array)
            .map_or(&[][..], Vec::as_slice);
        let owner = match owners {
            [] => {
                return forbid(format!(
                    "node {node:?} can only create pods with an owner reference set to itself"
                ));
            }
            [owner] => owner,
            _ => {
                return forbid(format!(
                    "node {node:?} can only create pods with a single owner reference set to itself"
                ));
            }
        };
        if (text(owner, "/apiVersion"), text(owner, "/kind"), text(owner, "/name"))
            != ("v1", "Node", node)
        {
            return forbid(format!(
                "node {node:?} can only create pods with an owner reference set to itself"
            ));
        }
        if owner["controller"] != true {
            return forbid(format!(
                "node {node:?} can only create pods with a controller owner reference set to itself"
            ));
        }
        if owner["blockOwnerDeletion"] == true {
            return forbid(format!(
                "node {node:?} must not set blockOwnerDeletion on an owner reference"
            ));
        }
        let Some(node_object) = self.node_object else {
            return Err(Rejection::NotFound("nodes", node.to_owned()));
        };
        let expected = text(owner, "/uid");
        let actual = meta::uid(node_object);
        if expected != actual {
            return forbid(format!("node {node} UID mismatch: expected {expected} got {actual}"));
        }
        match referenced_resource(pod) {
            Some(resource) => {
                forbid(format!("node {node:?} can not create pods that reference {resource}"))
            }
            None => Ok(()),
        }
    }
}

/// The first type of API resource that the pod references, if any.
fn referenced_resource(pod: &Value) -> Option<&'static str> {
    let has_field =
        |value: &Value, field: &str| value.get(field).is_some_and(|value| !value.is_null());
    if !text(pod, "/spec/serviceAccountName").is_empty() {
        return Some("serviceaccounts");
    }
    let items = |value: &Value, list: &str| {
        value.get(list).and_then(Value::as_array).cloned().unwrap_or_default()
    };
    let spec = &pod["spec"];
    let containers: Vec<Value> = ["initContainers", "containers", "ephemeralContainers"]
        .iter()
        .flat_map(|list| items(spec, list))
        .collect();
    let in_environment = containers.iter().any(|container| {
        items(container, "env").iter().any(|entry| {
            entry.get("valueFrom").is_some_and(|from| has_field(from, "configMapKeyRef"))
        }) || items(container, "envFrom").iter().any(|entry| has_field(entry, "configMapRef"))
    });
    let in_volumes = items(spec, "volumes").iter().any(|volume| {
        let references_config_map = |source: &Value| !text(source, "/configMap/name").is_empty();
        references_config_map(volume)
            || items(&volume["projected"], "sources").iter().any(references_config_map)
    });
    if references_secrets(pod) {
        return Some("secrets");
    }
    if in_environment || in_volumes {
        return Some("configmaps");
    }
    if !items(spec, "resourceClaims").is_empty() {
        return Some("resourceclaims");
    }
    const VOLUMES: [(&str, &str); 7] = [
        ("configMap", "configmaps (via configmap volumes)"),
        ("secret", "secrets (via secret volumes)"),
        ("csi", "csidrivers (via CSI volumes)"),
        ("glusterfs", "endpoints (via glusterFS volumes)"),
        ("persistentVolumeClaim", "persistentvolumeclaims"),
        ("ephemeral", "persistentvolumeclaims (via ephemeral volumes)"),
        ("azureFile", "secrets (via azureFile volumes)"),
    ];
    const SOURCES: [(&str, &str); 5] = [
        ("configMap", "configmaps (via projected volumes)"),
        ("secret", "secrets (via projected volumes)"),
        ("serviceAccountToken", "serviceaccounts (via projected volumes)"),
        ("clusterTrustBundle", "clustertrustbundles"),
        ("podCertificate", "podcertificates"),
    ];
    let find_resource = |value: &Value, table: &[(&str, &'static str)]| {
        table.iter().find(|(field, _)| has_field(value, field)).map(|(_, resource)| *resource)
    };
    items(spec, "volumes").iter().find_map(|volume| {
        let sources = volume
            .get("projected")
            .map(|projected| items(projected, "sources"))
            .unwrap_or_default();
        find_resource(volume, &VOLUMES)
            .or_else(|| sources.iter().find_map(|source| find_resource(source, &SOURCES)))
    })
}
