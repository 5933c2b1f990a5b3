//! The seccomp setting of a container.

use std::path::PathBuf;

/// The seccomp profile type of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Seccomp {
    /// No syscall filtering.
    #[default]
    Unconfined,
    /// The runtime's default profile.
    RuntimeDefault,
    /// A profile loaded from this file on the node.
    Localhost(PathBuf),
}
