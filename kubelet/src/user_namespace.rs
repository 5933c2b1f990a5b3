//! Detects a node that runs in a user namespace, as in a rootless cluster, rootless Podman or an
//! unprivileged LXC container.
//!
//! Its root user cannot create device files, set `trusted.*` attributes or load device rules. The
//! kernel keeps it from opening any device that its owner could not open.

use std::{fs, sync::LazyLock};

/// Whether this process is outside the initial user namespace. The first call decides, so it must
/// follow any change of namespace.
pub fn is_inside() -> bool {
    static IS_INSIDE: LazyLock<bool> = LazyLock::new(|| {
        fs::read_to_string("/proc/self/uid_map").is_ok_and(|map| !is_initial(&map))
    });
    *IS_INSIDE
}

fn is_initial(uid_map: &str) -> bool {
    uid_map.split_whitespace().eq(["0", "0", "4294967295"])
}
