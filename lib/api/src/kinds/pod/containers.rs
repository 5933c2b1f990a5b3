//! Validation of a pod's regular, init and ephemeral containers.
//!
//! <https://kubernetes.io/docs/concepts/workloads/pods/>

use std::collections::BTreeSet;

use serde_json::json;

use super::{environment, handlers, requirements, security, volumes::ValidVolumes};
use crate::{
    check::{At, Errors},
    kinds::volume::paths,
    names,
};

const PULL_POLICIES: &[&str] = &["Always", "IfNotPresent", "Never"];
const PROTOCOLS: &[&str] = &["SCTP", "TCP", "UDP"];
/// Fields forbidden in ephemeral containers, in the order that Kubernetes reports them.
const FORBIDDEN_EPHEMERAL_FIELDS: [&str; 9] = [
    "ports",
    "resources",
    "resizePolicy",
    "restartPolicy",
    "restartPolicyRules",
    "livenessProbe",
    "readinessProbe",
    "startupProbe",
    "lifecycle",
];
/// Maximum number of restart rules per container.
const RESTART_RULES_MAX: usize = 20;
const EXIT_CODES_MAX: usize = 255;

/// Pod-level context for validating containers.
pub(super) struct PodContext<'a> {
    pub spec: &'a At<'a>,
    /// Volumes that containers may reference.
    pub volumes: ValidVolumes<'a>,
    /// Names in `spec.resourceClaims`.
    pub claims: BTreeSet<&'a str>,
}

impl PodContext<'_> {
    fn grace_period_seconds(&self) -> Option<i64> {
        self.spec.get("terminationGracePeriodSeconds").number()
    }
}

pub(super) fn check(pod: &PodContext<'_>, errors: &mut Errors) {
    let containers = pod.spec.get("containers");
    if containers.is_empty() {
        containers.required("", errors);
    }
    let mut seen = BTreeSet::new();
    for container in containers.elements() {
        check_common(&container, pod, errors);
        check_name(&container, &mut seen, errors);
        handlers::check(&container, pod.grace_period_seconds(), errors);
        check_restart(&container, errors);
    }
    check_host_ports(containers.elements(), errors);
    for container in pod.spec.items("initContainers") {
        check_common(&container, pod, errors);
        check_init(&container, pod, &mut seen, errors);
    }
    check_ephemeral(pod, errors);
}

fn check_name<'a>(container: &At<'a>, seen: &mut BTreeSet<&'a str>, errors: &mut Errors) {
    let name = container.get("name");
    if !seen.insert(name.text()) && !name.is_empty() {
        name.duplicate(errors);
    }
}

/// Validates an init container. Only sidecars may have lifecycle hooks and probes.
fn check_init<'a>(
    container: &At<'a>,
    pod: &PodContext<'_>,
    seen: &mut BTreeSet<&'a str>,
    errors: &mut Errors,
) {
    let is_sidecar = container.get("restartPolicy").text() == "Always";
    if container.get("restartPolicy").is_set() {
        check_restart(container, errors);
    } else if !container.get("restartPolicyRules").is_empty() {
        container
            .get("restartPolicy")
            .required("must specify restartPolicy when restart rules are used", errors);
    }
    check_name(container, seen, errors);
    check_host_ports(
        std::iter::once(container.with_path(format!("{}.initContainers[0]", pod.spec.path))),
        errors,
    );
    if is_sidecar {
        return handlers::check(container, pod.grace_period_seconds(), errors);
    }
    for field in ["lifecycle", "livenessProbe", "readinessProbe", "startupProbe"]
        .map(|field| container.get(field))
    {
        if field.is_set() {
            field.forbidden(
                "may not be set for init containers without restartPolicy=Always",
                errors,
            );
        }
    }
    for policy in container.items("resizePolicy").map(|policy| policy.get("restartPolicy")) {
        if policy.text() == "RestartContainer" {
            policy.invalid(
                "must not be set to 'RestartContainer' for non-sidecar initContainers",
                errors,
            );
        }
    }
}

fn check_ephemeral(pod: &PodContext<'_>, errors: &mut Errors) {
    const DETAIL: &str = "cannot be set for an Ephemeral Container";
    let other_names =
        ["containers", "initContainers"].into_iter().flat_map(|list| pod.spec.items(list));
    let other_names: BTreeSet<&str> =
        other_names.map(|container| container.get("name").text()).collect();
    let mut seen = other_names.clone();
    for container in pod.spec.items("ephemeralContainers") {
        check_common(&container, pod, errors);
        check_image(&container, errors);
        check_name(&container, &mut seen, errors);
        let target = container.get("targetContainerName");
        if !target.is_empty() && !other_names.contains(target.text()) {
            target.not_found(errors);
        }
        let is_specified = |field: &At<'_>| {
            field.is_set() && !(field.path.ends_with(".resources") && *field.value == json!({}))
        };
        FORBIDDEN_EPHEMERAL_FIELDS
            .iter()
            .map(|field| container.get(field))
            .filter(is_specified)
            .for_each(|field| field.forbidden(DETAIL, errors));
        let sub_paths = container
            .items("volumeMounts")
            .flat_map(|mount| ["subPath", "subPathExpr"].map(|sub_path| mount.get(sub_path)));
        sub_paths
            .filter(|sub_path| !sub_path.is_empty())
            .for_each(|sub_path| sub_path.forbidden(DETAIL, errors));
    }
}

/// Rejects leading or trailing whitespace in the image name.
pub(super) fn check_image(container: &At<'_>, errors: &mut Errors) {
    let image = container.get("image");
    if image.text().trim() != image.text() {
        image.invalid("must not have leading or trailing whitespace", errors);
    }
}

fn check_common(container: &At<'_>, pod: &PodContext<'_>, errors: &mut Errors) {
    container.get("name").require_valid_name(names::dns_label, errors);
    container.require_fields(&["image"], errors);
    container.get("terminationMessagePolicy").one_of(&["File", "FallbackToLogsOnError"], errors);
    check_ports(container, errors);
    environment::check(container, errors);
    check_mounts(container, pod, errors);
    check_devices(container, pod, errors);
    check_pull_policy(&container.get("imagePullPolicy"), errors);
    requirements::check(
        &container.get("resources"),
        &pod.claims,
        requirements::check_container_resource_name,
        errors,
    );
    check_resize(container, pod, errors);
    security::check_container(
        &container.get("securityContext"),
        security::has_user_namespace(pod.spec),
        errors,
    );
}

pub(super) fn check_pull_policy(policy: &At<'_>, errors: &mut Errors) {
    policy.one_of(PULL_POLICIES, errors);
}

fn check_ports(container: &At<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for port in container.items("ports") {
        let [name, container_port, host_port, protocol] =
            ["name", "containerPort", "hostPort", "protocol"].map(|field| port.get(field));
        let errors_before = errors.len();
        name.validate_if_non_empty(names::port_name, errors);
        if errors.len() == errors_before && !name.is_empty() && !seen.insert(name.text()) {
            name.duplicate(errors);
        }
        match container_port.number() {
            None | Some(0) => container_port.required("", errors),
            Some(_) => container_port.port(errors),
        }
        if host_port.number().is_some_and(|number| number != 0) {
            host_port.port(errors);
        }
        protocol.one_of(PROTOCOLS, errors);
    }
}

/// Rejects duplicate combinations of protocol, host IP and host port.
fn check_host_ports<'a>(containers: impl Iterator<Item = At<'a>>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for port in containers.flat_map(|container| container.items("ports")) {
        let host_port = port.get("hostPort");
        if let Some(number) = host_port.number().filter(|number| *number != 0) {
            let key =
                format!("{}/{}/{number}", port.get("protocol").text(), port.get("hostIP").text());
            if !seen.insert(key.clone()) {
                At { value: &json!(key), path: host_port.path }.duplicate(errors);
            }
        }
    }
}

/// Returns the `(volume name, path)` pairs of `volumeMounts` or `volumeDevices`.
fn volume_paths<'a>(container: &At<'a>, list: &str, path: &str) -> Vec<(&'a str, &'a str)> {
    container.items(list).map(|item| (item.get("name").text(), item.get(path).text())).collect()
}

fn check_mounts(container: &At<'_>, pod: &PodContext<'_>, errors: &mut Errors) {
    let mounts = container.get("volumeMounts");
    let devices = volume_paths(container, "volumeDevices", "devicePath");
    let mut seen_paths = BTreeSet::new();
    for mount in mounts.elements() {
        let [name, path, sub_path, sub_path_expr] =
            ["name", "mountPath", "subPath", "subPathExpr"].map(|field| mount.get(field));
        mount.require_fields(&["name"], errors);
        if !pod.volumes.contains_key(name.text()) {
            At { value: &json!(name.text()), ..name.clone() }.not_found(errors);
        }
        mount.require_fields(&["mountPath"], errors);
        if !seen_paths.insert(path.text()) {
            path.invalid_string("must be unique", errors);
        }
        if devices.iter().any(|(device, _)| *device == name.text()) {
            name.invalid_string("must not already exist in volumeDevices", errors);
        }
        if devices.iter().any(|(_, device)| *device == path.text()) {
            path.invalid_string("must not already exist as a path in volumeDevices", errors);
        }
        // Here and below, Kubernetes omits the list index from the error path.
        paths::check_relative(&sub_path.with_path(mounts.path.field("subPath")), errors);
        if !sub_path_expr.is_empty() && !sub_path.is_empty() {
            sub_path_expr.invalid("subPathExpr and subPath are mutually exclusive", errors);
        }
        paths::check_relative(&sub_path_expr.with_path(mounts.path.field("subPathExpr")), errors);
        check_propagation(&mount, &mounts, container, errors);
    }
}

fn check_propagation(mount: &At<'_>, mounts: &At<'_>, container: &At<'_>, errors: &mut Errors) {
    let propagation =
        mount.get("mountPropagation").with_path(mounts.path.field("mountPropagation"));
    propagation.one_of(&["Bidirectional", "HostToContainer", "None"], errors);
    if propagation.text() == "Bidirectional"
        && *container.get("securityContext.privileged").value != json!(true)
    {
        propagation.forbidden(
            "Bidirectional mount propagation is available only to privileged containers",
            errors,
        );
    }
    let recursive =
        mount.get("recursiveReadOnly").with_path(mounts.path.field("recursiveReadOnly"));
    recursive.one_of(&["Disabled", "Enabled", "IfPossible"], errors);
    if matches!(recursive.text(), "Enabled" | "IfPossible") {
        if *mount.get("readOnly").value != json!(true) {
            recursive.forbidden("may only be specified when readOnly is true", errors);
        }
        if !matches!(propagation.text(), "" | "None") {
            recursive.forbidden(
                "may only be specified when mountPropagation is None or not specified",
                errors,
            );
        }
    }
}

fn check_devices(container: &At<'_>, pod: &PodContext<'_>, errors: &mut Errors) {
    let mounts = volume_paths(container, "volumeMounts", "mountPath");
    let mut names = BTreeSet::new();
    let mut seen_paths = BTreeSet::new();
    for device in container.items("volumeDevices") {
        let name = device.get("name");
        let path = device.get("devicePath");
        let volume = pod.volumes.get(name.text());
        device.require_fields(&["name"], errors);
        if !names.insert(name.text()) && !name.is_empty() {
            name.invalid("must be unique", errors);
        }
        match volume {
            None => At { value: &json!(name.text()), ..name.clone() }.not_found(errors),
            Some(volume)
                if volume.get("persistentVolumeClaim").is_absent()
                    && volume.get("ephemeral").is_absent() =>
            {
                name.invalid(
                    "can only use volume source type of PersistentVolumeClaim or Ephemeral for \
                     block mode",
                    errors,
                );
            }
            Some(_) => {}
        }
        device.require_fields(&["devicePath"], errors);
        if seen_paths.contains(path.text()) {
            path.invalid_string("must be unique", errors);
        }
        if path.text().split('/').any(|segment| segment == "..") {
            path.invalid("can not contain backsteps ('..')", errors);
        } else {
            seen_paths.insert(path.text());
        }
        if mounts.iter().any(|(mount, _)| *mount == name.text()) {
            name.invalid_string("must not already exist in volumeMounts", errors);
        }
        if mounts.iter().any(|(_, mount)| *mount == path.text()) {
            path.invalid_string("must not already exist as a path in volumeMounts", errors);
        }
    }
}

/// <https://kubernetes.io/docs/tasks/configure-pod-container/resize-container-resources/#container-resize-policies>
fn check_resize(container: &At<'_>, pod: &PodContext<'_>, errors: &mut Errors) {
    let policies = container.get("resizePolicy");
    let never_restarts = pod.spec.get("restartPolicy").text() == "Never";
    let mut seen = BTreeSet::new();
    for policy in policies.elements() {
        let [resource, restart] = ["resourceName", "restartPolicy"]
            .map(|field| policy.get(field).with_path(&policies.path));
        if !seen.insert(resource.text()) {
            resource.with_path(&policy.path).duplicate(errors);
        }
        resource.required_one_of(&["cpu", "memory"], errors);
        restart.required_one_of(&["NotRequired", "RestartContainer"], errors);
        if never_restarts && restart.text() != "NotRequired" {
            restart.invalid_string(
                "must be 'NotRequired' when pod `restartPolicy` is 'Never'",
                errors,
            );
        }
    }
}

/// <https://kubernetes.io/docs/concepts/workloads/pods/pod-lifecycle/#container-restart-rules>
fn check_restart(container: &At<'_>, errors: &mut Errors) {
    let policy = container.get("restartPolicy");
    let rules = container.get("restartPolicyRules");
    if policy.is_absent() && !rules.is_empty() {
        policy.required("must specify restartPolicy when restart rules are used", errors);
    }
    policy.one_of(&["Always", "Never", "OnFailure"], errors);
    rules.max_items(RESTART_RULES_MAX, errors);
    for rule in rules.elements() {
        rule.get("action").string_one_of(&["Restart", "RestartAllContainers"], errors);
        let codes = rule.get("exitCodes");
        if codes.is_absent() {
            codes.required("must be specified", errors);
            continue;
        }
        codes.get("operator").string_one_of(&["In", "NotIn"], errors);
        codes.get("values").max_items(EXIT_CODES_MAX, errors);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    #[test]
    fn container_validation_errors_match_kubernetes() {
        let first_error = |container: Value| {
            let mut merged = json!({"name": "a", "image": "b"});
            merged
                .as_object_mut()
                .into_iter()
                .for_each(|to| to.extend(container.as_object().cloned().unwrap_or_default()));
            let spec = json!({ "containers": [merged] });
            let mut errors = Vec::new();
            let spec = At::new(&spec, "spec");
            let volume = json!({"name": "v", "emptyDir": {}});
            let volumes = [("v", At::new(&volume, "spec.volumes[0]"))].into();
            check(&PodContext { spec: &spec, volumes, claims: BTreeSet::new() }, &mut errors);
            errors.first().map(ToString::to_string).unwrap_or_default()
        };
        let at = "spec.containers[0]";
        for (container, error) in [
            (json!({}), String::new()),
            (
                json!({"ports": [{"containerPort": 70000}]}),
                format!(
                    "{at}.ports[0].containerPort: Invalid value: 70000: must be between 1 and \
                     65535, inclusive"
                ),
            ),
            (
                json!({
                    "ports": [
                        {"containerPort": 1, "hostPort": 1, "protocol": "TCP"},
                        {"containerPort": 2, "hostPort": 1, "protocol": "TCP"},
                    ],
                }),
                format!("{at}.ports[1].hostPort: Duplicate value: \"TCP//1\""),
            ),
            (
                json!({"volumeMounts": [{"name": "x", "mountPath": "/x"}]}),
                format!("{at}.volumeMounts[0].name: Not found: \"x\""),
            ),
            (
                json!({"volumeMounts": [{"name": "v", "mountPath": "/x", "subPath": "../x"}]}),
                format!(
                    "{at}.volumeMounts.subPath: Invalid value: \"../x\": must not contain '..'"
                ),
            ),
            (
                json!({"volumeDevices": [{"name": "v", "devicePath": "/x"}]}),
                format!(
                    "{at}.volumeDevices[0].name: Invalid value: \"v\": can only use volume source \
                     type of PersistentVolumeClaim or Ephemeral for block mode"
                ),
            ),
            (
                json!({
                    "restartPolicyRules": [{"action": "Restart", "exitCodes": {"operator": "In"}}],
                }),
                format!(
                    "{at}.restartPolicy: Required value: must specify restartPolicy when restart \
                     rules are used"
                ),
            ),
            (
                json!({"restartPolicy": "Never", "restartPolicyRules": [{"action": "Stop"}]}),
                format!(
                    "{at}.restartPolicyRules[0].action: Unsupported value: \"Stop\": supported \
                     values: \"Restart\", \"RestartAllContainers\""
                ),
            ),
        ] {
            assert_eq!(first_error(container), error);
        }
    }
}
