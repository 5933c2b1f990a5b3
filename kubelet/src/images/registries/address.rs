//! Endpoint addresses, completed with k3s' defaults for the scheme and the path.

use std::{fmt, net::IpAddr};

use anyhow::anyhow;
use percent_encoding::percent_decode_str;
use url::{Host, Url};

use crate::runtime::RegistryAuth;

/// Docker Hub's name in image references, the host that serves it, and its legacy name.
const DOCKER_HUB: [&str; 3] = ["docker.io", "registry-1.docker.io", "index.docker.io"];
const API_ROOT: &str = "/v2";

/// A parsed endpoint.
#[derive(Clone)]
pub struct Address {
    /// The address as written in the configuration; may contain credentials.
    pub text: String,
    /// Host in lower case, with the port if one is written.
    pub host: String,
    /// Root of the registry API, without credentials and without a trailing slash.
    pub root: Url,
    /// For a loopback host without a scheme: the root with the other scheme.
    pub alternate: Option<Url>,
    /// Credentials from the URL's userinfo.
    pub auth: Option<RegistryAuth>,
}

impl Address {
    /// Parses `[scheme://][user:password@]host[:port][/path]`. The default scheme is HTTPS, except
    /// for a loopback host with a port other than 443. A path replaces `/v2`.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        let text = text.trim();
        let redacted = if text.contains('@') { "the URL".to_owned() } else { format!("{text:?}") };
        let invalid = |problem: &str| anyhow!("{redacted} is not a valid address: {problem}");
        let (scheme, rest) =
            text.split_once("://").map_or((None, text), |(scheme, rest)| (Some(scheme), rest));
        let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
        let host = authority.rsplit('@').next().unwrap_or_default().to_ascii_lowercase();
        let is_host_character = |c: char| c.is_alphanumeric() || "-_.:[]".contains(c);
        if host.is_empty() || host.ends_with(':') || !host.chars().all(is_host_character) {
            return Err(invalid("expected [http://|https://]HOST[:PORT][/PATH]"));
        }
        let url = |scheme: &str| {
            Url::parse(&format!("{scheme}://{rest}")).map_err(|error| invalid(&error.to_string()))
        };
        let parsed = url(scheme.unwrap_or("https"))?;
        if !matches!(parsed.scheme(), "http" | "https") {
            return Err(invalid("the scheme must be http or https"));
        }
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let auth = authority.contains('@').then(|| {
            RegistryAuth::login(
                decode(parsed.username()),
                decode(parsed.password().unwrap_or_default()),
            )
        });
        let (root, alternate) =
            if scheme.is_none() && is_loopback(&parsed) && parsed.port().is_some() {
                (api_root(url("http")?), Some(api_root(parsed)))
            } else {
                (api_root(parsed), None)
            };
        Ok(Self { text: text.to_owned(), host, root, alternate, auth })
    }

    /// The default endpoint of a registry. On a loopback host it may use either scheme.
    pub fn default_for_registry(registry: &str) -> Option<Self> {
        let mut address = Self::parse(registry).ok()?;
        if is_loopback(&address.root) && address.alternate.is_none() {
            let plain = Self::parse(&format!("http://{registry}")).ok()?.root;
            let has_port_443 = plain.port().is_some();
            address.alternate = Some(if has_port_443 {
                plain
            } else {
                std::mem::replace(&mut address.root, plain)
            });
        }
        Some(address)
    }

    /// Whether both are the same endpoint. As in k3s, `host:443` differs from `host`.
    pub fn is_same(&self, other: &Self) -> bool {
        self.root == other.root && aliases(&self.host).contains(&&*other.host)
    }

    /// The API roots to try, in order. A path without a `v2` segment is rarely an API root, so the
    /// host's `/v2` is added as a fallback.
    pub fn roots(&self) -> Vec<Url> {
        let mut roots = vec![self.root.clone()];
        if !self.root.path().split('/').any(|segment| segment == "v2") {
            roots.extend(self.root.join(API_ROOT));
        }
        roots
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str(self.root.as_str())
    }
}

fn api_root(mut url: Url) -> Url {
    let segments: Vec<&str> = url.path().split('/').filter(|segment| !segment.is_empty()).collect();
    let path =
        if segments.is_empty() { API_ROOT.to_owned() } else { format!("/{}", segments.join("/")) };
    url.set_path(&path);
    url.set_query(None);
    url.set_fragment(None);
    // The setters fail only for URLs without a host.
    let _ = (url.set_username(""), url.set_password(None));
    if url.host_str().is_some_and(|host| DOCKER_HUB.contains(&host)) {
        let _ = url.set_host(Some(DOCKER_HUB[1]));
    }
    url
}

/// A host, followed by its other names.
pub fn aliases(host: &str) -> Vec<&str> {
    let others =
        DOCKER_HUB.into_iter().filter(|alias| DOCKER_HUB.contains(&host) && *alias != host);
    [host].into_iter().chain(others).collect()
}

/// Whether a URL's host is `localhost` or a loopback address.
pub fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => IpAddr::V6(address).to_canonical().is_loopback(),
        None => false,
    }
}
