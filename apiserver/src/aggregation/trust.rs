//! Publishes how aggregated API servers authenticate requests from this server and read the user
//! from their headers.
//!
//! In: this server's proxy client certificate, the client CAs and the front proxy CA. Out: the
//! ConfigMap that aggregated API servers read; an existing one is reconciled.
//! <https://kubernetes.io/docs/tasks/extend-kubernetes/configure-aggregation-layer/>

use std::sync::Arc;

use kontiki_api::resources::{CONFIG_MAPS, ResourceKey};
use rustls::client::ResolvesClientCert;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::auth::{FrontProxy, certificate::Tls};

/// The ConfigMap in `kube-system` that aggregated API servers read.
pub const CONFIG_MAP_NAME: &str = "extension-apiserver-authentication";
/// Prefix of the annotations in which each server lists the CAs that it has published, so that it
/// can withdraw them, also after a restart.
const PUBLISHED_CAS_PREFIX: &str = "published-cas.kontiki.io/";

/// Authentication settings shared with aggregated API servers.
#[derive(Clone, Debug, Default)]
pub struct Trust {
    /// Client CA bundle, as PEM.
    pub client_ca: String,
    /// Resolves the proxy client certificate. If `None`, requests are proxied without one.
    pub identity: Option<Arc<dyn ResolvesClientCert>>,
    /// Request header authentication settings, for both aggregated API servers and this server.
    pub front_proxy: Option<Arc<FrontProxy>>,
}

impl Trust {
    /// Returns a copy with the CAs from the current TLS configuration.
    #[must_use]
    pub fn with_current_cas(&self, tls: &Tls) -> Self {
        Self {
            client_ca: String::from_utf8_lossy(&tls.client_ca).into_owned(),
            identity: self.identity.clone(),
            front_proxy: tls.client_verifier.front_proxy().cloned(),
        }
    }

    /// The minimum required contents of the ConfigMap. `server` distinguishes this server from the
    /// others.
    #[must_use]
    pub fn config_map(&self, server: &str) -> (ResourceKey, Value) {
        let mut data = json!({});
        if !self.client_ca.is_empty() {
            data["client-ca-file"] = json!(self.client_ca);
        }
        if let Some(front_proxy) = &self.front_proxy {
            let list = |values: Vec<String>| json!(json!(values).to_string());
            let names = |names: &[http::HeaderName]| {
                list(names.iter().map(|name| canonical_header_name(name.as_str())).collect())
            };
            let headers = &front_proxy.headers;
            data["requestheader-client-ca-file"] = json!(front_proxy.ca_bundle);
            data["requestheader-allowed-names"] = list(front_proxy.allowed_names.clone());
            data["requestheader-username-headers"] = names(&headers.names);
            data["requestheader-uid-headers"] = names(&headers.uids);
            data["requestheader-group-headers"] = names(&headers.groups);
            let prefixes =
                headers.extra_prefixes.iter().map(|prefix| canonical_header_name(prefix)).collect();
            data["requestheader-extra-headers-prefix"] = list(prefixes);
        }
        let mut published = Vec::new();
        for (key, value) in data.as_object().into_iter().flatten() {
            published.extend(
                certificates(value.as_str().unwrap_or_default())
                    .map(|certificate| digest(&[key.as_str(), certificate])),
            );
        }
        let annotation = format!("{PUBLISHED_CAS_PREFIX}{}", digest(&[server]));
        let annotations = json!({ annotation: published.join(",") });
        let metadata = json!({
            "name": CONFIG_MAP_NAME,
            "namespace": "kube-system",
            "annotations": annotations,
        });
        (
            CONFIG_MAPS,
            json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data }),
        )
    }
}

/// Canonicalizes a header name by capitalizing each word.
fn canonical_header_name(name: &str) -> String {
    let capitalize = |word: &str| {
        let (first, rest) = word.split_at(word.len().min(1));
        first.to_uppercase() + rest
    };
    name.split('-').map(capitalize).collect::<Vec<_>>().join("-")
}

/// Adds missing CAs and names to an existing ConfigMap, and removes the CAs that this server
/// published and has stopped trusting. Keeps the entries of other servers. Returns `None` if
/// nothing changes.
#[must_use]
pub fn reconcile_config_map(existing: &Value, desired: &Value) -> Option<Value> {
    let mut object = existing.clone();
    let mut published = "";
    for (key, value) in desired["metadata"]["annotations"].as_object().into_iter().flatten() {
        published = existing["metadata"]["annotations"][key].as_str().unwrap_or_default();
        object["metadata"]["annotations"][key] = value.clone();
    }
    for (key, value) in desired["data"].as_object().into_iter().flatten() {
        let current = existing["data"][key].as_str().unwrap_or_default();
        let desired = value.as_str().unwrap_or_default();
        let was_published =
            |certificate: &str| published.contains(&digest(&[key.as_str(), certificate]));
        let merged_value = if key.ends_with("-ca-file") {
            merge_certificates(current, desired, was_published)
        } else {
            merge_names(current, desired)
        };
        object["data"][key] = json!(merged_value);
    }
    (object != *existing).then_some(object)
}

fn digest(parts: &[&str]) -> String {
    hex::encode(&Sha256::digest(parts.concat())[..8])
}

/// The PEM blocks of a bundle.
fn certificates(bundle: &str) -> impl Iterator<Item = &str> {
    const END: &str = "-----END CERTIFICATE-----";
    bundle.split_inclusive(END).filter(|text| text.contains(END)).map(str::trim)
}

fn merge_certificates(
    current: &str,
    desired: &str,
    was_published: impl Fn(&str) -> bool,
) -> String {
    let kept = certificates(current)
        .filter(|&certificate| desired.contains(certificate) || !was_published(certificate));
    let merged: Vec<&str> = kept
        .chain(certificates(desired).filter(|&certificate| !current.contains(certificate)))
        .collect();
    if certificates(current).eq(merged.iter().copied()) {
        current.to_owned()
    } else {
        merged.join("\n") + "\n"
    }
}

fn merge_names(current: &str, desired: &str) -> String {
    let parse = |text: &str| serde_json::from_str::<Vec<String>>(text).unwrap_or_default();
    let current_names = parse(current);
    let missing: Vec<String> =
        parse(desired).into_iter().filter(|name| !current_names.contains(name)).collect();
    if missing.is_empty() && !current.is_empty() {
        current.to_owned()
    } else {
        json!([current_names, missing].concat()).to_string()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn certificate(text: &str) -> String {
        format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n")
    }

    #[test]
    fn reconcile_adds_missing_entries_and_keeps_existing_ones() {
        let ca_bundle = certificate("front");
        let allowed_names = vec!["front-proxy-client".to_owned()];
        let front_proxy =
            Some(Arc::new(FrontProxy { ca_bundle, allowed_names, ..FrontProxy::default() }));
        let trust = Trust { client_ca: certificate("client"), identity: None, front_proxy };
        let (_, desired) = trust.config_map("a");
        assert_eq!(desired["data"]["requestheader-username-headers"], "[\"X-Remote-User\"]");
        assert_eq!(desired["data"]["requestheader-extra-headers-prefix"], "[\"X-Remote-Extra-\"]");
        assert_eq!(desired["data"]["requestheader-allowed-names"], "[\"front-proxy-client\"]");
        assert_eq!(reconcile_config_map(&desired, &desired), None);
        let mut existing = desired.clone();
        existing["data"]["client-ca-file"] = json!(certificate("other"));
        existing["data"]["requestheader-allowed-names"] = json!("[\"mine\"]");
        existing["data"].as_object_mut().unwrap().remove("requestheader-group-headers");
        let repaired = reconcile_config_map(&existing, &desired).unwrap();
        assert_eq!(
            repaired["data"]["client-ca-file"],
            certificate("other") + &certificate("client")
        );
        assert_eq!(
            repaired["data"]["requestheader-allowed-names"],
            "[\"mine\",\"front-proxy-client\"]"
        );
        assert_eq!(repaired["data"]["requestheader-group-headers"], "[\"X-Remote-Group\"]");
        assert_eq!(reconcile_config_map(&repaired, &desired), None, "reconciliation is idempotent");
    }

    #[test]
    fn server_withdraws_only_the_cas_that_it_published() {
        let bundle = |names: &[&str]| names.iter().copied().map(certificate).collect::<String>();
        let desired = |server: &str, names: &[&str]| {
            Trust { client_ca: bundle(names), ..Trust::default() }.config_map(server).1
        };
        let both = reconcile_config_map(&desired("b", &["other"]), &desired("a", &["old", "new"]))
            .unwrap();
        assert_eq!(both["data"]["client-ca-file"], bundle(&["other", "old", "new"]));
        let rotated = reconcile_config_map(&both, &desired("a", &["new"])).unwrap();
        assert_eq!(rotated["data"]["client-ca-file"], bundle(&["other", "new"]));
        let restored = reconcile_config_map(&rotated, &desired("b", &["other", "old"])).unwrap();
        assert_eq!(
            reconcile_config_map(&restored, &desired("a", &["new"])),
            None,
            "another server may go on publishing the CA"
        );
    }
}
