//! kubeadm's InitConfiguration and JoinConfiguration: the labels, taints and kubelet flags of one
//! node.

use kontiki_api::names;
use serde_json::{Value, json};

use super::{features, kubelet, node, report::Report, yaml};
use crate::spec::{API_PORT, NodeExtras, Settings};

const NO_KUBEADM_REASON: &str = "nodes are not set up by kubeadm";

/// Translates an InitConfiguration or JoinConfiguration, as named by `kind`. Kubelet flags with an
/// equivalent KubeletConfiguration field are written to `configuration`.
pub fn translate(
    kind: &str,
    document: &Value,
    extras: &mut NodeExtras,
    settings: &mut Settings,
    configuration: &mut Value,
    report: &mut Report,
) {
    // Any explicit `taints` list, even an empty one, replaces the default control-plane taint.
    extras.schedulable = document["nodeRegistration"]["taints"].is_array();
    for (name, value) in report.fields(kind, document) {
        let field = format!("{kind} {name}");
        match name {
            "nodeRegistration" => {
                translate_node_registration(&field, value, extras, configuration, report);
            }
            "skipPhases" => translate_skip_phases(&field, value, extras, settings, report),
            "localAPIEndpoint"
                if value["bindPort"].as_u64().is_some_and(|port| port != u64::from(API_PORT)) =>
            {
                report.reject(
                    &field,
                    format!(
                        "servers listen on {API_PORT}; networking.apiServerPort sets the port on \
                         the host"
                    ),
                );
            }
            "bootstrapTokens" | "certificateKey" | "controlPlane" | "discovery"
            | "localAPIEndpoint" | "timeouts" => {
                report.ignore(&field, NO_KUBEADM_REASON);
            }
            "patches" => report.reject(
                &field,
                "the control plane has no static pods to patch; use extraArgs in a \
                 ClusterConfiguration, or a KubeletConfiguration",
            ),
            _ => report.reject_unknown(&field),
        }
    }
}

fn translate_node_registration(
    field: &str,
    registration: &Value,
    extras: &mut NodeExtras,
    configuration: &mut Value,
    report: &mut Report,
) {
    for (name, value) in report.fields(field, registration) {
        let field = format!("{field}.{name}");
        match name {
            "taints" => add_taints(&field, value, extras, report),
            "kubeletExtraArgs" => {
                for (flag, value) in report.fields(&field, value) {
                    translate_kubelet_flag(
                        &format!("{field}.{flag}"),
                        flag,
                        &yaml::text(value),
                        extras,
                        configuration,
                        report,
                    );
                }
            }
            "criSocket" | "ignorePreflightErrors" | "imagePullPolicy" | "imagePullSerial" => {
                report.ignore(&field, NO_KUBEADM_REASON);
            }
            "name" => report.reject(
                &field,
                "nodes are named server-N and agent-N; remove it and select the node by a label",
            ),
            _ => report.reject_unknown(&field),
        }
    }
}

fn translate_kubelet_flag(
    field: &str,
    flag: &str,
    value: &str,
    extras: &mut NodeExtras,
    configuration: &mut Value,
    report: &mut Report,
) {
    match flag {
        "node-labels" => {
            for label in yaml::split(value) {
                let (key, value) = label.split_once('=').unwrap_or((label, ""));
                node::add_label(field, key.trim(), value.trim(), extras, report);
            }
        }
        "register-with-taints" => {
            let taint = |text: &str| {
                let (pair, effect) = text.rsplit_once(':').unwrap_or((text, ""));
                let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
                json!({ "key": key, "value": value, "effect": effect })
            };
            add_taints(field, &yaml::split(value).map(taint).collect(), extras, report);
        }
        "feature-gates" => features::check_gates(field, &features::parse_flag_map(value), report),
        _ => kubelet::translate_flag(field, flag, value, configuration, report),
    }
}

/// Adds a list of taints in the form of a Node's `spec.taints`.
pub fn add_taints(field: &str, taints: &Value, extras: &mut NodeExtras, report: &mut Report) {
    for taint in report.items(field, taints) {
        let [key, value, effect] = ["key", "value", "effect"].map(|name| yaml::text(&taint[name]));
        let text = format!("{key}={value}:{effect}");
        let is_same = |other: &String| {
            other.starts_with(&format!("{key}=")) && other.ends_with(&format!(":{effect}"))
        };
        if let Some(reason) =
            names::qualified_name(&key).into_iter().chain(names::label_value(&value)).next()
        {
            report.reject(&format!("{field} {text}"), reason);
        } else if !["NoSchedule", "PreferNoSchedule", "NoExecute"].contains(&effect.as_str()) {
            report.reject(
                &format!("{field} {text}"),
                "the effect must be NoSchedule, PreferNoSchedule or NoExecute",
            );
        } else if !extras.taints.iter().any(is_same) {
            extras.taints.push(text);
        }
    }
}

fn translate_skip_phases(
    field: &str,
    phases: &Value,
    extras: &mut NodeExtras,
    settings: &mut Settings,
    report: &mut Report,
) {
    for phase in report.items(field, phases).into_iter().map(yaml::text) {
        let field = format!("{field} {phase}");
        match phase.as_str() {
            "mark-control-plane" | "control-plane-join/mark-control-plane" => {
                extras.schedulable = true;
            }
            "preflight" | "show-join-command" | "upload-certs" | "bootstrap-token" => {}
            "addon/kube-proxy" => settings.disable_service_proxy = true,
            "addon/coredns" => settings.disable_cluster_dns = true,
            _ => report.reject(
                &field,
                "only addon/kube-proxy and addon/coredns can be left out; remove the phase",
            ),
        }
    }
}
