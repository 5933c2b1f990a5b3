//! Compares the indexed search with a count over every pod of every node.
#![allow(clippy::unwrap_used)]

use proptest::prelude::*;
use serde_json::{Value, json};

use super::{
    tests::{cluster, node, pod},
    *,
};
use crate::model::{HOSTNAME, ZONE};

fn spread(selector: &Value, key: &str, when: &str) -> Value {
    json!({
        "topologySpreadConstraints": [{
            "maxSkew": 1,
            "topologyKey": key,
            "whenUnsatisfiable": when,
            "labelSelector": selector,
        }],
    })
}

/// Builds one of many pods with labels and a constraint. Each byte makes one choice.
fn any_pod(choices: [u8; 12]) -> Arc<Pod> {
    let mut choices = choices.into_iter().map(usize::from);
    let mut pick = |options: &[&'static str]| options[choices.next().unwrap() % options.len()];
    let selector = match pick(&["labels", "In", "NotIn", "Exists", "DoesNotExist", "empty"]) {
        "labels" => json!({"matchLabels": {"app": pick(&["a", "b"]), "tier": "t"}}),
        "empty" => json!({}),
        operator => {
            json!({
                "matchExpressions": [{"key": "app", "operator": operator, "values": ["a", "c"]}],
            })
        }
    };
    let key = pick(&[HOSTNAME, ZONE]);
    let side = pick(&["podAffinity", "podAntiAffinity"]);
    let mut term = json!({"labelSelector": selector, "topologyKey": key});
    match pick(&["own", "other", "both", "all"]) {
        "other" => term["namespaces"] = json!(["m"]),
        "both" => term["namespaces"] = json!(["m", "n"]),
        "all" => term["namespaceSelector"] = json!({}),
        _ => {}
    }
    let weighted = json!({"weight": 5, "podAffinityTerm": term});
    let spec = match pick(&["plain", "required", "preferred", "ScheduleAnyway", "DoNotSchedule"]) {
        "plain" => json!({}),
        "required" => {
            json!({"affinity": {side: {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}})
        }
        "preferred" => {
            json!({
                "affinity": {side: {"preferredDuringSchedulingIgnoredDuringExecution": [weighted]}},
            })
        }
        when => spread(&selector, key, when),
    };
    let mut metadata = json!({
        "uid": pick(&["0", "1", "2", "3", "4", "5", "6", "7"]),
        "namespace": pick(&["m", "n"]),
    });
    metadata["labels"] = json!({
        (pick(&["app", "app", "other"])): pick(&["a", "b", "c"]),
        "tier": pick(&["t", "u"]),
    });
    if pick(&["running", "running", "terminating"]) == "terminating" {
        metadata["deletionTimestamp"] = json!("2024-01-01T00:00:00Z");
    }
    Arc::new(serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn indexed_counts_equal_plain_counts(steps in proptest::collection::vec((0_u8..8, 0_u8..6, any::<[u8; 12]>()), 1..50)) {
        let zoned = |index: u8, zone: u8| node(&format!("n{index}"), json!({}), json!({
            "labels": {ZONE: format!("z{}", zone % 3)},
        }));
        let mut cluster = cluster((0..5).map(|index| zoned(index, index)));
        let mut result_cache = ResultCache::default();
        let first = any_pod(steps[0].2);
        for (change, index, choices) in steps {
            let next = any_pod(choices);
            for pod in [&first, &next] {
                let found = search(pod, cluster.order().iter().copied(), &cluster, result_cache.entry(pod, &cluster)).unwrap();
                let context = &found.cached.context;
                let plain: Vec<_> = cluster.nodes().map(|(_, info)| (info, NodeResult::new(context, info, &cluster))).collect();
                for (slot, (_, node_result)) in cluster.order().iter().zip(&plain) {
                    prop_assert_eq!(found.cached.node_result(*slot), node_result);
                }
                prop_assert_eq!(
                    &found.cluster_counts,
                    &ClusterCounts::new(
                        context,
                        plain.iter().map(|(info, node_result)| (*info, node_result)),
                    ),
                );
            }
            match change {
                0 => cluster.remove_node(&format!("n{index}")),
                1 => cluster.set_node(zoned(index, choices[0])),
                2 => drop(cluster.remove_pod(&next.metadata.uid)),
                _ => cluster.place(next, &format!("n{index}")),
            }
            cluster.reorder();
        }
    }
}

#[test]
fn only_the_nodes_of_a_selectors_rarest_label_are_counted() {
    let mut cluster =
        cluster((0..200).map(|index| node(&format!("n{index}"), json!({}), json!({}))));
    for index in 0..200 {
        let labels = json!({"labels": {"all": "x", "set": format!("s{}", index / 2)}});
        cluster.place(pod(&format!("p{index}"), json!({}), labels), &format!("n{index}"));
    }
    let next = pod(
        "p",
        json!({}),
        spread(&json!({"matchLabels": {"all": "x", "set": "s3"}}), ZONE, "ScheduleAnyway"),
    );
    cluster.remove_pod("p6");
    assert_eq!(PodContext::new(next, &cluster).related_nodes(&cluster), [7]);
}
