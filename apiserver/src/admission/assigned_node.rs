//! Plugins that depend on a pod's assigned node: `PodTopologyLabels`, `NodeDeclaredFeatureValidator` and `PodResizeValidator`.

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

/// Where a node is, as its pods shall know it too.
const TOPOLOGY: [&str; 2] = ["topology.kubernetes.io/region", "topology.kubernetes.io/zone"];

/// Tells pods by labels where their node is: with the binding, or with the pod where that names its node.
/// <https://kubernetes.io/docs/reference/access-authn-authz/admission-controllers/#podtopologylabels>
pub struct PodTopologyLabels;

#[async_trait]
impl Plugin for PodTopologyLabels {
    fn name(&self) -> &'static str {
        "PodTopologyLabels"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.operation == Operation::Create && (request.is(&PODS) || request.is_part(&PODS, "binding"))
    }

    async fn mutate(&self, context: &Context, _: &Request<'_>, object: &mut Value, _: &Value) -> Result<(), Status> {
        // A binding has a target, a pod a node.
        let named = ["/target/name", "/spec/nodeName"].map(|path| text(object, path)).into_iter().find(|name| !name.is_empty());
        // Each pod comes by here: nothing is decoded, and a node that nobody has heard of yet has no labels.
        let known = named.zip(registry::of(&NODES)).and_then(|(name, nodes)| context.storage.get_cached(nodes, "", name).ok());
        if let Some(node) = known {
            label(object, |key| node.header.labels.get(key));
        }
        Ok(())
    }
}

fn label<'n>(object: &mut Value, node: impl Fn(&str) -> Option<&'n str>) {
    for key in TOPOLOGY {
        if let Some(place) = node(key) {
            object["metadata"]["labels"][key] = place.into();
        }
    }
}

/// Refuses a change of a pod that its node cannot follow.
pub struct NodeDeclaredFeatureValidator;

#[async_trait]
impl Plugin for NodeDeclaredFeatureValidator {
    fn name(&self) -> &'static str {
        "NodeDeclaredFeatureValidator"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.operation == Operation::Update && (request.is(&PODS) || request.is_part(&PODS, "resize"))
    }

    async fn validate(&self, context: &Context, request: &Request<'_>, pod: &Value, old: &Value) -> Result<(), Status> {
        let needed = features::needed_for_change(&old["spec"], &pod["spec"]);
        let name = text(pod, "/spec/nodeName");
        if needed.is_empty() || name.is_empty() {
            return Ok(());
        }
        let node = lookup::find(&context.storage, &NODES, "", name).await?;
        let node = node.ok_or_else(|| request.forbidden(format!("node {name:?} not found")))?;
        let missing = missing(&needed, &node);
        if missing.is_empty() {
            return Ok(());
        }
        let missing = missing.join(", ");
        Err(request.forbidden(format!("pod update requires features {missing} which are not available on node {name:?}")))
    }
}

fn missing(needed: &[&'static str], node: &Value) -> Vec<&'static str> {
    let declared = node.at("/status/declaredFeatures").and_then(Value::as_array);
    let has = |name: &&&str| declared.into_iter().flatten().any(|declared| declared == **name);
    needed.iter().filter(|name| !has(name)).copied().collect()
}

/// Refuses to give a pod more than its node will ever have for it, or what only Linux can give it.
pub struct PodResizeValidator;

#[async_trait]
impl Plugin for PodResizeValidator {
    fn name(&self) -> &'static str {
        "PodResizeValidator"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.operation == Operation::Update && request.is_part(&PODS, "resize")
    }

    async fn validate(&self, context: &Context, request: &Request<'_>, pod: &Value, old: &Value) -> Result<(), Status> {
        let name = text(pod, "/spec/nodeName");
        if name.is_empty() || meta::get(pod, "generation") == meta::get(old, "generation") {
            return Ok(());
        }
        let node = lookup::find(&context.storage, &NODES, "", name).await?;
        let node = node.ok_or_else(|| request.forbidden(format!("node {name:?} not found")))?;
        let unsupported = unsupported(name, &node).map(|why| ("UnsupportedPlatform", why));
        let refused = unsupported.or_else(|| too_much(pod, &node).map(|why| ("NodeCapacity", why)));
        let Some((reason, why)) = refused else { return Ok(()) };
        let mut refusal = request.forbidden(why);
        if let Some(details) = refusal.details.as_mut() {
            details.causes.push(StatusCause { reason: reason.into(), ..StatusCause::default() });
        }
        Err(refusal)
    }
}

/// Whether a node's system lets pods grow; one that does not say what it is may.
fn unsupported(name: &str, node: &Value) -> Option<String> {
    let system = node["metadata"]["labels"].get("kubernetes.io/os")?.as_str()?;
    (system != "linux").then(|| format!("pod resize is only supported on linux nodes, node {name:?} is {system:?}"))
}

/// Which resources a pod asks more of than its node could give.
fn too_much(pod: &Value, node: &Value) -> Option<String> {
    let requests = pod_requests(&pod["spec"]);
    let short = ["cpu", "memory"].into_iter().filter_map(|name| {
        let requested = requests.get(name).copied().unwrap_or_default();
        let allocatable = text(node, &format!("/status/allocatable/{name}")).parse::<Quantity>().unwrap_or_default();
        let count = if name == "cpu" { Quantity::milli } else { Quantity::whole };
        (requested > allocatable).then(|| format!("{name}, requested: {}, allocatable: {}", count(requested), count(allocatable)))
    });
    let short: Vec<String> = short.collect();
    (!short.is_empty()).then(|| format!("node didn't have enough allocatable resources: {}", short.join("; ")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pods_are_where_their_node_is() {
        let mut binding = json!({"metadata": {"name": "a"}, "target": {"name": "n"}});
        label(&mut binding, |key| (key == TOPOLOGY[1]).then_some("z"));
        assert_eq!(binding["metadata"]["labels"], json!({"topology.kubernetes.io/zone": "z"}));
    }

    #[test]
    fn a_node_that_cannot_follow_is_named() {
        let node = json!({"status": {"declaredFeatures": [features::RESIZE_WHOLE]}});
        assert_eq!(missing(&[features::RESIZE_WHOLE, features::RESIZE_INIT], &node), [features::RESIZE_INIT]);
        assert_eq!(missing(&[features::RESIZE_WHOLE], &json!({})), [features::RESIZE_WHOLE]);
    }

    #[test]
    fn pods_grow_on_linux_alone() {
        let node = |labels: Value| json!({"metadata": {"labels": labels}});
        let why = unsupported("n", &node(json!({"kubernetes.io/os": "windows"})));
        assert_eq!(why.as_deref(), Some("pod resize is only supported on linux nodes, node \"n\" is \"windows\""));
        assert_eq!(unsupported("n", &node(json!({"kubernetes.io/os": "linux"}))), None);
        assert_eq!(unsupported("n", &node(Value::Null)), None);
    }

    #[test]
    fn nobody_gets_more_than_there_is() {
        let node = json!({"status": {"allocatable": {"cpu": "2", "memory": "1Ki"}}});
        let pod = |cpu: &str| json!({"spec": {"containers": [{"resources": {"requests": {"cpu": cpu, "memory": "1Ki"}}}]}});
        assert_eq!(too_much(&pod("2"), &node), None);
        let wanted = "node didn't have enough allocatable resources: cpu, requested: 2500, allocatable: 2000";
        assert_eq!(too_much(&pod("2500m"), &node).as_deref(), Some(wanted));
    }
}
