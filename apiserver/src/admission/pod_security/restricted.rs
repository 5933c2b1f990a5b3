//! Checks of the `restricted` level, which requires hardened pods.
//! <https://kubernetes.io/docs/concepts/security/pod-security-standards/#restricted>

use std::collections::BTreeSet;

use kontiki_api::object::text;
use serde_json::Value;

use super::{
    baseline::{self, is_allowed_seccomp_profile},
    pod::{Pod, Violation, describe_names, join_quoted, pluralize, sorted_set, violation},
};

const ALLOWED_VOLUME_TYPES: [&str; 9] = [
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "image",
    "persistentVolumeClaim",
    "projected",
    "secret",
];

pub fn privilege_escalation(pod: &Pod<'_>) -> Option<Violation> {
    let containers = pod.containers_where(|container| {
        container["securityContext"]["allowPrivilegeEscalation"] != false
    });
    if containers.is_empty() {
        return None;
    }
    let detail = format!(
        "{} must set securityContext.allowPrivilegeEscalation=false",
        describe_names("container", &containers)
    );
    violation("allowPrivilegeEscalation != false", detail)
}

pub fn capabilities(pod: &Pod<'_>) -> Option<Violation> {
    let list = |container: &Value, field: &str| -> Vec<String> {
        let list =
            container["securityContext"]["capabilities"][field].as_array().into_iter().flatten();
        list.filter_map(Value::as_str).map(str::to_owned).collect()
    };
    let added = |container: &Value| -> Vec<String> {
        list(container, "add").into_iter().filter(|name| name != "NET_BIND_SERVICE").collect()
    };
    let missing_drop_all =
        pod.containers_where(|container| !list(container, "drop").iter().any(|name| name == "ALL"));
    let adding_forbidden = pod.containers_where(|container| !added(container).is_empty());
    let mut details = Vec::new();
    if !missing_drop_all.is_empty() {
        details.push(format!(
            "{} must set securityContext.capabilities.drop=[\"ALL\"]",
            describe_names("container", &missing_drop_all)
        ));
    }
    if !adding_forbidden.is_empty() {
        let names: BTreeSet<String> =
            pod.containers.iter().flat_map(|container| added(container)).collect();
        details.push(format!(
            "{} must not include {} in securityContext.capabilities.add",
            describe_names("container", &adding_forbidden),
            join_quoted(&names)
        ));
    }
    if details.is_empty() {
        None
    } else {
        violation("unrestricted capabilities", details.join("; "))
    }
}

pub fn volumes(pod: &Pod<'_>) -> Option<Violation> {
    let kind = |volume: &Value| -> Option<String> {
        let sources = volume
            .as_object()?
            .iter()
            .filter(|(field, value)| *field != "name" && !value.is_null());
        let kinds: Vec<&String> = sources.map(|(field, _)| field).collect();
        if kinds.iter().any(|kind| ALLOWED_VOLUME_TYPES.contains(&kind.as_str())) {
            return None;
        }
        Some(kinds.first().map_or_else(|| "unknown".to_owned(), |kind| (*kind).clone()))
    };
    let volumes = pod.spec["volumes"].as_array().into_iter().flatten();
    let forbidden: Vec<(&str, String)> =
        volumes.filter_map(|volume| Some((text(volume, "/name"), kind(volume)?))).collect();
    if forbidden.is_empty() {
        return None;
    }
    let names: Vec<&str> = forbidden.iter().map(|(name, _)| *name).collect();
    let kinds: BTreeSet<&String> = forbidden.iter().map(|(_, kind)| kind).collect();
    let verb = if names.len() == 1 { "uses" } else { "use" };
    let noun = pluralize("restricted volume type", kinds.len());
    violation(
        "restricted volume types",
        format!("{} {verb} {noun} {}", describe_names("volume", &names), join_quoted(kinds)),
    )
}

pub fn run_as_non_root(pod: &Pod<'_>) -> Option<Violation> {
    let reason = "runAsNonRoot != true";
    if let Some(setters) = pod.setters("runAsNonRoot", |value| *value == false) {
        return violation(
            reason,
            format!("{setters} must not set securityContext.runAsNonRoot=false"),
        );
    }
    if pod.spec["securityContext"]["runAsNonRoot"] == true {
        return None;
    }
    let unset =
        pod.containers_where(|container| container["securityContext"]["runAsNonRoot"] != true);
    if unset.is_empty() {
        return None;
    }
    violation(
        reason,
        format!(
            "pod or {} must set securityContext.runAsNonRoot=true",
            describe_names("container", &unset)
        ),
    )
}

pub fn run_as_user(pod: &Pod<'_>) -> Option<Violation> {
    let setters = pod.setters("runAsUser", |value| *value == 0)?;
    violation("runAsUser=0", format!("{setters} must not set runAsUser=0"))
}

pub fn seccomp(pod: &Pod<'_>) -> Option<Violation> {
    if let Some(baseline_violation) = baseline::seccomp(pod) {
        return Some(baseline_violation);
    }
    if pod.spec["securityContext"].get("seccompProfile").is_some_and(is_allowed_seccomp_profile) {
        return None;
    }
    let unset = pod.containers_where(|container| {
        container["securityContext"].get("seccompProfile").is_none_or(Value::is_null)
    });
    if unset.is_empty() {
        return None;
    }
    let options = join_quoted(sorted_set(["RuntimeDefault"].into_iter()));
    let detail = format!(
        "pod or {} must set securityContext.seccompProfile.type to {options} or \"Localhost\"",
        describe_names("container", &unset)
    );
    violation("seccompProfile", detail)
}
