//! The embedded runtime's readiness and features.

use std::fs;

use super::Embedded;
use crate::runtime::{NotReady, PROCESS_HANDLER, RuntimeHandler, RuntimeStatus};

impl Embedded {
    /// The runtime is part of the kubelet's process, so only its network can be unready.
    pub(super) fn runtime_status(&self) -> RuntimeStatus {
        let user_namespaces = has_user_namespaces();
        let handler = |name: &str| RuntimeHandler {
            name: name.to_owned(),
            recursive_read_only_mounts: true,
            user_namespaces,
        };
        let process = self.shared.options.process_hidden_paths.is_some().then_some(PROCESS_HANDLER);
        RuntimeStatus {
            runtime_not_ready: None,
            network_not_ready: self.network_not_ready_reason().map(NotReady::network),
            handlers: ["", "runc"].into_iter().chain(process).map(handler).collect(),
            supplemental_groups_policy: true,
        }
    }
}

/// Whether the kernel allows user namespaces.
fn has_user_namespaces() -> bool {
    let max = fs::read_to_string("/proc/sys/user/max_user_namespaces").unwrap_or_default();
    max.trim().parse::<u64>().is_ok_and(|max| max > 0)
}
