//! cAdvisor metrics for a container's processes and for each block device that it uses.

use super::{
    Stats,
    cadvisor::{add, labels},
    exposition::{Metric, number},
};
use crate::Options;

/// Collects the metrics for all running containers.
pub(super) async fn detail_metrics(options: &Options, stats: &Stats) -> [Metric; 5] {
    let gauge = |name: &'static str, help| Metric::new(name, "gauge", help);
    let mut processes = gauge("container_processes", "Number of processes running inside the container.");
    let mut files = gauge("container_file_descriptors", "Number of files that the container has open.");
    let mut sockets = gauge("container_sockets", "Number of sockets that the container has open.");
    let mut files_max = gauge("container_ulimits_soft", "Soft ulimit of the container's root process, -1 if unlimited.");
    let mut disks = Metric::new("container_blkio_device_usage_total", "counter", "Bytes transferred to and from the device");
    for one in &stats.pods {
        for (container, _) in &one.containers {
            let Ok(details) = options.cgroups.container_details(&container.id).await else { continue };
            let labels = labels(Some(&one.pod), Some(container));
            add(&mut processes, &labels, &[], number(details.processes));
            add(&mut files, &labels, &[], number(details.open_files));
            add(&mut sockets, &labels, &[], number(details.sockets));
            let most = details.open_files_max.map_or(-1.0, number);
            add(&mut files_max, &labels, &[("ulimit", "max_open_files")], most);
            for disk in &details.disks {
                let (major, minor) = (disk.number.0.to_string(), disk.number.1.to_string());
                for (operation, bytes) in [("Read", disk.read), ("Write", disk.written)] {
                    let more = [
                        ("device", disk.device.as_str()),
                        ("major", major.as_str()),
                        ("minor", minor.as_str()),
                        ("operation", operation),
                    ];
                    add(&mut disks, &labels, &more, number(bytes));
                }
            }
        }
    }
    [processes, files, sockets, files_max, disks]
}
