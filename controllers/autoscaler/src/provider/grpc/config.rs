//! The cloud configuration file of upstream's `externalgrpc` provider, and the connection that it
//! describes.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, bail};
use jiff::SignedDuration;
use serde::Deserialize;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

use crate::provider::{parse_yaml, read_config};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    address: String,
    key: Option<PathBuf>,
    cert: Option<PathBuf>,
    cacert: Option<PathBuf>,
    grpc_timeout: Option<String>,
}

/// The provider's address and TLS credentials.
#[derive(Clone)]
pub struct Config {
    pub(super) address: String,
    host: String,
    /// The client certificate, its key and the provider's CA.
    tls: Option<[PathBuf; 3]>,
    /// Deadline of each call.
    timeout: Duration,
}

impl Config {
    /// Reads a file, and checks the certificates that it names.
    pub fn read(path: &Path) -> Result<Self> {
        read_config(path, |contents, directory| {
            let config = Self::parse(contents, directory)?;
            config.endpoint()?;
            Ok(config)
        })
    }

    fn parse(contents: &[u8], directory: &Path) -> Result<Self> {
        let File { address, key, cert, cacert, grpc_timeout } = parse_yaml(contents)?;
        let is_valid = |(host, port): &(&str, &str)| {
            !host.is_empty() && !host.contains('/') && port.parse::<u16>().is_ok()
        };
        let (host, _) = address
            .rsplit_once(':')
            .filter(is_valid)
            .with_context(|| format!("address {address:?}: expected HOST:PORT"))?;
        let files = [cert, key, cacert].map(|path| {
            path.filter(|path| !path.as_os_str().is_empty()).map(|path| directory.join(path))
        });
        let tls = match files {
            [Some(cert), Some(key), Some(ca)] => Some([cert, key, ca]),
            [None, None, None] => None,
            _ => bail!("mutual TLS needs all of cert, key and cacert"),
        };
        let parse_timeout = |text: String| {
            let timeout =
                text.parse::<SignedDuration>().ok().filter(|timeout| timeout.is_positive());
            timeout
                .map(SignedDuration::unsigned_abs)
                .with_context(|| format!("grpc_timeout {text:?}: expected a duration such as 5s"))
        };
        let timeout = grpc_timeout.map_or(Ok(DEFAULT_TIMEOUT), parse_timeout)?;
        Ok(Self { host: host.trim_matches(['[', ']']).to_owned(), address, tls, timeout })
    }

    /// Reloads the certificates, so that each new connection uses renewed ones.
    pub(super) fn endpoint(&self) -> Result<Endpoint> {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let endpoint = Endpoint::from_shared(format!("{scheme}://{}", self.address));
        let endpoint = endpoint.with_context(|| format!("address {:?}", self.address))?;
        let endpoint = endpoint.connect_timeout(self.timeout).timeout(self.timeout);
        let Some([cert, key, ca]) = &self.tls else { return Ok(endpoint) };
        let read = |path: &PathBuf| {
            let pem = std::fs::read_to_string(path)
                .with_context(|| format!("read {}", path.display()))?;
            anyhow::ensure!(pem.contains("-----BEGIN "), "{} is not a PEM file", path.display());
            Ok(pem)
        };
        let tls = ClientTlsConfig::new()
            .domain_name(&self.host)
            .ca_certificate(Certificate::from_pem(read(ca)?));
        endpoint
            .tls_config(tls.identity(Identity::from_pem(read(cert)?, read(key)?)))
            .context("cert, key or cacert is invalid")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upstream_keys_are_parsed_and_invalid_values_rejected() {
        let parse = |text: &str| {
            Config::parse(text.as_bytes(), Path::new("/etc")).map_err(|error| format!("{error:#}"))
        };
        let config =
            parse("address: '[::1]:8086'\nkey: k\ncert: /c\ncacert: a\ngrpc_timeout: 1m30s")
                .unwrap();
        assert_eq!((config.host.as_str(), config.timeout.as_secs()), ("::1", 90));
        assert_eq!(config.tls, Some(["/c", "/etc/k", "/etc/a"].map(PathBuf::from)));
        assert!(parse("address: a:1\ncert: ''").unwrap().tls.is_none());
        for (text, expected) in [
            ("address: https://a:1", "expected HOST:PORT"),
            ("address: a:1\ncacert: a", "all of cert, key and cacert"),
            ("address: a:1\ngrpc_timeout: 0s", "grpc_timeout"),
            ("address: a:1\ntimeout: 1s", "unknown field `timeout`"),
            ("", "expected a YAML mapping"),
        ] {
            assert!(parse(text).err().unwrap().contains(expected), "{text}");
        }
    }
}
