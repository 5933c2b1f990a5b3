//! `LimitRanger`: sets default requests and limits on containers, and enforces the bounds of the
//! namespace's LimitRanges. <https://kubernetes.io/docs/concepts/policy/limit-range/>

use std::collections::HashSet;

use async_trait::async_trait;
use kontiki_api::{
    kinds::pod::resources::{ResourceQuantities, parse_resources, pod_limits, pod_requests},
    object::{Pointer, meta},
    quantity::Quantity,
    quota::{Amount, is_binary},
    resources::{LIMIT_RANGES, PERSISTENT_VOLUME_CLAIMS, PODS},
    status::Status,
};
use serde_json::{Map, Value, json};

use super::{Context, Operation, Plugin, Request, lookup};

const ANNOTATION: &str = "kubernetes.io/limit-ranger";

pub struct LimitRanger;

#[async_trait]
impl Plugin for LimitRanger {
    fn name(&self) -> &'static str {
        "LimitRanger"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        match request.operation {
            Operation::Create => request.is(&PODS) || request.is(&PERSISTENT_VOLUME_CLAIMS),
            // An existing pod's resources change only through `resize`.
            Operation::Update => {
                request.is_subresource(&PODS, "resize") || request.is(&PERSISTENT_VOLUME_CLAIMS)
            }
            Operation::Delete | Operation::Connect => false,
        }
    }

    async fn mutate(
        &self,
        context: &Context,
        request: &Request<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        if request.resource.key.plural == PODS.plural && !meta::is_deleting(old) {
            for range in lookup::list(&context.storage, &LIMIT_RANGES, request.namespace) {
                set_defaults(object, &range);
            }
            // Pod-level requests default from the container requests, which may have just changed.
            if object.at("/spec/resources/limits").is_some() {
                request.resource.stored().strategy.set_defaults(object);
            }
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
        if meta::is_deleting(old) {
            return Ok(());
        }
        for range in lookup::list(&context.storage, &LIMIT_RANGES, request.namespace) {
            let errors = if request.resource.key.plural == PODS.plural {
                check_pod(object, &range)
            } else {
                check_claim(object, &range)
            };
            match errors.as_slice() {
                [] => {}
                [message] => return Err(request.forbidden(message)),
                messages => return Err(request.forbidden(format!("[{}]", messages.join(", ")))),
            }
        }
        Ok(())
    }
}

fn limits(range: &Value) -> impl Iterator<Item = &Value> {
    range.at("/spec/limits").and_then(Value::as_array).into_iter().flatten()
}

fn entries<'a>(limit: &'a Value, field: &str) -> impl Iterator<Item = (&'a String, &'a Value)> {
    limit.get(field).and_then(Value::as_object).into_iter().flatten()
}

/// Sets missing container requests and limits, and lists them in an annotation.
fn set_defaults(pod: &mut Value, range: &Value) {
    let mut requests = Map::new();
    let mut limit_defaults = Map::new();
    for limit in limits(range).filter(|limit| limit["type"] == "Container") {
        requests.extend(
            entries(limit, "defaultRequest").map(|(name, value)| (name.clone(), value.clone())),
        );
        limit_defaults
            .extend(entries(limit, "default").map(|(name, value)| (name.clone(), value.clone())));
    }
    let mut descriptions = Vec::new();
    for (list, container_kind) in
        [("containers", "container"), ("initContainers", "init container")]
    {
        let Some(containers) = pod.at_mut(&format!("/spec/{list}")).and_then(Value::as_array_mut)
        else {
            continue;
        };
        for container in containers {
            let name = container["name"].as_str().unwrap_or_default().to_owned();
            for (field, noun, defaults) in
                [("requests", "request", &requests), ("limits", "limit", &limit_defaults)]
            {
                let added = add_missing_defaults(container, field, defaults);
                if !added.is_empty() {
                    descriptions
                        .push(format!("{} {noun} for {container_kind} {name}", added.join(", ")));
                }
            }
        }
    }
    if !descriptions.is_empty() {
        let mut annotations =
            meta::get(pod, "annotations").and_then(Value::as_object).cloned().unwrap_or_default();
        annotations.insert(
            ANNOTATION.to_owned(),
            json!(format!("LimitRanger plugin set: {}", descriptions.join("; "))),
        );
        meta::set(pod, "annotations", annotations);
    }
}

/// Adds missing entries from `defaults` and returns their sorted names.
fn add_missing_defaults(
    container: &mut Value,
    field: &str,
    defaults: &Map<String, Value>,
) -> Vec<String> {
    let mut resources = container
        .at(&format!("/resources/{field}"))
        .and_then(Value::as_object)
        .cloned()
        .unwrap_or_default();
    let mut added: Vec<String> =
        defaults.keys().filter(|name| !resources.contains_key(*name)).cloned().collect();
    added.sort();
    for name in &added {
        resources.insert(name.clone(), defaults[name].clone());
    }
    if !added.is_empty() {
        container["resources"][field] = Value::Object(resources);
    }
    added
}

fn check_pod(pod: &Value, range: &Value) -> Vec<String> {
    let mut errors = Vec::new();
    let containers = ["/spec/containers", "/spec/initContainers"].into_iter();
    let containers: Vec<&Value> =
        containers.filter_map(|list| pod.at(list)?.as_array()).flatten().collect();
    for limit in limits(range) {
        match limit["type"].as_str() {
            Some("Container") => {
                for container in &containers {
                    let requests = parse_resources(container, "requests");
                    let limits = parse_resources(container, "limits");
                    check_bounds(limit, "Container", container, &requests, &limits, &mut errors);
                }
            }
            Some("Pod") => {
                let mut spec = pod["spec"].clone();
                if let Some(spec) = spec.as_object_mut() {
                    spec.remove("overhead");
                }
                check_bounds(
                    limit,
                    "Pod",
                    &spec,
                    &pod_requests(&spec),
                    &pod_limits(&spec),
                    &mut errors,
                );
            }
            _ => {}
        }
    }
    // Deduplicate identical errors from different containers.
    let mut seen_errors = HashSet::new();
    errors.retain(|error| seen_errors.insert(error.clone()));
    errors
}

fn check_bounds(
    limit: &Value,
    kind: &str,
    object: &Value,
    requests: &ResourceQuantities,
    limits: &ResourceQuantities,
    errors: &mut Vec<String>,
) {
    let request = |name: &str| formatted_amount(object, "requests", name, requests);
    let resource_limit = |name: &str| formatted_amount(object, "limits", name, limits);
    for (name, bound) in entries(limit, "min") {
        errors.extend(check_min(kind, name, bound, request(name), resource_limit(name)));
    }
    for (name, bound) in entries(limit, "max") {
        errors.extend(check_max(kind, name, bound, request(name), resource_limit(name)));
    }
    for (name, bound) in entries(limit, "maxLimitRequestRatio") {
        errors.extend(check_ratio(kind, name, bound, requests.get(name), limits.get(name)));
    }
}

fn check_claim(claim: &Value, range: &Value) -> Vec<String> {
    let kind = "PersistentVolumeClaim";
    let requests = parse_resources(&claim["spec"], "requests");
    let mut errors = Vec::new();
    for limit in limits(range).filter(|limit| limit["type"] == kind) {
        for (name, bound) in entries(limit, "min") {
            errors.extend(check_min(
                kind,
                name,
                bound,
                formatted_amount(&claim["spec"], "requests", name, &requests),
                None,
            ));
        }
        for (name, bound) in entries(limit, "max") {
            let (text, bound) = parse_bound(bound);
            match requests.get(name) {
                None => errors.push(format!(
                    "maximum {name} usage per {kind} is {text}.  No request is specified"
                )),
                Some(request) if *request > bound => {
                    errors.push(format!(
                        "maximum {name} usage per {kind} is {text}, but request is {}",
                        request_text(&claim["spec"], name, *request)
                    ));
                }
                Some(_) => {}
            }
        }
    }
    errors
}

/// A requested quantity as it is written in the object.
fn request_text(object: &Value, name: &str, amount: Quantity) -> String {
    object["resources"]["requests"][name].as_str().map_or_else(|| amount.to_string(), str::to_owned)
}

fn parse_bound(bound: &Value) -> (String, Quantity) {
    let text = bound.as_str().map_or_else(|| bound.to_string(), str::to_owned);
    let quantity = text.parse().unwrap_or_default();
    (text, quantity)
}

/// A request or limit of a container, pod or PVC, keeping its binary or decimal format.
fn formatted_amount(
    object: &Value,
    field: &str,
    name: &str,
    amounts: &ResourceQuantities,
) -> Option<Amount> {
    amounts
        .get(name)
        .map(|quantity| Amount { quantity: *quantity, binary: is_binary(object, field, name) })
}

fn check_min(
    kind: &str,
    name: &str,
    bound: &Value,
    request: Option<Amount>,
    limit: Option<Amount>,
) -> Option<String> {
    let (text, bound) = parse_bound(bound);
    let rule = format!("minimum {name} usage per {kind} is {text}");
    match (request, limit) {
        (None, _) => Some(format!("{rule}.  No request is specified")),
        (Some(request), _) if request.quantity < bound => {
            Some(format!("{rule}, but request is {request}"))
        }
        (_, Some(limit)) if limit.quantity < bound => Some(format!("{rule}, but limit is {limit}")),
        _ => None,
    }
}

fn check_max(
    kind: &str,
    name: &str,
    bound: &Value,
    request: Option<Amount>,
    limit: Option<Amount>,
) -> Option<String> {
    let (text, bound) = parse_bound(bound);
    let rule = format!("maximum {name} usage per {kind} is {text}");
    match (request, limit) {
        (_, None) => Some(format!("{rule}.  No limit is specified")),
        (_, Some(limit)) if limit.quantity > bound => Some(format!("{rule}, but limit is {limit}")),
        (Some(request), _) if request.quantity > bound => {
            Some(format!("{rule}, but request is {request}"))
        }
        _ => None,
    }
}

#[expect(clippy::cast_precision_loss, reason = "a ratio is printed with six decimals")]
fn check_ratio(
    kind: &str,
    name: &str,
    bound: &Value,
    request: Option<&Quantity>,
    limit: Option<&Quantity>,
) -> Option<String> {
    let (text, bound) = parse_bound(bound);
    let rule = format!("{name} max limit to request ratio per {kind} is {text}");
    let Some(request) = request.filter(|request| !request.is_zero()) else {
        return Some(format!("{rule}, but no request is specified or request is 0"));
    };
    let Some(limit) = limit.filter(|limit| !limit.is_zero()) else {
        return Some(format!("{rule}, but no limit is specified or limit is 0"));
    };
    let observed = limit.milli() as f64 / request.milli() as f64;
    (observed * 1000.0 > bound.milli() as f64)
        .then(|| format!("{rule}, but provided ratio is {observed:.6}"))
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;
    use crate::{auth::UserInfo, testing};

    fn range(limit: Value) -> Value {
        json!({"spec": {"limits": [limit]}})
    }

    fn pod(requests: Value, limits: Value) -> Value {
        json!({
            "metadata": {"name": "p"},
            "spec": {
                "containers": [{
                    "name": "c",
                    "resources": {"requests": requests, "limits": limits},
                }],
            },
        })
    }

    #[test]
    fn missing_container_resources_are_defaulted_and_annotated() {
        let range = range(json!({
            "type": "Container",
            "default": {"cpu": "500m", "memory": "500Mi"},
            "defaultRequest": {"cpu": "100m", "memory": "200Mi"},
        }));
        let mut created = pod(json!({"cpu": "300m"}), json!({"memory": "1Gi"}));
        set_defaults(&mut created, &range);
        let resources = &created["spec"]["containers"][0]["resources"];
        assert_eq!(resources["requests"], json!({"cpu": "300m", "memory": "200Mi"}));
        assert_eq!(resources["limits"], json!({"cpu": "500m", "memory": "1Gi"}));
        let expected =
            "LimitRanger plugin set: memory request for container c; cpu limit for container c";
        assert_eq!(created["metadata"]["annotations"][ANNOTATION], expected);
        let before = created.clone();
        set_defaults(&mut created, &range);
        assert_eq!(created, before);
    }

    #[tokio::test]
    async fn pod_level_requests_include_defaulted_container_requests() {
        let handle = testing::server().await;
        let object_with = |spec: Value| json!({"metadata": {"name": "default"}, "spec": spec});
        let limits = json!([{"type": "Container", "defaultRequest": {"memory": "200Mi"}}]);
        let requested = json!({
            "containers": [{"name": "c", "image": "i"}],
            "resources": {"limits": {"cpu": "1"}},
        });
        let mut last_created = Value::Null;
        for (plural, object) in [
            ("serviceaccounts", json!({"metadata": {"name": "default"}})),
            ("limitranges", object_with(json!({"limits": limits}))),
            ("pods", object_with(requested)),
        ] {
            let path = format!("/api/v1/namespaces/default/{plural}");
            let (code, created) =
                testing::call(&handle, &UserInfo::apiserver(), Method::POST, &path, &object).await;
            assert_eq!(code, 201, "{created}");
            // Admission reads from the cache; a GET at this resourceVersion waits for it to catch
            // up.
            let version = created["metadata"]["resourceVersion"].as_str().unwrap_or_default();
            let seen_errors = format!("{path}/default?resourceVersion={version}");
            let (code, _) = testing::call(
                &handle,
                &UserInfo::apiserver(),
                Method::GET,
                &seen_errors,
                &Value::Null,
            )
            .await;
            assert_eq!(code, 200);
            last_created = created;
        }
        assert_eq!(
            last_created["spec"]["resources"]["requests"],
            json!({"cpu": "1", "memory": "200Mi"})
        );
    }

    #[test]
    fn limit_violations_use_kubernetes_messages() {
        let cpu = |kind: &str, field: &str, bound: &str| {
            range(json!({"type": kind, (field): {"cpu": bound}}))
        };
        let explicit = pod(json!({"cpu": "100m"}), json!({"cpu": "1"}));
        let unspecified = pod(json!({}), json!({}));
        for (range, pod, expected) in [
            (cpu("Container", "min", "50m"), &explicit, None),
            (
                cpu("Container", "min", "200m"),
                &explicit,
                Some("minimum cpu usage per Container is 200m, but request is 100m"),
            ),
            (
                cpu("Container", "min", "50m"),
                &unspecified,
                Some("minimum cpu usage per Container is 50m.  No request is specified"),
            ),
            (
                cpu("Container", "max", "500m"),
                &explicit,
                Some("maximum cpu usage per Container is 500m, but limit is 1"),
            ),
            (
                cpu("Pod", "max", "500m"),
                &explicit,
                Some("maximum cpu usage per Pod is 500m, but limit is 1"),
            ),
            (
                cpu("Container", "max", "2"),
                &unspecified,
                Some("maximum cpu usage per Container is 2.  No limit is specified"),
            ),
            (
                cpu("Container", "maxLimitRequestRatio", "3"),
                &explicit,
                Some(
                    "cpu max limit to request ratio per Container is 3, but provided ratio is \
                     10.000000",
                ),
            ),
            (cpu("Container", "maxLimitRequestRatio", "10"), &explicit, None),
        ] {
            assert_eq!(
                check_pod(pod, &range),
                expected.map(str::to_owned).into_iter().collect::<Vec<_>>()
            );
        }
        let two_containers = json!({"spec": {"containers": [{"name": "a"}, {"name": "b"}]}});
        assert_eq!(
            check_pod(&two_containers, &cpu("Container", "max", "2")),
            ["maximum cpu usage per Container is 2.  No limit is specified"]
        );
        let claim = json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}});
        let storage = range(json!({"type": "PersistentVolumeClaim", "max": {"storage": "1Gi"}}));
        assert_eq!(
            check_claim(&claim, &storage),
            ["maximum storage usage per PersistentVolumeClaim is 1Gi, but request is 2Gi"]
        );
    }

    #[test]
    fn error_keeps_quantity_format_of_the_object() {
        let errors_for = |kind: &str, bound: &str, limit: &str| {
            check_pod(
                &pod(json!({}), json!({"memory": limit})),
                &range(json!({"type": kind, "max": {"memory": bound}})),
            )
        };
        assert_eq!(
            errors_for("Container", "500M", "1Gi"),
            ["maximum memory usage per Container is 500M, but limit is 1Gi"]
        );
        assert_eq!(
            errors_for("Pod", "1Gi", "2G"),
            ["maximum memory usage per Pod is 1Gi, but limit is 2G"]
        );
    }
}
