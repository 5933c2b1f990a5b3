//! Validation of pod and container security contexts.
//!
//! <https://kubernetes.io/docs/tasks/configure-pod-container/security-context/>

use std::{collections::HashSet, sync::LazyLock};

use regex::Regex;
use serde_json::json;

use crate::{
    check::{At, Errors},
    field::FieldError,
    kinds::volume::paths,
    names,
};

/// Maximum UID or GID.
const ID_MAX: i64 = 2_147_483_647;
/// Maximum length of a sysctl name.
const SYSCTL_BYTES_MAX: usize = 253;
/// Maximum length of an AppArmor profile name.
const PROFILE_BYTES_MAX: usize = 4095;
const PROFILE_TYPES: [&str; 3] = ["Localhost", "RuntimeDefault", "Unconfined"];
const CONTAINER_LISTS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];
/// Pod spec fields forbidden on Windows, in the order that Kubernetes reports them.
const FORBIDDEN_WINDOWS_POD_FIELDS: [&str; 15] = [
    "securityContext.appArmorProfile",
    "securityContext.seLinuxOptions",
    "hostUsers",
    "hostPID",
    "hostIPC",
    "securityContext.seccompProfile",
    "securityContext.fsGroup",
    "securityContext.fsGroupChangePolicy",
    "securityContext.sysctls",
    "shareProcessNamespace",
    "securityContext.runAsUser",
    "securityContext.runAsGroup",
    "securityContext.supplementalGroups",
    "securityContext.supplementalGroupsPolicy",
    "securityContext.seLinuxChangePolicy",
];
const FORBIDDEN_WINDOWS_CONTAINER_FIELDS: [&str; 10] = [
    "appArmorProfile",
    "seLinuxOptions",
    "seccompProfile",
    "capabilities",
    "readOnlyRootFilesystem",
    "privileged",
    "allowPrivilegeEscalation",
    "procMount",
    "runAsUser",
    "runAsGroup",
];
#[expect(clippy::expect_used, reason = "a constant expression, compiled by a test")]
static SYSCTL_NAME: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$")
        .expect("a valid expression")
});

/// Validates the pod's security context.
pub(super) fn check_pod(spec: &At<'_>, errors: &mut Errors) {
    let context = spec.get("securityContext");
    check_ids(
        ["fsGroup", "runAsUser", "runAsGroup"].map(|field| context.get(field)).into_iter(),
        errors,
    );
    check_ids(context.items("supplementalGroups"), errors);
    if field_equals(spec, "shareProcessNamespace", true) && field_equals(spec, "hostPID", true) {
        let at = spec
            .get("shareProcessNamespace")
            .with_path(context.path.field("shareProcessNamespace"));
        at.invalid("ShareProcessNamespace and HostPID cannot both be enabled", errors);
    }
    check_sysctls(spec, &context, errors);
    context.get("fsGroupChangePolicy").one_of(&["Always", "OnRootMismatch"], errors);
    check_seccomp(&context.get("seccompProfile"), errors);
    check_gmsa_and_apparmor(&context, errors);
    context.get("supplementalGroupsPolicy").one_of(&["Merge", "Strict"], errors);
    context.get("seLinuxChangePolicy").one_of(&["Recursive"], errors);
}

/// Whether the pod runs in its own user namespace.
pub(super) fn has_user_namespace(spec: &At<'_>) -> bool {
    field_equals(spec, "hostUsers", false)
}

/// Forbids host namespaces and block devices in a pod with its own user namespace.
pub(super) fn check_user_namespace(spec: &At<'_>, errors: &mut Errors) {
    if !has_user_namespace(spec) {
        return;
    }
    // The capitalized `HostPID` and `HostIPC` match Kubernetes' error paths.
    for (field, reported_field) in
        [("hostNetwork", "hostNetwork"), ("hostPID", "HostPID"), ("hostIPC", "HostIPC")]
    {
        if field_equals(spec, field, true) {
            spec.get(reported_field).forbidden("when `hostUsers` is false", errors);
        }
    }
    for devices in CONTAINER_LISTS
        .iter()
        .flat_map(|list| spec.items(list))
        .map(|container| container.get("volumeDevices"))
    {
        if !devices.is_empty() {
            devices.forbidden("when `hostUsers` is false", errors);
        }
    }
}

/// Requires either all or none of a pod's containers to be Windows HostProcess containers.
/// <https://kubernetes.io/docs/tasks/configure-pod-container/create-hostprocess-pod/>
pub(super) fn check_host_processes(spec: &At<'_>, errors: &mut Errors) {
    const HOST_PROCESS: &str = "securityContext.windowsOptions.hostProcess";
    let pod_host_process = spec.get(HOST_PROCESS).value.as_bool();
    let mut count = 0;
    let mut host_process_count = 0;
    for container in CONTAINER_LISTS.iter().flat_map(|list| spec.items(list)) {
        let host_process = container.get(HOST_PROCESS);
        if let Some(pod_host_process) = pod_host_process
            && let Some(value) = host_process.value.as_bool()
            && pod_host_process != value
        {
            host_process.invalid(
                format!(
                    "pod hostProcess value must be identical if both are specified, was \
                     {pod_host_process}"
                ),
                errors,
            );
        }
        count += 1;
        host_process_count +=
            usize::from(host_process.value.as_bool().or(pod_host_process) == Some(true));
    }
    if host_process_count == 0 {
        return;
    }
    if host_process_count != count {
        spec.invalid_value(
            &json!(""),
            "If pod contains any hostProcess containers then all containers must be HostProcess \
             containers",
            errors,
        );
    }
    if !field_equals(spec, "hostNetwork", true) {
        let detail = "hostNetwork must be true if pod contains any hostProcess containers";
        spec.get("hostNetwork").invalid_value(&json!(false), detail, errors);
    }
}

/// Validates `spec.os` and forbids fields specific to the other operating system.
pub(super) fn check_os(spec: &At<'_>, errors: &mut Errors) {
    let name = spec.get("os.name");
    if spec.get("os").is_absent() || !name.must_be_set(errors) {
        return;
    }
    let contexts = || {
        CONTAINER_LISTS
            .iter()
            .flat_map(|list| spec.items(list))
            .map(|container| container.get("securityContext"))
    };
    match name.text() {
        "linux" => {
            for options in std::iter::once(spec.get("securityContext"))
                .chain(contexts())
                .map(|at| at.get("windowsOptions"))
            {
                if options.is_set() {
                    options.forbidden("windows options cannot be set for a linux pod", errors);
                }
            }
        }
        "windows" => {
            let pod_fields = FORBIDDEN_WINDOWS_POD_FIELDS.iter().map(|field| spec.get(field));
            let container_fields = contexts().flat_map(|context| {
                FORBIDDEN_WINDOWS_CONTAINER_FIELDS.map(|field| context.get(field))
            });
            let is_specified = |at: &At<'_>| at.is_set() && !(at.value.is_array() && at.is_empty());
            pod_fields
                .chain(container_fields)
                .filter(is_specified)
                .for_each(|at| at.forbidden("cannot be set for a windows pod", errors));
        }
        _ => name.with_path(spec.get("os").path).one_of(&["linux", "windows"], errors),
    }
}

fn field_equals(at: &At<'_>, field: &str, expected: bool) -> bool {
    *at.get(field).value == json!(expected)
}

/// Returns the pod field (`hostNetwork` or `hostIPC`) that, if true, makes the pod share this
/// sysctl's Linux namespace with the host.
/// <https://kubernetes.io/docs/tasks/administer-cluster/sysctl-cluster/#safe-and-unsafe-sysctls>
fn host_namespace_field(name: &str) -> Option<&'static str> {
    const IPC: [&str; 10] = [
        "sem",
        "shmall",
        "shmmax",
        "shmmni",
        "shm_rmid_forced",
        "shm",
        "msgmax",
        "msgmnb",
        "msgmni",
        "msg",
    ];
    // The first dot or slash determines the separator.
    let separator = name.chars().find(|character| matches!(character, '.' | '/'))?;
    let (first, rest) = name.split_once(separator)?;
    match first {
        "net" => Some("hostNetwork"),
        "kernel" => IPC.contains(&rest).then_some("hostIPC"),
        "fs" => rest
            .split_once(separator)
            .is_some_and(|(part, _)| part == "mqueue")
            .then_some("hostIPC"),
        _ => None,
    }
}

/// Validates sysctl names in dot or slash notation (`man 5 sysctl.d`). Rejects sysctls in a
/// namespace shared with the host.
fn check_sysctls(spec: &At<'_>, context: &At<'_>, errors: &mut Errors) {
    let mut names = HashSet::new();
    for name in context.items("sysctls").map(|sysctl| sysctl.get("name")) {
        if name.text().is_empty() {
            name.required("", errors);
        } else if name.text().len() > SYSCTL_BYTES_MAX || !SYSCTL_NAME.is_match(name.text()) {
            let detail = format!(
                "must have at most {SYSCTL_BYTES_MAX} characters and match regex {}",
                SYSCTL_NAME.as_str()
            );
            name.invalid(detail, errors);
        } else if !names.insert(name.text()) {
            name.duplicate(errors);
        }
        if let Some(field) =
            host_namespace_field(name.text()).filter(|field| field_equals(spec, field, true))
        {
            name.invalid(format!("may not be specified when '{field}' is true"), errors);
        }
    }
}

fn check_ids<'a>(ids: impl Iterator<Item = At<'a>>, errors: &mut Errors) {
    for id in ids.filter(|id| id.number().is_some_and(|number| !(0..=ID_MAX).contains(&number))) {
        id.invalid("must be between 0 and 2147483647, inclusive", errors);
    }
}

/// Validates a container's security context.
pub(super) fn check_container(context: &At<'_>, in_user_namespace: bool, errors: &mut Errors) {
    check_ids(["runAsUser", "runAsGroup"].map(|field| context.get(field)).into_iter(), errors);
    let proc_mount = context.get("procMount");
    proc_mount.one_of(&["Default", "Unmasked"], errors);
    if !in_user_namespace && proc_mount.text() == "Unmasked" {
        proc_mount.invalid("`hostUsers` must be false to use `Unmasked`", errors);
    }
    check_seccomp(&context.get("seccompProfile"), errors);
    if field_equals(context, "allowPrivilegeEscalation", false) {
        let mut reject = |other: &str| {
            let detail = format!("cannot set `allowPrivilegeEscalation` to false and {other}");
            errors.push(FieldError::invalid_as(
                "core.SecurityContext",
                &context.path,
                context.value,
                detail,
            ));
        };
        if field_equals(context, "privileged", true) {
            reject("`privileged` to true");
        }
        if context.items("capabilities.add").any(|capability| capability.text() == "CAP_SYS_ADMIN")
        {
            reject("`capabilities.Add` CAP_SYS_ADMIN");
        }
    }
    check_gmsa_and_apparmor(context, errors);
}

/// Validates a seccomp profile. `localhostProfile` must be set if and only if the type is
/// `Localhost`.
fn check_seccomp(profile: &At<'_>, errors: &mut Errors) {
    if profile.is_absent() {
        return;
    }
    let kind = profile.get("type");
    let name = profile.get("localhostProfile");
    match kind.text() {
        "" => kind.required("type is required when seccompProfile is set", errors),
        _ => kind.one_of(&PROFILE_TYPES, errors),
    }
    match (kind.text() == "Localhost", name.is_set()) {
        (true, true) => paths::check_relative(&name, errors),
        (true, false) => name.required("must be set when seccomp type is Localhost", errors),
        (false, true) => {
            let detail = "can only be set when seccomp type is Localhost";
            errors.push(FieldError::invalid_as(
                "core.SeccompProfile",
                name.path,
                profile.value,
                detail,
            ));
        }
        (false, false) => {}
    }
}

/// Validates the Windows GMSA credential spec name and the AppArmor profile.
fn check_gmsa_and_apparmor(context: &At<'_>, errors: &mut Errors) {
    let credential_spec = context.get("windowsOptions.gmsaCredentialSpecName");
    let profile = context.get("appArmorProfile");
    if credential_spec.is_set() {
        credential_spec.validate_with(names::dns_subdomain, errors);
    }
    if profile.is_absent() {
        return;
    }
    let kind = profile.get("type");
    let name = profile.get("localhostProfile");
    match kind.text() {
        "" => kind.required("type is required when appArmorProfile is set", errors),
        "Localhost" if name.is_empty() => {
            name.required("must be set when AppArmor type is Localhost", errors);
        }
        "Localhost" => {
            if name.text().trim() != name.text() {
                name.invalid("must not be padded with whitespace", errors);
            }
            name.max_bytes(PROFILE_BYTES_MAX, errors);
        }
        "RuntimeDefault" | "Unconfined" if name.is_set() => {
            name.invalid("can only be set when AppArmor type is Localhost", errors);
        }
        _ => kind.one_of(&PROFILE_TYPES, errors),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn check_all(spec: &Value, expected: &[&str]) {
        let spec = At::new(spec, "spec");
        let mut errors = Vec::new();
        for container in spec.items("containers") {
            check_container(
                &container.get("securityContext"),
                has_user_namespace(&spec),
                &mut errors,
            );
        }
        check_pod(&spec, &mut errors);
        check_user_namespace(&spec, &mut errors);
        check_os(&spec, &mut errors);
        let actual: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(actual, expected, "{}", spec.value);
    }

    #[test]
    fn user_namespace_forbids_host_namespaces_and_allows_unmasked_proc() {
        let unmasked = json!([{"name": "c", "securityContext": {"procMount": "Unmasked"}}]);
        check_all(&json!({"hostUsers": false, "containers": unmasked}), &[]);
        check_all(
            &json!({"containers": unmasked}),
            &["spec.containers[0].securityContext.procMount: Invalid value: \"Unmasked\": \
               `hostUsers` must be false to use `Unmasked`"],
        );
        check_all(
            &json!({
                "hostUsers": false,
                "hostNetwork": true,
                "hostPID": true,
                "containers": [{"volumeDevices": [{"name": "v"}]}],
            }),
            &[
                "spec.hostNetwork: Forbidden: when `hostUsers` is false",
                "spec.HostPID: Forbidden: when `hostUsers` is false",
                "spec.containers[0].volumeDevices: Forbidden: when `hostUsers` is false",
            ],
        );
    }

    #[test]
    fn fields_specific_to_another_os_are_rejected() {
        let spec_with = |os: &str| {
            json!({
                "os": {"name": os},
                "hostPID": true,
                "securityContext": {"windowsOptions": {}},
            })
        };
        check_all(
            &spec_with("windows"),
            &["spec.hostPID: Forbidden: cannot be set for a windows pod"],
        );
        let container = json!({"securityContext": {"allowPrivilegeEscalation": false}});
        check_all(
            &json!({"os": {"name": "windows"}, "containers": [container]}),
            &["spec.containers[0].securityContext.allowPrivilegeEscalation: Forbidden: cannot be \
               set for a windows pod"],
        );
        check_all(
            &spec_with("linux"),
            &["spec.securityContext.windowsOptions: Forbidden: windows options cannot be set for \
               a linux pod"],
        );
    }

    #[test]
    fn invalid_uid_and_sysctl_name_are_rejected() {
        check_all(
            &json!({"containers": [{"securityContext": {"runAsUser": -1}}]}),
            &[
                "spec.containers[0].securityContext.runAsUser: Invalid value: -1: must be between 0 \
               and 2147483647, inclusive",
            ],
        );
        check_all(
            &json!({"securityContext": {"sysctls": [{"name": "kernel/sem"}, {"name": "foo-"}]}}),
            &["spec.securityContext.sysctls[1].name: Invalid value: \"foo-\": must have at most \
               253 characters and match regex \
               ^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$"],
        );
    }

    #[test]
    fn sysctls_in_host_namespaces_are_rejected() {
        let spec_with = |field: &str, name: &str| {
            json!({
                field: true,
                "securityContext": {"sysctls": [{"name": name}]},
            })
        };
        let expected_error = |name: &str, field: &str| {
            format!(
                "spec.securityContext.sysctls[0].name: Invalid value: {name:?}: may not be \
                 specified when '{field}' is true"
            )
        };
        check_all(&spec_with("hostNetwork", "kernel.sem"), &[]);
        check_all(&spec_with("hostIPC", "net.core.somaxconn"), &[]);
        for (field, name) in [
            ("hostNetwork", "net.core.somaxconn"),
            ("hostNetwork", "net/ipv4/conf/eth0.1/rp_filter"),
            ("hostIPC", "kernel.shmmax"),
            ("hostIPC", "fs.mqueue.msg_max"),
        ] {
            check_all(&spec_with(field, name), &[&expected_error(name, field)]);
        }
    }

    #[test]
    fn localhost_profile_must_match_profile_type() {
        let spec_with = |field: &str, profile: Value| json!({"securityContext": {field: profile}});
        check_all(
            &spec_with(
                "seccompProfile",
                json!({"type": "Localhost", "localhostProfile": "a/b.json"}),
            ),
            &[],
        );
        check_all(&spec_with("appArmorProfile", json!({"type": "Unconfined"})), &[]);
        check_all(
            &spec_with("seccompProfile", json!({"type": "Localhost"})),
            &["spec.securityContext.seccompProfile.localhostProfile: Required value: must be set \
               when seccomp type is Localhost"],
        );
        check_all(
            &spec_with(
                "appArmorProfile",
                json!({"type": "RuntimeDefault", "localhostProfile": "p"}),
            ),
            &["spec.securityContext.appArmorProfile.localhostProfile: Invalid value: \"p\": can \
               only be set when AppArmor type is Localhost"],
        );
        check_all(
            &spec_with("seccompProfile", json!({"type": "None"})),
            &["spec.securityContext.seccompProfile.type: Unsupported value: \"None\": \
               supported values: \"Localhost\", \"RuntimeDefault\", \"Unconfined\""],
        );
    }
}
