//! Describes a Pod, and the pod template of a workload.

use serde_json::Value;

use super::{
    containers,
    document::{Document, NONE, entries, show, show_or},
    metadata, volumes,
};
use crate::object::items;

pub fn describe(document: &mut Document, pod: &Value) {
    let meta = &pod["metadata"];
    let spec = &pod["spec"];
    let status = &pod["status"];
    metadata::identity(document, pod);
    document.optional(0, "Priority", &spec["priority"]);
    document.optional(0, "Priority Class Name", &spec["priorityClassName"]);
    document.optional(0, "Runtime Class Name", &spec["runtimeClassName"]);
    document.optional(0, "Service Account", &spec["serviceAccountName"]);
    let node = spec["nodeName"].as_str().map(|node| format!("{node}/{}", show(&status["hostIP"])));
    document.field(0, "Node", node.as_deref().unwrap_or(NONE));
    document.optional_date(0, "Start Time", &status["startTime"]);
    metadata::labels_and_annotations(document, pod);
    if meta["deletionTimestamp"].is_string()
        && status["phase"] != "Succeeded"
        && status["phase"] != "Failed"
    {
        document.field(
            0,
            "Status",
            format!("Terminating (lasts {})", document.age(&meta["deletionTimestamp"])),
        );
        document.field(
            0,
            "Termination Grace Period",
            format!("{}s", show_or(&meta["deletionGracePeriodSeconds"], "0")),
        );
    } else {
        document.value(0, "Status", &status["phase"]);
    }
    document.optional(0, "Reason", &status["reason"]);
    document.optional(0, "Message", &status["message"]);
    let seccomp = &spec["securityContext"]["seccompProfile"];
    document.optional(0, "SeccompProfile", &seccomp["type"]);
    document.optional(0, "LocalhostProfile", &seccomp["localhostProfile"]);
    document.value(0, "IP", &status["podIP"]);
    match items(&status["podIPs"]) {
        [] => document.field(0, "IPs", NONE),
        addresses => {
            document.line(0, "IPs:");
            addresses.iter().for_each(|address| document.value(1, "IP", &address["ip"]));
        }
    }
    metadata::controlled_by(document, pod);
    document.optional(0, "NominatedNodeName", &status["nominatedNodeName"]);
    if spec["resources"].is_object() {
        document.line(0, "Resources:");
        containers::resources(document, 1, &spec["resources"]);
    }
    containers::describe(document, spec, Some(pod));

    let conditions = items(&status["conditions"]);
    let gates = items(&spec["readinessGates"]).iter().map(|gate| {
        let condition =
            conditions.iter().find(|condition| condition["type"] == gate["conditionType"]);
        (
            show(&gate["conditionType"]),
            condition.map_or_else(|| NONE.into(), |condition| show(&condition["status"])),
        )
    });
    statuses(document, "Readiness Gates:", gates);
    statuses(
        document,
        "Conditions:",
        conditions.iter().map(|condition| (show(&condition["type"]), show(&condition["status"]))),
    );

    volumes::describe(document, 0, spec);
    document.field(0, "QoS Class", show_or(&status["qosClass"], "BestEffort"));
    placement(document, 0, spec);
    topology_spread(document, 0, spec);
}

/// Adds the `Pod Template` section.
pub fn template(document: &mut Document, template: &Value) {
    let meta = &template["metadata"];
    let spec = &template["spec"];
    document.line(0, "Pod Template:");
    document.list(1, "Labels", metadata::pairs(&meta["labels"]));
    if entries(&meta["annotations"]).next().is_some() {
        metadata::annotations(document, 1, &meta["annotations"]);
    }
    document.optional(1, "Service Account", &spec["serviceAccountName"]);
    containers::describe(document, spec, None);
    volumes::describe(document, 1, spec);
    topology_spread(document, 1, spec);
    document.optional(1, "Priority Class Name", &spec["priorityClassName"]);
    placement(document, 1, spec);
}

fn statuses(document: &mut Document, title: &str, rows: impl Iterator<Item = (String, String)>) {
    for (index, (kind, status)) in rows.enumerate() {
        if index == 0 {
            document.line(0, title);
            document.row(1, &["Type", "Status"]);
        }
        document.row(1, &[&format!("{kind} "), &format!("{status} ")]);
    }
}

fn placement(document: &mut Document, level: usize, spec: &Value) {
    document.list(level, "Node-Selectors", metadata::pairs(&spec["nodeSelector"]));
    let mut tolerations: Vec<_> = items(&spec["tolerations"]).iter().collect();
    tolerations.sort_by_key(|toleration| toleration["key"].as_str());
    let text = |toleration: &Value| {
        let exists = (toleration["operator"] == "Exists").then(|| "op=Exists".to_owned());
        let seconds =
            toleration["tolerationSeconds"].as_i64().map(|seconds| format!("for {seconds}s"));
        let parts: Vec<_> =
            [Some(taint(toleration)), exists, seconds].into_iter().flatten().collect();
        parts.join(" ").trim_start().to_owned()
    };
    document.list(level, "Tolerations", tolerations.into_iter().map(text));
}

/// A taint or a toleration as `key=value:effect`, without the parts that are empty.
pub fn taint(taint: &Value) -> String {
    let part = |prefix: &str, name: &str| match show(&taint[name]) {
        text if text.is_empty() => text,
        text => format!("{prefix}{text}"),
    };
    [part("", "key"), part("=", "value"), part(":", "effect")].concat()
}

fn topology_spread(document: &mut Document, level: usize, spec: &Value) {
    let mut constraints: Vec<_> = items(&spec["topologySpreadConstraints"]).iter().collect();
    constraints.sort_by_key(|constraint| constraint["topologyKey"].as_str());
    let text = |constraint: &&Value| {
        let [key, action, skew] =
            ["topologyKey", "whenUnsatisfiable", "maxSkew"].map(|name| show(&constraint[name]));
        let selector = constraint
            .get("labelSelector")
            .map(|selector| format!(" for selector {}", metadata::selector(selector)));
        format!("{key}:{action} when max skew {skew} is exceeded{}", selector.unwrap_or_default())
    };
    if !constraints.is_empty() {
        document.list(level, "Topology Spread Constraints", constraints.iter().map(text));
    }
}
