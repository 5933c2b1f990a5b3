//! `VerticalPodAutoscaler`: gives new pods their recommended resources, and defaults and validates
//! the autoscalers.
//!
//! Invariant: a recommendation never makes the creation of a pod fail. If a quota cannot cover it,
//! the pod keeps its resources.

use async_trait::async_trait;
use jiff::Timestamp;
use kontiki_api::{
    object::{Parts, meta},
    registry,
    resources::{CONFIG_MAPS, LIMIT_RANGES, PODS, RESOURCE_QUOTAS},
    status::Status,
};
use kontiki_vpa::{
    AUTOSCALERS, STANDBY_CONFIG_MAP,
    api::{Autoscaler, Reference, Spec},
    quota,
    sizing::{self, PodSpec},
    target, validation,
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Context, Operation, Plugin, Request, lookup};
use crate::storage::{Storage, keys};

/// The plugin's name. Enabling the plugin also installs the autoscaler's CRDs.
pub const VERTICAL_AUTOSCALER: &str = "VerticalPodAutoscaler";
/// Upstream's annotation that names the autoscaler that changed a pod.
const UPDATES_ANNOTATION: &str = "vpaUpdates";

pub struct VerticalPodAutoscaler;

#[async_trait]
impl Plugin for VerticalPodAutoscaler {
    fn name(&self) -> &'static str {
        VERTICAL_AUTOSCALER
    }

    /// Disabled by default because a standalone API server has no recommender. `kontiki server`
    /// enables the plugin.
    fn is_optional(&self) -> bool {
        true
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        match request.operation {
            Operation::Create => request.is(&PODS) || request.is(&AUTOSCALERS),
            Operation::Update => request.is(&AUTOSCALERS),
            Operation::Delete | Operation::Connect => false,
        }
    }

    async fn mutate(
        &self,
        context: &Context,
        request: &Request<'_>,
        object: &mut Value,
        _: &Value,
    ) -> Result<(), Status> {
        let storage = &context.storage;
        if request.is(&PODS) {
            if let Some(autoscaler) = find_autoscaler(storage, request.namespace, object).await {
                resize(storage, request.namespace, &autoscaler, object);
            }
        } else if let Some(spec) =
            object.get_mut("spec").and_then(Value::as_object_mut).filter(|_| !is_standby(storage))
        {
            spec.entry("updatePolicy").or_insert_with(|| json!({ "updateMode": "Recreate" }));
        }
        Ok(())
    }

    async fn validate(
        &self,
        context: &Context,
        request: &Request<'_>,
        object: &Value,
        old: &Value,
    ) -> Result<(), Status> {
        if request.is(&PODS) || object["spec"] == old["spec"] || is_standby(&context.storage) {
            return Ok(());
        }
        let spec = Spec::deserialize(&object["spec"])
            .map_err(|error| request.forbidden(format!("unsupported spec: {error}")))?;
        let errors = validation::validate(&spec);
        if errors.is_empty() {
            Ok(())
        } else {
            Err(Status::invalid(AUTOSCALERS.group, AUTOSCALERS.kind, request.name, &errors))
        }
    }
}

fn is_standby(storage: &Storage) -> bool {
    let (namespace, name) = STANDBY_CONFIG_MAP;
    registry::find_by_key(&CONFIG_MAPS)
        .is_some_and(|config_maps| storage.get_cached(config_maps, namespace, name).is_ok())
}

/// The autoscaler that sets a new pod's resources. Nothing is decoded unless the namespace has an
/// autoscaler.
async fn find_autoscaler(storage: &Storage, namespace: &str, pod: &Value) -> Option<Autoscaler> {
    let resource =
        storage.caches.custom.find(AUTOSCALERS.group, AUTOSCALERS.version, AUTOSCALERS.plural)?;
    let cache = storage.caches.get(resource).filter(|cache| !cache.is_empty())?;
    let cached: Vec<_> =
        cache.snapshot().with_prefix(&keys::collection(resource, namespace)).cloned().collect();
    if cached.is_empty() || is_standby(storage) {
        return None;
    }
    let owners = owner_chain(storage, namespace, pod).await;
    let matching = cached.iter().filter(|object| {
        let parts = object.encoded.parts(Parts::Only(&[&["spec.targetRef"]]));
        Reference::deserialize(&parts["spec"]["targetRef"])
            .is_ok_and(|target| target.is_among(&owners))
    });
    let matching: Vec<Autoscaler> = matching
        .filter_map(|object| serde_json::from_slice(&object.encoded.bytes()).ok())
        .collect();
    target::find_controlling_autoscaler(matching.iter(), &owners)
        .filter(|autoscaler| validation::validate(&autoscaler.spec).is_empty())
        .cloned()
}

/// The pod's controller, that object's controller, and so on. An owner that cannot be read ends the
/// chain.
async fn owner_chain(storage: &Storage, namespace: &str, pod: &Value) -> Vec<Reference> {
    let mut owners = Vec::new();
    let mut next = controller(pod);
    while let Some(owner) = next.take().filter(|_| owners.len() < target::OWNERS_MAX) {
        if let Some(key) = owner.workload()
            && let Ok(Some(object)) =
                lookup::find_encoded(storage, &key, namespace, &owner.name).await
        {
            next = controller(&object.encoded.parts(Parts::Only(&[&["metadata.ownerReferences"]])));
        }
        owners.push(owner);
    }
    owners
}

fn controller(object: &Value) -> Option<Reference> {
    let owner = meta::get(object, "ownerReferences")?
        .as_array()?
        .iter()
        .find(|owner| owner["controller"] == true)?;
    Reference::deserialize(owner).ok()
}

fn resize(storage: &Storage, namespace: &str, autoscaler: &Autoscaler, pod: &mut Value) {
    let Ok(spec) = PodSpec::deserialize(&pod["spec"]) else { return };
    let ranges = lookup::list(storage, &LIMIT_RANGES, namespace);
    let sizes = sizing::select(
        &spec,
        &sizing::sizes(autoscaler, &spec, &ranges),
        &ranges,
        sizing::Size::applies_to_new_pod,
    );
    if sizes.is_empty() {
        return;
    }
    let mut resized = pod.clone();
    let name = &autoscaler.metadata.name;
    sizing::apply(&mut resized, &sizes);
    let message = match quota::charge(
        &mut lookup::list(storage, &RESOURCE_QUOTAS, namespace),
        &resized,
        Timestamp::now(),
    ) {
        Ok(()) => {
            *pod = resized;
            format!("Pod resources updated by {name}")
        }
        Err(reason) => format!("Pod resources not updated by {name}: {reason}"),
    };
    let mut annotations =
        meta::get(pod, "annotations").and_then(Value::as_object).cloned().unwrap_or_default();
    annotations.insert(UPDATES_ANNOTATION.to_owned(), json!(message));
    meta::set(pod, "annotations", annotations);
}
