//! Plugins that depend on a pod's assigned node: `PodTopologyLabels`,
//! `NodeDeclaredFeatureValidator` and `PodResizeValidator`.

use async_trait::async_trait;
use kontiki_api::{
    kinds::pod::{features, resources::pod_requests},
    object::{Pointer, meta, text},
    quantity::Quantity,
    registry,
    resources::{NODES, PODS},
    status::{Status, StatusCause},
};
use serde_json::Value;

use super::{Context, Operation, Plugin, Request, lookup};

/// Node labels that are copied to pods.
const TOPOLOGY_LABELS: [&str; 2] = ["topology.kubernetes.io/region", "topology.kubernetes.io/zone"];

/// Copies a node's topology labels to a Binding, or to a pod that is created with `spec.nodeName`.
/// <https://kubernetes.io/docs/reference/access-authn-authz/admission-controllers/#podtopologylabels>
pub struct PodTopologyLabels;

#[async_trait]
impl Plugin for PodTopologyLabels {
    fn name(&self) -> &'static str {
        "PodTopologyLabels"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.operation == Operation::Create
            && (request.is(&PODS) || request.is_subresource(&PODS, "binding"))
    }

    async fn mutate(
        &self,
        context: &Context,
        _: &Request<'_>,
        object: &mut Value,
        _: &Value,
    ) -> Result<(), Status> {
        // The object is either a Binding or a Pod.
        let node_name = ["/target/name", "/spec/nodeName"]
            .map(|path| text(object, path))
            .into_iter()
            .find(|name| !name.is_empty());
        // This runs for every pod, so it avoids decoding the Node. A node that is not cached yet
        // contributes no labels.
        let cached_node = node_name
            .zip(registry::find_by_key(&NODES))
            .and_then(|(name, nodes)| context.storage.get_cached(nodes, "", name).ok());
        if let Some(node) = cached_node {
            copy_topology_labels(object, |key| node.header.labels.get(key));
        }
        Ok(())
    }
}

fn copy_topology_labels<'n>(object: &mut Value, node_label: impl Fn(&str) -> Option<&'n str>) {
    for key in TOPOLOGY_LABELS {
        if let Some(value) = node_label(key) {
            object["metadata"]["labels"][key] = value.into();
        }
    }
}

/// Rejects a pod update that requires features its node does not declare.
pub struct NodeDeclaredFeatureValidator;

#[async_trait]
impl Plugin for NodeDeclaredFeatureValidator {
    fn name(&self) -> &'static str {
        "NodeDeclaredFeatureValidator"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.operation == Operation::Update
            && (request.is(&PODS) || request.is_subresource(&PODS, "resize"))
    }

    async fn validate(
        &self,
        context: &Context,
        request: &Request<'_>,
        pod: &Value,
        old: &Value,
    ) -> Result<(), Status> {
        let required = features::required_by_update(&old["spec"], &pod["spec"]);
        let name = text(pod, "/spec/nodeName");
        if required.is_empty() || name.is_empty() {
            return Ok(());
        }
        let node = lookup::find(&context.storage, &NODES, "", name).await?;
        let node = node.ok_or_else(|| request.forbidden(format!("node {name:?} not found")))?;
        let missing = missing_features(&required, &node);
        if missing.is_empty() {
            return Ok(());
        }
        let missing = missing.join(", ");
        Err(request.forbidden(format!(
            "pod update requires features {missing} which are not available on node {name:?}"
        )))
    }
}

fn missing_features(required: &[&'static str], node: &Value) -> Vec<&'static str> {
    let declared = node.at("/status/declaredFeatures").and_then(Value::as_array);
    let is_declared =
        |name: &&&str| declared.into_iter().flatten().any(|declared| declared == **name);
    required.iter().filter(|name| !is_declared(name)).copied().collect()
}

/// Rejects a resize that exceeds the node's allocatable resources or targets a non-Linux node.
pub struct PodResizeValidator;

#[async_trait]
impl Plugin for PodResizeValidator {
    fn name(&self) -> &'static str {
        "PodResizeValidator"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.operation == Operation::Update && request.is_subresource(&PODS, "resize")
    }

    async fn validate(
        &self,
        context: &Context,
        request: &Request<'_>,
        pod: &Value,
        old: &Value,
    ) -> Result<(), Status> {
        let name = text(pod, "/spec/nodeName");
        if name.is_empty() || meta::get(pod, "generation") == meta::get(old, "generation") {
            return Ok(());
        }
        let node = lookup::find(&context.storage, &NODES, "", name).await?;
        let node = node.ok_or_else(|| request.forbidden(format!("node {name:?} not found")))?;
        let unsupported =
            unsupported_os_error(name, &node).map(|message| ("UnsupportedPlatform", message));
        let failure = unsupported
            .or_else(|| allocatable_error(pod, &node).map(|message| ("NodeCapacity", message)));
        let Some((reason, message)) = failure else { return Ok(()) };
        let mut status = request.forbidden(message);
        if let Some(details) = status.details.as_mut() {
            details.causes.push(StatusCause { reason: reason.into(), ..StatusCause::default() });
        }
        Err(status)
    }
}

/// Returns an error message if the node's OS does not support resize. A node without an OS label is
/// accepted.
fn unsupported_os_error(name: &str, node: &Value) -> Option<String> {
    let os = node["metadata"]["labels"].get("kubernetes.io/os")?.as_str()?;
    (os != "linux")
        .then(|| format!("pod resize is only supported on linux nodes, node {name:?} is {os:?}"))
}

/// Returns an error message if the pod's requests exceed the node's allocatable CPU or memory.
fn allocatable_error(pod: &Value, node: &Value) -> Option<String> {
    let requests = pod_requests(&pod["spec"]);
    let shortages = ["cpu", "memory"].into_iter().filter_map(|name| {
        let requested = requests.get(name).copied().unwrap_or_default();
        let allocatable = text(node, &format!("/status/allocatable/{name}"))
            .parse::<Quantity>()
            .unwrap_or_default();
        let to_integer = if name == "cpu" { Quantity::milli } else { Quantity::value };
        (requested > allocatable).then(|| {
            format!(
                "{name}, requested: {}, allocatable: {}",
                to_integer(requested),
                to_integer(allocatable)
            )
        })
    });
    let shortages: Vec<String> = shortages.collect();
    (!shortages.is_empty())
        .then(|| format!("node didn't have enough allocatable resources: {}", shortages.join("; ")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn node_topology_labels_are_copied_to_binding() {
        let mut binding = json!({"metadata": {"name": "a"}, "target": {"name": "n"}});
        copy_topology_labels(&mut binding, |key| (key == TOPOLOGY_LABELS[1]).then_some("z"));
        assert_eq!(binding["metadata"]["labels"], json!({"topology.kubernetes.io/zone": "z"}));
    }

    #[test]
    fn undeclared_node_features_are_reported_missing() {
        let node = json!({"status": {"declaredFeatures": [features::RESIZE_POD_LEVEL]}});
        assert_eq!(
            missing_features(&[features::RESIZE_POD_LEVEL, features::RESIZE_INIT], &node),
            [features::RESIZE_INIT]
        );
        assert_eq!(
            missing_features(&[features::RESIZE_POD_LEVEL], &json!({})),
            [features::RESIZE_POD_LEVEL]
        );
    }

    #[test]
    fn resize_is_rejected_on_non_linux_nodes() {
        let node = |labels: Value| json!({"metadata": {"labels": labels}});
        let message = unsupported_os_error("n", &node(json!({"kubernetes.io/os": "windows"})));
        assert_eq!(
            message.as_deref(),
            Some("pod resize is only supported on linux nodes, node \"n\" is \"windows\"")
        );
        assert_eq!(unsupported_os_error("n", &node(json!({"kubernetes.io/os": "linux"}))), None);
        assert_eq!(unsupported_os_error("n", &node(Value::Null)), None);
    }

    #[test]
    fn resize_beyond_node_allocatable_is_rejected() {
        let node = json!({"status": {"allocatable": {"cpu": "2", "memory": "1Ki"}}});
        let pod = |cpu: &str| {
            json!({
                "spec": {
                    "containers": [{"resources": {"requests": {"cpu": cpu, "memory": "1Ki"}}}],
                },
            })
        };
        assert_eq!(allocatable_error(&pod("2"), &node), None);
        let expected = "node didn't have enough allocatable resources: cpu, requested: 2500, \
                      allocatable: 2000";
        assert_eq!(allocatable_error(&pod("2500m"), &node).as_deref(), Some(expected));
    }
}
