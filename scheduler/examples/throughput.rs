//! Scheduling benchmark: places a given number of pods of a few shapes on a given number of nodes,
//! timing only the decisions.
//!
//! `cargo run --release -p kontiki-scheduler --example throughput -- 1000 10000` prints decisions
//! per second.

use std::{sync::Arc, time::Instant};

use kontiki_scheduler::{
    cluster::Cluster,
    cycle::{Decision, Scheduler},
    model::{Node, Pod},
};
use serde_json::json;

fn node(index: usize) -> Result<Node, serde_json::Error> {
    let name = format!("node-{index}");
    serde_json::from_value(json!({
        "metadata": {
            "name": name,
            "labels": {
                "kubernetes.io/hostname": name,
                "topology.kubernetes.io/zone": format!("zone-{}", index % 3),
            },
        },
        "status": {"allocatable": {"cpu": "16", "memory": "64Gi", "pods": "110"}},
    }))
}

fn pod(index: usize, scenario: &str) -> Result<Pod, serde_json::Error> {
    let set = index % 4;
    let mut pod = json!({
        "metadata": {
            "name": format!("pod-{index}"),
            "namespace": "default",
            "uid": index.to_string(),
            "labels": {"app": format!("app-{set}")},
        },
        "spec": {
            "containers": [{
                "name": "c",
                "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}},
            }],
        },
    });
    let selector = json!({"matchLabels": {"app": format!("app-{set}")}});
    match scenario {
        "spread" => {
            pod["spec"]["topologySpreadConstraints"] = json!([{
                "maxSkew": 1,
                "topologyKey": "topology.kubernetes.io/zone",
                "whenUnsatisfiable": "DoNotSchedule",
                "labelSelector": selector,
            }]);
        }
        "affinity" => {
            let term =
                json!({"labelSelector": selector, "topologyKey": "topology.kubernetes.io/zone"});
            pod["spec"]["affinity"] =
                json!({"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
        }
        _ => {}
    }
    serde_json::from_value(pod)
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<usize> =
        std::env::args().skip(1).map(|text| text.parse()).collect::<Result<_, _>>()?;
    let nodes = arguments.first().copied().unwrap_or(1000);
    let pods = arguments.get(1).copied().unwrap_or(10_000);
    for scenario in ["plain", "spread", "affinity"] {
        let mut cluster = Cluster::default();
        for index in 0..nodes {
            cluster.set_node(Arc::new(node(index)?));
        }
        cluster.reorder();
        let pending = (0..pods)
            .map(|index| pod(index, scenario).map(Arc::new))
            .collect::<Result<Vec<_>, _>>()?;
        let mut scheduler = Scheduler::default();
        let started_at = Instant::now();
        let mut placed = 0;
        for pod in pending {
            if let Decision::Node { name, .. } = scheduler.decide(&pod, &cluster, &mut |_, _| {}) {
                cluster.place(pod, &name);
                placed += 1;
            }
        }
        let seconds = started_at.elapsed().as_secs_f64();
        println!(
            "{scenario}: {placed} of {pods} pods on {nodes} nodes, {:.0} decisions/s",
            pods as f64 / seconds
        );
    }
    Ok(())
}
