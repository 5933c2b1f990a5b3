//! The default FlowSchemas and PriorityLevelConfigurations of Kubernetes v1.36.

use kontiki_api::resources::{FLOW_SCHEMAS, PRIORITY_LEVEL_CONFIGURATIONS, ResourceKey};
use serde_json::{Value, json};

use super::config::Queuing;

/// A default priority level of type `Limited`.
struct LimitedLevel {
    name: &'static str,
    shares: u32,
    lendable_percent: u32,
    /// With `None`, excess requests are rejected.
    queuing: Option<Queuing>,
}

const fn queuing(queues: usize, hand_size: usize) -> Queuing {
    Queuing { queues, hand_size, queue_length_limit: 50 }
}

const LEVELS: [LimitedLevel; 7] = [
    LimitedLevel { name: "catch-all", shares: 5, lendable_percent: 0, queuing: None },
    LimitedLevel {
        name: "system",
        shares: 30,
        lendable_percent: 33,
        queuing: Some(queuing(64, 6)),
    },
    LimitedLevel {
        name: "node-high",
        shares: 40,
        lendable_percent: 25,
        queuing: Some(queuing(64, 6)),
    },
    LimitedLevel {
        name: "leader-election",
        shares: 10,
        lendable_percent: 0,
        queuing: Some(queuing(16, 4)),
    },
    LimitedLevel {
        name: "workload-high",
        shares: 40,
        lendable_percent: 50,
        queuing: Some(queuing(128, 6)),
    },
    LimitedLevel {
        name: "workload-low",
        shares: 100,
        lendable_percent: 90,
        queuing: Some(queuing(128, 6)),
    },
    LimitedLevel {
        name: "global-default",
        shares: 20,
        lendable_percent: 50,
        queuing: Some(queuing(128, 6)),
    },
];

/// Names of the FlowSchemas and priority levels that always exist.
const MANDATORY: [&str; 2] = ["exempt", "catch-all"];

/// All default priority levels, followed by all default FlowSchemas.
pub fn objects() -> Vec<(ResourceKey, Value)> {
    let levels = std::iter::once(exempt_level()).chain(LEVELS.iter().map(limited_level));
    let levels = levels.map(|level| (PRIORITY_LEVEL_CONFIGURATIONS, level));
    levels.chain(schemas().into_iter().map(|schema| (FLOW_SCHEMAS, schema))).collect()
}

/// The objects that apply even if they are missing from the store.
pub fn mandatory() -> Vec<Value> {
    let is_mandatory =
        |object: &Value| MANDATORY.iter().any(|name| object["metadata"]["name"] == *name);
    objects().into_iter().map(|(_, object)| object).filter(is_mandatory).collect()
}

fn object(key: &ResourceKey, name: &str, spec: Value) -> Value {
    let annotations = json!({ "apf.kubernetes.io/autoupdate-spec": "true" });
    json!({
        "apiVersion": key.api_version(),
        "kind": key.kind,
        "metadata": { "name": name, "annotations": annotations },
        "spec": spec,
    })
}

fn exempt_level() -> Value {
    let spec = json!({
        "type": "Exempt",
        "exempt": { "nominalConcurrencyShares": 0, "lendablePercent": 0 },
    });
    object(&PRIORITY_LEVEL_CONFIGURATIONS, "exempt", spec)
}

fn limited_level(level: &LimitedLevel) -> Value {
    let LimitedLevel { name, shares, lendable_percent, queuing } = level;
    let response = match queuing {
        Some(Queuing { queues, hand_size, queue_length_limit }) => {
            let queuing = json!({
                "queues": queues,
                "handSize": hand_size,
                "queueLengthLimit": queue_length_limit,
            });
            json!({ "type": "Queue", "queuing": queuing })
        }
        None => json!({ "type": "Reject" }),
    };
    let limited = json!({
        "nominalConcurrencyShares": shares,
        "lendablePercent": lendable_percent,
        "limitResponse": response,
    });
    object(&PRIORITY_LEVEL_CONFIGURATIONS, name, json!({ "type": "Limited", "limited": limited }))
}

fn groups(names: &[&str]) -> Vec<Value> {
    names.iter().map(|name| json!({ "kind": "Group", "group": { "name": name } })).collect()
}

fn users(names: &[&str]) -> Vec<Value> {
    names.iter().map(|name| json!({ "kind": "User", "user": { "name": name } })).collect()
}

fn kube_system_service_accounts() -> Value {
    json!({
        "kind": "ServiceAccount",
        "serviceAccount": { "namespace": "kube-system", "name": "*" },
    })
}

fn resource_rule(verbs: &[&str], group: &str, resources: &[&str], cluster_scope: bool) -> Value {
    let mut rule = json!({
        "verbs": verbs,
        "apiGroups": [group],
        "resources": resources,
        "namespaces": ["*"],
    });
    if cluster_scope {
        rule["clusterScope"] = json!(true);
    }
    rule
}

/// A rule that matches every request of the given subjects.
fn match_all_rule(subjects: Vec<Value>) -> Value {
    json!({
        "subjects": subjects,
        "resourceRules": [resource_rule(&["*"], "*", &["*"], true)],
        "nonResourceRules": [{ "verbs": ["*"], "nonResourceURLs": ["*"] }],
    })
}

fn schema(name: &str, level: &str, precedence: u32, distinguisher: &str, rules: &Value) -> Value {
    let mut spec = json!({
        "priorityLevelConfiguration": { "name": level },
        "matchingPrecedence": precedence,
        "rules": [rules],
    });
    if !distinguisher.is_empty() {
        spec["distinguisherMethod"] = json!({ "type": distinguisher });
    }
    object(&FLOW_SCHEMAS, name, spec)
}

fn schemas() -> Vec<Value> {
    const CONTROLLERS: &str = "system:kube-controller-manager";
    const SCHEDULER: &str = "system:kube-scheduler";
    let all_users = || groups(&["system:unauthenticated", "system:authenticated"]);
    let probes = json!({
        "subjects": all_users(),
        "nonResourceRules": [{
            "verbs": ["get"],
            "nonResourceURLs": ["/healthz", "/readyz", "/livez"],
        }],
    });
    let mut leaders = users(&[CONTROLLERS, SCHEDULER]);
    leaders.push(kube_system_service_accounts());
    let leases = |verbs: &[&str]| resource_rule(verbs, "coordination.k8s.io", &["leases"], false);
    let election =
        json!({ "subjects": leaders, "resourceRules": [leases(&["get", "create", "update"])] });
    let nodes = json!({
        "subjects": groups(&["system:nodes"]),
        "resourceRules": [
            resource_rule(&["*"], "", &["nodes", "nodes/status"], true),
            leases(&["*"]),
        ],
    });
    vec![
        schema("exempt", "exempt", 1, "", &match_all_rule(groups(&["system:masters"]))),
        schema("probes", "exempt", 2, "", &probes),
        schema("system-leader-election", "leader-election", 100, "ByUser", &election),
        schema("system-node-high", "node-high", 400, "ByUser", &nodes),
        schema("system-nodes", "system", 500, "ByUser", &match_all_rule(groups(&["system:nodes"]))),
        schema(
            "kube-controller-manager",
            "workload-high",
            800,
            "ByNamespace",
            &match_all_rule(users(&[CONTROLLERS])),
        ),
        schema(
            "kube-scheduler",
            "workload-high",
            800,
            "ByNamespace",
            &match_all_rule(users(&[SCHEDULER])),
        ),
        schema(
            "kube-system-service-accounts",
            "workload-high",
            900,
            "ByNamespace",
            &match_all_rule(vec![kube_system_service_accounts()]),
        ),
        schema(
            "service-accounts",
            "workload-low",
            9000,
            "ByUser",
            &match_all_rule(groups(&["system:serviceaccounts"])),
        ),
        schema("global-default", "global-default", 9900, "ByUser", &match_all_rule(all_users())),
        schema("catch-all", "catch-all", 10000, "ByUser", &match_all_rule(all_users())),
    ]
}
