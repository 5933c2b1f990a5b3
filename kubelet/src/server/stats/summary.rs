//! The Summary API, `/stats/summary`. Values that are not measured are omitted.

use std::fs;

use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{
    ClaimStats, PodStats, Rates, Stats, ephemeral_storage, ephemeral_storage::VolumeUsage, gather,
};
use crate::{
    Options,
    disk::DiskUsage,
    eviction,
    network::traffic,
    pods::{Pods, model},
    runtime::{
        Container, ContainerStats, FileSystem, Network, Pressure, Stall, SystemCgroupStats, Usage,
    },
};

/// The response to `kubectl get --raw /api/v1/nodes/NAME/proxy/stats/summary`.
pub async fn summary(options: &Options, pods: &Pods, rates: &Mutex<Rates>) -> Value {
    let mut stats = gather(options, pods).await;
    ephemeral_storage::measure(options, &mut stats.pods).await;
    let now = stats.at;
    rates.lock().update(now, usages(&mut stats));
    let mut summary = render(&stats);
    add_host_stats(&mut summary["node"], &time(now));
    summary
}

/// Adds the node stats that do not come from cgroups: boot time, network interfaces and processes.
fn add_host_stats(node: &mut Value, at: &str) {
    let read = |file: &str| fs::read_to_string(file).unwrap_or_default();
    let began = read("/proc/stat")
        .lines()
        .find_map(|line| line.strip_prefix("btime ")?.trim().parse().ok());
    node["startTime"] = json!(began.and_then(|began| Timestamp::from_second(began).ok()).map(time));
    node["network"] = network(at, &traffic::of_node(&read("/proc/net/dev")));
    if let Some(processes) = eviction::processes() {
        let running = processes.capacity.saturating_sub(processes.available);
        node["rlimit"] = json!({ "time": at, "maxpid": processes.capacity, "curproc": running });
    }
}

/// Interface stats. The top-level fields describe `eth0`, if it exists.
fn network(at: &str, interfaces: &[(&str, Network)]) -> Value {
    let one = |(name, network): &(&str, Network)| {
        json!({
            "name": name,
            "rxBytes": network.received.bytes, "rxErrors": network.received.errors,
            "txBytes": network.sent.bytes, "txErrors": network.sent.errors,
        })
    };
    let mut summary = interfaces
        .iter()
        .find(|(name, _)| *name == "eth0")
        .map_or_else(|| json!({ "name": "" }), one);
    summary["time"] = json!(at);
    summary["interfaces"] = interfaces.iter().map(one).collect();
    summary
}

/// Returns the `Usage` of every cgroup that needs a CPU rate, each with a stable, unique key.
fn usages(all_stats: &mut Stats) -> impl Iterator<Item = (String, &mut Usage)> {
    let pods = all_stats.pods.iter_mut().flat_map(|one| {
        let pod = (model::uid(&one.pod).to_owned(), &mut one.sandbox.usage);
        let containers = one
            .containers
            .iter_mut()
            .map(|(container, stats)| (container.id.clone(), &mut stats.usage));
        std::iter::once(pod).chain(containers)
    });
    let node = [
        ("node".to_owned(), &mut all_stats.node.node),
        ("pods".to_owned(), &mut all_stats.node.pods),
    ];
    let system =
        all_stats.node.system.as_mut().map(|system| ("system".to_owned(), &mut system.usage));
    node.into_iter().chain(system).chain(pods)
}

fn time(at: Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

fn time_of(nanoseconds: i64) -> String {
    Timestamp::from_nanosecond(i128::from(nanoseconds)).map(time).unwrap_or_default()
}

fn cpu(at: &str, usage: &Usage) -> Value {
    let mut cpu = json!({ "time": at, "usageCoreNanoSeconds": usage.cpu_nanoseconds });
    if let Some(rate) = usage.cpu_rate {
        cpu["usageNanoCores"] = json!(rate);
    }
    add_pressure(&mut cpu, usage.pressures.cpu);
    cpu
}

/// Adds PSI if the kernel reports it. Totals are in microseconds, as in Kubernetes' kubelet.
fn add_pressure(stats: &mut Value, pressure: Option<Pressure>) {
    let stall = |stall: Stall| {
        let [avg10, avg60, avg300] = stall.averages.map(|average| f64::from(average) / 100.0);
        json!({ "total": stall.microseconds, "avg10": avg10, "avg60": avg60, "avg300": avg300 })
    };
    if let Some(pressure) = pressure {
        stats["psi"] = json!({ "full": stall(pressure.full), "some": stall(pressure.some) });
    }
}

/// Adds swap usage and I/O pressure.
fn with_disks(mut summary: Value, at: &str, usage: &Usage) -> Value {
    summary["swap"] = json!({ "time": at, "swapUsageBytes": usage.memory_swap });
    if usage.pressures.io.is_some() {
        summary["io"] = json!({ "time": at });
        add_pressure(&mut summary["io"], usage.pressures.io);
    }
    summary
}

/// `available` defaults to the cgroup's limit minus its working set.
fn memory(at: &str, usage: &Usage, available: Option<u64>) -> Value {
    let left = usage.memory_limit.map(|limit| limit.saturating_sub(usage.memory_working_set));
    let mut memory = json!({
        "time": at,
        "usageBytes": usage.memory_usage,
        "workingSetBytes": usage.memory_working_set,
        "rssBytes": usage.memory_rss,
        "pageFaults": usage.page_faults,
        "majorPageFaults": usage.major_page_faults,
    });
    if let Some(available) = available.or(left) {
        memory["availableBytes"] = json!(available);
    }
    add_pressure(&mut memory, usage.pressures.memory);
    memory
}

fn file_system(at: &str, room: &FileSystem, used_bytes: u64, inodes_used: u64) -> Value {
    json!({
        "time": at,
        "availableBytes": room.available_bytes,
        "capacityBytes": room.capacity_bytes,
        "usedBytes": used_bytes,
        "inodesFree": room.inodes_free,
        "inodes": room.inodes,
        "inodesUsed": inodes_used,
    })
}

fn container(
    at: &str,
    room: &FileSystem,
    (container, stats): &(Container, ContainerStats),
    log: DiskUsage,
) -> Value {
    let summary = json!({
        "name": container.name,
        "startTime": time_of(container.started_at),
        "cpu": cpu(at, &stats.usage),
        "memory": memory(at, &stats.usage, None),
        "rootfs": file_system(at, room, stats.written_bytes, stats.written_inodes),
        "logs": file_system(at, room, log.bytes, log.inodes),
    });
    with_disks(summary, at, &stats.usage)
}

fn pod(at: &str, room: &FileSystem, all_stats: &PodStats) -> Value {
    let usage = &all_stats.sandbox.usage;
    let kept = &all_stats.ephemeral_usage;
    let written = all_stats
        .containers
        .iter()
        .map(|(_, stats)| DiskUsage { bytes: stats.written_bytes, inodes: stats.written_inodes });
    let volumes = kept.volumes.iter().filter(|volume| volume.is_on_disk).map(|volume| volume.size);
    let parts = written.chain(kept.logs.iter().copied()).chain(volumes);
    let mut written = DiskUsage::default();
    parts.for_each(|part| written += part);
    let logs = kept.logs.iter().copied().chain(std::iter::repeat(DiskUsage::default()));
    let mut summary = json!({
        "podRef": {
            "name": model::name(&all_stats.pod),
            "namespace": model::namespace(&all_stats.pod),
            "uid": model::uid(&all_stats.pod),
        },
        "startTime": time_of(all_stats.started_at),
        "containers": all_stats.containers.iter()
            .zip(logs)
            .map(|(one, log)| container(at, room, one, log))
            .collect::<Vec<_>>(),
        "cpu": cpu(at, usage),
        "memory": memory(at, usage, None),
        "ephemeral-storage": file_system(at, room, written.bytes, written.inodes),
        "process_stats": { "process_count": usage.processes },
    });
    let own = |volume: &VolumeUsage| {
        let mut summary =
            file_system(at, &volume.file_system, volume.size.bytes, volume.size.inodes);
        summary["name"] = json!(volume.name);
        summary
    };
    let claimed = |claim: &ClaimStats| {
        let room = &claim.file_system;
        let used = room.capacity_bytes.saturating_sub(room.available_bytes);
        let mut volume = file_system(at, room, used, room.inodes.saturating_sub(room.inodes_free));
        volume["name"] = json!(claim.volume);
        volume["pvcRef"] =
            json!({ "name": claim.claim, "namespace": model::namespace(&all_stats.pod) });
        volume
    };
    let volumes: Vec<_> =
        kept.volumes.iter().map(own).chain(all_stats.claims.iter().map(claimed)).collect();
    if !volumes.is_empty() {
        summary["volume"] = json!(volumes);
    }
    if let Some(carried) = all_stats.sandbox.network {
        summary["network"] = network(at, &[("eth0", carried)]);
    }
    with_disks(summary, at, usage)
}

fn render(stats: &Stats) -> Value {
    let at = time(stats.at);
    let room = &stats.node.file_system;
    let used = room.capacity_bytes.saturating_sub(room.available_bytes);
    let inodes_used = room.inodes.saturating_sub(room.inodes_free);
    let available = stats.memory_bytes.saturating_sub(stats.node.node.memory_working_set);
    // The kubelet and the runtime are one process, so both report its usage, as Kubernetes does for
    // a shared cgroup.
    let system = stats
        .node
        .system
        .iter()
        .flat_map(|system| ["kubelet", "runtime"].map(|name| (name, system)));
    let pods_of_node =
        SystemCgroupStats { usage: stats.node.pods, created_at: stats.node.pods_since };
    let groups = system.chain([("pods", &pods_of_node)]).map(
        |(name, SystemCgroupStats { usage, created_at })| {
            let group = json!({
                "name": name,
                "startTime": time_of(*created_at),
                "cpu": cpu(&at, usage),
                "memory": memory(&at, usage, None),
            });
            with_disks(group, &at, usage)
        },
    );
    let images = file_system(&at, room, stats.node.image_bytes, inodes_used);
    let node = json!({
        "nodeName": stats.node_name,
        "systemContainers": groups.collect::<Vec<_>>(),
        "cpu": cpu(&at, &stats.node.node),
        "memory": memory(&at, &stats.node.node, Some(available)),
        "fs": file_system(&at, room, used, inodes_used),
        "runtime": { "imageFs": images, "containerFs": images },
    });
    json!({
        "node": with_disks(node, &at, &stats.node.node),
        "pods": stats.pods.iter().map(|one| pod(&at, room, one)).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use k8s_openapi::api::core::v1::Pod;

    use super::*;
    use crate::{
        runtime::{NodeStats, Pressures, SandboxStats},
        server::stats::EphemeralUsage,
    };

    #[test]
    fn summary_reports_node_and_pod_stats() {
        let waited = Stall { microseconds: 9, averages: [125, 0, 0] };
        let pressures = Pressures {
            io: Some(Pressure { some: waited, ..Pressure::default() }),
            ..Pressures::default()
        };
        let usage = Usage {
            cpu_nanoseconds: 5,
            cpu_rate: Some(3),
            memory_working_set: 7,
            pressures,
            ..Usage::default()
        };
        let volume = |name: &str, bytes, takes_room| VolumeUsage {
            name: name.to_owned(),
            size: DiskUsage { bytes, inodes: 1 },
            file_system: FileSystem::default(),
            is_on_disk: takes_room,
        };
        let mut pod = Pod::default();
        pod.metadata.name = Some("web".into());
        let stats = Stats {
            node: NodeStats {
                node: Usage { memory_working_set: 30, ..Usage::default() },
                system: Some(SystemCgroupStats {
                    usage: Usage { memory_rss: 6, ..Usage::default() },
                    created_at: 0,
                }),
                ..NodeStats::default()
            },
            pods: vec![PodStats {
                pod: Arc::new(pod),
                sandbox_id: String::new(),
                sandbox: SandboxStats { usage, ..SandboxStats::default() },
                containers: Vec::new(),
                started_at: 0,
                claims: vec![ClaimStats {
                    volume: "data".into(),
                    claim: "c".into(),
                    file_system: FileSystem::default(),
                    is_abnormal: None,
                }],
                ephemeral_usage: EphemeralUsage {
                    logs: Vec::new(),
                    volumes: vec![volume("own", 20, true), volume("fast", 5, false)],
                },
            }],
            memory_bytes: 100,
            node_name: "a".into(),
            at: Timestamp::UNIX_EPOCH,
        };
        let mut shown = render(&stats);
        add_host_stats(&mut shown["node"], "now");
        let groups = shown["node"]["systemContainers"].as_array().into_iter().flatten();
        let groups: Vec<_> = groups
            .map(|group| (group["name"].as_str(), group["memory"]["rssBytes"].as_u64()))
            .collect();
        assert_eq!(
            groups,
            [(Some("kubelet"), Some(6)), (Some("runtime"), Some(6)), (Some("pods"), Some(0))]
        );
        assert_eq!(shown["pods"][0]["podRef"]["name"], "web");
        assert_eq!(
            shown["pods"][0]["cpu"],
            json!({"time": "1970-01-01T00:00:00Z", "usageCoreNanoSeconds": 5, "usageNanoCores": 3})
        );
        assert_eq!(shown["pods"][0]["memory"]["workingSetBytes"], 7);
        let some = json!({"total": 9, "avg10": 1.25, "avg60": 0.0, "avg300": 0.0});
        assert_eq!(shown["pods"][0]["io"]["psi"]["some"], some);
        assert!(shown["node"].get("io").is_none(), "io is omitted when the kernel reports no PSI");
        assert_eq!(shown["node"]["memory"]["availableBytes"], 70);
        assert!(shown["pods"][0].get("network").is_none());
        assert_eq!(shown["pods"][0]["volume"][2]["pvcRef"]["name"], "c");
        assert_eq!(
            (&shown["pods"][0]["volume"][0]["name"], &shown["pods"][0]["volume"][1]["usedBytes"]),
            (&json!("own"), &json!(5))
        );
        assert_eq!(
            shown["pods"][0]["ephemeral-storage"]["usedBytes"], 20,
            "memory-backed volumes do not count as ephemeral storage"
        );
        assert!(
            shown["node"]["rlimit"]["curproc"].as_u64() > Some(0)
                && shown["node"]["startTime"].is_string()
        );
    }
}
