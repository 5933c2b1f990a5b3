//! Plugins for claims and volumes: `DefaultStorageClass`, `PersistentVolumeClaimResize` and
//! `StorageObjectInUseProtection`.

use async_trait::async_trait;
use kontiki_api::{
    object::{Pointer, meta, text},
    quota::Amount,
    resources::{
        PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, STORAGE_CLASSES, VOLUME_ATTRIBUTES_CLASSES,
    },
    status::Status,
};
use serde_json::{Value, json};

use super::{Context, Operation, Plugin, Request, defaults::newest_default, lookup};

const BETA_CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
const DEFAULT_CLASS_ANNOTATIONS: [&str; 2] = [
    "storageclass.kubernetes.io/is-default-class",
    "storageclass.beta.kubernetes.io/is-default-class",
];

/// Assigns the default StorageClass to a PVC that specifies none.
pub struct DefaultStorageClass;

#[async_trait]
impl Plugin for DefaultStorageClass {
    fn name(&self) -> &'static str {
        "DefaultStorageClass"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.operation == Operation::Create && request.is(&PERSISTENT_VOLUME_CLAIMS)
    }

    async fn mutate(
        &self,
        context: &Context,
        _: &Request<'_>,
        claim: &mut Value,
        _: &Value,
    ) -> Result<(), Status> {
        let has_class = claim.at("/spec/storageClassName").is_some_and(|class| !class.is_null());
        if has_class || meta::annotation(claim, BETA_CLASS_ANNOTATION).is_some() {
            return Ok(());
        }
        if let Some(class) = newest_default(
            &lookup::list(&context.storage, &STORAGE_CLASSES, ""),
            &DEFAULT_CLASS_ANNOTATIONS,
        ) {
            claim["spec"]["storageClassName"] = json!(class);
        }
        Ok(())
    }
}

/// Allows expanding a PVC only if it is bound and its StorageClass sets `allowVolumeExpansion`.
pub struct PersistentVolumeClaimResize;

#[async_trait]
impl Plugin for PersistentVolumeClaimResize {
    fn name(&self) -> &'static str {
        "PersistentVolumeClaimResize"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.operation == Operation::Update && request.is(&PERSISTENT_VOLUME_CLAIMS)
    }

    async fn validate(
        &self,
        context: &Context,
        request: &Request<'_>,
        new: &Value,
        old: &Value,
    ) -> Result<(), Status> {
        let size = |claim: &Value| {
            claim.at("/spec/resources/requests/storage").map(Amount::parse).unwrap_or_default()
        };
        if size(new).quantity <= size(old).quantity {
            return Ok(());
        }
        let class = lookup::find(&context.storage, &STORAGE_CLASSES, "", class_name(new)).await?;
        check_expansion(new, old, class.as_ref())
            .map_err(|error| request.forbidden(error.to_string()))
    }
}

fn class_name(claim: &Value) -> &str {
    meta::annotation(claim, BETA_CLASS_ANNOTATION)
        .unwrap_or_else(|| text(claim, "/spec/storageClassName"))
}

/// The reason that a PVC cannot be expanded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum ExpansionError {
    #[error("Only bound persistent volume claims can be expanded")]
    NotBound,
    #[error(
        "only dynamically provisioned pvc can be resized and the storageclass that provisions the \
         pvc must support resize"
    )]
    NotExpandable,
}

fn check_expansion(new: &Value, old: &Value, class: Option<&Value>) -> Result<(), ExpansionError> {
    if text(old, "/status/phase") != "Bound" {
        return Err(ExpansionError::NotBound);
    }
    let is_same_class = !class_name(new).is_empty() && class_name(new) == class_name(old);
    if is_same_class && class.is_some_and(|class| class["allowVolumeExpansion"] == true) {
        return Ok(());
    }
    Err(ExpansionError::NotExpandable)
}

/// Adds a finalizer that blocks the deletion of PVCs, PVs and VolumeAttributesClasses while they
/// are in use.
pub struct StorageObjectInUseProtection;

#[async_trait]
impl Plugin for StorageObjectInUseProtection {
    fn name(&self) -> &'static str {
        "StorageObjectInUseProtection"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.operation == Operation::Create && protection_finalizer(request).is_some()
    }

    async fn mutate(
        &self,
        _: &Context,
        request: &Request<'_>,
        object: &mut Value,
        _: &Value,
    ) -> Result<(), Status> {
        if let Some(finalizer) = protection_finalizer(request) {
            add_finalizer(object, finalizer);
        }
        Ok(())
    }
}

/// The finalizer that keeps objects of this kind while they are in use.
fn protection_finalizer(request: &Request<'_>) -> Option<&'static str> {
    let protected = [
        (PERSISTENT_VOLUMES, "kubernetes.io/pv-protection"),
        (PERSISTENT_VOLUME_CLAIMS, "kubernetes.io/pvc-protection"),
        (VOLUME_ATTRIBUTES_CLASSES, "kubernetes.io/vac-protection"),
    ];
    protected.into_iter().find(|(key, _)| request.is(key)).map(|(_, finalizer)| finalizer)
}

fn add_finalizer(object: &mut Value, finalizer: &str) {
    let mut finalizers: Vec<String> = meta::finalizers(object).map(str::to_owned).collect();
    if !finalizers.iter().any(|existing| existing == finalizer) {
        finalizers.push(finalizer.to_owned());
        meta::set(object, "finalizers", finalizers);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pvc_expansion_requires_bound_claim_and_expandable_class() {
        let claim = |phase: &str, class: &str| {
            json!({
                "spec": {"storageClassName": class},
                "status": {"phase": phase},
            })
        };
        let expandable = json!({"allowVolumeExpansion": true});
        let fixed_size = json!({});
        let bound = claim("Bound", "gold");
        assert_eq!(check_expansion(&bound, &bound, Some(&expandable)), Ok(()));
        assert!(
            check_expansion(&bound, &bound, Some(&fixed_size))
                .unwrap_err()
                .to_string()
                .starts_with("only dynamically provisioned")
        );
        assert!(check_expansion(&bound, &claim("Bound", "silver"), Some(&expandable)).is_err());
        let pending = claim("Pending", "gold");
        let result = check_expansion(&pending, &pending, Some(&expandable));
        assert_eq!(
            result.unwrap_err().to_string(),
            "Only bound persistent volume claims can be expanded"
        );
    }

    #[test]
    fn protection_finalizer_is_added_once() {
        let mut claim = json!({"metadata": {"finalizers": ["a/b"]}});
        add_finalizer(&mut claim, "kubernetes.io/pvc-protection");
        add_finalizer(&mut claim, "kubernetes.io/pvc-protection");
        assert_eq!(claim["metadata"]["finalizers"], json!(["a/b", "kubernetes.io/pvc-protection"]));
    }
}
