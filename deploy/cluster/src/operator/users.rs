//! Creates a kubeconfig for another user, through a CertificateSigningRequest that the operator
//! approves.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use kontiki_api::resources::CERTIFICATE_SIGNING_REQUESTS;
use kontiki_client::Patch;
use kontiki_pki::CertificateKeyPair;
use rcgen::{KeyPair, PublicKeyData, SigningKey};
use serde_json::{Value, json};
use yasna::models::ObjectIdentifier;

use super::{Cluster, POLL_INTERVAL, kubeconfig_text};
use crate::server::CERTIFICATE_LIFETIME_MAX;

/// The minimum `expirationSeconds` of a CertificateSigningRequest.
const TTL_MIN: Duration = Duration::from_mins(10);
const SIGNING_TIMEOUT: Duration = Duration::from_secs(60);

/// A new kubeconfig.
pub struct IssuedKubeconfig {
    pub text: String,
    /// The result of recording it for [`Cluster::kubeconfigs`], which needs more rights than
    /// issuing it.
    pub record_result: Result<()>,
}

impl Cluster {
    /// A kubeconfig with a new client certificate. The user has only the rights that RBAC gives to
    /// that name and those groups.
    pub async fn create_kubeconfig(
        &self,
        user: &str,
        groups: &[String],
        ttl: Duration,
    ) -> Result<IssuedKubeconfig> {
        ensure!(
            (TTL_MIN..=CERTIFICATE_LIFETIME_MAX).contains(&ttl),
            "--ttl must be from 10m to 8760h"
        );
        ensure!(
            !user.is_empty() && groups.iter().all(|group| !group.is_empty()),
            "the user and group names must not be empty"
        );
        crate::revocation::check_user(user)?;
        let key = KeyPair::generate().context("generate a key")?;
        let spec = json!({
            "request": BASE64_STANDARD.encode(signing_request(&key, user, groups)?),
            "signerName": "kubernetes.io/kube-apiserver-client",
            "expirationSeconds": ttl.as_secs(),
            "usages": ["digital signature", "client auth"],
        });
        let metadata = json!({ "generateName": "kontiki-kubeconfig-" });
        let request = json!({
            "apiVersion": "certificates.k8s.io/v1",
            "kind": "CertificateSigningRequest",
            "metadata": metadata,
            "spec": spec,
        });
        let created: Value = self.client.create(CERTIFICATE_SIGNING_REQUESTS, "", &request).await?;
        let name = created["metadata"]["name"].as_str().unwrap_or_default();
        let approved =
            json!({ "type": "Approved", "status": "True", "reason": "KontikiKubeconfigCreate" });
        let approval = Patch::Merge(json!({ "status": { "conditions": [approved] } }));
        self.client
            .patch::<Value>(CERTIFICATE_SIGNING_REQUESTS, "", name, Some("approval"), approval)
            .await?;
        let signed = tokio::time::timeout(SIGNING_TIMEOUT, self.wait_for_certificate(name)).await;
        let certificate = signed.with_context(|| {
            format!("the cluster did not sign the CertificateSigningRequest {name}")
        })??;
        let record_result = self.record_kubeconfig(user, groups, &certificate).await;
        kubeconfig_text(
            user,
            &self.url,
            &self.known_servers,
            &self.credentials.config.authority_pem,
            &CertificateKeyPair { certificate, key: key.serialize_pem() },
        )
        .map(|text| IssuedKubeconfig { text, record_result })
    }

    async fn wait_for_certificate(&self, name: &str) -> Result<String> {
        loop {
            let status =
                self.client.get::<Value>(CERTIFICATE_SIGNING_REQUESTS, "", name).await?["status"]
                    .take();
            if let Some(certificate) = status["certificate"].as_str() {
                return Ok(String::from_utf8(BASE64_STANDARD.decode(certificate)?)?);
            }
            if let Some(failed) = status["conditions"]
                .as_array()
                .into_iter()
                .flatten()
                .find(|entry| entry["type"] == "Failed")
            {
                bail!("the cluster refused to sign the certificate: {}", failed["message"]);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Builds a PEM-encoded PKCS #10 request for an ECDSA P-256 key. It is encoded manually because
/// rcgen supports only one organization per request, which would allow only one group.
fn signing_request(key: &KeyPair, user: &str, groups: &[String]) -> Result<String> {
    const COMMON_NAME: [u64; 4] = [2, 5, 4, 3];
    const ORGANIZATION: [u64; 4] = [2, 5, 4, 10];
    const ECDSA_WITH_SHA256: [u64; 7] = [1, 2, 840, 10045, 4, 3, 2];
    let attributes =
        groups.iter().map(|group| (ORGANIZATION, group.as_str())).chain([(COMMON_NAME, user)]);
    let info = yasna::construct_der(|writer| {
        writer.write_sequence(|info| {
            info.next().write_u8(0);
            info.next().write_sequence(|subject| {
                for (oid, value) in attributes {
                    subject.next().write_set_of(|name| {
                        name.next().write_sequence(|attribute| {
                            attribute.next().write_oid(&ObjectIdentifier::from_slice(&oid));
                            attribute.next().write_utf8_string(value);
                        });
                    });
                }
            });
            info.next().write_der(&key.subject_public_key_info());
            info.next().write_tagged_implicit(yasna::Tag::context(0), |attributes| {
                attributes.write_set_of(|_| {});
            });
        });
    });
    let signature = key.sign(&info).context("sign the request")?;
    let request = yasna::construct_der(|writer| {
        writer.write_sequence(|request| {
            request.next().write_der(&info);
            request.next().write_sequence(|algorithm| {
                algorithm.next().write_oid(&ObjectIdentifier::from_slice(&ECDSA_WITH_SHA256));
            });
            request.next().write_bitvec_bytes(&signature, signature.len() * 8);
        });
    });
    Ok(pem::encode(&pem::Pem::new("CERTIFICATE REQUEST", request)))
}
