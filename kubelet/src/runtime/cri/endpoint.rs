//! The address of a CRI runtime.

use std::{
    fmt,
    path::{Path, PathBuf},
    str::FromStr,
};

/// The kernel's maximum length of a Unix socket path.
const PATH_BYTES_MAX: usize = 107;

/// A Unix socket, written `unix:///path` or `/path`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint(PathBuf);

impl Endpoint {
    pub fn socket(&self) -> &Path {
        &self.0
    }
}

/// Why a string is not an [`Endpoint`].
#[derive(Debug, thiserror::Error)]
pub enum ParseEndpointError {
    #[error(
        "expected the absolute path of a Unix socket, such as \
         unix:///run/containerd/containerd.sock"
    )]
    NotASocketPath,
    #[error("the path of a Unix socket can have at most {PATH_BYTES_MAX} bytes")]
    PathTooLong,
}

impl FromStr for Endpoint {
    type Err = ParseEndpointError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let path = text.strip_prefix("unix://").unwrap_or(text);
        if !path.starts_with('/') || path.ends_with('/') {
            return Err(ParseEndpointError::NotASocketPath);
        }
        if path.len() > PATH_BYTES_MAX {
            return Err(ParseEndpointError::PathTooLong);
        }
        Ok(Self(path.into()))
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "unix://{}", self.0.display())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_absolute_socket_paths_are_accepted() {
        for text in ["unix:///run/crio/crio.sock", "/run/crio/crio.sock"] {
            assert_eq!(text.parse::<Endpoint>().unwrap().to_string(), "unix:///run/crio/crio.sock");
        }
        for text in [
            "",
            "unix://",
            "unix://run/crio.sock",
            "tcp://localhost:1",
            "crio.sock",
            "/run/",
            &"/a".repeat(54),
        ] {
            assert!(text.parse::<Endpoint>().is_err(), "{text}");
        }
    }
}
