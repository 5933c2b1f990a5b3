//! The cluster's `--pod-network` setting, which a ConfigMap holds.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::network::{tunnel, wireguard};

/// The ConfigMap's namespace and name.
pub const CONFIG_MAP: (&str, &str) = ("kube-system", "kontiki-pod-network");
/// The ConfigMap data key that holds the mode.
pub const MODE_KEY: &str = "mode";
/// Advice appended to error messages when the configured mode does not work.
pub(super) const USE_VXLAN: &str =
    "set `mode: vxlan` in the ConfigMap kube-system/kontiki-pod-network";

/// How pod traffic travels between two nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Used if the cluster has no setting: direct routes to nodes on the same link, and VXLAN to
    /// all other nodes.
    #[default]
    Auto,
    /// Unencapsulated. The nodes must share a link.
    Direct,
    /// Encapsulated in VXLAN-GPE.
    Vxlan,
    /// Encrypted by the kernel's WireGuard.
    Wireguard,
}

impl Mode {
    /// The modes that encapsulate packets.
    pub const TUNNELS: [Self; 2] = [Self::Vxlan, Self::Wireguard];

    /// The name of the tunnel's interface.
    pub fn interface(self) -> Option<&'static str> {
        match self {
            Self::Auto | Self::Direct => None,
            Self::Vxlan => Some(tunnel::NAME),
            Self::Wireguard => Some(wireguard::NAME),
        }
    }

    /// The tunnel's UDP port.
    pub fn port(self) -> Option<u16> {
        match self {
            Self::Auto | Self::Direct => None,
            Self::Vxlan => Some(tunnel::PORT),
            Self::Wireguard => Some(wireguard::PORT),
        }
    }

    /// Maximum encapsulation overhead in bytes: the IPv6, UDP and tunnel headers.
    pub(super) fn overhead(self) -> u32 {
        match self {
            Self::Auto | Self::Direct => 0,
            Self::Vxlan => 40 + 8 + 8,
            Self::Wireguard => 40 + 8 + 32,
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

/// A text that names no configurable [`Mode`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected vxlan, direct or wireguard, found {found:?}")]
pub struct ParseModeError {
    found: String,
}

impl FromStr for Mode {
    type Err = ParseModeError;

    fn from_str(text: &str) -> Result<Self, ParseModeError> {
        let mode = [Self::Vxlan, Self::Direct, Self::Wireguard]
            .into_iter()
            .find(|mode| mode.to_string() == text.trim());
        mode.ok_or_else(|| ParseModeError { found: text.to_owned() })
    }
}
