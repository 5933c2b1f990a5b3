//! Discovery data for each built-in resource: short names, categories, verbs and subresources.
//!
//! There is one entry per resource, in any order; the registry sorts them. A test compares the
//! entries with the v1.36 discovery documents in both directions.

use super::Subresource;
use super::reviews;
use crate::resources::{self as r, ResourceKey};

/// Discovery data for one resource.
#[derive(Clone, Copy)]
pub(super) struct Entry {
    pub(super) key: ResourceKey,
    pub(super) short_names: &'static [&'static str],
    pub(super) categories: &'static [&'static str],
    pub(super) verbs: &'static [&'static str],
    pub(super) subresources: &'static [Subresource],
}

const ALL_VERBS: &[&str] =
    &["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];
const CREATE: &[&str] = &["create"];
const SUBRESOURCE_VERBS: &[&str] = &["get", "patch", "update"];
const CONNECT: &[&str] = &["create", "get"];
const PROXY: &[&str] = &["create", "delete", "get", "patch", "update"];

const fn subresource(
    name: &'static str,
    kind: &'static str,
    verbs: &'static [&'static str],
) -> Subresource {
    Subresource { name, kind, group_version: None, verbs }
}

const fn status(kind: &'static str) -> Subresource {
    subresource("status", kind, SUBRESOURCE_VERBS)
}

const fn cross_group_subresource(
    name: &'static str,
    kind: &'static str,
    group_version: (&'static str, &'static str),
    verbs: &'static [&'static str],
) -> Subresource {
    Subresource { name, kind, group_version: Some(group_version), verbs }
}

const SCALE: Subresource =
    cross_group_subresource("scale", "Scale", ("autoscaling", "v1"), SUBRESOURCE_VERBS);

/// An entry without short names, categories and subresources.
const fn entry(key: ResourceKey) -> Entry {
    Entry { key, short_names: &[], categories: &[], verbs: ALL_VERBS, subresources: &[] }
}

impl Entry {
    const fn short_names(self, short_names: &'static [&'static str]) -> Self {
        Self { short_names, ..self }
    }

    const fn categories(self, categories: &'static [&'static str]) -> Self {
        Self { categories, ..self }
    }

    const fn subresources(self, subresources: &'static [Subresource]) -> Self {
        Self { subresources, ..self }
    }

    const fn verbs(self, verbs: &'static [&'static str]) -> Self {
        Self { verbs, ..self }
    }
}

const ALL: &[&str] = &["all"];
const EXTENSIONS: &[&str] = &["api-extensions"];

/// All built-in resources: stored resources, ComponentStatus (computed per request) and reviews.
pub(super) const ENTRIES: &[Entry] = &[
    entry(r::COMPONENT_STATUSES).short_names(&["cs"]).verbs(&["get", "list"]),
    entry(r::CONFIG_MAPS).short_names(&["cm"]),
    entry(r::ENDPOINTS).short_names(&["ep"]),
    entry(r::EVENTS).short_names(&["ev"]),
    entry(r::LIMIT_RANGES).short_names(&["limits"]),
    entry(r::NAMESPACES)
        .short_names(&["ns"])
        .verbs(&["create", "delete", "get", "list", "patch", "update", "watch"])
        .subresources(&[subresource("finalize", "Namespace", &["update"]), status("Namespace")]),
    entry(r::NODES)
        .short_names(&["no"])
        .subresources(&[subresource("proxy", "NodeProxyOptions", PROXY), status("Node")]),
    entry(r::PERSISTENT_VOLUME_CLAIMS)
        .short_names(&["pvc"])
        .subresources(&[status("PersistentVolumeClaim")]),
    entry(r::PERSISTENT_VOLUMES).short_names(&["pv"]).subresources(&[status("PersistentVolume")]),
    entry(r::PODS).short_names(&["po"]).categories(ALL).subresources(&[
        subresource("attach", "PodAttachOptions", CONNECT),
        subresource("binding", "Binding", CREATE),
        subresource("ephemeralcontainers", "Pod", SUBRESOURCE_VERBS),
        cross_group_subresource("eviction", "Eviction", ("policy", "v1"), CREATE),
        subresource("exec", "PodExecOptions", CONNECT),
        subresource("log", "Pod", &["get"]),
        subresource("portforward", "PodPortForwardOptions", CONNECT),
        subresource("proxy", "PodProxyOptions", PROXY),
        subresource("resize", "Pod", SUBRESOURCE_VERBS),
        status("Pod"),
    ]),
    entry(r::POD_TEMPLATES),
    entry(r::REPLICATION_CONTROLLERS)
        .short_names(&["rc"])
        .categories(ALL)
        .subresources(&[SCALE, status("ReplicationController")]),
    entry(r::RESOURCE_QUOTAS).short_names(&["quota"]).subresources(&[status("ResourceQuota")]),
    entry(r::SECRETS),
    entry(r::SERVICE_ACCOUNTS).short_names(&["sa"]).subresources(&[cross_group_subresource(
        "token",
        "TokenRequest",
        ("authentication.k8s.io", "v1"),
        CREATE,
    )]),
    entry(r::SERVICES)
        .short_names(&["svc"])
        .categories(ALL)
        .subresources(&[subresource("proxy", "ServiceProxyOptions", PROXY), status("Service")]),
    entry(r::API_SERVICES).categories(EXTENSIONS).subresources(&[status("APIService")]),
    entry(r::CONTROLLER_REVISIONS),
    entry(r::DAEMON_SETS).short_names(&["ds"]).categories(ALL).subresources(&[status("DaemonSet")]),
    entry(r::DEPLOYMENTS)
        .short_names(&["deploy"])
        .categories(ALL)
        .subresources(&[SCALE, status("Deployment")]),
    entry(r::REPLICA_SETS)
        .short_names(&["rs"])
        .categories(ALL)
        .subresources(&[SCALE, status("ReplicaSet")]),
    entry(r::STATEFUL_SETS)
        .short_names(&["sts"])
        .categories(ALL)
        .subresources(&[SCALE, status("StatefulSet")]),
    entry(r::EVENTS_V1).short_names(&["ev"]),
    entry(r::HORIZONTAL_POD_AUTOSCALERS)
        .short_names(&["hpa"])
        .categories(ALL)
        .subresources(&[status("HorizontalPodAutoscaler")]),
    entry(r::HORIZONTAL_POD_AUTOSCALERS_V1)
        .short_names(&["hpa"])
        .categories(ALL)
        .subresources(&[status("HorizontalPodAutoscaler")]),
    entry(r::CRON_JOBS).short_names(&["cj"]).categories(ALL).subresources(&[status("CronJob")]),
    entry(r::JOBS).categories(ALL).subresources(&[status("Job")]),
    entry(r::CERTIFICATE_SIGNING_REQUESTS).short_names(&["csr"]).subresources(&[
        subresource("approval", "CertificateSigningRequest", SUBRESOURCE_VERBS),
        status("CertificateSigningRequest"),
    ]),
    entry(r::INGRESS_CLASSES),
    entry(r::INGRESSES).short_names(&["ing"]).subresources(&[status("Ingress")]),
    entry(r::IP_ADDRESSES).short_names(&["ip"]),
    entry(r::NETWORK_POLICIES).short_names(&["netpol"]),
    entry(r::SERVICE_CIDRS).subresources(&[status("ServiceCIDR")]),
    entry(r::POD_DISRUPTION_BUDGETS)
        .short_names(&["pdb"])
        .subresources(&[status("PodDisruptionBudget")]),
    entry(r::ROLES),
    entry(r::ROLE_BINDINGS),
    entry(r::CLUSTER_ROLES),
    entry(r::CLUSTER_ROLE_BINDINGS),
    entry(r::CSI_DRIVERS),
    entry(r::CSI_NODES),
    entry(r::CSI_STORAGE_CAPACITIES),
    entry(r::STORAGE_CLASSES).short_names(&["sc"]),
    entry(r::VOLUME_ATTACHMENTS).subresources(&[status("VolumeAttachment")]),
    entry(r::VOLUME_ATTRIBUTES_CLASSES).short_names(&["vac"]),
    entry(r::MUTATING_ADMISSION_POLICIES).categories(EXTENSIONS),
    entry(r::MUTATING_ADMISSION_POLICY_BINDINGS).categories(EXTENSIONS),
    entry(r::MUTATING_WEBHOOK_CONFIGURATIONS).categories(EXTENSIONS),
    entry(r::VALIDATING_ADMISSION_POLICIES)
        .categories(EXTENSIONS)
        .subresources(&[status("ValidatingAdmissionPolicy")]),
    entry(r::VALIDATING_ADMISSION_POLICY_BINDINGS).categories(EXTENSIONS),
    entry(r::VALIDATING_WEBHOOK_CONFIGURATIONS).categories(EXTENSIONS),
    entry(r::CUSTOM_RESOURCE_DEFINITIONS)
        .short_names(&["crd", "crds"])
        .categories(EXTENSIONS)
        .subresources(&[status("CustomResourceDefinition")]),
    entry(r::PRIORITY_CLASSES).short_names(&["pc"]),
    entry(r::LEASES),
    entry(r::RUNTIME_CLASSES),
    entry(r::ENDPOINT_SLICES),
    entry(r::DEVICE_CLASSES),
    entry(r::RESOURCE_CLAIMS).subresources(&[status("ResourceClaim")]),
    entry(r::RESOURCE_CLAIM_TEMPLATES),
    entry(r::RESOURCE_SLICES),
    entry(r::FLOW_SCHEMAS).subresources(&[status("FlowSchema")]),
    entry(r::PRIORITY_LEVEL_CONFIGURATIONS).subresources(&[status("PriorityLevelConfiguration")]),
    review(reviews::SELF_SUBJECT_REVIEWS),
    review(reviews::TOKEN_REVIEWS),
    review(reviews::LOCAL_SUBJECT_ACCESS_REVIEWS),
    review(reviews::SELF_SUBJECT_ACCESS_REVIEWS),
    review(reviews::SELF_SUBJECT_RULES_REVIEWS),
    review(reviews::SUBJECT_ACCESS_REVIEWS),
    review(reviews::BINDINGS),
];

/// The resources that are served only with gang scheduling.
pub(super) const GANG_ENTRIES: &[Entry] =
    &[entry(r::POD_GROUPS).subresources(&[status("PodGroup")]), entry(r::WORKLOADS)];

/// A create-only resource that is never stored.
const fn review(key: ResourceKey) -> Entry {
    entry(key).verbs(CREATE)
}
