//! Parses etcd's YAML configuration file. Keys are flag names; nested maps hold the socket, client
//! TLS and peer TLS settings.

use anyhow::{Context, Result, anyhow, bail};
use serde_json::Value;

/// The nested maps, each with the mapping from its keys to flag names.
const NESTED_MAPS: [(&str, &[(&str, &str)]); 3] = [
    (
        "socket-options",
        &[("reuse-port", "socket-reuse-port"), ("reuse-address", "socket-reuse-address")],
    ),
    (
        "client-transport-security",
        &[
            ("cert-file", "cert-file"),
            ("key-file", "key-file"),
            ("client-cert-file", "client-cert-file"),
            ("client-key-file", "client-key-file"),
            ("client-cert-auth", "client-cert-auth"),
            ("trusted-ca-file", "trusted-ca-file"),
            ("client-crl-file", "client-crl-file"),
            ("allowed-hostname", "client-cert-allowed-hostname"),
            ("auto-tls", "auto-tls"),
        ],
    ),
    (
        "peer-transport-security",
        &[
            ("cert-file", "peer-cert-file"),
            ("key-file", "peer-key-file"),
            ("client-cert-file", "peer-client-cert-file"),
            ("client-key-file", "peer-client-key-file"),
            ("client-cert-auth", "peer-client-cert-auth"),
            ("trusted-ca-file", "peer-trusted-ca-file"),
            ("crl-file", "peer-crl-file"),
            ("allowed-cn", "peer-cert-allowed-cn"),
            ("allowed-hostname", "peer-cert-allowed-hostname"),
            ("auto-tls", "peer-auto-tls"),
            ("skip-client-san-verification", "peer-skip-client-san-verification"),
        ],
    ),
];

/// Returns the flag names and values, sorted by key.
pub fn parse(text: &str) -> Result<Vec<(String, String)>> {
    let value: Value = serde_norway::from_str(text)
        .map_err(|error| anyhow!("error parsing the configuration file: {error}"))?;
    let Some(map) = value.as_object() else {
        bail!("the configuration file must contain a map of settings");
    };
    let mut settings = Vec::new();
    for (key, value) in map {
        let Some((_, keys)) = NESTED_MAPS.iter().find(|(group, _)| group == key) else {
            settings.extend(to_flag_value(key, value)?.map(|value| (key.clone(), value)));
            continue;
        };
        for (inner, value) in value.as_object().into_iter().flatten() {
            let Some(value) = to_flag_value(inner, value)? else { continue };
            let flag = match keys.iter().find(|(name, _)| name == inner) {
                Some((_, flag)) => (*flag).to_owned(),
                // Ignoring an allowlist would silently admit every client.
                None if inner.starts_with("allowed") => {
                    bail!("{inner:?} of {key:?} in the configuration file cannot be honoured");
                }
                // Ignored later, like any other obsolete key.
                None => format!("{key}.{inner}"),
            };
            settings.push((flag, value));
        }
    }
    Ok(settings)
}

/// Converts a YAML value to a flag value. Returns `None` if it is null or empty.
fn to_flag_value(key: &str, value: &Value) -> Result<Option<String>> {
    match value {
        Value::Null => Ok(None),
        Value::String(text) => Ok(Some(text.clone()).filter(|text| !text.is_empty())),
        Value::Number(_) | Value::Bool(_) => Ok(Some(value.to_string())),
        Value::Array(items) => {
            let texts = items.iter().map(|item| {
                item.as_str()
                    .map(str::to_owned)
                    .with_context(|| format!("{key}: must be a list of strings"))
            });
            Ok(Some(texts.collect::<Result<Vec<_>>>()?.join(",")).filter(|text| !text.is_empty()))
        }
        Value::Object(_) => bail!("{key}: must be a string, a number or a boolean"),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn nested_keys_map_to_flags() {
        let text = "name: a\n\
                    cors:\n\
                    log-outputs: [stderr]\n\
                    peer-transport-security:\n  cert-file: c\n  allowed-cn:\n";
        let mut settings = parse(text).unwrap();
        settings.sort();
        let pairs: Vec<_> =
            settings.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        assert_eq!(pairs, [("log-outputs", "stderr"), ("name", "a"), ("peer-cert-file", "c")]);
        assert!(parse("- a").is_err());
        assert!(parse("client-transport-security:\n  allowed-cn: [x]\n").is_err());
    }

    #[test]
    fn obsolete_keys_are_not_errors() {
        let text = "peer-transport-security:\n  ca-file:\n  auto-tls: true\n\
                    client-transport-security:\n  ca-file: c\n";
        let settings = parse(text).unwrap();
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert!(
            settings.contains(&pair("peer-auto-tls", "true")) && settings.len() == 2,
            "{settings:?}"
        );
        assert!(
            settings.contains(&pair("client-transport-security.ca-file", "c")),
            "the obsolete key is returned under its full name"
        );
    }
}
