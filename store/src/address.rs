//! The addresses at which a member listens or is reached, and their URLs.
//!
//! Parses a URL with one of etcd's schemes (`http`, `https`, `unix`, `unixs`) into a host and port
//! or a socket path, and whether it uses TLS. Nothing is resolved or opened.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::str::FromStr;

// Alias for backward compatibility.
#[doc(hidden)]
pub use self::EndpointUrl as Place;

/// A TCP or Unix socket address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// `HOST:PORT`; port 0 selects a free port.
    Port(String),
    /// A Unix socket path, absolute or relative to the working directory.
    File(PathBuf),
}

impl Address {
    /// Whether the address is usable as an HTTP/2 `:authority`. For a Unix socket, etcd clients
    /// send the file name, so it must be a valid URL authority.
    #[must_use]
    pub fn is_valid_authority(&self) -> bool {
        let Self::File(path) = self else { return true };
        let name = path.file_name().and_then(OsStr::to_str);
        name.is_some_and(|name| http::uri::Authority::try_from(name).is_ok())
    }
}

impl fmt::Display for Address {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Port(address) => formatter.write_str(address),
            Self::File(path) => path.display().fmt(formatter),
        }
    }
}

/// A parsed listen or advertise URL: an address, and whether it uses TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointUrl {
    /// The host and port, or the socket path.
    pub address: Address,
    /// Whether connections use TLS.
    pub tls: bool,
}

impl From<std::net::SocketAddr> for EndpointUrl {
    fn from(address: std::net::SocketAddr) -> Self {
        Self { address: Address::Port(address.to_string()), tls: false }
    }
}

/// An invalid endpoint URL. The messages match etcd's for URLs that etcd also rejects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    /// The scheme is unknown.
    #[error("URL scheme must be http, https, unix, or unixs")]
    Scheme,
    /// An HTTP or HTTPS URL has a path.
    #[error("URL must not contain a path")]
    Path,
    /// The address is not of the form `host:port`.
    #[error("URL address does not have the form \"host:port\"")]
    HostPort,
    /// A Unix socket URL has no path.
    #[error(
        "URL has no socket path: use unix://NAME (in the working directory) or \
         unix:///DIRECTORY/NAME"
    )]
    NoFile,
    /// The socket path contains an unescaped `%`, `?` or `#`.
    #[error(
        "invalid URL escape: write the characters %, ? and # in a socket path as %25, %3F and %23"
    )]
    Escape,
}

impl FromStr for EndpointUrl {
    type Err = UrlError;

    fn from_str(url: &str) -> Result<Self, UrlError> {
        let Some((scheme, rest)) = url.split_once(':') else { return Err(UrlError::Scheme) };
        let address = match scheme {
            "http" | "https" => {
                parse_host_port(rest.strip_prefix("//").ok_or(UrlError::HostPort)?)?
            }
            // etcd clients also use the form `unix:NAME`.
            "unix" | "unixs" => parse_socket_path(rest.strip_prefix("//").unwrap_or(rest))?,
            _ => return Err(UrlError::Scheme),
        };
        Ok(Self { address, tls: matches!(scheme, "https" | "unixs") })
    }
}

fn parse_host_port(address: &str) -> Result<Address, UrlError> {
    let address = address.trim_end_matches('/');
    if address.contains('/') {
        return Err(UrlError::Path);
    }
    let port = address.rsplit_once(':').map(|(_, port)| port);
    if port.is_none_or(|port| port.parse::<u16>().is_err()) {
        return Err(UrlError::HostPort);
    }
    Ok(Address::Port(address.to_owned()))
}

/// As in etcd, the URL's authority is the start of the socket path.
fn parse_socket_path(path: &str) -> Result<Address, UrlError> {
    let is_valid_escape = |(index, _): (usize, &str)| {
        let digits = path.as_bytes().get(index + 1..index + 3);
        digits.is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
    };
    if path.contains(['?', '#']) || !path.match_indices('%').all(is_valid_escape) {
        return Err(UrlError::Escape);
    }
    let path: Vec<u8> = percent_encoding::percent_decode_str(path).collect();
    if path.is_empty() {
        return Err(UrlError::NoFile);
    }
    Ok(Address::File(OsString::from_vec(path).into()))
}

impl EndpointUrl {
    /// The name that the server certificate must match: the host or, as in etcd clients, the
    /// socket's file name up to the first colon.
    #[must_use]
    pub fn host(&self) -> &str {
        match &self.address {
            Address::Port(address) => {
                address.rsplit_once(':').map_or("", |(host, _)| host).trim_matches(['[', ']'])
            }
            Address::File(path) => {
                let name = path.file_name().and_then(OsStr::to_str).unwrap_or_default();
                name.split_once(':').map_or(name, |(host, _)| host)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn urls_parse_to_tcp_or_unix_addresses() {
        let endpoint = |url: &str| url.parse::<EndpointUrl>().unwrap();
        let port = |address: &str| Address::Port(address.to_owned());
        assert_eq!(endpoint("http://a:1"), EndpointUrl { address: port("a:1"), tls: false });
        assert_eq!(
            endpoint("https://[::1]:1/"),
            EndpointUrl { address: port("[::1]:1"), tls: true }
        );
        let file = |path: &str| Address::File(PathBuf::from(path));
        assert_eq!(
            endpoint("unix://localhost:m10"),
            EndpointUrl { address: file("localhost:m10"), tls: false }
        );
        assert_eq!(
            endpoint("unixs:///run/a%20b"),
            EndpointUrl { address: file("/run/a b"), tls: true }
        );
        assert_eq!(endpoint("unix://folder/name").address, file("folder/name"));
        assert_eq!(endpoint("unix:name").address, file("name"));
        for (url, expected) in [
            ("localhost:1", UrlError::Scheme),
            ("unixx://a", UrlError::Scheme),
            ("http:a:1", UrlError::HostPort),
            ("http://a", UrlError::HostPort),
            ("http://a:1/b", UrlError::Path),
            ("unix://", UrlError::NoFile),
            ("unix:///a%2", UrlError::Escape),
            ("unix:///a?b", UrlError::Escape),
        ] {
            assert_eq!(url.parse::<EndpointUrl>(), Err(expected), "{url}");
        }
    }

    #[test]
    fn socket_name_must_be_a_valid_authority_to_be_callable() {
        for (path, callable) in [
            ("/run/a b/etcd.sock", true),
            ("localhost:m10", true),
            ("a b", false),
            ("a:1:2", false),
        ] {
            assert_eq!(Address::File(PathBuf::from(path)).is_valid_authority(), callable, "{path}");
        }
    }

    #[test]
    fn tls_server_name_is_host_or_socket_file_name() {
        for (url, expected) in [
            ("https://a:1", "a"),
            ("https://[::1]:1", "::1"),
            ("unixs://localhost:2379", "localhost"),
            ("unixs:///run/etcd.sock", "etcd.sock"),
        ] {
            assert_eq!(url.parse::<EndpointUrl>().unwrap().host(), expected);
        }
    }
}
