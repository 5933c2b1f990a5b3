//! `kontiki top`: the CPU and memory usage of nodes and pods, from `metrics.k8s.io`.

use std::{cmp::Reverse, collections::HashMap};

use anyhow::{Result, ensure};
use kontiki_api::{
    quantity::Quantity,
    resources::{NODES, PODS},
};
use kontiki_proto::api::ResourceInfo;
use serde_json::Value;

use crate::{
    completion,
    discovery::ResourceType,
    object::{Object, items, text},
    output,
    session::Session,
    table::Table,
    targets::Target,
};

/// The subcommands of `top`.
#[derive(clap::Subcommand)]
pub enum Command {
    /// Show the CPU and memory usage of nodes
    #[command(aliases = ["nodes", "no"])]
    Node(NodeFlags),
    /// Show the CPU and memory usage of pods
    #[command(aliases = ["pods", "po"])]
    Pod(PodFlags),
}

/// The flags of `top node`.
#[derive(clap::Args)]
pub struct NodeFlags {
    /// Show only this node
    #[arg(conflicts_with = "selector", add = completion::names("nodes"))]
    name: Option<String>,
    #[command(flatten)]
    common: CommonFlags,
    /// Compute the percentages from the nodes' capacity instead of their allocatable resources
    #[arg(long)]
    show_capacity: bool,
}

/// The flags of `top pod`.
#[derive(clap::Args, Default)]
pub struct PodFlags {
    /// Show only this pod
    #[arg(
        conflicts_with_all = ["selector", "field_selector", "all_namespaces"],
        add = completion::names("pods")
    )]
    name: Option<String>,
    #[command(flatten)]
    common: CommonFlags,
    /// Field selector, such as metadata.name!=web
    #[arg(long)]
    field_selector: Option<String>,
    /// Show the pods of all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Show one row per container
    #[arg(long)]
    containers: bool,
    /// Add a row with the total
    #[arg(long)]
    sum: bool,
}

#[derive(clap::Args, Default)]
struct CommonFlags {
    /// Label selector, such as app=web,tier!=cache
    #[arg(short = 'l', long)]
    selector: Option<String>,
    /// Sort by usage, highest first [default: by name]
    #[arg(long)]
    sort_by: Option<SortBy>,
    /// Do not print the column names
    #[arg(long)]
    no_headers: bool,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum SortBy {
    Cpu,
    Memory,
}

#[derive(Clone, Copy, Default)]
struct Usage {
    cpu: Quantity,
    memory: Quantity,
}

impl Usage {
    fn from_resources(amounts: &Value) -> Self {
        let [cpu, memory] =
            ["cpu", "memory"].map(|name| text(&amounts[name]).parse().unwrap_or_default());
        Self { cpu, memory }
    }

    fn total(usages: impl Iterator<Item = Self>) -> Self {
        usages.fold(Self::default(), |sum, usage| Self {
            cpu: sum.cpu + usage.cpu,
            memory: sum.memory + usage.memory,
        })
    }

    fn from_pod_metrics(metrics: &Value) -> Self {
        Self::total(
            items(&metrics["containers"])
                .iter()
                .map(|container| Self::from_resources(&container["usage"])),
        )
    }

    fn sort_key(self, sort_by: Option<SortBy>) -> Option<Reverse<Quantity>> {
        sort_by.map(|sort_by| {
            Reverse(if matches!(sort_by, SortBy::Cpu) { self.cpu } else { self.memory })
        })
    }

    fn cells(self) -> [String; 2] {
        [format!("{}m", self.cpu.milli()), format!("{}Mi", self.memory.value() >> 20)]
    }
}

impl Command {
    /// Prints the table.
    pub async fn run(self, session: &Session) -> Result<()> {
        let values = |objects: Vec<Object>| {
            objects.into_iter().map(|object| object.value).collect::<Vec<_>>()
        };
        match self {
            Self::Node(flags) => {
                let target =
                    flags.common.target(&ResourceType::builtin(&NODES), "", flags.name.clone());
                let nodes = values(session.fetch(&target).await?);
                if nodes.is_empty() {
                    output::print_no_resources("");
                    return Ok(());
                }
                let metrics = values(session.fetch(&metrics_target(&target)).await?);
                ensure!(!metrics.is_empty(), "metrics not available yet");
                flags.table(&nodes, &metrics).print()
            }
            Self::Pod(flags) => {
                let namespace = if flags.all_namespaces { "" } else { &session.namespace };
                let mut target = flags.common.target(
                    &ResourceType::builtin(&PODS),
                    namespace,
                    flags.name.clone(),
                );
                target.field_selector = flags.field_selector.clone().unwrap_or_default();
                let metrics = values(session.fetch(&metrics_target(&target)).await?);
                if metrics.is_empty() {
                    ensure!(session.fetch(&target).await?.is_empty(), "metrics not available yet");
                    output::print_no_resources(namespace);
                    return Ok(());
                }
                flags.table(&metrics).print()
            }
        }
    }
}

impl CommonFlags {
    fn target(&self, resource: &ResourceType, namespace: &str, name: Option<String>) -> Target {
        Target {
            name,
            label_selector: self.selector.clone().unwrap_or_default(),
            ..Target::all(resource, namespace)
        }
    }
}

/// The metrics of the same nodes or pods.
fn metrics_target(target: &Target) -> Target {
    let resource = ResourceInfo {
        group: "metrics.k8s.io".into(),
        version: "v1beta1".into(),
        resource: target.resource.resource.clone(),
        kind: format!("{}Metrics", target.resource.kind),
        namespaced: target.resource.namespaced,
        ..ResourceInfo::default()
    };
    Target { resource: resource.into(), ..target.clone() }
}

fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

impl NodeFlags {
    /// Nodes without metrics come last. As in kubectl, the last column is padded too.
    fn table(&self, nodes: &[Value], metrics: &[Value]) -> Table {
        let usages: HashMap<_, _> = metrics
            .iter()
            .map(|node| (name(node), Usage::from_resources(&node["usage"])))
            .collect();
        let mut rows: Vec<_> = nodes.iter().map(|node| (node, usages.get(name(node)))).collect();
        rows.sort_by_key(|(node, usage)| {
            (usage.is_none(), usage.map(|usage| usage.sort_key(self.common.sort_by)), name(node))
        });
        let mut table = Table::default();
        if !self.common.no_headers {
            table.row(["NAME", "CPU(cores)", "CPU(%)", "MEMORY(bytes)", "MEMORY(%)", ""]);
        }
        for (node, usage) in rows {
            let Some(usage) = usage else {
                table.row([name(node), "<unknown>", "<unknown>", "<unknown>", "<unknown>", ""]);
                continue;
            };
            let total = Usage::from_resources(
                &node["status"][if self.show_capacity { "capacity" } else { "allocatable" }],
            );
            let percent = |used: Quantity, total: Quantity| {
                let percent = (i128::from(used.milli()) * 100).checked_div(total.milli().into());
                percent.map_or_else(|| "<unknown>".into(), |percent| format!("{percent}%"))
            };
            let [cpu, memory] = usage.cells();
            table.row([
                name(node),
                &cpu,
                &percent(usage.cpu, total.cpu),
                &memory,
                &percent(usage.memory, total.memory),
                "",
            ]);
        }
        table
    }
}

impl PodFlags {
    fn table(&self, metrics: &[Value]) -> Table {
        let sort_by = self.common.sort_by;
        let mut pods: Vec<_> = metrics
            .iter()
            .map(|pod| (Usage::from_pod_metrics(pod), text(&pod["metadata"]["namespace"]), pod))
            .collect();
        pods.sort_by_key(|&(usage, namespace, pod)| {
            (usage.sort_key(sort_by), namespace, name(pod))
        });
        let mut table = Table::default();
        let mut row = |namespace: &str, pod: &str, name: &str, [cpu, memory]: [String; 2]| {
            let optional =
                [self.all_namespaces.then_some(namespace), self.containers.then_some(pod)];
            table.row(optional.into_iter().flatten().chain([name, &cpu, &memory, ""]));
        };
        if !self.common.no_headers {
            row("NAMESPACE", "POD", "NAME", ["CPU(cores)".into(), "MEMORY(bytes)".into()]);
        }
        for &(usage, namespace, pod) in &pods {
            if !self.containers {
                row(namespace, "", name(pod), usage.cells());
                continue;
            }
            let mut containers: Vec<_> = items(&pod["containers"])
                .iter()
                .map(|container| {
                    (Usage::from_resources(&container["usage"]), text(&container["name"]))
                })
                .collect();
            containers.sort_by_key(|&(usage, container)| (usage.sort_key(sort_by), container));
            for (usage, container) in containers {
                row(namespace, name(pod), container, usage.cells());
            }
        }
        if self.sum {
            row("", "", "", ["________".into(), "________".into()]);
            row("", "", "", Usage::total(pods.iter().map(|&(usage, ..)| usage)).cells());
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn normalized_rows(mut table: Table) -> Vec<String> {
        table
            .render()
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect()
    }

    #[test]
    fn a_node_without_metrics_is_listed_last() {
        let node = |name: &str| {
            json!({
                "metadata": { "name": name },
                "status": { "allocatable": { "cpu": "2", "memory": "1Gi" } },
            })
        };
        let metrics = json!({
            "metadata": { "name": "b" },
            "usage": { "cpu": "499000001n", "memory": "262200Ki" },
        });
        let flags = NodeFlags { name: None, common: CommonFlags::default(), show_capacity: false };
        let rows = normalized_rows(flags.table(&[node("a"), node("b")], &[metrics]));
        assert_eq!(
            rows[1..],
            ["b 500m 25% 256Mi 25%", "a <unknown> <unknown> <unknown> <unknown>"]
        );
    }

    #[test]
    fn pods_are_summed_and_sorted() {
        let container =
            |cpu: &str| json!({ "name": "c", "usage": { "cpu": cpu, "memory": "1Mi" } });
        let pod = |name: &str, containers: Value| {
            json!({
                "metadata": { "name": name },
                "containers": containers,
            })
        };
        let pods = [
            pod("a", json!([container("3m")])),
            pod("b", json!([container("2m"), container("2m")])),
        ];
        let flags = PodFlags {
            sum: true,
            common: CommonFlags { sort_by: Some(SortBy::Cpu), ..CommonFlags::default() },
            ..PodFlags::default()
        };
        assert_eq!(
            normalized_rows(flags.table(&pods))[1..],
            ["b 4m 2Mi", "a 3m 1Mi", "________ ________", "7m 3Mi"]
        );
    }
}
