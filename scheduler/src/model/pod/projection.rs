//! Builds a [`Pod`] from the watch cache's sections. The spec is parsed once for all replicas, and
//! not for a change of status.

use std::sync::Arc;

use kontiki_api::object::SectionName;
use kontiki_client::projection::{Shared, Update};
use parking_lot::Mutex;

use super::{
    CommonSpec, ExtendedRequest, Meta, Pod, PodSignature, PodSpec, PodStatus, RawPod, digest,
};

/// Replicas need one entry for each stage of their startup or resize.
const PARSED_SPECS_MAX: usize = 8;

/// A view whose address identifies a spec's template.
struct SpecTemplate;

/// A parsed spec. It is kept with the metadata's template, because it also depends on the
/// namespace, labels and owner.
struct ParsedSpec {
    template: Arc<SpecTemplate>,
    /// Digest of the allocations in the status.
    allocations_digest: u128,
    common: Shared<CommonSpec>,
    extended_requests: Vec<ExtendedRequest>,
    signature: PodSignature,
}

fn metadata(update: &Update<'_, Pod>) -> Option<Meta> {
    let resource_version = u64::try_from(update.object.resource_version()).ok()?;
    if let Some(previous) = update.previous_if_unchanged(SectionName::Metadata) {
        return Some(Meta { resource_version, ..previous.metadata.clone() });
    }
    let decoded: Meta = update.decode(SectionName::Metadata)?;
    let (labels, annotations, owner_references) = update.share(
        SectionName::Metadata,
        (decoded.labels, decoded.annotations, decoded.owner_references),
    )?;
    Some(Meta { resource_version, labels, annotations, owner_references, ..decoded })
}

impl Pod {
    /// Equivalent to deserializing the object. `None` if a section is missing or invalid.
    pub fn project(update: &Update<'_, Self>) -> Option<Self> {
        let metadata = metadata(update)?;
        let mut status = update.decode::<PodStatus>(SectionName::Status)?;
        let allocations = status.take_allocations();
        let template = update.object.section(SectionName::Spec)?.view(|_| SpecTemplate);
        let allocations_digest = digest(&allocations);
        let memo = update
            .object
            .section(SectionName::Metadata)?
            .view(|_| Mutex::new(Vec::<ParsedSpec>::new()));
        let mut memo = memo.lock();
        if let Some(parsed) = memo.iter().find(|parsed| {
            Arc::ptr_eq(&parsed.template, &template)
                && parsed.allocations_digest == allocations_digest
        }) {
            let previous = update
                .previous_if_unchanged(SectionName::Spec)
                .map(|previous| previous.spec.node_name.clone());
            let spec = PodSpec {
                node_name: previous.or_else(|| update.node_name())?,
                common: parsed.common.clone(),
            };
            let extended_requests = parsed.extended_requests.clone();
            let signature = parsed.signature;
            return Some(Self {
                metadata,
                spec,
                status,
                device_claims: Vec::new(),
                extended_requests,
                signature,
            });
        }
        let mut pod = Self::new(
            RawPod { metadata, spec: update.decode(SectionName::Spec)?, status },
            allocations,
        );
        // With such claims, the result also depends on the pod's name or UID.
        if pod.device_claims.is_empty() && pod.spec.ephemeral_claims.is_empty() {
            if let Some(equal) = memo.iter().find(|parsed| parsed.common == pod.spec.common) {
                pod.spec.common = equal.common.clone();
            }
            memo.truncate(PARSED_SPECS_MAX - 1);
            let common = pod.spec.common.clone();
            let extended_requests = pod.extended_requests.clone();
            memo.insert(
                0,
                ParsedSpec {
                    template,
                    allocations_digest,
                    common,
                    extended_requests,
                    signature: pod.signature,
                },
            );
        }
        Some(pod)
    }
}

#[cfg(test)]
mod tests {
    use kontiki_api::object::{Encoded, Templates};
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    /// Each bit of `bits` varies one field.
    fn pod(bits: u16, templates: &mut Templates) -> Encoded {
        let pick = |bit: u16, options: [&'static str; 2]| options[usize::from((bits >> bit) & 1)];
        let pod = json!({
            "kind": "Pod",
            "apiVersion": "v1",
            "metadata": {
                "name": pick(0, ["a", "b"]),
                "uid": pick(0, ["1", "2"]),
                "namespace": "n",
                "labels": {"app": pick(1, ["x", "y"])},
                "ownerReferences": [{"uid": "set", "controller": true}],
                "creationTimestamp": "2026-01-01T00:00:00Z",
            },
            "spec": {
                "nodeName": pick(2, ["one", "two"]),
                "volumes": [{"name": "v", (pick(3, ["emptyDir", "ephemeral"])): {}}],
                "containers": [{
                    "name": "c",
                    "resources": {"requests": {"cpu": pick(4, ["1", "2"])}},
                }],
            },
            "status": {
                "startTime": pick(5, ["2026-01-01T00:00:01Z", "2026-01-01T00:00:02Z"]),
                "conditions": [{
                    "type": "PodResizePending",
                    "reason": pick(6, ["Deferred", "Infeasible"]),
                }],
                "containerStatuses": [{
                    "name": "c",
                    "allocatedResources": {"cpu": pick(7, ["1", "3"])},
                }],
            },
        });
        Encoded::from_value(&pod, bits.into()).unwrap().split(templates, None).unwrap()
    }

    proptest! {
        #[test]
        fn projection_from_sections_equals_deserialization(versions in prop::collection::vec(0..256_u16, 1..24)) {
            let mut templates = Templates::default();
            let mut history = Vec::<(Encoded, Pod)>::new();
            for bits in versions {
                let object = pod(bits, &mut templates);
                let previous = history.last().map(|last| (&last.0, &last.1));
                let projected = Pod::project(&Update { object: &object, previous }).unwrap();
                prop_assert_eq!(
                    &projected,
                    &serde_json::from_slice::<Pod>(&object.bytes()).unwrap(),
                );
                history.push((object, projected));
            }
        }
    }

    #[test]
    fn replicas_on_different_nodes_share_labels_and_specs() {
        let mut templates = Templates::default();
        let objects = [0, 0b101].map(|bits| pod(bits, &mut templates));
        let [a, b] = objects
            .each_ref()
            .map(|object| Pod::project(&Update { object, previous: None }).unwrap());
        assert!(
            std::ptr::eq(&*a.metadata.labels, &*b.metadata.labels)
                && std::ptr::eq(&*a.spec.common, &*b.spec.common)
        );
    }
}
