//! Parses and validates the data of the cluster DNS's ConfigMap. Pure.
//!
//! `stubDomains` and `upstreamNameservers` have kube-dns' format; `hosts` has the format of
//! `/etc/hosts`.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use anyhow::{Context, Result, anyhow, bail};
use serde::Deserialize;
use serde_norway::Value;

use super::{
    PORT,
    hosts::Hosts,
    name::{is_within, normalize},
};

/// The `data` of a ConfigMap.
pub type ConfigMapData = BTreeMap<String, String>;

/// The domain and address of the cluster DNS server. Settings may neither forward to this address
/// nor define a stub domain within this domain.
#[derive(Clone, Debug)]
pub struct ClusterDns {
    /// The cluster domain, in lower case.
    pub domain: String,
    /// Address that the server listens on.
    pub address: IpAddr,
}

/// Valid settings. The default forwards every name outside the cluster domain to the node's
/// resolvers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// DNS servers by stub domain. Each domain has at least one server.
    pub stub_domains: BTreeMap<String, Vec<SocketAddr>>,
    /// Servers that replace the node's resolvers, unless the list is empty.
    pub upstream: Vec<SocketAddr>,
    /// Static records.
    pub hosts: Hosts,
}

impl Settings {
    /// Parses all keys. The error names the first invalid key and its value.
    pub fn parse(data: &ConfigMapData, cluster: &ClusterDns) -> Result<Self> {
        let mut settings = Self::default();
        for (key, text) in data {
            let text = text.trim_start_matches('\u{feff}');
            let parsed = match key.as_str() {
                "stubDomains" => {
                    parse_stub_domains(text, cluster).map(|domains| settings.stub_domains = domains)
                }
                "upstreamNameservers" => parse_document(text)
                    .and_then(|list| parse_servers(&list, cluster))
                    .map(|servers| settings.upstream = servers),
                "hosts" => Hosts::parse(text).map(|hosts| settings.hosts = hosts),
                _ => Err(anyhow!(
                    "unknown key; the keys are stubDomains, upstreamNameservers and hosts"
                )),
            };
            parsed.with_context(|| key.clone())?;
        }
        Ok(settings)
    }
}

/// Parses JSON or one YAML document. Empty or comment-only text yields null.
fn parse_document(text: &str) -> Result<Value> {
    // JSON may be surrounded by tabs, which YAML rejects outside brackets.
    let text = if text.trim_start().starts_with(['{', '[']) { text.trim() } else { text };
    let mut result = Value::Null;
    for document in serde_norway::Deserializer::from_str(text) {
        match Value::deserialize(document).context("invalid JSON or YAML")? {
            Value::Null => {}
            value if result.is_null() => result = value,
            _ => bail!("more than one YAML document"),
        }
    }
    Ok(result)
}

fn parse_stub_domains(
    text: &str,
    cluster: &ClusterDns,
) -> Result<BTreeMap<String, Vec<SocketAddr>>> {
    let mut domains = BTreeMap::new();
    let entries = match parse_document(text)? {
        Value::Null => return Ok(domains),
        Value::Mapping(entries) => entries,
        other => {
            bail!(
                r#"expected a map such as {{"corp.example": ["192.0.2.53"]}}, found {}"#,
                quote(&other)
            );
        }
    };
    for (key, list) in &entries {
        let domain = key
            .as_str()
            .and_then(normalize)
            .with_context(|| format!("{} is not a domain name", quote(key)))?;
        if is_within(&domain, &cluster.domain) {
            bail!("{domain} is part of the cluster domain {}", cluster.domain);
        }
        let servers = parse_servers(list, cluster).with_context(|| domain.clone())?;
        if servers.is_empty() {
            bail!("{domain} has no servers");
        }
        if domains.insert(domain.clone(), servers).is_some() {
            bail!("{domain} is listed twice");
        }
    }
    Ok(domains)
}

fn parse_servers(list: &Value, cluster: &ClusterDns) -> Result<Vec<SocketAddr>> {
    match list {
        Value::Null => Ok(Vec::new()),
        Value::Sequence(entries) => {
            entries.iter().map(|entry| parse_server(entry, cluster)).collect()
        }
        other => Err(anyhow!(
            r#"expected a list such as ["192.0.2.53", "192.0.2.54:5353"], found {}"#,
            quote(other)
        )),
    }
}

fn parse_server(entry: &Value, cluster: &ClusterDns) -> Result<SocketAddr> {
    let text = entry.as_str().unwrap_or_default().trim();
    // An IPv6 address without a port may also be enclosed in brackets.
    let parsed = text.parse().map(|address: IpAddr| (address, PORT).into());
    let parsed = parsed
        .or_else(|_| text.parse::<SocketAddr>())
        .or_else(|_| format!("{text}:{PORT}").parse());
    let Some(server) =
        parsed.ok().filter(|server| server.port() != 0 && !server.ip().is_unspecified())
    else {
        bail!("{} is not a server's IP address with an optional port", quote(entry));
    };
    if server.ip().to_canonical() == cluster.address && server.port() == PORT {
        bail!("{} is the cluster DNS itself, so queries would loop", quote(entry));
    }
    Ok(server)
}

/// A value on one line, for an error message.
fn quote(value: &Value) -> String {
    serde_json::to_string(value).unwrap_or_else(|_| "a nested map".to_owned())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub fn cluster() -> ClusterDns {
        ClusterDns { domain: "cluster.local".to_owned(), address: [10, 96, 0, 10].into() }
    }

    pub fn parse(data: &[(&str, &str)]) -> Result<Settings, String> {
        Settings::parse(
            &data.iter().map(|(key, text)| ((*key).to_owned(), (*text).to_owned())).collect(),
            &cluster(),
        )
        .map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn servers_have_optional_ports() {
        let list = r#"["192.0.2.1", "192.0.2.2:5353", "fd00::1", "[fd00::2]", "[fd00::3]:5353"]"#;
        let servers = parse(&[("upstreamNameservers", list)]).unwrap().upstream;
        let servers: Vec<String> = servers.iter().map(ToString::to_string).collect();
        assert_eq!(
            servers,
            ["192.0.2.1:53", "192.0.2.2:5353", "[fd00::1]:53", "[fd00::2]:53", "[fd00::3]:5353"]
        );
    }

    #[test]
    fn json_yaml_and_whitespace_variants_parse_to_the_same_settings() {
        let expected =
            BTreeMap::from([("corp.example".to_owned(), vec!["192.0.2.1:53".parse().unwrap()])]);
        for text in [
            r#"{"corp.example":["192.0.2.1"]}"#,
            "\u{feff}\t{\r\n\t\"Corp.Example.\": [\r\n\t\t\"192.0.2.1\"\r\n\t]\r\n}\r\n\t",
            "---\n# Office\ncorp.example:\n- 192.0.2.1\n---\n",
            "  corp.example: [192.0.2.1]\r\n",
        ] {
            assert_eq!(
                parse(&[("stubDomains", text)]).map(|settings| settings.stub_domains),
                Ok(expected.clone()),
                "{text:?}"
            );
        }
        for text in ["", "\n", "# none yet\n", "\u{feff}"] {
            let settings =
                parse(&[("stubDomains", text), ("upstreamNameservers", text), ("hosts", text)]);
            assert_eq!(settings, Ok(Settings::default()), "{text:?}");
        }
    }

    #[test]
    fn errors_name_the_key_and_the_value() {
        for (key, text, expected) in [
            ("Corefile", ".:53 {}", "unknown key"),
            ("stubDomains", r#"{"a.example": ["192.0.2.1""#, "invalid JSON or YAML"),
            ("stubDomains", r#"["192.0.2.1"]"#, "expected a map"),
            (
                "stubDomains",
                r#"{"a example": ["192.0.2.1"]}"#,
                r#""a example" is not a domain name"#,
            ),
            ("stubDomains", r#"{"a.example": []}"#, "a.example has no servers"),
            ("stubDomains", r#"{"a.example": "192.0.2.1"}"#, "a.example: expected a list"),
            (
                "stubDomains",
                r#"{"a.example": ["192.0.2.1"], "A.example.": ["192.0.2.2"]}"#,
                "listed twice",
            ),
            (
                "stubDomains",
                r#"{"a.example": ["192.0.2.1"], "a.example": ["192.0.2.2"]}"#,
                "duplicate",
            ),
            (
                "stubDomains",
                r#"{"svc.cluster.local": ["192.0.2.1"]}"#,
                "part of the cluster domain",
            ),
            (
                "upstreamNameservers",
                r#"["dns.example"]"#,
                r#""dns.example" is not a server's IP address"#,
            ),
            ("upstreamNameservers", r#"["192.0.2.1:0"]"#, "192.0.2.1:0"),
            ("upstreamNameservers", r#"["192.0.2.1:65536"]"#, "192.0.2.1:65536"),
            ("upstreamNameservers", r#"["10.96.0.10"]"#, "would loop"),
            ("upstreamNameservers", "- 192.0.2.1\n---\n- 192.0.2.2", "more than one"),
            ("hosts", "192.0.2.1 a\ndb 192.0.2.2", r#"line 2: "db" is not an IP address"#),
            ("hosts", "192.0.2.1 # db", "line 1: 192.0.2.1 has no name"),
            ("hosts", "192.0.2.1 *.example", r#"line 1: "*.example" is not a host name"#),
        ] {
            let error = parse(&[(key, text)]).unwrap_err();
            assert!(error.starts_with(key) && error.contains(expected), "{text}: {error}");
        }
    }
}
