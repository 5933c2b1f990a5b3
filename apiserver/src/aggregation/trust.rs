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
pub const CONFIG_MAP: &str = "extension-apiserver-authentication";
/// Prefix of the annotations in which each server lists the CAs that it has published, so that it
/// can withdraw them, also after a restart.
const PUBLISHED_BY: &str = "published-cas.kontiki.io/";

/// Authentication settings shared with aggregated API servers.
#[derive(Clone, Debug, Default)]
pub struct Trust {
    /// Client CA bundle, as PEM.
    pub client_authority: String,
    /// Resolves the proxy client certificate. If `None`, requests are proxied without one.
    pub identity: Option<Arc<dyn ResolvesClientCert>>,
    /// Request header authentication settings, for both aggregated API servers and this server.
    pub front_proxy: Option<Arc<FrontProxy>>,
}

impl Trust {
    /// Returns a copy with the CAs from the current TLS configuration.
    #[must_use]
    pub fn renewed(&self, tls: &Tls) -> Self {
        Self {
            client_authority: String::from_utf8_lossy(&tls.client_authority).into_owned(),
            identity: self.identity.clone(),
            front_proxy: tls.clients.front_proxy().cloned(),
        }
    }

    /// The minimum required contents of the ConfigMap. `server` distinguishes this server from the
    /// others.
    #[must_use]
    pub fn config_map(&self, server: &str) -> (ResourceKey, Value) {
        let mut data = json!({});
        if !self.client_authority.is_empty() {
            data["client-ca-file"] = json!(self.client_authority);
        }
        if let Some(front_proxy) = &self.front_proxy {
            let list = |words: Vec<String>| json!(json!(words).to_string());
            let names = |names: &[http::HeaderName]| {
                list(names.iter().map(|name| canonical(name.as_str())).collect())
            };
            let headers = &front_proxy.headers;
            data["requestheader-client-ca-file"] = json!(front_proxy.authority);
            data["requestheader-allowed-names"] = list(front_proxy.allowed_names.clone());
            data["requestheader-username-headers"] = names(&headers.names);
            data["requestheader-uid-headers"] = names(&headers.uids);
            data["requestheader-group-headers"] = names(&headers.groups);
            let prefixes = headers.extra_prefixes.iter().map(|prefix| canonical(prefix)).collect();
            data["requestheader-extra-headers-prefix"] = list(prefixes);
        }
        let mut published = Vec::new();
        for (key, value) in data.as_object().into_iter().flatten() {
            published.extend(
                certificates(value.as_str().unwrap_or_default())
                    .map(|certificate| digest(&[key.as_str(), certificate])),
            );
        }
        let annotation = format!("{PUBLISHED_BY}{}", digest(&[server]));
        let annotations = json!({ annotation: published.join(",") });
        let metadata =
            json!({ "name": CONFIG_MAP, "namespace": "kube-system", "annotations": annotations });
        (
            CONFIG_MAPS,
            json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data }),
        )
    }
}

/// Canonicalizes a header name by capitalizing each word.
fn canonical(name: &str) -> String {
    let capital = |word: &str| {
        let (first, rest) = word.split_at(word.len().min(1));
        first.to_uppercase() + rest
    };
    name.split('-').map(capital).collect::<Vec<_>>().join("-")
}

/// Adds missing CAs and names to an existing ConfigMap, and removes the CAs that this server
/// published and has stopped trusting. Keeps the entries of other servers. Returns `None` if
/// nothing changes.
#[must_use]
pub fn reconciled(found: &Value, wanted: &Value) -> Option<Value> {
    let mut object = found.clone();
    let mut published = "";
    for (key, value) in wanted["metadata"]["annotations"].as_object().into_iter().flatten() {
        published = found["metadata"]["annotations"][key].as_str().unwrap_or_default();
        object["metadata"]["annotations"][key] = value.clone();
    }
    for (key, value) in wanted["data"].as_object().into_iter().flatten() {
        let own = found["data"][key].as_str().unwrap_or_default();
        let wanted = value.as_str().unwrap_or_default();
        let was_published =
            |certificate: &str| published.contains(&digest(&[key.as_str(), certificate]));
        let joined = if key.ends_with("-ca-file") {
            with_certificates(own, wanted, was_published)
        } else {
            with_names(own, wanted)
        };
        object["data"][key] = json!(joined);
    }
    (object != *found).then_some(object)
}

fn digest(parts: &[&str]) -> String {
    hex::encode(&Sha256::digest(parts.concat())[..8])
}

/// The PEM blocks of a bundle.
fn certificates(bundle: &str) -> impl Iterator<Item = &str> {
    const END: &str = "-----END CERTIFICATE-----";
    bundle.split_inclusive(END).filter(|text| text.contains(END)).map(str::trim)
}

fn with_certificates(own: &str, wanted: &str, was_published: impl Fn(&str) -> bool) -> String {
    let kept = certificates(own)
        .filter(|&certificate| wanted.contains(certificate) || !was_published(certificate));
    let all: Vec<&str> = kept
        .chain(certificates(wanted).filter(|&certificate| !own.contains(certificate)))
        .collect();
    if certificates(own).eq(all.iter().copied()) { own.to_owned() } else { all.join("\n") + "\n" }
}

fn with_names(own: &str, wanted: &str) -> String {
    let parse = |text: &str| serde_json::from_str::<Vec<String>>(text).unwrap_or_default();
    let before = parse(own);
    let missing: Vec<String> =
        parse(wanted).into_iter().filter(|word| !before.contains(word)).collect();
    if missing.is_empty() && !own.is_empty() {
        own.to_owned()
    } else {
        json!([before, missing].concat()).to_string()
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
        let authority = certificate("front");
        let allowed_names = vec!["front-proxy-client".to_owned()];
        let front_proxy =
            Some(Arc::new(FrontProxy { authority, allowed_names, ..FrontProxy::default() }));
        let trust = Trust { client_authority: certificate("client"), identity: None, front_proxy };
        let (_, wanted) = trust.config_map("a");
        assert_eq!(wanted["data"]["requestheader-username-headers"], "[\"X-Remote-User\"]");
        assert_eq!(wanted["data"]["requestheader-extra-headers-prefix"], "[\"X-Remote-Extra-\"]");
        assert_eq!(wanted["data"]["requestheader-allowed-names"], "[\"front-proxy-client\"]");
        assert_eq!(reconciled(&wanted, &wanted), None);
        let mut found = wanted.clone();
        found["data"]["client-ca-file"] = json!(certificate("other"));
        found["data"]["requestheader-allowed-names"] = json!("[\"mine\"]");
        found["data"].as_object_mut().unwrap().remove("requestheader-group-headers");
        let repaired = reconciled(&found, &wanted).unwrap();
        assert_eq!(
            repaired["data"]["client-ca-file"],
            certificate("other") + &certificate("client")
        );
        assert_eq!(
            repaired["data"]["requestheader-allowed-names"],
            "[\"mine\",\"front-proxy-client\"]"
        );
        assert_eq!(repaired["data"]["requestheader-group-headers"], "[\"X-Remote-Group\"]");
        assert_eq!(reconciled(&repaired, &wanted), None, "reconciliation is idempotent");
    }

    #[test]
    fn server_withdraws_only_the_cas_that_it_published() {
        let bundle = |names: &[&str]| names.iter().copied().map(certificate).collect::<String>();
        let wanted = |server: &str, names: &[&str]| {
            Trust { client_authority: bundle(names), ..Trust::default() }.config_map(server).1
        };
        let both = reconciled(&wanted("b", &["other"]), &wanted("a", &["old", "new"])).unwrap();
        assert_eq!(both["data"]["client-ca-file"], bundle(&["other", "old", "new"]));
        let rotated = reconciled(&both, &wanted("a", &["new"])).unwrap();
        assert_eq!(rotated["data"]["client-ca-file"], bundle(&["other", "new"]));
        let restored = reconciled(&rotated, &wanted("b", &["other", "old"])).unwrap();
        assert_eq!(
            reconciled(&restored, &wanted("a", &["new"])),
            None,
            "another server may go on publishing the CA"
        );
    }
}
