//! The alpha features of this process. Like the registry and the schema table that they affect,
//! they are fixed at first use.

use std::sync::OnceLock;

static GANG_SCHEDULING: OnceLock<bool> = OnceLock::new();

/// Whether PodGroups, Workloads and the pod's `schedulingGroup` are served.
pub fn gang_scheduling() -> bool {
    *GANG_SCHEDULING.get_or_init(|| false)
}

/// Enables gang scheduling. Returns false if it is too late, because the gate has been read.
#[must_use]
pub fn enable_gang_scheduling() -> bool {
    *GANG_SCHEDULING.get_or_init(|| true)
}
