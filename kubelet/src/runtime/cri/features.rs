//! Rejects pods that need a feature which the runtime lacks. Pure.
//!
//! A runtime ignores fields that are newer than its version, so such a pod would otherwise run with
//! less isolation than its spec requires.

use anyhow::{Result, anyhow, bail};

use super::monitor::RuntimeInfo;
use crate::runtime::{ContainerConfig, RuntimeHandler, RuntimeStatus, SandboxConfig};

/// A feature that CRI's `Status` does not report, with the minimum version of each runtime that
/// supports it.
struct VersionedFeature {
    name: &'static str,
    since: [(&'static str, (u32, u32)); 2],
}

const CDI_DEVICES: VersionedFeature =
    VersionedFeature { name: "CDI devices", since: [("containerd", (1, 7)), ("cri-o", (1, 28))] };
const IMAGE_VOLUMES: VersionedFeature =
    VersionedFeature { name: "image volumes", since: [("containerd", (2, 1)), ("cri-o", (1, 31))] };
const IMAGE_SUB_PATHS: VersionedFeature = VersionedFeature {
    name: "subPath in image volumes",
    since: [("containerd", (2, 2)), ("cri-o", (1, 33))],
};

impl RuntimeInfo {
    /// The message for a missing feature.
    pub(super) fn unsupported_message(&self, feature: &str) -> String {
        format!("the container runtime {self} does not support {feature}")
    }

    /// Fails if the runtime is too old for `feature`. Unlisted runtimes and unparsable versions are
    /// assumed to support it.
    fn require(&self, feature: &VersionedFeature) -> Result<()> {
        let mut numbers = self
            .version
            .split(|c: char| !c.is_ascii_digit())
            .map(|number| number.parse::<u32>().ok());
        let version = numbers.next().flatten().zip(numbers.next().flatten());
        match feature.since.iter().find(|(name, since)| {
            *name == self.name && version.is_some_and(|version| version < *since)
        }) {
            Some((name, (major, minor))) => Err(anyhow!(
                "{}: {name} {major}.{minor} or later is required",
                self.unsupported_message(feature.name)
            )),
            None => Ok(()),
        }
    }
}

fn handler(status: &RuntimeStatus, name: &str) -> RuntimeHandler {
    status.handlers.iter().find(|handler| handler.name == name).cloned().unwrap_or_default()
}

pub(super) fn check_sandbox(
    info: &RuntimeInfo,
    status: &RuntimeStatus,
    config: &SandboxConfig,
) -> Result<()> {
    if config.has_user_namespace && !handler(status, &config.runtime_handler).user_namespaces {
        bail!(info.unsupported_message("user namespaces (hostUsers: false)"));
    }
    Ok(())
}

pub(super) fn check_container(
    info: &RuntimeInfo,
    status: &RuntimeStatus,
    handler_name: &str,
    config: &ContainerConfig,
) -> Result<()> {
    if !config.merge_image_groups && !status.supplemental_groups_policy {
        bail!(info.unsupported_message("supplementalGroupsPolicy: Strict"));
    }
    if config.mounts.iter().any(|mount| mount.recursive_read_only)
        && !handler(status, handler_name).recursive_read_only_mounts
    {
        bail!(info.unsupported_message("recursiveReadOnly mounts"));
    }
    let needs = [
        (!config.cdi_devices.is_empty(), CDI_DEVICES),
        (!config.image_mounts.is_empty(), IMAGE_VOLUMES),
        (config.image_mounts.iter().any(|mount| !mount.sub_path.is_empty()), IMAGE_SUB_PATHS),
    ];
    needs
        .iter()
        .filter(|(is_needed, _)| *is_needed)
        .try_for_each(|(_, feature)| info.require(feature))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(name: &str, version: &str) -> RuntimeInfo {
        RuntimeInfo { name: name.into(), version: version.into(), ..RuntimeInfo::default() }
    }

    #[test]
    fn versions_are_compared_as_numbers() {
        let error = info("containerd", "1.6.20~ds1").require(&CDI_DEVICES).unwrap_err().to_string();
        let expected = "the container runtime containerd 1.6.20~ds1 does not support CDI devices: \
                        containerd 1.7 or later is required";
        assert_eq!(error, expected);
        assert!(info("cri-o", "1.9.0").require(&CDI_DEVICES).is_err());
        for (name, version) in [
            ("containerd", "1.7.0"),
            ("containerd", "2.0.0-rc.1"),
            ("containerd", "main"),
            ("other", "0.1"),
        ] {
            assert!(info(name, version).require(&CDI_DEVICES).is_ok(), "{name} {version}");
        }
    }

    #[test]
    fn features_are_checked_per_runtime_handler() {
        let default = RuntimeHandler { user_namespaces: true, ..RuntimeHandler::default() };
        let status = RuntimeStatus { handlers: vec![default], ..RuntimeStatus::default() };
        let check = |handler: &str| {
            let config = SandboxConfig {
                has_user_namespace: true,
                runtime_handler: handler.into(),
                ..SandboxConfig::default()
            };
            check_sandbox(&info("containerd", "2.1.0"), &status, &config)
        };
        assert!(check("").is_ok() && check("kata").is_err());
    }
}
