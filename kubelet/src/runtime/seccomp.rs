//! The seccomp setting of a container.

use std::path::PathBuf;

/// Which system calls a container is refused.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Seccomp {
    /// None.
    #[default]
    Unconfined,
    /// Those that the runtime holds to be dangerous.
    RuntimeDefault,
    /// Those that a file on the node says.
    Localhost(PathBuf),
}
