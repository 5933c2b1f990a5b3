//! Checks for the cgroup controllers without which a node would accept pods and not enforce their
//! limits.
//!
//! The check is separate from [`Hierarchies::detect`], because removing a node's cgroups must work
//! without them.

use std::fs;

use super::{Hierarchies, table::Version};

/// The controllers that enforce pods' limits.
pub const REQUIRED: [&str; 3] = ["cpu", "memory", "pids"];

/// A required cgroup controller that is not available.
#[derive(Debug)]
pub struct MissingController {
    /// The controller's kernel name, such as `memory`.
    pub name: &'static str,
    /// Instructions for enabling the controller.
    pub remedy: String,
}

impl Hierarchies {
    /// The required controllers that are not mounted (v1), or not available in the root cgroup
    /// (v2).
    #[must_use]
    pub fn missing_controllers(&self) -> Vec<MissingController> {
        let missing = REQUIRED.into_iter().filter(|name| !self.has_controller(name));
        missing
            .map(|name| MissingController { name, remedy: remedy(name, self.version()) })
            .collect()
    }

    pub(super) fn has_controller(&self, name: &str) -> bool {
        self.mount_point(name).is_some_and(|root| {
            self.version() == Version::V1
                || fs::read_to_string(root.join("cgroup.controllers")).is_ok_and(|available| {
                    available.split_whitespace().any(|controller| controller == name)
                })
        })
    }
}

fn remedy(name: &str, version: Version) -> String {
    let raspberry_pi = if name == "memory" {
        ", or on Raspberry Pi OS add cgroup_enable=memory to /boot/firmware/cmdline.txt,"
    } else {
        ""
    };
    let alternative = match version {
        Version::V1 => format!(
            "if it is enabled, run `mount -t cgroup -o {name} cgroup /sys/fs/cgroup/{name}`"
        ),
        Version::V2 => "in a container, have the host delegate the controller".to_owned(),
    };
    format!(
        "remove cgroup_disable={name} from the kernel command line{raspberry_pi} and reboot; \
         {alternative}"
    )
}
