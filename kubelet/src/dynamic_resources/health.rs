//! Health of claimed devices, as reported by their DRA drivers.
//!
//! Drivers stream health updates while the kubelet is connected. A device's health is unknown once
//! its driver has not reported it for some time.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/#device-health-monitoring>

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use kontiki_proto::dra::health::{
    DeviceHealth, HealthStatus, NodeWatchResourcesRequest,
    dra_resource_health_client::DraResourceHealthClient,
};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};
use tonic::{Code, Status};

use super::{Claims, Driver};

/// How long a health report is valid, unless it specifies its own timeout.
const DEFAULT_REPORT_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before reopening a health stream.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Messages are truncated to this many bytes.
const MESSAGE_BYTES_MAX: usize = 1024;

/// A driver's health report for one device.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Report {
    state: &'static str,
    message: String,
    timeout: Duration,
}

/// The latest report and its arrival time, by pool and device name.
type Reports = BTreeMap<(String, String), (Report, Instant)>;

/// A device's current health.
pub struct DeviceStatus {
    /// `Healthy`, `Unhealthy` or `Unknown`.
    pub health: &'static str,
    pub message: Option<String>,
}

/// Health reports by driver socket.
#[derive(Default)]
pub struct Health {
    reports: Mutex<BTreeMap<PathBuf, Reports>>,
    /// Notified when a device's health changes.
    changed: Notify,
}

impl Health {
    /// Waits until a device's health changes.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// A device's health and message, from the latest report by any of `endpoints`. `Unknown` if it
    /// is missing or expired.
    pub fn device_status(
        &self,
        endpoints: &[PathBuf],
        pool: &str,
        name: &str,
        now: Instant,
    ) -> DeviceStatus {
        let entry = self.reports.lock();
        let device = (pool.to_owned(), name.to_owned());
        let updates = endpoints.iter().filter_map(|endpoint| entry.get(endpoint)?.get(&device));
        let newest = updates
            .max_by_key(|(_, at)| *at)
            .filter(|(report, at)| now.saturating_duration_since(*at) <= report.timeout);
        newest.map_or(DeviceStatus { health: "Unknown", message: None }, |(report, _)| {
            DeviceStatus {
                health: report.state,
                message: Some(report.message.clone()).filter(|message| !message.is_empty()),
            }
        })
    }

    /// Discards a driver's reports.
    pub fn remove_reports(&self, endpoint: &Path) {
        if self.reports.lock().remove(endpoint).is_some() {
            self.changed.notify_one();
        }
    }

    fn store_reports(&self, endpoint: &Path, devices: Vec<DeviceHealth>, now: Instant) {
        let mut all_reports = self.reports.lock();
        let entry = all_reports.entry(endpoint.to_owned()).or_default();
        let mut is_changed = false;
        for device in devices {
            let report = parse_report(&device);
            let device = device.device.unwrap_or_default();
            let previous =
                entry.insert((device.pool_name, device.device_name), (report.clone(), now));
            is_changed |= previous.is_none_or(|(previous, _)| previous != report);
        }
        if is_changed {
            self.changed.notify_one();
        }
    }

    async fn receive_reports(&self, driver: &Driver) -> Result<(), Status> {
        let mut client = DraResourceHealthClient::new(driver.channel.clone());
        let mut updates =
            client.node_watch_resources(NodeWatchResourcesRequest {}).await?.into_inner();
        while let Some(response) = updates.message().await? {
            self.store_reports(&driver.endpoint, response.devices, Instant::now());
        }
        Ok(())
    }
}

fn parse_report(device_health: &DeviceHealth) -> Report {
    let state = match device_health.health() {
        HealthStatus::Healthy => "Healthy",
        HealthStatus::Unhealthy => "Unhealthy",
        HealthStatus::Unknown => "Unknown",
    };
    let mut message = device_health.message.clone();
    if message.len() > MESSAGE_BYTES_MAX {
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX - 3));
        message.push_str("...");
    }
    let seconds = u64::try_from(device_health.health_check_timeout_seconds)
        .ok()
        .filter(|seconds| *seconds > 0);
    Report { state, message, timeout: seconds.map_or(DEFAULT_REPORT_TIMEOUT, Duration::from_secs) }
}

impl Claims {
    /// Waits until a claimed device's health changes.
    pub async fn changed(&self) {
        self.health.changed().await;
    }

    /// Receives a driver's health reports, reconnecting indefinitely. Returns if the driver does
    /// not implement the health service.
    pub(super) async fn watch_health(self: Arc<Self>, driver: Driver) {
        loop {
            let received = self.health.receive_reports(&driver).await;
            self.health.remove_reports(&driver.endpoint);
            if received.is_err_and(|status| status.code() == Code::Unimplemented) {
                return;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_proto::dra::health::DeviceIdentifier;

    use super::*;

    #[test]
    fn health_report_expires_after_its_timeout() {
        let health = Health::default();
        let driver = PathBuf::from("/d");
        let start = Instant::now();
        let device_health = |name: &str, state: HealthStatus, seconds: i64| DeviceHealth {
            device: Some(DeviceIdentifier {
                pool_name: "p".to_owned(),
                device_name: name.to_owned(),
            }),
            health: state.into(),
            health_check_timeout_seconds: seconds,
            message: "hot".to_owned(),
            ..DeviceHealth::default()
        };
        health.store_reports(
            &driver,
            vec![
                device_health("a", HealthStatus::Unhealthy, 0),
                device_health("b", HealthStatus::Healthy, 60),
            ],
            start,
        );
        let state = |name: &str, second: u64| {
            let status = health.device_status(
                std::slice::from_ref(&driver),
                "p",
                name,
                start + Duration::from_secs(second),
            );
            (status.health, status.message)
        };
        assert_eq!(state("a", 30), ("Unhealthy", Some("hot".to_owned())));
        assert_eq!((state("a", 31), state("b", 31).0), (("Unknown", None), "Healthy"));
        assert_eq!(state("c", 0), ("Unknown", None), "its health was never reported");
        health.remove_reports(&driver);
        assert_eq!(state("b", 31), ("Unknown", None));
    }

    #[test]
    fn long_message_is_truncated_at_a_character_boundary() {
        let device_health =
            DeviceHealth { message: "ä".repeat(MESSAGE_BYTES_MAX), ..DeviceHealth::default() };
        let message = parse_report(&device_health).message;
        assert!(message.len() <= MESSAGE_BYTES_MAX && message.ends_with("ä..."), "{message}");
    }
}
