//! Obtains a node's client certificate through a CertificateSigningRequest, which the administrator
//! creates and approves.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use rustls::client::ResolvesClientCert;
use serde_json::{Value, json};

use crate::{
    client::{Call, Client, backoff_millis, sleep_with_jitter},
    manifests::RUN_LABEL,
    stats::Verb,
};

pub const PATH: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
const RESOURCE: &str = "certificatesigningrequests";

/// Returns the identity `system:node:NODE`, with a new key.
pub async fn issue(
    admin: &Client,
    run: &str,
    node: &str,
    retry_timeout: Duration,
) -> Result<Arc<dyn ResolvesClientCert>> {
    let key = KeyPair::generate()?;
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::OrganizationName, "system:nodes");
    parameters.distinguished_name.push(DnType::CommonName, format!("system:node:{node}"));
    let request = json!({
        "apiVersion": "certificates.k8s.io/v1",
        "kind": "CertificateSigningRequest",
        "metadata": {"name": node, "labels": {RUN_LABEL: run}},
        "spec": {
            "request": BASE64_STANDARD.encode(parameters.serialize_request(&key)?.pem()?),
            "signerName": "kubernetes.io/kube-apiserver-client-kubelet",
            "usages": ["digital signature", "client auth"],
            "expirationSeconds": 86_400,
        },
    });
    admin.retry(&Call::new(Verb::Post, RESOURCE, PATH).body(&request), retry_timeout).await?;
    let path = format!("{PATH}/{node}");
    let approval = json!({
        "status": {"conditions": [{"type": "Approved", "status": "True", "reason": "ScaleTest"}]},
    });
    let approve =
        Call::new(Verb::Patch, "certificatesigningrequests/approval", format!("{path}/approval"))
            .body(&approval);
    admin.retry(&approve, retry_timeout).await?;

    let started_at = Instant::now();
    let mut backoff = backoff_millis(20, 1000);
    let certificate = loop {
        sleep_with_jitter(&mut backoff).await;
        let object: Value = serde_json::from_slice(
            &admin.retry(&Call::new(Verb::Get, RESOURCE, &path), retry_timeout).await?,
        )?;
        if let Some(certificate) = object["status"]["certificate"].as_str() {
            break String::from_utf8(BASE64_STANDARD.decode(certificate)?)?;
        }
        let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
        let is_pending = conditions.all(|condition| condition["type"] == "Approved")
            && started_at.elapsed() < retry_timeout;
        ensure!(
            is_pending,
            "the cluster did not sign the CertificateSigningRequest {node}: {}",
            object["status"]
        );
    };
    admin.retry(&Call::new(Verb::Delete, RESOURCE, path), retry_timeout).await?;
    kontiki_client::https::identity(&certificate, &key.serialize_pem())
        .with_context(|| format!("certificate of {node}"))
}
