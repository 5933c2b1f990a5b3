//! Defaults for a pod spec, as Kubernetes v1.36 sets them.

use std::sync::LazyLock;

use regex::Regex;
use serde_json::{Map, Value, json};

use super::{
    requirements::HUGE_PAGES_PREFIX,
    resources::{self, is_pod_level},
};
use crate::{
    kinds::{
        common::{default, ensure_map, items_mut},
        volume::sources,
    },
    object::Pointer,
};

const CONTAINER_LISTS: [&str; 2] = ["/spec/initContainers", "/spec/containers"];

/// Applies the template defaults and the additional defaults that apply only to pods.
pub fn set_spec_defaults(pod: &mut Value) {
    set_template_defaults(pod);
    let host_network = pod["spec"]["hostNetwork"] == true;
    for list in CONTAINER_LISTS {
        for container in items_mut(pod, list) {
            set_requests(container);
            items_mut(container, "/ports").filter(|_| host_network).for_each(set_host_port);
        }
    }
    if let Some(spec) = pod.get_mut("spec") {
        set_pod_limits(spec);
        set_pod_requests(spec);
    }
    if let Some(spec) = ensure_map(pod, "spec") {
        default(spec, "enableServiceLinks", true);
        if spec
            .get("terminationGracePeriodSeconds")
            .and_then(Value::as_i64)
            .is_some_and(|seconds| seconds < 0)
        {
            spec.insert("terminationGracePeriodSeconds".into(), json!(1));
        }
    }
}

fn set_host_port(port: &mut Value) {
    let number = port["containerPort"].clone();
    if let Some(port) = port.as_object_mut() {
        default(port, "hostPort", number);
    }
}

/// Defaults a container's missing requests to its limits.
fn set_requests(container: &mut Value) {
    let limits = container.at("/resources/limits").and_then(Value::as_object).cloned();
    if let Some(limits) = limits.filter(|limits| !limits.is_empty())
        && let Some(requests) =
            container.get_mut("resources").and_then(|resources| ensure_map(resources, "requests"))
    {
        limits.into_iter().for_each(|(name, value)| default(requests, &name, value));
    }
}

/// If pod-level resources are set, defaults the pod's hugepages limits to the containers'
/// aggregate.
fn set_pod_limits(spec: &mut Value) {
    let resource_list = |spec: &Value, field: &str| {
        spec["resources"][field].as_object().cloned().unwrap_or_default()
    };
    let requests = resource_list(spec, "requests");
    if requests.is_empty() && resource_list(spec, "limits").is_empty() {
        return;
    }
    let huge_pages = resources::aggregate_containers(spec, "limits").into_iter();
    let huge_pages: Vec<_> = huge_pages
        .filter(|(name, _)| name.starts_with(HUGE_PAGES_PREFIX) && !requests.contains_key(name))
        .collect();
    if huge_pages.is_empty() {
        return;
    }
    if let Some(limits) =
        spec.get_mut("resources").and_then(|resources| ensure_map(resources, "limits"))
    {
        huge_pages.into_iter().for_each(|(name, amount)| {
            default(limits, &name, resources::format_quantity(&name, amount));
        });
    }
}

/// If pod-level limits are set, defaults pod-level requests to the containers' aggregate requests,
/// or else to the limits.
/// <https://kubernetes.io/docs/concepts/configuration/manage-resources-containers/#pod-level-resource-specification>
fn set_pod_requests(spec: &mut Value) {
    let limits =
        spec.at("/resources/limits").and_then(Value::as_object).cloned().unwrap_or_default();
    if limits.is_empty() {
        return;
    }
    let container_requests = resources::aggregate_containers(spec, "requests").into_iter();
    let defaults: Vec<_> = container_requests
        .filter(|(name, _)| matches!(name.as_str(), "cpu" | "memory"))
        .map(|(name, amount)| (name.clone(), json!(resources::format_quantity(&name, amount))))
        .chain(limits.into_iter().filter(|(name, _)| is_pod_level(name)))
        .collect();
    if let Some(requests) =
        spec.get_mut("resources").and_then(|resources| ensure_map(resources, "requests"))
    {
        defaults.into_iter().for_each(|(name, value)| default(requests, &name, value));
    }
}

/// Applies the defaults shared by pods and pod templates.
pub fn set_template_defaults(pod_or_template: &mut Value) {
    let Some(spec) = ensure_map(pod_or_template, "spec") else { return };
    default(spec, "restartPolicy", "Always");
    default(spec, "dnsPolicy", "ClusterFirst");
    default(spec, "terminationGracePeriodSeconds", 30);
    default(spec, "schedulerName", "default-scheduler");
    default(spec, "securityContext", Map::new());
    if let Some(service_account) =
        spec.get("serviceAccountName").or_else(|| spec.get("serviceAccount")).cloned()
    {
        spec.insert("serviceAccountName".into(), service_account.clone());
        spec.insert("serviceAccount".into(), service_account);
    }
    for list in CONTAINER_LISTS.iter().chain(&["/spec/ephemeralContainers"]) {
        items_mut(pod_or_template, list).for_each(set_container_defaults);
    }
    items_mut(pod_or_template, "/spec/volumes").for_each(set_volume_defaults);
}

fn set_container_defaults(container: &mut Value) {
    let Some(fields) = container.as_object_mut() else { return };
    if !fields.contains_key("imagePullPolicy") {
        let pulls_always =
            is_latest(fields.get("image").and_then(Value::as_str).unwrap_or_default());
        default(fields, "imagePullPolicy", if pulls_always { "Always" } else { "IfNotPresent" });
    }
    default(fields, "terminationMessagePath", "/dev/termination-log");
    default(fields, "terminationMessagePolicy", "File");
    default(fields, "resources", Map::new());
    for port in items_mut(container, "/ports").filter_map(Value::as_object_mut) {
        default(port, "protocol", "TCP");
    }
    for variable in items_mut(container, "/env") {
        if let Some(source) = variable.at_mut("/valueFrom/fieldRef").and_then(Value::as_object_mut)
        {
            default(source, "apiVersion", "v1");
        }
    }
    for probe in ["livenessProbe", "readinessProbe", "startupProbe"] {
        if let Some(probe) = container.get_mut(probe) {
            set_probe_defaults(probe);
        }
    }
    for hook in ["/lifecycle/postStart", "/lifecycle/preStop"] {
        if let Some(request) =
            container.at_mut(&format!("{hook}/httpGet")).and_then(Value::as_object_mut)
        {
            default(request, "path", "/");
            default(request, "scheme", "HTTP");
        }
    }
}

/// The grammar of an image reference: registry, name, tag and digest.
/// <https://github.com/distribution/reference>
static IMAGE_REFERENCE: LazyLock<Option<Regex>> = LazyLock::new(|| {
    let part = "[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*";
    let host = "[a-zA-Z0-9](?:[-a-zA-Z0-9]*[a-zA-Z0-9])?";
    let registry = format!(r"(?:{host}(?:\.{host})*|\[[a-fA-F0-9:]+\])(?::[0-9]+)?");
    let digest = "[A-Za-z][A-Za-z0-9]*(?:[-_+.][A-Za-z][A-Za-z0-9]*)*:[0-9a-fA-F]{32,}";
    let tag = "[0-9A-Za-z_][-.0-9A-Za-z_]{0,127}";
    Regex::new(&format!(
        "^(?<name>(?:{registry}/)?{part}(?:/{part})*)(?::(?<tag>{tag}))?(?<digest>@{digest})?$"
    ))
    .ok()
});

const IMAGE_NAME_MAX: usize = 255;

/// Whether an image has the tag `latest`, or neither tag nor digest. False for an invalid
/// reference.
fn is_latest(image: &str) -> bool {
    let parts = IMAGE_REFERENCE.as_ref().and_then(|regex| regex.captures(image));
    parts.filter(|parts| parts["name"].len() <= IMAGE_NAME_MAX).is_some_and(|parts| {
        match parts.name("tag") {
            Some(tag) => tag.as_str() == "latest",
            None => parts.name("digest").is_none(),
        }
    })
}

fn set_probe_defaults(probe: &mut Value) {
    if let Some(fields) = probe.as_object_mut() {
        for (field, value) in [
            ("timeoutSeconds", 1),
            ("periodSeconds", 10),
            ("successThreshold", 1),
            ("failureThreshold", 3),
        ] {
            default(fields, field, value);
        }
    }
    if let Some(request) = probe.get_mut("httpGet").and_then(Value::as_object_mut) {
        default(request, "path", "/");
        default(request, "scheme", "HTTP");
    }
    if let Some(request) = probe.get_mut("grpc").and_then(Value::as_object_mut) {
        default(request, "service", "");
    }
}

fn set_volume_defaults(volume: &mut Value) {
    let Some(fields) = volume.as_object_mut() else { return };
    if fields.len() == 1 {
        fields.insert("emptyDir".into(), json!({}));
    }
    for source in ["secret", "configMap", "projected", "downwardAPI"] {
        if let Some(source) = fields.get_mut(source).and_then(Value::as_object_mut) {
            default(source, "defaultMode", 420);
        }
    }
    sources::set_defaults(fields);
    if let Some(image) = fields.get_mut("image").and_then(Value::as_object_mut) {
        let latest = is_latest(image.get("reference").and_then(Value::as_str).unwrap_or_default());
        default(image, "pullPolicy", if latest { "Always" } else { "IfNotPresent" });
    }
    if let Some(claim) =
        volume.at_mut("/ephemeral/volumeClaimTemplate/spec").and_then(Value::as_object_mut)
    {
        default(claim, "volumeMode", "Filesystem");
    }
    for source in items_mut(volume, "/projected/sources") {
        if let Some(token) = source.get_mut("serviceAccountToken").and_then(Value::as_object_mut) {
            default(token, "expirationSeconds", 3600);
        }
        items_mut(source, "/downwardAPI/items").for_each(set_field_ref_defaults);
    }
    items_mut(volume, "/downwardAPI/items").for_each(set_field_ref_defaults);
}

fn set_field_ref_defaults(item: &mut Value) {
    if let Some(source) = item.get_mut("fieldRef").and_then(Value::as_object_mut) {
        default(source, "apiVersion", "v1");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minimal_pod_defaults_match_kubernetes() {
        let mut pod = json!({
            "spec": {
                "terminationGracePeriodSeconds": -1,
                "containers": [{
                    "name": "a",
                    "image": "nginx",
                    "resources": {"limits": {"cpu": "1"}},
                    "ports": [{"containerPort": 80}],
                    "livenessProbe": {"httpGet": {"port": 80}},
                }],
                "volumes": [{"name": "v"}, {"name": "c", "configMap": {"name": "x"}}],
            },
        });
        set_spec_defaults(&mut pod);
        let spec = &pod["spec"];
        assert_eq!(spec["restartPolicy"], "Always");
        assert_eq!(
            (&spec["enableServiceLinks"], &spec["terminationGracePeriodSeconds"]),
            (&json!(true), &json!(1))
        );
        let container = &spec["containers"][0];
        assert_eq!(container["imagePullPolicy"], "Always");
        assert_eq!(container["resources"]["requests"], json!({"cpu": "1"}));
        assert_eq!(container["ports"][0]["protocol"], "TCP");
        assert_eq!(container["livenessProbe"]["periodSeconds"], 10);
        assert_eq!(container["livenessProbe"]["httpGet"]["scheme"], "HTTP");
        assert_eq!(
            spec["volumes"],
            json!([
                {"name": "v", "emptyDir": {}},
                {"name": "c", "configMap": {"name": "x", "defaultMode": 420}},
            ])
        );
    }

    #[test]
    fn requests_and_host_ports_are_defaulted_in_pods_but_not_templates() {
        let container = json!({
            "name": "a",
            "image": "b",
            "resources": {"limits": {"cpu": "1"}},
            "ports": [{"containerPort": 80}],
        });
        let mut pod_or_template = json!({"spec": {"hostNetwork": true, "containers": [container]}});
        set_template_defaults(&mut pod_or_template);
        let defaulted_fields = |pod_or_template: &Value| {
            let container = &pod_or_template["spec"]["containers"][0];
            (
                container["resources"].get("requests").is_some(),
                container["ports"][0].get("hostPort").is_some(),
            )
        };
        assert_eq!(defaulted_fields(&pod_or_template), (false, false));
        set_spec_defaults(&mut pod_or_template);
        assert_eq!(defaulted_fields(&pod_or_template), (true, true));
    }

    #[test]
    fn pod_level_requests_default_to_container_requests_or_pod_limits() {
        let container =
            json!({"name": "a", "image": "b", "resources": {"requests": {"cpu": "100m"}}});
        let limits = json!({"cpu": "1", "memory": "1Gi"});
        let mut pod = json!({
            "spec": {"containers": [container, container], "resources": {"limits": limits}},
        });
        set_spec_defaults(&mut pod);
        assert_eq!(pod["spec"]["resources"]["requests"], json!({"cpu": "200m", "memory": "1Gi"}));
        let container =
            json!({"name": "a", "image": "b", "resources": {"limits": {"hugepages-2Mi": "4Mi"}}});
        let mut pod = json!({
            "spec": {"containers": [container, container], "resources": {"limits": {"cpu": "1"}}},
        });
        set_spec_defaults(&mut pod);
        let all = json!({"cpu": "1", "hugepages-2Mi": "8Mi"});
        assert_eq!(pod["spec"]["resources"], json!({"limits": all, "requests": all}));
    }

    #[test]
    fn default_pull_policy_depends_on_image_tag() {
        for (image, latest) in [
            (&*"a".repeat(256), false),
            ("nginx", true),
            ("nginx:latest", true),
            ("nginx:1.21", false),
            ("a:5000/nginx", true),
            ("a/b@sha256:0", false),
        ] {
            assert_eq!(is_latest(image), latest, "{image}");
        }
    }
}
