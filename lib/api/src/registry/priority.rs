//! Discovery priority of groups and versions. Clients resolve a short name to the first group that
//! has it, and prefer the first version of a group.

/// Group priority, and version priority within the group. Higher sorts first.
pub type Priority = (i64, i64);

/// Priority of custom resources: low, and equal for all versions so that they sort by name.
pub const CUSTOM_RESOURCE_PRIORITY: Priority = (1000, 100);
/// Priority of `apiregistration.k8s.io`, the highest.
const API_REGISTRATION_PRIORITY: Priority = (i64::MAX, 15);

/// The priorities that kube-apiserver uses.
const BUILT_IN: [(&str, &str, Priority); 23] = [
    ("", "v1", (18_000, 1)),
    ("apps", "v1", (17_800, 15)),
    ("events.k8s.io", "v1", (17_750, 15)),
    ("authentication.k8s.io", "v1", (17_700, 15)),
    ("authorization.k8s.io", "v1", (17_600, 15)),
    ("autoscaling", "v1", (17_500, 15)),
    ("autoscaling", "v2", (17_500, 30)),
    ("batch", "v1", (17_400, 15)),
    ("certificates.k8s.io", "v1", (17_300, 15)),
    ("networking.k8s.io", "v1", (17_200, 15)),
    ("policy", "v1", (17_100, 15)),
    ("rbac.authorization.k8s.io", "v1", (17_000, 15)),
    ("storage.k8s.io", "v1", (16_800, 15)),
    ("apiextensions.k8s.io", "v1", (16_700, 15)),
    ("admissionregistration.k8s.io", "v1", (16_700, 15)),
    ("scheduling.k8s.io", "v1", (16_600, 15)),
    ("scheduling.k8s.io", "v1alpha2", (16_600, 1)),
    ("coordination.k8s.io", "v1", (16_500, 15)),
    ("node.k8s.io", "v1", (16_300, 15)),
    ("discovery.k8s.io", "v1", (16_200, 15)),
    ("resource.k8s.io", "v1", (16_200, 21)),
    ("flowcontrol.apiserver.k8s.io", "v1", (16_100, 21)),
    ("apiregistration.k8s.io", "v1", API_REGISTRATION_PRIORITY),
];

#[must_use]
pub fn built_in_priority(group: &str, version: &str) -> Option<Priority> {
    BUILT_IN
        .iter()
        .find(|(entry_group, entry_version, _)| *entry_group == group && *entry_version == version)
        .map(|(.., priority)| *priority)
}

/// The priority of any group version that this server serves.
#[must_use]
pub fn served_priority(group: &str, version: &str) -> Priority {
    built_in_priority(group, version).unwrap_or(CUSTOM_RESOURCE_PRIORITY)
}
