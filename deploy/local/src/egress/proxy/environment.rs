//! The host's `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`: selects the parent proxy for a target.

use std::{fmt, net::IpAddr};

use anyhow::{Context, Result, anyhow, bail, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use http::HeaderValue;
use kontiki_host::no_proxy::NoProxy;
use percent_encoding::percent_decode_str;
use url::Url;

use crate::egress::destination::{HOST_ADDRESS, HOST_NAMES};

/// A host and port to connect to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// A name in lower case without a final dot, or an address without brackets.
    pub host: String,
    pub port: u16,
}

impl Target {
    /// Normalizes `host`, which is written as in a URL, with brackets around an IPv6 address.
    pub fn new(host: &str, port: u16) -> Self {
        Self {
            host: host.trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase(),
            port,
        }
    }

    /// The host, if it is an IP address.
    pub fn address(&self) -> Option<IpAddr> {
        self.host.parse::<IpAddr>().ok().map(|address| address.to_canonical())
    }

    /// Whether the name is `localhost` or a subdomain of it (RFC 6761).
    pub fn is_localhost(&self) -> bool {
        self.host.rsplit('.').next() == Some("localhost")
    }

    /// Whether the target is `host.kontiki.internal`, one of its aliases, or its address.
    pub fn is_host_alias(&self) -> bool {
        HOST_NAMES.contains(&self.host.as_str()) || self.address() == Some(HOST_ADDRESS.into())
    }
}

impl fmt::Display for Target {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') {
            write!(formatter, "[{host}]:{port}")
        } else {
            write!(formatter, "{host}:{port}")
        }
    }
}

/// The protocol of a parent proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    Http,
    Https,
    Socks5,
}

#[derive(Clone)]
pub struct Credentials {
    pub user: String,
    pub password: String,
}

/// A proxy that the host uses. It is displayed without its credentials.
pub struct ParentProxy {
    variable: &'static str,
    pub scheme: Scheme,
    pub target: Target,
    pub credentials: Option<Credentials>,
}

impl ParentProxy {
    /// Errors do not quote the value, which may hold a password.
    fn parse(variable: &'static str, value: &str) -> Result<Self> {
        let url = if value.contains("://") {
            Url::parse(value)
        } else {
            Url::parse(&format!("http://{value}"))
        }?;
        let (scheme, default_port) = match url.scheme() {
            "http" => (Scheme::Http, 80),
            "https" => (Scheme::Https, 443),
            "socks5" | "socks5h" => (Scheme::Socks5, 1080),
            other => bail!("the scheme {other:?} is not one of http, https, socks5 and socks5h"),
        };
        let after_authority = &url[url::Position::BeforePath..];
        ensure!(
            !after_authority.contains('@'),
            "the characters / ? # in a password must be percent-encoded"
        );
        ensure!(!after_authority.starts_with("//"), "the scheme must be followed by ://");
        let target =
            Target::new(url.host_str().context("empty host")?, url.port().unwrap_or(default_port));
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let has_credentials = !url.username().is_empty() || url.password().is_some();
        let credentials = has_credentials.then(|| Credentials {
            user: decode(url.username()),
            password: decode(url.password().unwrap_or_default()),
        });
        Ok(Self { variable, scheme, target, credentials })
    }

    /// The value of the `Proxy-Authorization` header.
    pub fn authorization(&self) -> Option<HeaderValue> {
        let Credentials { user, password } = self.credentials.as_ref()?;
        HeaderValue::try_from(format!(
            "Basic {}",
            BASE64_STANDARD.encode(format!("{user}:{password}"))
        ))
        .ok()
    }
}

impl fmt::Display for ParentProxy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "the proxy {} ({})", self.target, self.variable)
    }
}

/// The host's proxy settings.
pub struct ProxyEnvironment {
    https: Option<ParentProxy>,
    http: Option<ParentProxy>,
    no_proxy: NoProxy,
}

impl ProxyEnvironment {
    /// Reads this process's environment. The error names the invalid variable.
    pub fn from_process() -> Result<Self> {
        let environment = Self::parse(|name| {
            std::env::var_os(name).map(|value| value.to_string_lossy().into_owned())
        })?;
        for entry in &environment.no_proxy.invalid {
            tracing::warn!(
                "NO_PROXY: {entry:?} is not a domain, an IP address or a CIDR, and matches nothing"
            );
        }
        Ok(environment)
    }

    /// Parses the proxy variables. An upper-case variable takes precedence over its lower-case form
    /// unless it is empty.
    pub fn parse(variable: impl Fn(&str) -> Option<String>) -> Result<Self> {
        let first = |names: [&'static str; 2]| {
            let mut values = names
                .into_iter()
                .filter_map(|name| Some((name, variable(name)?.trim().to_owned())));
            values.find(|(_, value)| !value.is_empty())
        };
        let parent = |(name, value): (&'static str, String)| {
            let invalid = |error| {
                anyhow!("{name} is not a proxy URL such as http://proxy.example.com:3128: {error}")
            };
            ParentProxy::parse(name, &value).map_err(invalid)
        };
        Ok(Self {
            https: first(["HTTPS_PROXY", "https_proxy"]).map(parent).transpose()?,
            http: first(["HTTP_PROXY", "http_proxy"]).map(parent).transpose()?,
            no_proxy: NoProxy::parse(&first(["NO_PROXY", "no_proxy"]).unwrap_or_default().1),
        })
    }

    /// The parent proxy for a tunnel (`CONNECT`) or a plain HTTP request. The host itself is always
    /// reached directly.
    pub fn parent(&self, target: &Target, is_tunnel: bool) -> Option<&ParentProxy> {
        let is_loopback = target
            .address()
            .is_some_and(|address| address.is_loopback() || address.is_unspecified());
        if is_loopback
            || target.is_localhost()
            || target.is_host_alias()
            || self.no_proxy.matches(&target.host, target.port)
        {
            return None;
        }
        if is_tunnel { self.https.as_ref() } else { self.http.as_ref() }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub fn environment(variables: &[(&str, &str)]) -> Result<ProxyEnvironment> {
        ProxyEnvironment::parse(|name| {
            variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned())
        })
    }

    #[test]
    fn parent_proxy_is_selected_by_request_type_and_target() {
        let variables = [
            ("HTTPS_PROXY", "secure.test:3128"),
            ("https_proxy", "ignored.test"),
            ("HTTP_PROXY", ""),
            ("http_proxy", "https://me:p%40ss@[2001:db8::1]/"),
            ("no_proxy", "corp.test"),
        ];
        let environment = environment(&variables).unwrap();
        let parent = |host: &str, is_tunnel| environment.parent(&Target::new(host, 443), is_tunnel);
        assert_eq!(
            parent("a.test", true).unwrap().to_string(),
            "the proxy secure.test:3128 (HTTPS_PROXY)"
        );
        let plain = parent("a.test", false).unwrap();
        assert_eq!(
            (plain.to_string().as_str(), plain.scheme),
            ("the proxy [2001:db8::1]:443 (http_proxy)", Scheme::Https)
        );
        let credentials = plain.credentials.as_ref().unwrap();
        assert_eq!([&credentials.user, &credentials.password], ["me", "p@ss"]);
        for direct in [
            "Git.Corp.test.",
            "localhost",
            "registry.localhost",
            "127.0.0.2",
            "[::1]",
            "host.docker.internal",
        ] {
            assert!(parent(direct, true).is_none() && parent(direct, false).is_none(), "{direct}");
        }
    }

    #[test]
    fn invalid_proxy_url_error_names_variable_and_omits_password() {
        for value in [
            "http://",
            "ftp://a.test",
            "http://me:secret@a.test:port",
            "a b",
            "http://me:1/secret@a.test",
            "http//a.test",
        ] {
            let error = format!("{:#}", environment(&[("https_proxy", value)]).err().expect(value));
            assert!(
                error.starts_with("https_proxy is not a proxy URL") && !error.contains("secret"),
                "{value}: {error}"
            );
        }
    }
}
