//! Kinds in the `apps` API group.

mod controller_revision;
mod daemon_set;
mod stateful_set;

pub use controller_revision::CONTROLLER_REVISION;
pub use daemon_set::DAEMON_SET;
pub use stateful_set::STATEFUL_SET;
