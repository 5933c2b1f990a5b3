//! Local clusters as users meet them. Each test has its own machine and its own cluster.

#[path = "local_cluster/autoscaling.rs"]
mod autoscaling;
#[path = "local_cluster/cluster_dns.rs"]
mod cluster_dns;
#[path = "local_cluster/cni.rs"]
mod cni;
#[path = "local_cluster/configuration.rs"]
mod configuration;
#[path = "local_cluster/containerd.rs"]
mod containerd;
#[path = "local_cluster/dashboard.rs"]
mod dashboard;
#[path = "local_cluster/egress.rs"]
mod egress;
#[path = "local_cluster/images.rs"]
mod images;
#[path = "local_cluster/lifecycle.rs"]
mod lifecycle;
#[path = "local_cluster/membership.rs"]
mod membership;
#[path = "local_cluster/node_root.rs"]
mod node_root;
#[path = "local_cluster/processes.rs"]
mod processes;
#[path = "local_cluster/registries.rs"]
mod registries;
#[path = "local_cluster/vertical_autoscaler.rs"]
mod vertical_autoscaler;
#[path = "local_cluster/workloads.rs"]
mod workloads;

use std::process::ExitCode;

use kontiki_chaos_tests::suites::{self, Test};

const SUITES: &[(&str, &[(&str, Test)])] = &[
    ("autoscaling", autoscaling::TESTS),
    ("cluster_dns", cluster_dns::TESTS),
    ("cni", cni::TESTS),
    ("configuration", configuration::TESTS),
    ("containerd", containerd::TESTS),
    ("dashboard", dashboard::TESTS),
    ("egress", egress::TESTS),
    ("images", images::TESTS),
    ("lifecycle", lifecycle::TESTS),
    ("membership", membership::TESTS),
    ("node_root", node_root::TESTS),
    ("processes", processes::TESTS),
    ("registries", registries::TESTS),
    ("vertical_autoscaler", vertical_autoscaler::TESTS),
    ("workloads", workloads::TESTS),
];

fn main() -> ExitCode {
    suites::run(SUITES)
}
