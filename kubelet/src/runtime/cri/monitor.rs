//! Polls the runtime's version, readiness and image file system, and sends it the node's pod CIDRs.

use std::{collections::BTreeMap, fmt, path::PathBuf, sync::Arc, time::Duration};

use kontiki_proto::plugin::within;
use serde::Deserialize;
use serde_json::Value;
use tonic::Code;

use super::{Cri, api};
use crate::{
    cgroups::CgroupDriver,
    runtime::{NotReady, RuntimeHandler, RuntimeStatus},
};

/// Interval between status checks of a ready runtime.
const STATUS_PERIOD: Duration = Duration::from_secs(1);
/// Interval between status checks of a runtime that is not ready.
const UNREADY_PERIOD: Duration = Duration::from_millis(250);
/// A runtime that does not respond for this long is down, as in Kubernetes.
const STATUS_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between calls of `ImageFsInfo`, for which CRI-O walks its storage.
const IMAGE_FS_PERIOD: Duration = Duration::from_secs(10);

/// Runtime properties that are read once per connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RuntimeInfo {
    /// The runtime's name, such as `containerd` or `cri-o`.
    pub name: String,
    /// The runtime's version, without a leading `v`.
    pub version: String,
    pub cgroup_driver: CgroupDriver,
    /// The sandbox (pause) image, if the runtime reports it. containerd marks it as pinned only
    /// since 1.6.22.
    pub sandbox_image: Option<String>,
}

impl fmt::Display for RuntimeInfo {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.name, self.version)
    }
}

/// The file system of the runtime's images.
#[derive(Clone)]
pub(super) struct ImageFs {
    pub mount_point: PathBuf,
    pub used_bytes: u64,
}

/// State exchanged with the runtime; reset when it becomes unreachable.
pub(super) struct Session {
    version: api::VersionResponse,
    pod_cidrs: String,
}

pub(super) fn initial_status() -> RuntimeStatus {
    let message = "container runtime status check may not have completed yet".to_owned();
    RuntimeStatus { runtime_not_ready: Some(unavailable(message)), ..RuntimeStatus::default() }
}

fn unavailable(message: String) -> NotReady {
    NotReady { reason: "RuntimeUnavailable".to_owned(), message }
}

impl Cri {
    pub(super) async fn monitor_status(self) {
        let mut session = None;
        let mut ranges = self.shared.options.pod_ranges.clone();
        loop {
            let is_ready = self.check_status(&mut session).await;
            tokio::select! {
                () = tokio::time::sleep(if is_ready { STATUS_PERIOD } else { UNREADY_PERIOD }) => {}
                Ok(()) = ranges.changed() => {}
            }
        }
    }

    /// Updates the stored status, and returns whether the runtime and its network are ready.
    pub(super) async fn check_status(&self, session: &mut Option<Session>) -> bool {
        let fetched = Box::pin(self.fetch_status(session)).await;
        let mut stored = self.shared.status.lock();
        let status = fetched.unwrap_or_else(|error| {
            *session = None;
            RuntimeStatus { runtime_not_ready: Some(error), ..stored.clone() }
        });
        let error = status.error();
        if error != stored.error() {
            match &error {
                Some(error) => tracing::warn!("{error}"),
                None => tracing::info!("the container runtime is ready"),
            }
        }
        *stored = status;
        error.is_none()
    }

    async fn fetch_status(&self, session: &mut Option<Session>) -> Result<RuntimeStatus, NotReady> {
        let mut client = self.runtime_client();
        let error = |status| unavailable(self.describe("get the status", &status));
        let version = within(
            STATUS_TIMEOUT,
            client.version(api::VersionRequest { version: "v1".to_owned() }),
        )
        .await;
        let version = version.map_err(error)?;
        let session = match session.take().filter(|session| session.version == version) {
            Some(current) => session.insert(current),
            None => {
                self.read_info(&version).await?;
                session.insert(Session { version, pod_cidrs: String::new() })
            }
        };
        let ranges: Vec<_> =
            self.shared.options.pod_ranges.borrow().iter().map(|range| range.network()).collect();
        let pod_cidr = ranges
            .iter()
            .map(|(address, prefix)| format!("{address}/{prefix}"))
            .collect::<Vec<_>>()
            .join(",");
        if pod_cidr != session.pod_cidrs {
            let network_config = Some(api::NetworkConfig { pod_cidr: pod_cidr.clone() });
            let request = api::UpdateRuntimeConfigRequest {
                runtime_config: Some(api::RuntimeConfig { network_config }),
            };
            match within(STATUS_TIMEOUT, client.update_runtime_config(request)).await {
                Err(status) if status.code() != Code::Unimplemented => return Err(error(status)),
                _ => session.pod_cidrs = pod_cidr,
            }
        }
        within(STATUS_TIMEOUT, client.status(api::StatusRequest { verbose: false }))
            .await
            .map(convert_status)
            .map_err(error)
    }

    async fn read_info(&self, version: &api::VersionResponse) -> Result<(), NotReady> {
        let mut client = self.runtime_client();
        let options = &self.shared.options;
        let error = |status| unavailable(self.describe("get the configuration", &status));
        let reported =
            match within(STATUS_TIMEOUT, client.runtime_config(api::RuntimeConfigRequest {})).await
            {
                Err(status) if status.code() == Code::Unimplemented => None,
                response => {
                    response.map_err(error)?.linux.map(|linux| match linux.cgroup_driver() {
                        api::CgroupDriver::Systemd => CgroupDriver::Systemd,
                        api::CgroupDriver::Cgroupfs => CgroupDriver::Cgroupfs,
                    })
                }
            };
        let verbose = within(STATUS_TIMEOUT, client.status(api::StatusRequest { verbose: true }))
            .await
            .map_err(error)?;
        let config: VerboseConfig = verbose
            .info
            .get("config")
            .and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default();
        let info = RuntimeInfo {
            name: version.runtime_name.clone(),
            version: version.runtime_version.trim_start_matches('v').to_owned(),
            cgroup_driver: reported
                .or_else(|| driver_in_config(&config))
                .or(options.cgroup_driver)
                .unwrap_or_default(),
            sandbox_image: config.sandbox_image.filter(|image| !image.is_empty()),
        };
        let unusable = |error| NotReady {
            reason: "CgroupDriverUnusable".to_owned(),
            message: format!("{info}: {error}"),
        };
        info.cgroup_driver.check(&options.hierarchies).map_err(unusable)?;
        if self.shared.info.borrow().as_deref() != Some(&info) {
            let driver = info.cgroup_driver.name();
            tracing::info!(
                runtime = %info,
                cgroup_driver = driver,
                "connected to the container runtime",
            );
            if options.cgroup_driver.is_some_and(|configured| configured != info.cgroup_driver) {
                tracing::warn!(
                    "the KubeletConfiguration's cgroupDriver is overridden by the runtime's, \
                     which is {driver}"
                );
            }
            self.shared.info.send_replace(Some(Arc::new(info)));
        }
        Ok(())
    }

    pub(super) async fn monitor_image_fs(self) {
        loop {
            let response = self
                .call(
                    "get image usage",
                    self.image_client().image_fs_info(api::ImageFsInfoRequest {}),
                )
                .await;
            if let Some(usage) =
                response.ok().and_then(|response| response.image_filesystems.into_iter().next())
                && let Some(id) = usage.fs_id
            {
                let used_bytes = usage.used_bytes.map_or(0, |bytes| bytes.value);
                *self.shared.image_fs.lock() =
                    ImageFs { mount_point: id.mountpoint.into(), used_bytes };
            }
            tokio::time::sleep(IMAGE_FS_PERIOD).await;
        }
    }
}

/// The `config` entry of a runtime's verbose status.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct VerboseConfig {
    sandbox_image: Option<String>,
    containerd: Option<ContainerdConfig>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ContainerdConfig {
    default_runtime_name: Option<String>,
    runtimes: Option<BTreeMap<String, HandlerConfig>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct HandlerConfig {
    runtime_type: Option<String>,
    options: Option<HandlerOptions>,
}

#[derive(Deserialize)]
struct HandlerOptions {
    /// containerd reports options as the user wrote them, so this may have any type.
    #[serde(default, rename = "SystemdCgroup")]
    systemd_cgroup: Value,
}

/// Reads the default handler's cgroup driver from containerd's verbose status. Needed for
/// containerd 1.x, which lacks the `RuntimeConfig` call.
fn driver_in_config(config: &VerboseConfig) -> Option<CgroupDriver> {
    let containerd = config.containerd.as_ref()?;
    let handler = containerd.runtimes.as_ref()?.get(containerd.default_runtime_name.as_ref()?)?;
    let is_systemd = handler.options.as_ref().is_some_and(|options| options.systemd_cgroup == true);
    (handler.runtime_type.as_deref() == Some("io.containerd.runc.v2")).then_some(if is_systemd {
        CgroupDriver::Systemd
    } else {
        CgroupDriver::Cgroupfs
    })
}

fn convert_status(response: api::StatusResponse) -> RuntimeStatus {
    let conditions = response.status.unwrap_or_default().conditions;
    let not_ready = |kind: &str| match conditions.iter().find(|condition| condition.r#type == kind)
    {
        Some(condition) if condition.status => None,
        Some(condition) => {
            Some(NotReady { reason: condition.reason.clone(), message: condition.message.clone() })
        }
        None => Some(NotReady {
            reason: "ConditionMissing".to_owned(),
            message: format!("the runtime does not report {kind}"),
        }),
    };
    let handler = |handler: api::RuntimeHandler| {
        let api::RuntimeHandlerFeatures { recursive_read_only_mounts, user_namespaces } =
            handler.features.unwrap_or_default();
        RuntimeHandler { name: handler.name, recursive_read_only_mounts, user_namespaces }
    };
    let mut handlers: Vec<_> = response.runtime_handlers.into_iter().map(handler).collect();
    // Runtimes list handlers in random order. Sort them to avoid needless node status updates.
    handlers.sort_by(|left, right| left.name.cmp(&right.name));
    RuntimeStatus {
        runtime_not_ready: not_ready("RuntimeReady"),
        network_not_ready: not_ready("NetworkReady"),
        handlers,
        supplemental_groups_policy: response
            .features
            .is_some_and(|features| features.supplemental_groups_policy),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn cgroup_driver_is_read_from_default_handler() {
        let driver = |handler: Value| {
            driver_in_config(
                &serde_json::from_value(json!({
                    "containerd": { "defaultRuntimeName": "a", "runtimes": { "a": handler } },
                }))
                .unwrap(),
            )
        };
        let runc = |options: Value| {
            driver(json!({ "runtimeType": "io.containerd.runc.v2", "options": options }))
        };
        assert_eq!(runc(json!({ "SystemdCgroup": true })), Some(CgroupDriver::Systemd));
        assert_eq!(runc(Value::Null), Some(CgroupDriver::Cgroupfs));
        assert_eq!(driver(json!({ "runtimeType": "io.containerd.kata.v2" })), None);
        assert_eq!(driver_in_config(&VerboseConfig::default()), None);
    }

    #[test]
    fn a_missing_condition_is_not_ready() {
        let ready = api::RuntimeCondition {
            r#type: "RuntimeReady".into(),
            status: true,
            ..Default::default()
        };
        let status = Some(api::RuntimeStatus { conditions: vec![ready] });
        let error =
            convert_status(api::StatusResponse { status, ..Default::default() }).error().unwrap();
        assert!(
            error.starts_with(
                "container runtime network not ready: NetworkReady=false reason:ConditionMissing"
            ),
            "{error}"
        );
    }
}
