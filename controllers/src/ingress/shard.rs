//! A shard's stored form, and its claims: strings that are equal when two shards compete for the
//! same thing.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use kontiki_api::{
    object::{meta, text},
    records,
};
use kontiki_client::reflector::ObjectKey;
use kontiki_routes::{
    Certificate, Claim, Holding, Host, Listener, RECORD_KIND, Role, Route, Shard, Source,
};
use serde::Deserialize;
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::holdings::{Holder, Holders};

/// A published shard, without its contents.
#[derive(Deserialize)]
#[serde(from = "Value")]
pub struct Stored {
    pub uid: String,
    pub resource_version: String,
    pub source: Source,
    pub claims: BTreeSet<String>,
    pub holders: Holders,
    digest: String,
}

impl From<Value> for Stored {
    fn from(secret: Value) -> Self {
        let shard: Shard = records::decode(RECORD_KIND, &secret).unwrap_or_default();
        let mut claims: BTreeSet<_> =
            shard.routes.iter().filter(|route| !route.is_boundary()).map(match_claim).collect();
        claims.extend(shard.listeners.iter().copied().map(listener_claim));
        for certificate in &shard.certificates {
            for host in &certificate.hosts {
                claims.extend([
                    name_claim(certificate.port, host),
                    certificate_claim(certificate, host),
                ]);
            }
        }
        Self {
            uid: meta::uid(&secret).to_owned(),
            resource_version: meta::resource_version(&secret).to_owned(),
            holders: holders(&shard),
            source: shard.source,
            claims,
            digest: digest(text(&secret, "/data/record")),
        }
    }
}

fn holders(shard: &Shard) -> Holders {
    let entry = |holding: Holding, inferred_from| {
        (
            holding.claim.clone(),
            Arc::new(Holder { source: shard.source.clone(), holding, inferred_from }),
        )
    };
    if let Some(holdings) = &shard.holdings {
        return holdings.iter().map(|holding| entry(holding.clone(), None)).collect();
    }
    let owned = |claim| Holding {
        claim,
        role: Role::Owner,
        shared_with: BTreeSet::new(),
        fallbacks: BTreeSet::new(),
    };
    inferred_claims(shard)
        .into_iter()
        .map(|(claim, keys)| entry(owned(claim), Some(keys)))
        .collect()
}

/// What a shard without holdings uses, each with its conflict keys. All namespaces that are served
/// with a name become its owners.
fn inferred_claims(shard: &Shard) -> BTreeMap<Claim, Vec<String>> {
    let mut claims: BTreeMap<_, Vec<_>> =
        shard.listeners.iter().map(|listener| (Claim::Port(listener.port), Vec::new())).collect();
    for route in &shard.routes {
        if !route.is_boundary() {
            claims
                .entry(Claim::of_route(route.port, &route.host))
                .or_default()
                .push(match_claim(route));
        } else if shard.source.kind == "Gateway" && route.host != Host::Any {
            claims.entry(Claim::Host(route.host.clone())).or_default();
        }
    }
    for certificate in &shard.certificates {
        for host in &certificate.hosts {
            claims
                .entry(Claim::of_certificate(certificate.port, host))
                .or_default()
                .push(name_claim(certificate.port, host));
        }
    }
    claims
}

impl Stored {
    pub fn owner(&self) -> ObjectKey {
        ObjectKey::new(&self.source.namespace, format!("{}/{}", self.source.kind, self.source.name))
    }

    pub fn has_contents_of(&self, secret: &Value) -> bool {
        self.digest == digest(text(secret, "/data/record"))
    }
}

/// The first 128 bits of SHA-256, in hexadecimal.
pub fn digest(text: &str) -> String {
    format!("{:x}", Sha256::digest(text))[..32].to_owned()
}

pub fn match_claim(route: &Route) -> String {
    digest(&format!(
        "{:?}",
        (route.port, &route.host, &route.path, &route.method, &route.headers, &route.query)
    ))
}

pub fn listener_claim(listener: Listener) -> String {
    format!("{listener:?}")
}

/// Held by the object whose certificate is presented for a server name.
pub fn name_claim(port: u16, host: &Host) -> String {
    format!("{port} {host:?}")
}

/// Has the same holder as [`name_claim`] if this certificate is the one that is presented.
pub fn certificate_claim(certificate: &Certificate, host: &Host) -> String {
    format!("{} {}", name_claim(certificate.port, host), digest(&certificate.chain))
}
