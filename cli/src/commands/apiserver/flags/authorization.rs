//! kube-apiserver's authorization and admission flags.

use crate::flags::{
    Flag,
    Kind::{Bool, Duration, Integer, List, OneOf, Text},
    Support::{Honoured, Refused},
    flag,
};

const SUPPORTED_MODES: &str = "only Node, RBAC and Webhook are supported";

pub(super) const FLAGS: &[Flag] = &[
    flag(
        "authorization-mode",
        List,
        "Node,RBAC",
        Honoured,
        "Comma-separated authorizers: Node, RBAC and Webhook, in any order",
    ),
    flag(
        "authorization-config",
        Text,
        "",
        Honoured,
        "Path to an AuthorizationConfiguration that lists the authorizers",
    ),
    flag(
        "authorization-policy-file",
        Text,
        "",
        Refused(SUPPORTED_MODES),
        "Path to an ABAC policy file",
    ),
    flag(
        "authorization-webhook-config-file",
        Text,
        "",
        Honoured,
        "Path to the kubeconfig of the authorization webhook",
    ),
    flag(
        "authorization-webhook-version",
        OneOf(&["v1", "v1beta1"]),
        "v1beta1",
        Honoured,
        "API version of the SubjectAccessReview sent to the webhook",
    ),
    flag(
        "authorization-webhook-cache-authorized-ttl",
        Duration,
        "5m0s",
        Honoured,
        "How long to cache 'authorized' responses of the webhook",
    ),
    flag(
        "authorization-webhook-cache-unauthorized-ttl",
        Duration,
        "30s",
        Honoured,
        "How long to cache 'unauthorized' responses of the webhook",
    ),
    flag(
        "enable-admission-plugins",
        List,
        "",
        Honoured,
        "Admission plugins to enable in addition to the defaults",
    ),
    flag("disable-admission-plugins", List, "", Honoured, "Admission plugins to disable"),
    flag(
        "admission-control",
        List,
        "",
        Refused("use --enable-admission-plugins"),
        "Complete list of admission plugins",
    ),
    flag(
        "admission-control-config-file",
        Text,
        "",
        Honoured,
        "Path to an AdmissionConfiguration with the plugins' settings",
    ),
    flag(
        "default-not-ready-toleration-seconds",
        Integer,
        "300",
        Honoured,
        "Default tolerationSeconds of pods for the not-ready taint",
    ),
    flag(
        "default-unreachable-toleration-seconds",
        Integer,
        "300",
        Honoured,
        "Default tolerationSeconds of pods for the unreachable taint",
    ),
    flag(
        "allow-privileged",
        Bool,
        "true",
        Refused("Pod Security admission controls this per namespace"),
        "Allow privileged containers",
    ),
];
