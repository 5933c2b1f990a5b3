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

impl FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let path = text.strip_prefix("unix://").unwrap_or(text);
        if !path.starts_with('/') || path.ends_with('/') {
            return Err("expected the absolute path of a Unix socket, such as \
                        unix:///run/containerd/containerd.sock"
                .to_owned());
        }
        if path.len() > PATH_BYTES_MAX {
            return Err(format!(
                "the path of a Unix socket can have at most {PATH_BYTES_MAX} bytes"
            ));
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
