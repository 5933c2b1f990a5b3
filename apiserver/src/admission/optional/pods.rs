//! Optional plugins for pods: `AlwaysPullImages`, `ExtendedResourceToleration` and
//! `LimitPodHardAntiAffinityTopology`.

use async_trait::async_trait;
use kontiki_api::{field::FieldError, kinds::pod, status::Status};
use serde_json::{Value, json};

use super::{tolerations::merge, writes_pod};
use crate::admission::{Context, Operation, Plugin, Request};

/// Forces `imagePullPolicy: Always`, so that a user without pull credentials cannot run an image
/// that is cached on the node.
pub struct AlwaysPullImages;

#[async_trait]
impl Plugin for AlwaysPullImages {
    fn name(&self) -> &'static str {
        "AlwaysPullImages"
    }

    fn is_optional(&self) -> bool {
        true
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        writes_pod(request)
    }

    async fn mutate(
        &self,
        _: &Context,
        request: &Request<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        if request.operation == Operation::Create || has_new_image(object, old) {
            for_each_pull_policy(object, |_, policy| *policy = json!("Always"));
        }
        Ok(())
    }

    async fn validate(
        &self,
        _: &Context,
        request: &Request<'_>,
        object: &Value,
        old: &Value,
    ) -> Result<(), Status> {
        if request.operation == Operation::Update && !has_new_image(object, old) {
            return Ok(());
        }
        let mut error = None;
        for_each_pull_policy(&mut object.clone(), |path, policy| {
            if *policy != "Always" {
                error.get_or_insert(FieldError::not_supported(path, policy, &["Always"]));
            }
        });
        error.map_or(Ok(()), |error| Err(request.forbidden(error.to_string())))
    }
}

const CONTAINER_FIELDS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

/// Visits each image pull policy of a pod, with its field path.
fn for_each_pull_policy(pod: &mut Value, mut visit: impl FnMut(String, &mut Value)) {
    for list in CONTAINER_FIELDS {
        for (index, container) in pod["spec"][list].as_array_mut().into_iter().flatten().enumerate()
        {
            visit(
                format!("spec.{list}[{index}].imagePullPolicy"),
                &mut container["imagePullPolicy"],
            );
        }
    }
    for (index, volume) in pod["spec"]["volumes"].as_array_mut().into_iter().flatten().enumerate() {
        if let Some(image) = volume.get_mut("image").filter(|image| image.is_object()) {
            visit(format!("spec.volumes[{index}].image.pullPolicy"), &mut image["pullPolicy"]);
        }
    }
}

fn has_new_image(pod: &Value, old: &Value) -> bool {
    let images = |pod: &Value| -> Vec<Value> {
        let lists = CONTAINER_FIELDS.iter().filter_map(|list| pod["spec"][list].as_array());
        lists.flatten().map(|container| container["image"].clone()).collect()
    };
    let old_images = images(old);
    images(pod).iter().any(|image| !old_images.contains(image))
}

/// Adds a toleration for each extended resource that a pod requests, for dedicated nodes tainted
/// with the resource's name.
pub struct ExtendedResourceToleration;

#[async_trait]
impl Plugin for ExtendedResourceToleration {
    fn name(&self) -> &'static str {
        "ExtendedResourceToleration"
    }

    fn is_optional(&self) -> bool {
        true
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        writes_pod(request)
    }

    async fn mutate(
        &self,
        _: &Context,
        _: &Request<'_>,
        object: &mut Value,
        _: &Value,
    ) -> Result<(), Status> {
        let containers = ["containers", "initContainers"]
            .into_iter()
            .filter_map(|list| object["spec"][list].as_array());
        let requests = containers
            .flatten()
            .filter_map(|container| container["resources"]["requests"].as_object());
        let mut names: Vec<String> = requests
            .flat_map(|requests| requests.keys())
            .filter(|name| pod::is_extended(name))
            .cloned()
            .collect();
        names.sort();
        names.dedup();
        let tolerations = names
            .iter()
            .map(|name| json!({ "key": name, "operator": "Exists", "effect": "NoSchedule" }))
            .collect();
        merge(object, tolerations);
        Ok(())
    }
}

/// Rejects required pod anti-affinity with a topology key other than `kubernetes.io/hostname`.
pub struct LimitPodHardAntiAffinityTopology;

#[async_trait]
impl Plugin for LimitPodHardAntiAffinityTopology {
    fn name(&self) -> &'static str {
        "LimitPodHardAntiAffinityTopology"
    }

    fn is_optional(&self) -> bool {
        true
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        writes_pod(request)
    }

    async fn validate(
        &self,
        _: &Context,
        request: &Request<'_>,
        object: &Value,
        _: &Value,
    ) -> Result<(), Status> {
        let terms = &object["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
        let keys =
            terms.as_array().into_iter().flatten().filter_map(|term| term["topologyKey"].as_str());
        match keys.into_iter().find(|key| *key != "kubernetes.io/hostname") {
            None => Ok(()),
            Some(key) => Err(request.forbidden(format!(
                "affinity.PodAntiAffinity.RequiredDuringScheduling has TopologyKey {key} but only \
                 key kubernetes.io/hostname is allowed"
            ))),
        }
    }
}
