//! Decides whether a created object may be deleted, given everything that the deletion would
//! cascade to. Performs no I/O.

use std::collections::HashSet;

use anyhow::{Result, anyhow, bail};
use kontiki_api::{
    object::{field, meta, text},
    selector::LabelSelector,
};
use serde_json::{Value, json};

use super::{
    inventory::{Baseline, CLAIM_KIND, Inventory},
    ownership,
};
use crate::{
    changes::{readiness::count, requests::is_owned_by, three_way},
    object::{Object, items},
};

/// The cluster and undo state used to decide whether an object may be deleted.
pub struct Cascade<'a> {
    pub inventory: &'a Inventory,
    pub baseline: &'a Baseline,
    /// UIDs of the objects that the undo has restored or deleted, and of their generated
    /// dependents.
    pub undone: &'a HashSet<String>,
    /// Names of the PersistentVolumes that the apply created.
    pub new_volumes: &'a HashSet<String>,
}

/// How to delete an object.
pub struct Deletion {
    /// Whether to use the `Orphan` propagation policy. The caller then deletes the `generated`
    /// dependents itself.
    pub orphans_dependents: bool,
    /// The direct and indirect dependents that controllers created for the object.
    pub generated: Vec<Object>,
    /// The `kind/name` of a dependent that must not be deleted, if any.
    pub foreign_dependent: Option<String>,
}

/// The kinds that the built-in controllers delete together with an object of `kind`.
fn dependent_kinds(kind: &str) -> &'static [&'static str] {
    match kind {
        "Deployment" => &["ReplicaSet", "Pod"],
        "CronJob" => &["Job", "Pod"],
        "StatefulSet" | "DaemonSet" | "ReplicaSet" | "ReplicationController" | "Job" => &["Pod"],
        "Service" => &["Endpoints"],
        "ServiceAccount" => &["Secret"],
        _ => &[],
    }
}

fn controller(object: &Object) -> Option<&Value> {
    items(&object.value["metadata"]["ownerReferences"])
        .iter()
        .find(|owner| owner["controller"] == true)
}

fn is_custom(object: &Value) -> bool {
    three_way::schema_of(object).is_none()
        && !["CustomResourceDefinition", "APIService"].contains(&text(object, "/kind"))
}

/// Parses the pod ordinal from the name of a StatefulSet's PVC; `None` if the name matches none of
/// the set's claim templates.
pub fn claim_ordinal(set: &Value, claim: &Object) -> Option<i64> {
    let mut templates = items(&set["spec"]["volumeClaimTemplates"])
        .iter()
        .filter(|_| claim.resource.kind == CLAIM_KIND);
    templates.find_map(|template| {
        claim
            .name()
            .strip_prefix(&format!("{}-{}-", meta::name(template), meta::name(set)))?
            .parse()
            .ok()
    })
}

/// Whether `object` depends on `owner`, or would as soon as a controller adopts it.
pub fn is_dependent(object: &Object, owner: &Object) -> bool {
    let kind = owner.resource.kind.as_str();
    let spec = &owner.value["spec"];
    let is_selected = |selector: &Value| {
        controller(object).is_none()
            && LabelSelector::from_value(selector).matches(&object.value["metadata"]["labels"])
    };
    let is_adoptable = match (kind, object.resource.kind.as_str()) {
        ("Deployment", "ReplicaSet")
        | ("ReplicaSet" | "Job", "Pod")
        | ("StatefulSet" | "DaemonSet", "Pod" | "ControllerRevision") => {
            is_selected(&spec["selector"])
        }
        ("ReplicationController", "Pod") => {
            is_selected(&json!({ "matchLabels": spec["selector"] }))
        }
        ("StatefulSet", CLAIM_KIND) => {
            spec["persistentVolumeClaimRetentionPolicy"]["whenDeleted"] == "Delete"
                && claim_ordinal(&owner.value, object).is_some()
        }
        ("Service", "Endpoints") => object.name() == owner.name(),
        ("ServiceAccount", "Secret") => {
            meta::annotation(&object.value, "kubernetes.io/service-account.name")
                == Some(owner.name())
        }
        _ => false,
    };
    is_adoptable && object.namespace() == owner.namespace() || is_owned_by(object, owner)
}

/// Whether a string anywhere in `value` is `name`.
pub fn mentions(value: &Value, name: &str) -> bool {
    match value {
        Value::Object(members) => members.values().any(|member| mentions(member, name)),
        Value::Array(list) => list.iter().any(|item| mentions(item, name)),
        _ => value == name,
    }
}

/// Whether a pod spec anywhere in `value` refers to this claim, ConfigMap, Secret or
/// ServiceAccount.
pub fn refers_to(value: &Value, object: &Object) -> bool {
    let fields: &[&str] = match object.resource.kind.as_str() {
        CLAIM_KIND => &["claimName"],
        "ConfigMap" => &["configMap", "configMapRef", "configMapKeyRef"],
        "Secret" => &["secret", "secretName", "secretRef", "secretKeyRef", "imagePullSecrets"],
        _ => &["serviceAccountName"],
    };
    match value {
        Value::Object(members) => {
            fields.iter().any(|field| mentions(&value[field], object.name()))
                || members.values().any(|member| refers_to(member, object))
        }
        Value::Array(list) => list.iter().any(|item| refers_to(item, object)),
        _ => false,
    }
}

impl Cascade<'_> {
    /// Plans the deletion of `object`, or fails with the reason to keep it.
    pub fn plan(&self, object: &Object) -> Result<Deletion> {
        let inventory = self.inventory;
        let kind = object.resource.kind.as_str();
        let needs_all_kinds =
            is_custom(&object.value) || matches!(kind, "Namespace" | "CustomResourceDefinition");
        inventory
            .require_listed(|other| needs_all_kinds || dependent_kinds(kind).contains(&other))?;
        match kind {
            "Namespace" | "CustomResourceDefinition" => {
                self.check_empty(object)?;
                return Ok(Deletion {
                    orphans_dependents: true,
                    generated: Vec::new(),
                    foreign_dependent: None,
                });
            }
            "Node" => bail!("a machine may be using it"),
            "PersistentVolume" => self.check_volume(&object.value)?,
            CLAIM_KIND => self.check_claim(object, object)?,
            _ => {}
        }
        let mut generated = Vec::<Object>::new();
        let mut foreign_dependent = None;
        let mut pending = vec![object];
        while let Some(owner) = pending.pop() {
            for dependent in inventory
                .objects
                .iter()
                .filter(|other| is_dependent(other, owner) && !self.undone.contains(other.uid()))
            {
                if !self.is_disposable(dependent, object) {
                    foreign_dependent.get_or_insert_with(|| dependent.reference());
                } else if generated.iter().all(|recorded| recorded.uid() != dependent.uid()) {
                    generated.push(dependent.clone());
                    pending.push(dependent);
                }
            }
        }
        // These kinds' dependents are deleted regardless of the propagation policy. An operator's
        // finalizer may do the same.
        if let Some(dependent) = foreign_dependent
            .as_ref()
            .filter(|_| needs_all_kinds || matches!(kind, "Service" | "ServiceAccount"))
        {
            bail!("deleting it would delete {dependent}");
        }
        // Do not orphan a Service's dependents, because few users have permission to delete the
        // leftover EndpointSlices.
        let orphans_dependents =
            foreign_dependent.is_some() || !inventory.unlisted.is_empty() && kind != "Service";
        Ok(Deletion { orphans_dependents, generated, foreign_dependent })
    }

    /// Whether `object` was created by a controller no earlier than `root`, and has not been
    /// written by another client.
    fn is_generated(&self, object: &Object, root: &Object) -> bool {
        let is_older = meta::text(&object.value, "creationTimestamp")
            < meta::text(&root.value, "creationTimestamp");
        let is_controller_managed =
            match (ownership::client_entries(&object.value).count(), controller(object)) {
                (0, Some(_)) => true,
                // Objects created without content, such as the default ServiceAccount, have no
                // `managedFields`.
                (0, None) => {
                    !ownership::entries(&object.value).is_empty()
                        || object.reference() == "serviceaccount/default"
                        || object.resource.is("", "Endpoints")
                }
                // The only client is assumed to be the custom resource's operator.
                (1, Some(owner)) => is_custom(owner),
                _ => false,
            };
        is_controller_managed && !is_older && !self.baseline.may_include(object)
    }

    /// Whether a dependent may be deleted along with `root`.
    pub fn is_disposable(&self, object: &Object, root: &Object) -> bool {
        self.is_generated(object, root)
            && (object.resource.kind != CLAIM_KIND || self.check_claim(object, root).is_ok())
    }

    fn check_empty(&self, parent: &Object) -> Result<()> {
        // Generated objects can be ignored: their owners are in the same namespace and are checked
        // separately.
        let is_ignorable = |object: &Object| {
            parent.resource.kind == "Namespace"
                && object.resource.kind != CLAIM_KIND
                && self.is_generated(object, parent)
        };
        let mut remaining =
            self.inventory.objects.iter().filter(|object| !self.undone.contains(object.uid()));
        let content =
            remaining.find(|object| !meta::is_deleting(&object.value) && !is_ignorable(object));
        content.map_or(Ok(()), |object| Err(anyhow!("it holds {}", object.reference())))
    }

    /// Checks that a PersistentVolume may be deleted. The backing storage existed before the apply
    /// and must be preserved.
    fn check_volume(&self, volume: &Value) -> Result<()> {
        let claim = text(volume, "/spec/claimRef/uid");
        if !is_retained(volume) {
            Err(anyhow!("its reclaim policy would delete the storage behind it"))
        } else if !claim.is_empty() && !self.undone.contains(claim) {
            Err(anyhow!("claim {} is bound to it", text(volume, "/spec/claimRef/name")))
        } else {
            Ok(())
        }
    }

    /// A claim may be deleted if only the apply's own pods have used it, and its volume is new and
    /// is deleted too.
    fn check_claim(&self, claim: &Object, root: &Object) -> Result<()> {
        self.inventory.require_listed(|kind| kind == "Pod")?;
        let mounts_claim = |pod: &&Object| {
            items(&pod.value["spec"]["volumes"])
                .iter()
                .any(|volume| volume["persistentVolumeClaim"]["claimName"] == claim.name())
        };
        if let Some(pod) = self
            .inventory
            .objects_of_kind("Pod")
            .filter(mounts_claim)
            .find(|pod| !self.is_pod_created_by_apply(pod, root))
        {
            bail!("{} uses it", pod.reference());
        }
        let bound = text(&claim.value, "/spec/volumeName");
        let provisioned = format!("pvc-{}", claim.uid());
        let Some(volumes) = &self.inventory.volumes else {
            return if bound == provisioned {
                Ok(())
            } else {
                Err(anyhow!("cannot list the volumes that it may be bound to"))
            };
        };
        // Also consider volumes that could still be bound. The binder reserves a volume before it
        // updates the claim, so a precondition on the claim cannot rule out a concurrent binding.
        let may_be_bound = |volume: &&Object| {
            let reserved = &volume.value["spec"]["claimRef"];
            let class = "/spec/storageClassName";
            let is_reserved = reserved["name"] == claim.name()
                && reserved["namespace"] == claim.namespace()
                && [claim.uid(), ""].contains(&text(reserved, "/uid"));
            let is_available =
                reserved.is_null() && text(&volume.value, class) == text(&claim.value, class);
            volume.name() == bound || bound.is_empty() && (is_reserved || is_available)
        };
        let is_also_deleted = |volume: &Object| {
            if is_retained(&volume.value) {
                self.new_volumes.contains(volume.name())
            } else {
                volume.name() == provisioned
            }
        };
        let volume = volumes.iter().filter(may_be_bound).find(|volume| !is_also_deleted(volume));
        volume.map_or(Ok(()), |volume| {
            Err(anyhow!("deleting it would release {}", volume.reference()))
        })
    }

    /// Whether the pod is new and descends from `root` or from an object that was undone.
    fn is_pod_created_by_apply(&self, pod: &Object, root: &Object) -> bool {
        let controller_uid = |uid: &&str| {
            controller(self.inventory.objects.iter().find(|object| object.uid() == *uid)?)?["uid"]
                .as_str()
        };
        // Owner references may form a cycle.
        let mut chain = std::iter::successors(Some(pod.uid()), controller_uid).take(8);
        !self.baseline.may_include(pod)
            && (is_dependent(pod, root)
                || chain.any(|uid| uid == root.uid() || self.undone.contains(uid)))
    }

    /// Fails if reverting a StatefulSet to the spec of `target` would scale it down and delete a
    /// PVC that must be kept.
    pub fn check_scale(&self, set: &Object, target: &Value) -> Result<()> {
        self.inventory
            .require_listed(|kind| kind == CLAIM_KIND)
            .map_err(|_| anyhow!("its claims cannot be listed"))?;
        let start = count(target, "spec.ordinals.start");
        let remaining = start..start + count(target, "spec.replicas");
        let is_removed = |claim: &&Object| {
            claim_ordinal(target, claim).is_some_and(|ordinal| !remaining.contains(&ordinal))
        };
        let claim = self
            .inventory
            .objects
            .iter()
            .filter(is_removed)
            .find(|claim| !self.is_disposable(claim, set));
        claim.map_or(Ok(()), |claim| Err(anyhow!("that would delete {}", claim.reference())))
    }
}

fn is_retained(volume: &Value) -> bool {
    field(volume, "spec.persistentVolumeReclaimPolicy") == "Retain"
}
