//! The `probes` of a scenario file, and their validation.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use hickory_proto::rr::Name;
use http::Uri;
use serde::Deserialize;

use super::{deserialize_duration, deserialize_selector, operation::Operation};
use crate::chaos::load::parse_probe_url;

/// The method of the gRPC health checking protocol.
pub const GRPC_HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";
/// The default number of kept connections for each endpoint of the Service. The chance that none
/// of them leads to a given endpoint is then below 1 in 20,000.
const CONNECTIONS_PER_ENDPOINT: usize = 10;
/// Each kept connection carries a request at least this often, in seconds.
const ROUND_SECONDS_MAX: usize = 10;

#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Probe {
    http: Option<String>,
    tcp: Option<String>,
    dns: Option<String>,
    grpc: Option<String>,
    write: Option<Operation>,
    verify: Option<Operation>,
    keep_connection: Option<bool>,
    connections: Option<usize>,
    send: Option<String>,
    expect: Option<String>,
    /// Selects the pod that the requests come from.
    #[serde(deserialize_with = "deserialize_selector")]
    pub from: Option<String>,
    rate: u32,
    #[serde(deserialize_with = "deserialize_duration")]
    pub timeout: Duration,
    pub distinct_responses: usize,
}

impl Default for Probe {
    fn default() -> Self {
        Self {
            http: None,
            tcp: None,
            dns: None,
            grpc: None,
            write: None,
            verify: None,
            keep_connection: None,
            connections: None,
            send: None,
            expect: None,
            from: None,
            rate: 20,
            timeout: Duration::from_secs(1),
            distinct_responses: 1,
        }
    }
}

/// The request that a probe sends. The host in a URI is a Service name.
pub enum Protocol<'a> {
    Http(Uri),
    Tcp(Uri),
    Dns(Name),
    /// A request on a connection that stays open.
    Kept(Uri, Exchange),
    Write {
        write: &'a Operation,
        verify: &'a Operation,
    },
}

/// What a probe sends on a kept connection.
#[derive(Clone, Debug)]
pub enum Exchange {
    Http,
    Grpc,
    Tcp { send: String, expect: String },
}

impl Probe {
    pub fn name(&self) -> String {
        if let Some(write) = &self.write {
            return format!("writes with {}", write.name());
        }
        if let Some(address) = &self.grpc {
            return format!("{address} (gRPC)");
        }
        let target = self.http.as_deref().or(self.tcp.as_deref()).or(self.dns.as_deref());
        let suffix = if self.keeps_connection() { " (kept connections)" } else { "" };
        format!("{}{suffix}", target.unwrap_or_default())
    }

    pub fn interval(&self) -> Duration {
        Duration::from_secs(1) / self.rate
    }

    pub fn keeps_connection(&self) -> bool {
        self.keep_connection.unwrap_or(self.grpc.is_some())
    }

    pub const fn writes(&self) -> bool {
        self.write.is_some()
    }

    /// Whether the runner creates a pod for the requests. Otherwise they come from the pod that
    /// `from` selects, or from a node.
    pub fn needs_client_pod(&self) -> bool {
        self.from.is_none() && (self.keeps_connection() || self.writes())
    }

    /// The number of connections to keep to a Service with so many endpoints.
    pub fn connections(&self, endpoints: usize) -> usize {
        let default = CONNECTIONS_PER_ENDPOINT * endpoints.max(1);
        self.connections.unwrap_or_else(|| default.min(self.connections_max()))
    }

    const fn connections_max(&self) -> usize {
        ROUND_SECONDS_MAX * self.rate as usize
    }

    pub fn protocol(&self) -> Result<Protocol<'_>> {
        match (&self.http, &self.tcp, &self.dns, &self.grpc, &self.write) {
            (Some(url), None, None, None, None) => {
                let uri = parse_service_url(url).context("http")?;
                let is_kept = self.keeps_connection();
                Ok(if is_kept { Protocol::Kept(uri, Exchange::Http) } else { Protocol::Http(uri) })
            }
            (None, Some(address), None, None, None) => {
                let uri = address
                    .parse::<Uri>()
                    .ok()
                    .filter(|uri| uri.scheme().is_none() && uri.port_u16().is_some())
                    .with_context(|| format!("tcp: {address:?} is not SERVICE:PORT"))?;
                if self.keeps_connection() {
                    Ok(Protocol::Kept(uri, self.tcp_exchange()?))
                } else {
                    Ok(Protocol::Tcp(uri))
                }
            }
            (None, None, Some(name), None, None) => {
                ensure!(
                    name.contains('.'),
                    "dns: {name:?} is not a full name such as web.default.svc.cluster.local"
                );
                Ok(Protocol::Dns(
                    Name::from_ascii(format!("{}.", name.trim_end_matches('.'))).context("dns")?,
                ))
            }
            (None, None, None, Some(address), None) => {
                let uri = parse_grpc_address(address).with_context(|| {
                    format!("grpc: {address:?} is not SERVICE:PORT or SERVICE:PORT/NAME/METHOD")
                })?;
                Ok(Protocol::Kept(uri, Exchange::Grpc))
            }
            (None, None, None, None, Some(write)) => {
                let verify = self.verify.as_ref().context("verify: required for write")?;
                Ok(Protocol::Write { write, verify })
            }
            _ => bail!("exactly one of http, tcp, dns, grpc and write is required"),
        }
    }

    fn tcp_exchange(&self) -> Result<Exchange> {
        let send = self.send.clone().filter(|send| !send.is_empty());
        let send = send.context("send: required, because an idle connection shows no outage")?;
        let expect = self.expect.clone().unwrap_or_else(|| "\n".to_owned());
        ensure!(!expect.is_empty(), "expect: must not be empty");
        Ok(Exchange::Tcp { send, expect })
    }

    pub(super) fn validate(&self) -> Result<()> {
        ensure!((1..=200).contains(&self.rate), "rate: must be from 1 to 200");
        ensure!(
            !self.timeout.is_zero() && self.timeout <= Duration::from_secs(10),
            "timeout: must be above 0s and at most 10s"
        );
        let protocol = self.protocol()?;
        ensure!(self.distinct_responses > 0, "distinctResponses: must be at least 1");
        ensure!(
            self.distinct_responses == 1 || self.http.is_some(),
            "distinctResponses: applies only to http"
        );
        self.validate_connections(&protocol)?;
        let Protocol::Write { write, verify } = protocol else {
            ensure!(self.verify.is_none(), "verify: applies only to write");
            return Ok(());
        };
        write.validate_write().context("write")?;
        verify.validate_verify().context("verify")?;
        ensure!(
            self.from.is_some() || !(write.is_command() || verify.is_command()),
            "from: required for exec, which runs in the selected pod"
        );
        Ok(())
    }

    fn validate_connections(&self, protocol: &Protocol<'_>) -> Result<()> {
        ensure!(
            self.keep_connection.is_none()
                || matches!(protocol, Protocol::Http(_) | Protocol::Tcp(_) | Protocol::Kept(..)),
            "keepConnection: applies only to http, tcp and grpc"
        );
        ensure!(
            self.grpc.is_none() || self.keeps_connection(),
            "keepConnection: grpc always keeps its connections"
        );
        ensure!(
            (self.send.is_none() && self.expect.is_none())
                || matches!(protocol, Protocol::Kept(_, Exchange::Tcp { .. })),
            "send and expect apply only to tcp with keepConnection"
        );
        let Some(connections) = self.connections else { return Ok(()) };
        ensure!(self.keeps_connection(), "connections: applies only to grpc and keepConnection");
        ensure!(
            (self.distinct_responses..=self.connections_max()).contains(&connections),
            "connections: must be from {} to {}, which is {ROUND_SECONDS_MAX} times the rate",
            self.distinct_responses,
            self.connections_max()
        );
        Ok(())
    }
}

pub(super) fn parse_service_url(url: &str) -> Result<Uri> {
    let uri = parse_probe_url(url)?;
    let is_bare_host = uri.authority().map(|authority| authority.as_str()) == uri.host();
    ensure!(is_bare_host || uri.port_u16().is_some(), "{url:?} has an invalid port");
    Ok(uri)
}

/// Returns the URL of the method, by default the health check.
fn parse_grpc_address(address: &str) -> Option<Uri> {
    let method = match address.split('/').collect::<Vec<_>>()[..] {
        [_] => GRPC_HEALTH_CHECK,
        [_, service, method] if !service.is_empty() && !method.is_empty() => "",
        _ => return None,
    };
    let uri: Uri = format!("http://{address}{method}").parse().ok()?;
    (uri.port_u16().is_some() && uri.query().is_none()).then_some(uri)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Probe> {
        let probe: Probe = kontiki_yaml::from_slice_strict(text.as_bytes())?;
        probe.validate().map(|()| probe)
    }

    #[test]
    fn probes_of_earlier_releases_keep_their_names_and_their_source() {
        for (text, name) in [("http: http://web/", "http://web/"), ("tcp: 'db:1'", "db:1")] {
            let probe = parse(text).unwrap();
            assert_eq!(probe.name(), name);
            assert!(!probe.keeps_connection() && !probe.needs_client_pod());
        }
    }

    #[test]
    fn grpc_defaults_to_the_health_check() {
        let path = |address| parse_grpc_address(address).map(|uri| uri.path().to_owned());
        assert_eq!(path("api:9000").as_deref(), Some(GRPC_HEALTH_CHECK));
        assert_eq!(path("api.prod:9000/shop.Cart/List").as_deref(), Some("/shop.Cart/List"));
        for invalid in ["api", "api:9000/", "api:9000/List", "grpc://api:9000", "api:99999"] {
            assert_eq!(path(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn default_connections_follow_the_endpoints_up_to_the_rate() {
        let probe = parse("{grpc: 'api:1', rate: 5}").unwrap();
        assert_eq!([0, 2, 100].map(|endpoints| probe.connections(endpoints)), [10, 20, 50]);
    }

    #[test]
    fn keys_that_would_be_ignored_are_rejected() {
        for (text, expected) in [
            ("{tcp: 'a:1', keepConnection: true}", "send: required"),
            ("{tcp: 'a:1', keepConnection: true, send: a, expect: ''}", "expect:"),
            ("{tcp: 'a:1', send: a}", "send and expect"),
            ("{dns: a.b, keepConnection: true}", "keepConnection:"),
            ("{grpc: 'a:1', keepConnection: false}", "keepConnection:"),
            ("{grpc: 'a:1', connections: 0}", "connections: must"),
            ("{grpc: 'a:1', connections: 201}", "connections: must"),
            ("{http: 'http://a', connections: 2}", "connections: applies"),
            ("{http: 'http://a', verify: {http: 'http://a'}}", "verify: applies"),
            ("{write: {http: 'http://a/{id}'}}", "verify: required"),
            ("{write: {exec: [a, '{id}']}, verify: {http: 'http://a'}}", "from: required"),
        ] {
            let error = format!("{:#}", parse(text).unwrap_err());
            assert!(error.starts_with(expected), "{text}: {error}");
        }
    }
}
