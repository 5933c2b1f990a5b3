//! Validation of pods, with Kubernetes' messages in Kubernetes' order.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{
    annotations, containers, environment, placement, requirements, resources, security,
    volumes::{self, SpecOwner},
};
use crate::{
    check::{At, Errors, validate},
    cidr::check_address,
    field::FieldError,
    names,
    object::{Pointer, meta},
};

const RESTART_POLICIES: &[&str] = &["Always", "OnFailure", "Never"];
const DNS_POLICIES: &[&str] = &["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"];
/// Maximum `activeDeadlineSeconds`.
pub(super) const ACTIVE_DEADLINE_SECONDS_MAX: i64 = 2_147_483_647;
/// The kernel's limit on hostname length.
const HOSTNAME_BYTES_MAX: usize = 64;
const DNS_NAMESERVERS_MAX: usize = 3;
const DNS_SEARCH_PATHS_MAX: usize = 32;
/// Maximum length of the search list, including the spaces between its domains.
const DNS_SEARCH_LIST_BYTES_MAX: usize = 2048;

/// Validation shared by create and update.
#[must_use]
pub fn validate_pod(pod: &Value) -> Vec<FieldError> {
    let spec = At::root(pod).get("spec");
    let mut errors = Errors::new();
    annotations::check(&At::root(pod).get("metadata.annotations"), &spec, &mut errors);
    check_spec(&spec, SpecOwner { name: meta::name(pod), is_pod: true }, &mut errors);
    if spec.get("serviceAccountName").is_empty() {
        let sources = spec.items("volumes").flat_map(|volume| volume.items("projected.sources"));
        for token in sources.map(|source| source.get("serviceAccountToken")).filter(At::is_set) {
            token
                .forbidden("must not be specified when serviceAccountName is not set", &mut errors);
        }
    }
    for container in ["containers", "initContainers"].into_iter().flat_map(|list| spec.items(list))
    {
        containers::check_image(&container, &mut errors);
    }
    if annotations::is_mirror(pod) {
        let to_error =
            |_| FieldError::forbidden("[]", "static pods do not support resource claims");
        errors.extend(spec.items("resourceClaims").map(to_error));
    }
    errors
}

/// Validates an updated pod. Errors that the old pod also has are ignored, so that stricter rules
/// do not block unrelated changes.
#[must_use]
pub fn validate_with_ratcheting(new: &Value, old: &Value) -> Vec<FieldError> {
    let mut errors = validate_pod(new);
    if !errors.is_empty() {
        let old_errors = validate_pod(old);
        errors.retain(|error| !old_errors.contains(error));
    }
    errors
}

/// Runs `validate_pod` and the checks that apply only on create.
#[must_use]
pub fn validate_new_pod(pod: &Value) -> Vec<FieldError> {
    let mut errors = validate_pod(pod);
    let spec = At::root(pod).get("spec");
    if !spec.get("ephemeralContainers").is_empty() {
        spec.get("ephemeralContainers").forbidden("cannot be set on create", &mut errors);
    }
    if !spec.get("nodeName").is_empty() && !spec.get("schedulingGates").is_empty() {
        spec.get("nodeName")
            .forbidden("cannot be set until all schedulingGates have been cleared", &mut errors);
    }
    annotations::check_profiles(&At::root(pod).get("metadata.annotations"), &spec, &mut errors);
    errors
}

fn check_spec(spec: &At<'_>, owner: SpecOwner<'_>, errors: &mut Errors) {
    let volumes = volumes::check(spec, owner, errors);
    let claims = check_claims(spec, errors);
    containers::check(&containers::PodContext { spec, volumes, claims: claims.clone() }, errors);
    resources::check(spec, &claims, errors);
    check_host_network(spec, owner, errors);
    spec.get("restartPolicy").one_of(RESTART_POLICIES, errors);
    spec.get("dnsPolicy").one_of(DNS_POLICIES, errors);
    validate::labels(spec.value.get("nodeSelector"), &spec.path.field("nodeSelector"), errors);
    security::check_pod(spec, errors);
    placement::check_affinity(spec, errors);
    check_dns(spec, errors);
    spec.items("readinessGates")
        .for_each(|gate| gate.get("conditionType").validate_with(names::qualified_name, errors));
    check_scheduling_gates(spec, errors);
    placement::check_topology_spread(spec, errors);
    security::check_host_processes(spec, errors);
    security::check_user_namespace(spec, errors);
    check_hostname(spec, errors);
    spec.get("serviceAccountName").validate_if_non_empty(names::dns_subdomain, errors);
    spec.get("nodeName").validate_if_non_empty(names::dns_subdomain, errors);
    let deadline = spec.get("activeDeadlineSeconds");
    if deadline
        .number()
        .is_some_and(|seconds| !(1..=ACTIVE_DEADLINE_SECONDS_MAX).contains(&seconds))
    {
        deadline.invalid(
            format!("must be between 1 and {ACTIVE_DEADLINE_SECONDS_MAX}, inclusive"),
            errors,
        );
    }
    for field in ["hostname", "subdomain"] {
        spec.get(field).validate_if_non_empty(names::dns_label, errors);
    }
    placement::check_tolerations(spec, errors);
    for alias in spec.items("hostAliases") {
        check_address(&alias.get("ip"), errors);
        alias.items("hostnames").for_each(|host| host.validate_with(names::dns_subdomain, errors));
    }
    spec.get("priorityClassName").validate_if_non_empty(names::dns_subdomain, errors);
    if spec.get("runtimeClassName").is_set() {
        spec.get("runtimeClassName").validate_with(names::dns_subdomain, errors);
    }
    if spec.get("preemptionPolicy").is_set() {
        spec.get("preemptionPolicy").required_one_of(&["PreemptLowerPriority", "Never"], errors);
    }
    if spec.get("schedulingGroup").is_set() {
        spec.get("schedulingGroup.podGroupName").require_valid_name(names::dns_subdomain, errors);
    }
    let overhead = json!({"limits": spec.get("overhead").value});
    let overhead = At::new(&overhead, spec.get("overhead").path);
    requirements::check(
        &overhead,
        &BTreeSet::new(),
        requirements::check_container_resource_name,
        errors,
    );
    security::check_os(spec, errors);
    environment::check_file_volumes(spec, errors);
}

/// Validates `spec.resourceClaims` and returns the claim names.
fn check_claims<'a>(spec: &At<'a>, errors: &mut Errors) -> BTreeSet<&'a str> {
    let mut names = BTreeSet::new();
    for claim in spec.items("resourceClaims") {
        let [name, claim_name, template] =
            ["name", "resourceClaimName", "resourceClaimTemplateName"]
                .map(|field| claim.get(field));
        if name.must_be_set(errors) {
            if names.insert(name.text()) {
                name.validate_with(names::dns_label, errors);
            } else {
                name.duplicate(errors);
            }
        }
        let bad_value = json!({
            "Name": name.text(),
            "ResourceClaimName": claim_name.value,
            "ResourceClaimTemplateName": template.value,
        });
        match (claim_name.is_set(), template.is_set()) {
            (true, true) => {
                let detail = "at most one of `resourceClaimName` or `resourceClaimTemplateName` \
                              may be specified";
                claim.invalid_value(&bad_value, detail, errors);
            }
            (false, false) => {
                claim.invalid_value(
                    &bad_value,
                    "must specify one of: `resourceClaimName`, `resourceClaimTemplateName`",
                    errors,
                );
            }
            _ => {}
        }
        for reference in [claim_name, template].iter().filter(|reference| reference.is_set()) {
            reference.validate_with(names::dns_subdomain, errors);
        }
    }
    names
}

/// With `hostNetwork`, requires `hostPort` to equal `containerPort`.
fn check_host_network(spec: &At<'_>, owner: SpecOwner<'_>, errors: &mut Errors) {
    if *spec.get("hostNetwork").value != json!(true) {
        return;
    }
    for port in spec.items("containers").flat_map(|container| container.items("ports")) {
        let [host_port, container_port] =
            ["hostPort", "containerPort"].map(|field| port.get(field).number().unwrap_or(0));
        if (owner.is_pod || host_port != 0) && host_port != container_port {
            port.get("hostPort").invalid_value(
                &json!(host_port),
                "must match `containerPort` when `hostNetwork` is true",
                errors,
            );
        }
    }
}

fn check_scheduling_gates(spec: &At<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for gate in spec.items("schedulingGates") {
        let name = gate.get("name").with_path(&gate.path);
        name.validate_with(names::qualified_name, errors);
        if !seen.insert(name.text()) {
            name.duplicate(errors);
        }
    }
}

fn check_dns(spec: &At<'_>, errors: &mut Errors) {
    let config = spec.get("dnsConfig");
    let [servers, searches, options] =
        ["nameservers", "searches", "options"].map(|field| config.get(field));
    if spec.get("dnsPolicy").text() == "None" {
        if config.is_absent() {
            return config.required("must provide `dnsConfig` when `dnsPolicy` is None", errors);
        }
        if servers.is_empty() {
            return servers.required(
                "must provide at least one DNS nameserver when `dnsPolicy` is None",
                errors,
            );
        }
    }
    if servers.len() > DNS_NAMESERVERS_MAX {
        servers
            .invalid(format!("must not have more than {DNS_NAMESERVERS_MAX} nameservers"), errors);
    }
    servers.elements().for_each(|server| check_address(&server, errors));
    if searches.len() > DNS_SEARCH_PATHS_MAX {
        searches.invalid(
            format!("must not have more than {DNS_SEARCH_PATHS_MAX} search paths"),
            errors,
        );
    }
    if searches.elements().map(|search| search.len() + 1).sum::<usize>()
        > DNS_SEARCH_LIST_BYTES_MAX + 1
    {
        let detail = format!(
            "must not have more than {DNS_SEARCH_LIST_BYTES_MAX} characters (including spaces) in \
             the search list"
        );
        searches.invalid(detail, errors);
    }
    for search in searches.elements().filter(|search| search.text() != ".") {
        let name = json!(search.text().strip_suffix('.').unwrap_or(search.text()));
        At { value: &name, path: search.path }
            .validate_with(names::dns_subdomain_with_underscores, errors);
    }
    for option in options.elements().filter(|option| option.get("name").is_empty()) {
        option.required("must not be empty", errors);
    }
}

fn check_hostname(spec: &At<'_>, errors: &mut Errors) {
    let name = spec.get("hostnameOverride");
    if name.is_absent() {
        return;
    }
    for field in ["setHostnameAsFQDN", "hostNetwork"]
        .into_iter()
        .filter(|field| *spec.get(field).value == json!(true))
    {
        name.forbidden(format!("may not be specified when {field} is true"), errors);
    }
    name.max_bytes(HOSTNAME_BYTES_MAX, errors);
    name.validate_with(names::dns_subdomain, errors);
}

/// Validates a pod template. `path` is its field path in the enclosing object.
#[must_use]
pub fn validate_template(template: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = Errors::new();
    // Kubernetes leaves `metadata` out of these paths.
    let template_annotations = At::new(template, path)
        .get("metadata.annotations")
        .with_path(format!("{path}.annotations"));
    let spec = At::new(&template["spec"], format!("{path}.spec"));
    validate::labels(template.at("/metadata/labels"), &format!("{path}.labels"), &mut errors);
    for key in template_annotations.value.as_object().into_iter().flatten().map(|(key, _)| key) {
        names::qualified_name(&key.to_lowercase()).into_iter().for_each(|reason| {
            template_annotations.invalid_value(&json!(key), reason, &mut errors);
        });
    }
    annotations::check(&template_annotations, &spec, &mut errors);
    check_spec(&spec, SpecOwner { name: "", is_pod: false }, &mut errors);
    annotations::check_profiles(&template_annotations, &spec, &mut errors);
    if !spec.get("ephemeralContainers").is_empty() {
        spec.get("ephemeralContainers")
            .forbidden("ephemeral containers not allowed in pod template", &mut errors);
    }
    errors
}

/// Validates the pod template of a long-running workload: `restartPolicy: Always` and no deadline.
/// `kind` is the workload kind for error messages.
#[must_use]
pub fn validate_long_running_template(template: &Value, path: &str, kind: &str) -> Vec<FieldError> {
    let mut errors = validate_template(template, path);
    let spec = At::new(template, path).get("spec");
    let policy = spec.get("restartPolicy");
    policy.one_of(&["Always"], &mut errors);
    let deadline = spec.get("activeDeadlineSeconds");
    if deadline.is_set() {
        deadline
            .forbidden(format!("activeDeadlineSeconds in {kind} is not Supported"), &mut errors);
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validation_errors_include_field_paths() {
        let errors_for = |spec: &Value| -> Vec<String> {
            validate_new_pod(&json!({"metadata": {"name": "p"}, "spec": spec}))
                .iter()
                .map(ToString::to_string)
                .collect()
        };
        assert_eq!(
            errors_for(&json!({"containers": [{"name": "a", "image": "b"}]})),
            Vec::<String>::new()
        );
        for (spec, error) in [
            (json!({}), "spec.containers: Required value"),
            (
                json!({"containers": [{"name": "A_", "image": "b"}]}),
                "spec.containers[0].name: Invalid value: \"A_\": a lowercase RFC 1123 label",
            ),
            (json!({"containers": [{"name": "a"}]}), "spec.containers[0].image: Required value"),
            (
                json!({"containers": [{"name": "a", "image": "b"}, {"name": "a", "image": "b"}]}),
                "spec.containers[1].name: Duplicate value: \"a\"",
            ),
            (
                json!({
                    "containers": [{
                        "name": "a",
                        "image": "b",
                        "volumeMounts": [{"name": "v", "mountPath": "/x"}],
                    }],
                }),
                "spec.containers[0].volumeMounts[0].name: Not found: \"v\"",
            ),
            (
                json!({
                    "containers": [{
                        "name": "a",
                        "image": "b",
                        "ports": [{"containerPort": 70000}],
                    }],
                }),
                "spec.containers[0].ports[0].containerPort: Invalid value: 70000: must be between \
                 1 and 65535, inclusive",
            ),
            (
                json!({
                    "containers": [{
                        "name": "a",
                        "image": "b",
                        "resources": {"requests": {"cpu": "2"}, "limits": {"cpu": "1"}},
                    }],
                }),
                "spec.containers[0].resources.requests: Invalid value: \"2\": must be less than \
                 or equal to cpu limit of 1",
            ),
            (
                json!({"containers": [{"name": "a", "image": "b"}], "dnsPolicy": "None"}),
                "spec.dnsConfig: Required value: must provide `dnsConfig` when `dnsPolicy` is None",
            ),
            (
                json!({
                    "containers": [{"name": "a", "image": "b"}],
                    "hostnameOverride": "a.b",
                    "setHostnameAsFQDN": true,
                }),
                "spec.hostnameOverride: Forbidden: may not be specified when setHostnameAsFQDN is \
                 true",
            ),
            (
                json!({"containers": [{"name": "a", "image": "b"}], "restartPolicy": "Sometimes"}),
                "spec.restartPolicy: Unsupported value: \"Sometimes\": supported values: \
                 \"Always\", \"OnFailure\", \"Never\"",
            ),
        ] {
            let errors = errors_for(&spec);
            assert!(
                errors.iter().any(|actual| actual.starts_with(error)),
                "{errors:?} lacks {error}"
            );
        }
    }
}
