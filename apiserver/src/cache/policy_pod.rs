//! The projection of a pod that NetworkPolicy enforcement reads. It is all that a node receives of
//! another node's pod.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_api::object::{Encoded, Parts, SectionName, items, stored_bytes, text};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::CachedObject;

const SPEC_FIELDS: &[&str] =
    &["spec.nodeName", "spec.hostNetwork", "spec.containers.ports", "spec.initContainers.ports"];
const STATUS_FIELDS: &[&str] = &["status.phase", "status.podIPs"];

/// A pod's name, labels, node, addresses and named ports.
#[derive(Debug)]
pub struct PolicyPod {
    /// The projection as a Pod. Its resource version is a digest of its contents.
    pub encoded: Encoded,
    /// Policies do not apply to terminated and host network pods.
    pub is_exempt: bool,
    pub has_address: bool,
    /// Protocol and name of each named port.
    pub ports: BTreeSet<(String, String)>,
}

impl PolicyPod {
    pub(super) fn project(object: &CachedObject) -> Option<Self> {
        let pod = object.encoded.parts(Parts::Only(&[SPEC_FIELDS, STATUS_FIELDS]));
        let ports: Vec<Value> = items(&pod, "/spec/containers")
            .chain(items(&pod, "/spec/initContainers"))
            .flat_map(|container| items(container, "/ports"))
            .filter(|port| !text(port, "/name").is_empty())
            .map(|port| {
                json!({
                    "name": port["name"],
                    "protocol": text(port, "/protocol"),
                    "containerPort": port["containerPort"],
                })
            })
            .collect();
        let addresses: Vec<&Value> = items(&pod, "/status/podIPs").collect();
        let is_host_network = pod["spec"]["hostNetwork"].as_bool().unwrap_or_default();
        let node = text(&pod, "/spec/nodeName");
        let phase = text(&pod, "/status/phase");
        let is_terminated = matches!(phase, "Succeeded" | "Failed");
        // All labels are kept. Without one, a new policy's `NotIn` or `DoesNotExist` would match a
        // pod that it must not match.
        let labels: BTreeMap<&str, &str> = object.header.labels.iter().collect();
        let mut projection = json!({
            "kind": "Pod",
            "apiVersion": "v1",
            "metadata": {
                "name": object.name(),
                "namespace": object.namespace(),
                "labels": labels,
            },
            "spec": {
                "nodeName": node,
                "hostNetwork": is_host_network,
                "containers": [{ "ports": ports }],
            },
            "status": { "podIPs": addresses },
        });
        if is_terminated {
            projection["status"]["phase"] = phase.into();
        }
        let stored = stored_bytes(&projection);
        let digest = Sha256::digest(&stored)
            .iter()
            .take(8)
            .fold(0_i64, |digest, byte| (digest << 8) | i64::from(*byte));
        Some(Self {
            encoded: Encoded::from_stored(&stored, digest & i64::MAX).ok()?,
            is_exempt: is_terminated || is_host_network,
            has_address: !addresses.is_empty(),
            ports: ports
                .iter()
                .map(|port| (text(port, "/protocol").to_owned(), text(port, "/name").to_owned()))
                .collect(),
        })
    }

    /// Whether two versions of a pod are known to have the same projection.
    pub(super) fn is_unchanged(new: &Encoded, old: &Encoded) -> bool {
        let status = |pod: &Encoded| pod.parts(Parts::Only(&[STATUS_FIELDS]));
        new.shares(old, SectionName::Metadata)
            && new.shares(old, SectionName::Spec)
            && status(new) == status(old)
    }

    /// Equal for equal projections, on every server.
    #[must_use]
    pub fn digest(&self) -> i64 {
        self.encoded.resource_version()
    }
}
