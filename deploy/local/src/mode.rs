//! The three ways in which a local cluster runs. A cluster keeps its mode for life.

use std::{fs, path::Path, sync::LazyLock};

use nix::unistd::geteuid;

/// The environment variable that passes the user's ID to the processes of a rootless cluster, which
/// see themselves as root.
pub(crate) const USER_VARIABLE: &str = "KONTIKI_ROOTLESS_UID";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The nodes are namespaces that root creates.
    Root,
    /// The nodes are namespaces within an ordinary user's user namespace.
    Rootless,
    /// The servers are plain processes on loopback, and the nodes run nothing.
    Simulated,
}

impl Mode {
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Root => "root",
            Self::Rootless => "rootless",
            Self::Simulated => "simulated",
        }
    }

    /// The mode of a new cluster with real nodes.
    pub(crate) fn for_current_user() -> Self {
        if rootless_uid().is_some() { Self::Rootless } else { Self::Root }
    }

    /// The mode that a file records. Root's clusters have no such file.
    pub(crate) fn read(path: &Path) -> Option<Self> {
        let text = fs::read_to_string(path).ok()?;
        [Self::Rootless, Self::Simulated].into_iter().find(|mode| mode.name() == text.trim())
    }
}

/// The ordinary user for whom this process works, or `None` for root. The first call must precede
/// entering a user namespace.
pub(crate) fn rootless_uid() -> Option<u32> {
    static USER: LazyLock<Option<u32>> = LazyLock::new(|| match geteuid().as_raw() {
        0 => std::env::var(USER_VARIABLE).ok()?.parse().ok(),
        user => Some(user),
    });
    *USER
}
