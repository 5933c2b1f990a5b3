//! `VolumeBinding`: checks that a node can access the volumes of the pod's bound PVCs, and that a
//! PV can be found or provisioned for each unbound PVC.
//!
//! <https://kubernetes.io/docs/concepts/storage/storage-classes/#volume-binding-mode>

use crate::model::storage::StoragePhase;
use std::{collections::BTreeSet, sync::Arc};

use super::Rejection;
use crate::{
    cluster::{Cluster, NodeInfo},
    model::{
        Meta, Pod,
        storage::{Claim, Volume},
    },
};

/// Plugin name.
pub const NAME: &str = "VolumeBinding";
/// A StorageClass with this provisioner has only statically provisioned volumes.
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// Why a node cannot provide a claim's volume.
#[derive(Clone, Copy, Debug, thiserror::Error)]
enum ConflictReason {
    #[error("node(s) didn't find available persistent volumes to bind")]
    NoAvailableVolume,
    #[error("node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)")]
    VolumeNotFound,
    #[error("node(s) didn't match PersistentVolume's node affinity")]
    NodeAffinity,
    #[error("node(s) did not have enough free storage")]
    NotEnoughSpace,
}

/// The volume operations required before a pod is bound.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// Claims and the existing PVs to bind them to.
    pub bind: Vec<(Arc<Claim>, Arc<Volume>)>,
    /// Claims to provision dynamically for the node.
    pub provision: Vec<Arc<Claim>>,
}

impl Plan {
    pub fn is_empty(&self) -> bool {
        self.bind.is_empty() && self.provision.is_empty()
    }
}

/// PreFilter: rejects the pod if one of its claims is unusable on every node.
pub fn before_filters(pod: &Pod, cluster: &Cluster) -> Option<Rejection> {
    let refuse = |reason: String| Some(Rejection::unresolvable(NAME, reason));
    let Meta { name: pod_name, namespace, uid, .. } = &pod.metadata;
    for name in &pod.spec.claims {
        let is_own = pod.spec.own_claims.contains(name);
        let Some(claim) = cluster.claim(namespace, name) else {
            return refuse(format!(
                "waiting for ephemeral volume controller to create the persistentvolumeclaim \
                 {name:?}"
            ));
        };
        if claim.phase == StoragePhase::Lost {
            return refuse(format!(
                "persistentvolumeclaim {name:?} bound to non-existent persistentvolume {:?}",
                claim.volume_name
            ));
        }
        if claim.metadata.deletion_timestamp.is_some() {
            return refuse(format!("persistentvolumeclaim {name:?} is being deleted"));
        }
        // An ephemeral volume's PVC must be owned by the pod. Otherwise it is an unrelated PVC with
        // the same name, whose data the pod must not access.
        if is_own && claim.metadata.controller().is_none_or(|owner| owner.uid != *uid) {
            let claim = format!("{namespace}/{name}");
            let pod = format!("{namespace}/{pod_name}");
            return refuse(format!("PVC {claim} was not created for pod {pod} (pod is not owner)"));
        }
    }
    let immediate = |name: &String| {
        let claim = cluster.claim(&pod.metadata.namespace, name)?;
        let waits =
            cluster.classes.get(&claim.storage_class).is_some_and(|class| class.delays_binding());
        let may_wait = waits && claim.volume_name.is_empty();
        (!claim.is_bound() && !may_wait).then_some(())
    };
    if pod.spec.claims.iter().any(|name| immediate(name).is_some()) {
        return refuse("pod has unbound immediate PersistentVolumeClaims".to_owned());
    }
    None
}

/// Rejects nodes that cannot access a bound volume, or for which no volume can be found or
/// provisioned.
pub fn filter(pod: &Pod, info: &NodeInfo, cluster: &Cluster) -> Option<Rejection> {
    if pod.spec.claims.is_empty() {
        return None;
    }
    plan(pod, info, cluster).err()
}

/// Plans the pod's volume bindings on a node, or returns the reasons for rejecting the node.
pub fn plan(pod: &Pod, info: &NodeInfo, cluster: &Cluster) -> Result<Plan, Rejection> {
    let claims =
        pod.spec.claims.iter().filter_map(|name| cluster.claim(&pod.metadata.namespace, name));
    let (bound, mut others): (Vec<_>, Vec<_>) = claims.partition(|claim| claim.is_bound());
    let mut reasons: BTreeSet<_> = bound
        .into_iter()
        .filter_map(|claim| why_not_reached(claim, info, cluster))
        .map(|reason| reason.to_string())
        .collect();
    // Match the smallest claims first, so that they get the smallest volumes.
    others.sort_by_key(|claim| claim.requested_bytes);
    let plan = match plan_unbound(&others, info, cluster) {
        Ok(plan) => plan,
        Err(reason) => {
            reasons.insert(reason.to_string());
            Plan::default()
        }
    };
    if reasons.is_empty() {
        Ok(plan)
    } else {
        let reasons = reasons.into_iter().collect();
        Err(Rejection { plugin: NAME, reasons, resolvable: false, everywhere: false })
    }
}

/// The reason why a node cannot use a claim's bound volume, if any.
fn why_not_reached(claim: &Claim, info: &NodeInfo, cluster: &Cluster) -> Option<ConflictReason> {
    let Some(volume) = cluster.volumes.get(&claim.volume_name) else {
        return Some(ConflictReason::VolumeNotFound);
    };
    let is_reached = volume.is_reached_from(info.name(), &info.node.metadata.labels);
    (!is_reached).then_some(ConflictReason::NodeAffinity)
}

/// Matches unbound claims to existing PVs and plans provisioning for the rest.
fn plan_unbound(
    claims: &[&Arc<Claim>],
    info: &NodeInfo,
    cluster: &Cluster,
) -> Result<Plan, ConflictReason> {
    let mut plan = Plan::default();
    let selected =
        |claim: &Claim| cluster.selected_node(claim).map(|selected| selected == info.name());
    if claims.iter().any(|claim| selected(claim) == Some(false)) {
        return Err(ConflictReason::NoAvailableVolume);
    }
    let mut taken = BTreeSet::new();
    for claim in claims {
        let found =
            if selected(claim).is_some() { None } else { find(claim, info, cluster, &taken) };
        match found {
            Some(volume) => {
                taken.insert(volume.metadata.name.clone());
                plan.bind.push((Arc::clone(claim), volume));
            }
            None => plan.provision.push(Arc::clone(claim)),
        }
    }
    match plan.provision.iter().find_map(|claim| why_not_made(claim, info, cluster)) {
        Some(reason) => Err(reason),
        None => Ok(plan),
    }
}

/// The smallest available PV that satisfies the claim and is accessible from the node. A PV that is
/// pre-bound to the claim is the only candidate.
fn find(
    claim: &Claim,
    info: &NodeInfo,
    cluster: &Cluster,
    taken: &BTreeSet<String>,
) -> Option<Arc<Volume>> {
    let is_reached =
        |volume: &Volume| volume.is_reached_from(info.name(), &info.node.metadata.labels);
    let mut best: Option<&Arc<Volume>> = None;
    for volume in cluster.volumes.values() {
        let own = volume.belongs_to(claim);
        let fits = !taken.contains(&volume.metadata.name)
            && (volume.claim_ref.is_none() || own)
            && volume.capacity_bytes >= claim.requested_bytes
            && volume.storage_class == claim.storage_class
            && volume.volume_mode == claim.volume_mode
            && volume.attributes_class == claim.attributes_class
            && volume.metadata.deletion_timestamp.is_none();
        if !fits {
            continue;
        }
        if own {
            return is_reached(volume).then(|| Arc::clone(volume));
        }
        // An available PV does not have the data of a claim's data source.
        let free = volume.phase == StoragePhase::Available
            && !claim.has_data_source
            && claim.selector.matches(&volume.metadata.labels)
            && claim.access_modes.iter().all(|mode| volume.access_modes.contains(mode))
            && best.is_none_or(|best| volume.capacity_bytes < best.capacity_bytes)
            && is_reached(volume);
        if free {
            best = Some(volume);
        }
    }
    best.cloned()
}

/// The reason why a volume cannot be provisioned for a claim on a node, if any.
fn why_not_made(claim: &Claim, info: &NodeInfo, cluster: &Cluster) -> Option<ConflictReason> {
    let labels = &info.node.metadata.labels;
    let class = cluster.classes.get(&claim.storage_class);
    let class = class.filter(|class| {
        !matches!(class.provisioner.as_str(), "" | NO_PROVISIONER) && class.allows(labels)
    });
    let Some(class) = class else { return Some(ConflictReason::NoAvailableVolume) };
    let asks =
        cluster.drivers.get(&class.provisioner).is_some_and(|driver| driver.reports_capacity);
    let has_room = || {
        cluster.capacities.values().any(|capacity| {
            capacity.has_capacity(&claim.storage_class, claim.requested_bytes, labels)
        })
    };
    (asks && !has_room()).then_some(ConflictReason::NotEnoughSpace)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use serde_json::{Value, json};

    use crate::{
        cluster::Cluster,
        cycle::{
            Decision, Scheduler,
            tests::{cluster, node, pod},
        },
        model::{
            HOSTNAME, ZONE,
            storage::{CsiDriver, StorageCapacity},
        },
    };

    fn claim(all: &mut Cluster, name: &str, class: &str, extra: &Value) {
        let bound = extra["volume"].as_str().unwrap_or_default();
        let annotations = if bound.is_empty() {
            json!({})
        } else {
            json!({"pv.kubernetes.io/bind-completed": "yes"})
        };
        let owner = json!({"kind": "Pod", "name": "p", "uid": extra["owner"], "controller": true});
        let owners = if extra["owner"].is_null() { json!([]) } else { json!([owner]) };
        let claim = json!({
            "metadata": {
                "name": name,
                "namespace": "n",
                "uid": name,
                "annotations": annotations,
                "ownerReferences": owners,
            },
            "spec": {
                "storageClassName": class,
                "volumeName": bound,
                "resources": {"requests": {"storage": "1Gi"}},
                "accessModes": [extra["mode"].as_str().unwrap_or("ReadWriteOnce")],
                "volumeAttributesClassName": extra["attributes"],
                "dataSourceRef": extra["source"],
            },
        });
        all.claims.insert(
            ("n".into(), name.into()),
            serde_json::from_value::<super::Claim>(claim).unwrap().into(),
        );
        all.touch();
    }

    fn volume(all: &mut Cluster, name: &str, host: &str, size: &str) {
        let expression = json!({"key": HOSTNAME, "operator": "In", "values": [host]});
        let volume = json!({
            "metadata": {"name": name},
            "spec": {
                "storageClassName": "local",
                "capacity": {"storage": size},
                "accessModes": ["ReadWriteOnce"],
                "nodeAffinity": {
                    "required": {"nodeSelectorTerms": [{"matchExpressions": [expression]}]},
                },
            },
            "status": {"phase": "Available"},
        });
        all.volumes
            .insert(name.into(), serde_json::from_value::<super::Volume>(volume).unwrap().into());
        all.touch();
    }

    /// Two nodes in two zones, with classes for static, delayed and immediate provisioning.
    fn storage() -> Cluster {
        let mut all = cluster([
            node("a", json!({}), json!({"labels": {ZONE: "a"}})),
            node("b", json!({}), json!({"labels": {ZONE: "b"}})),
        ]);
        for (name, provisioner, mode, zones) in [
            ("local", "kubernetes.io/no-provisioner", "WaitForFirstConsumer", json!([])),
            (
                "made",
                "example.org/disk",
                "WaitForFirstConsumer",
                json!([{"matchLabelExpressions": [{"key": ZONE, "values": ["b"]}]}]),
            ),
            ("now", "example.org/disk", "Immediate", json!([])),
        ] {
            let class = json!({
                "metadata": {"name": name},
                "provisioner": provisioner,
                "volumeBindingMode": mode,
                "allowedTopologies": zones,
            });
            all.classes.insert(
                name.into(),
                serde_json::from_value::<crate::model::storage::StorageClass>(class)
                    .unwrap()
                    .into(),
            );
        }
        all
    }

    fn decide(all: &Cluster, claims: &[&str]) -> Decision {
        let volumes: Vec<Value> = claims
            .iter()
            .map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}))
            .collect();
        Scheduler::default().decide(
            &pod("p", json!({}), json!({"volumes": volumes})),
            all,
            &mut |_, _| {},
        )
    }

    /// Asserts that the result starts with `wanted`. The result is the node, the PVs to bind and
    /// the claims to provision, or the failure message.
    fn check(all: &Cluster, claims: &[&str], wanted: &str) {
        let found = match decide(all, claims) {
            Decision::Node { name, volumes, .. } => {
                let bound: Vec<&str> =
                    volumes.bind.iter().map(|(_, volume)| volume.metadata.name.as_str()).collect();
                let made: Vec<&str> =
                    volumes.provision.iter().map(|claim| claim.metadata.name.as_str()).collect();
                format!("{name} {bound:?} {made:?}")
            }
            Decision::Refused(refused) => refused.message,
        };
        assert!(found.starts_with(wanted), "{found}");
    }

    #[test]
    fn pod_is_scheduled_where_its_volumes_exist_or_can_be_provisioned() {
        let mut all = storage();
        claim(&mut all, "c", "local", &json!({}));
        check(
            &all,
            &["c"],
            "0/2 nodes are available: 2 node(s) didn't find available persistent volumes to bind.",
        );
        volume(&mut all, "large", "a", "9Gi");
        volume(&mut all, "small", "b", "512Mi");
        check(&all, &["c"], "a [\"large\"] []");
        volume(&mut all, "fitting", "a", "2Gi");
        check(&all, &["c"], "a [\"fitting\"] []");
        claim(&mut all, "m", "made", &json!({}));
        check(&all, &["m"], "b [] [\"m\"]");
        check(
            &all,
            &["m", "c"],
            "0/2 nodes are available: 2 node(s) didn't find available persistent volumes to bind.",
        );
        claim(&mut all, "c", "local", &json!({"volume": "small"}));
        check(&all, &["c"], "b [] []");
        claim(&mut all, "c", "local", &json!({"volume": "gone"}));
        check(&all, &["c"], "0/2 nodes are available: persistentvolume \"gone\" not found.");
    }

    #[test]
    fn claim_with_a_data_source_gets_no_available_volume() {
        let mut all = storage();
        volume(&mut all, "empty", "a", "9Gi");
        claim(
            &mut all,
            "c",
            "local",
            &json!({"source": {"kind": "PersistentVolumeClaim", "name": "original"}}),
        );
        check(
            &all,
            &["c"],
            "0/2 nodes are available: 2 node(s) didn't find available persistent volumes to bind.",
        );
    }

    #[test]
    fn provisioning_respects_csi_storage_capacity() {
        let mut all = storage();
        claim(&mut all, "m", "made", &json!({}));
        let driver = |tells: bool| Arc::new(CsiDriver { reports_capacity: tells });
        all.drivers.insert("example.org/disk".into(), driver(false));
        check(&all, &["m"], "b [] [\"m\"]");
        all.drivers.insert("example.org/disk".into(), driver(true));
        let mut tell = |capacity: Value, wanted: &str| {
            let capacity = serde_json::from_value::<StorageCapacity>(capacity).unwrap();
            all.capacities.insert(("n".into(), "b".into()), capacity.into());
            check(&all, &["m"], wanted);
        };
        let zone = json!({"matchLabels": {ZONE: "b"}});
        let none = "0/2 nodes are available: 1 node(s) did not have enough free storage, \
                    1 node(s) didn't find available persistent volumes to bind.";
        tell(json!({"storageClassName": "made", "capacity": "2Gi"}), none);
        tell(json!({"storageClassName": "made", "capacity": "1Mi", "nodeTopology": zone}), none);
        tell(json!({"storageClassName": "now", "capacity": "2Gi", "nodeTopology": zone}), none);
        tell(
            json!({
                "storageClassName": "made",
                "capacity": "2Gi",
                "maximumVolumeSize": "1Mi",
                "nodeTopology": zone,
            }),
            none,
        );
        tell(
            json!({"storageClassName": "made", "capacity": "2Gi", "nodeTopology": zone}),
            "b [] [\"m\"]",
        );
    }

    #[test]
    fn missing_or_unbound_immediate_claim_blocks_pod() {
        let mut all = storage();
        check(&all, &["c"], "0/2 nodes are available: persistentvolumeclaim \"c\" not found.");
        claim(&mut all, "c", "now", &json!({}));
        check(
            &all,
            &["c"],
            "0/2 nodes are available: pod has unbound immediate PersistentVolumeClaims.",
        );
    }

    #[test]
    fn assumed_volume_is_unavailable_to_other_claims() {
        let mut all = storage();
        claim(&mut all, "c", "local", &json!({}));
        claim(&mut all, "d", "local", &json!({}));
        volume(&mut all, "only", "a", "1Gi");
        let Decision::Node { volumes, .. } = decide(&all, &["c"]) else {
            panic!("there is a volume")
        };
        let promise = all.promise(&volumes.bind[0].1, &volumes.bind[0].0);
        check(
            &all,
            &["d"],
            "0/2 nodes are available: 2 node(s) didn't find available persistent volumes to bind.",
        );
        check(&all, &["c"], "a [\"only\"] []");
        all.take_back(&promise);
        check(&all, &["d"], "a [\"only\"] []");
    }

    #[test]
    fn pods_sharing_a_claim_use_its_selected_node() {
        let mut all = storage();
        let anywhere = json!({
            "metadata": {"name": "made"},
            "provisioner": "x.org/y",
            "volumeBindingMode": "WaitForFirstConsumer",
        });
        all.classes.insert("made".into(), Arc::new(serde_json::from_value(anywhere).unwrap()));
        claim(&mut all, "m", "made", &json!({}));
        let shared = Arc::clone(all.claim("n", "m").unwrap());
        let [one, other] = ["one", "other"].map(|name| pod(name, json!({}), json!({})));
        let before = all.generations(&one);
        for node in ["b", "a"] {
            all.select(&shared, node, &one);
            check(&all, &["m"], &format!("{node} [] [\"m\"]"));
        }
        all.select(&shared, "a", &other);
        assert!(!all.deselect(&shared, &one), "the other pod still depends on the selected node");
        assert_eq!(all.selected_node(&shared), Some("a"));
        assert!(all.deselect(&shared, &other) && !all.deselect(&shared, &other));
        assert_eq!(all.selected_node(&shared), None);
        assert_eq!(all.generations(&one), before, "cached results of pods without PVCs stay valid");
    }

    #[test]
    fn prebound_volume_is_the_only_candidate_for_its_claim() {
        let mut all = storage();
        claim(&mut all, "c", "local", &json!({}));
        volume(&mut all, "small", "a", "1Gi");
        volume(&mut all, "promised", "elsewhere", "9Gi");
        let promised = Arc::clone(&all.volumes["promised"]);
        let owner = Arc::clone(all.claim("n", "c").unwrap());
        all.promise(&promised, &owner);
        check(
            &all,
            &["c"],
            "0/2 nodes are available: 2 node(s) didn't find available persistent volumes to bind.",
        );
    }

    #[test]
    fn volume_with_different_attributes_class_does_not_match() {
        let mut all = storage();
        volume(&mut all, "v", "a", "1Gi");
        claim(&mut all, "c", "local", &json!({"attributes": "fast"}));
        check(
            &all,
            &["c"],
            "0/2 nodes are available: 2 node(s) didn't find available persistent volumes to bind.",
        );
    }

    #[test]
    fn ephemeral_claim_must_be_owned_by_the_pod() {
        let mut all = storage();
        let volumes = json!([{"name": "v", "ephemeral": {"volumeClaimTemplate": {}}}]);
        let mut check = |owner: Value, wanted: &str| {
            if !owner.is_null() {
                claim(&mut all, "p-v", "made", &json!({"owner": owner}));
            }
            let asking = pod("p", json!({}), json!({"volumes": volumes}));
            let found = match Scheduler::default().decide(&asking, &all, &mut |_, _| {}) {
                Decision::Node { name, .. } => name,
                Decision::Refused(refused) => refused.message,
            };
            assert!(found.contains(wanted), "{found}");
        };
        check(
            Value::Null,
            "waiting for ephemeral volume controller to create the persistentvolumeclaim \"p-v\"",
        );
        check(json!("other"), "PVC n/p-v was not created for pod n/p (pod is not owner)");
        check(json!("p"), "b");
    }

    #[test]
    fn read_write_once_pod_claim_rejects_second_pod() {
        let mut all = storage();
        volume(&mut all, "v", "a", "1Gi");
        claim(&mut all, "c", "local", &json!({"volume": "v", "mode": "ReadWriteOncePod"}));
        check(&all, &["c"], "a [] []");
        let other =
            json!({"volumes": [{"name": "c", "persistentVolumeClaim": {"claimName": "c"}}]});
        all.place(pod("other", json!({}), other), "a");
        let words = "2 node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod \
                     access mode already in-use by another pod";
        let Decision::Refused(refused) = decide(&all, &["c"]) else { panic!("the claim is taken") };
        assert!(refused.message.contains(words), "{}", refused.message);
    }
}
