//! cAdvisor's metrics for each block device, file system and network interface.

use std::fs;

use super::{
    Stats,
    cadvisor::{Cgroup, Labels, add, labels},
    exposition::{Metric, to_f64},
};
use crate::{
    cgroups::CgroupDriver,
    disk,
    network::{pod::INTERFACE, traffic},
    pods::config,
    runtime::{NetworkStats, Traffic},
};

/// The `image` label of a pod's network series. cAdvisor reports them for the pause container, and
/// queries select `image!=""`.
const SANDBOX_IMAGE: &str = "pause";

/// A cgroup has series only for the devices on which the kernel has counted its I/O.
pub(super) fn disks(cgroups: &[Cgroup]) -> Vec<Metric> {
    let mut device_usage = Metric::new(
        "container_blkio_device_usage_total",
        "counter",
        "Bytes transferred to and from the device",
    );
    let mut metrics = Vec::new();
    for (name, operation) in [("reads", "Read"), ("writes", "Write")] {
        let mut bytes = Metric::new(
            format!("container_fs_{name}_bytes_total"),
            "counter",
            "Cumulative count of bytes",
        );
        let mut count = Metric::new(
            format!("container_fs_{name}_total"),
            "counter",
            "Cumulative count of completed operations",
        );
        for Cgroup { labels, details, .. } in cgroups {
            for disk in &details.disks {
                let transfer = if operation == "Read" { disk.read } else { disk.written };
                let device = ("device", disk.device.as_str());
                let (major, minor) = disk.device_number;
                let major = major.to_string();
                let minor = minor.to_string();
                add(&mut bytes, labels, &[device], to_f64(transfer.bytes));
                add(&mut count, labels, &[device], to_f64(transfer.operations));
                let extra_labels = [
                    device,
                    ("major", major.as_str()),
                    ("minor", minor.as_str()),
                    ("operation", operation),
                ];
                add(&mut device_usage, labels, &extra_labels, to_f64(transfer.bytes));
            }
        }
        metrics.extend([bytes, count]);
    }
    metrics.push(device_usage);
    metrics
}

/// The file system of images and writable layers, for the node and for each container.
pub(super) fn file_systems(stats: &Stats, cgroups: &[Cgroup]) -> [Metric; 4] {
    let file_system = stats.node.file_system;
    let device = disk::device_name(stats.node.device);
    let device = [("device", device.as_str())];
    let mut usage = Metric::new(
        "container_fs_usage_bytes",
        "gauge",
        "Number of bytes in use on this file system.",
    );
    let mut limit =
        Metric::new("container_fs_limit_bytes", "gauge", "Capacity of this file system in bytes.");
    let mut inodes = Metric::new("container_fs_inodes_total", "gauge", "Number of inodes");
    let mut free = Metric::new("container_fs_inodes_free", "gauge", "Number of available inodes");
    for cgroup in cgroups {
        let Some(used) = cgroup.fs_usage_bytes else { continue };
        add(&mut usage, &cgroup.labels, &device, to_f64(used));
        add(&mut limit, &cgroup.labels, &device, to_f64(file_system.capacity_bytes));
        add(&mut inodes, &cgroup.labels, &device, to_f64(file_system.inodes));
        add(&mut free, &cgroup.labels, &device, to_f64(file_system.inodes_free));
    }
    [usage, limit, inodes, free]
}

/// The interfaces of the node, and of the pods that have their own network namespace.
pub(super) fn interfaces(stats: &Stats, driver: CgroupDriver) -> Vec<Metric> {
    type Extractor = fn(&Traffic) -> u64;
    let counters = fs::read_to_string("/proc/net/dev").unwrap_or_default();
    let mut interfaces: Vec<(Labels, &str, NetworkStats)> = traffic::parse_node_counters(&counters)
        .into_iter()
        .map(|(name, network)| (labels("", None, [""; 3]), name, network))
        .collect();
    for pod_stats in &stats.pods {
        let labels = labels(
            &driver.path(&config::cgroup(&pod_stats.pod)),
            Some(&pod_stats.pod),
            ["", SANDBOX_IMAGE, &pod_stats.sandbox_id],
        );
        interfaces.extend(pod_stats.sandbox.network.map(|network| (labels, INTERFACE, network)));
    }
    let extractors: [(&str, Extractor); 4] = [
        ("bytes", |traffic| traffic.bytes),
        ("packets", |traffic| traffic.packets),
        ("errors", |traffic| traffic.errors),
        ("packets_dropped", |traffic| traffic.dropped),
    ];
    let mut metrics = Vec::new();
    for (name, extract) in extractors {
        for direction in ["receive", "transmit"] {
            let mut metric = Metric::new(
                format!("container_network_{direction}_{name}_total"),
                "counter",
                "Cumulative count",
            );
            for (labels, interface, network) in &interfaces {
                let traffic =
                    if direction == "receive" { &network.received } else { &network.sent };
                add(&mut metric, labels, &[("interface", *interface)], to_f64(extract(traffic)));
            }
            metrics.push(metric);
        }
    }
    metrics
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        runtime::{CgroupDetails, DiskIo, IoCounters},
        server::stats::exposition::write,
    };

    #[test]
    fn disk_counters_have_one_series_for_each_device() {
        let disk = |device: &str, bytes| DiskIo {
            device: device.to_owned(),
            written: IoCounters { bytes, operations: 2 },
            ..DiskIo::default()
        };
        let details = CgroupDetails {
            disks: vec![disk("/dev/sda", 7), disk("/dev/sdb", 9)],
            ..CgroupDetails::default()
        };
        let text = write(
            &disks(&[Cgroup {
                labels: vec![("id", "/".to_owned())],
                details,
                fs_usage_bytes: None,
            }]),
            None,
        );
        for line in [
            r#"container_fs_writes_bytes_total{device="/dev/sda",id="/"} 7"#,
            r#"container_fs_writes_bytes_total{device="/dev/sdb",id="/"} 9"#,
            r#"container_fs_writes_total{device="/dev/sda",id="/"} 2"#,
            r#"container_fs_reads_total{device="/dev/sda",id="/"} 0"#,
        ] {
            assert!(text.contains(line), "{line} is missing from {text}");
        }
    }
}
