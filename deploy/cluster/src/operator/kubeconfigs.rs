//! Lists and revokes users' kubeconfigs. Each has a record, because its CertificateSigningRequest
//! is deleted after an hour.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail};
use http::Method;
use jiff::Timestamp;
use kontiki_api::revocation::{PATH, Revocation, key};
use kontiki_client::Client;
use serde::{Deserialize, Serialize};

use super::Cluster;
use crate::{
    protocol::ClusterInfo,
    records::{self, Record},
    revocation::{ADMIN_USER, RevocationRecord, RevokeRequest, RevokeResponse},
};

/// A certificate from [`Cluster::create_kubeconfig`].
#[derive(Serialize, Deserialize)]
struct KubeconfigRecord {
    id: String,
    user: String,
    groups: Vec<String>,
    not_before: Timestamp,
    expires: Timestamp,
    /// PEM.
    certificate: String,
}

impl KubeconfigRecord {
    /// The position of the certificate's issuer in a bundle of CAs.
    fn issuer_index(&self, bundle: &str) -> Option<usize> {
        let (_, pem) = x509_parser::pem::parse_x509_pem(self.certificate.as_bytes()).ok()?;
        let certificate = pem.parse_x509().ok()?;
        let mut cas =
            x509_parser::pem::Pem::iter_from_buffer(bundle.as_bytes()).map_while(Result::ok);
        cas.position(|ca| {
            ca.parse_x509()
                .is_ok_and(|ca| certificate.verify_signature(Some(ca.public_key())).is_ok())
        })
    }
}

impl Record for KubeconfigRecord {
    const KIND: &str = "kubeconfig";
    fn key(&self) -> &str {
        &self.id
    }
}

/// One kubeconfig or, without an expiry, a user's certificates that have no record.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct Kubeconfig {
    pub user: String,
    pub groups: Vec<String>,
    pub expires: Option<Timestamp>,
    /// The time of the user's latest revocation, if it covers this kubeconfig.
    pub revoked: Option<Timestamp>,
}

impl Cluster {
    /// Records a new certificate, and deletes the records of expired ones.
    pub(super) async fn record_kubeconfig(
        &self,
        user: &str,
        groups: &[String],
        certificate: &str,
    ) -> Result<()> {
        let (_, pem) = x509_parser::pem::parse_x509_pem(certificate.as_bytes())
            .ok()
            .context("the certificate is not PEM")?;
        let validity =
            pem.parse_x509().ok().context("the certificate is malformed")?.validity().clone();
        let not_before = Timestamp::from_second(validity.not_before.timestamp())?;
        let expires = Timestamp::from_second(validity.not_after.timestamp())?;
        let record = KubeconfigRecord {
            id: key(certificate),
            user: user.to_owned(),
            groups: groups.to_vec(),
            not_before,
            expires,
            certificate: certificate.to_owned(),
        };
        records::put(&self.client, &record, None).await?;
        // `not_before` is by the cluster's clock. The next call repeats a failed cleanup.
        for existing in records::list::<KubeconfigRecord>(&self.client).await.unwrap_or_default() {
            if existing.expires < not_before {
                drop(records::delete::<KubeconfigRecord>(&self.client, &existing.id).await);
            }
        }
        Ok(())
    }

    /// The admin kubeconfig, the recorded kubeconfigs that have neither expired nor lost their CA,
    /// and the revoked users.
    pub async fn kubeconfigs(&self) -> Result<Vec<Kubeconfig>> {
        let info = self.info().await?;
        list(&self.client, info.time, |record| record.issuer_index(&info.ca).is_some()).await
    }

    /// Revokes all certificates that were issued to `user` until now.
    pub async fn revoke_user(&self, user: &str) -> Result<RevokeResponse> {
        self.info().await?;
        let body = serde_json::to_vec(&RevokeRequest { user: user.to_owned() })?;
        match self
            .client
            .request(Method::POST, PATH.to_owned(), "application/json", body.into())
            .await
        {
            Err(error) if error.status().is_some_and(|status| status.code == 404) => {
                bail!(
                    "the server at {} is too old to revoke certificates; upgrade the cluster first",
                    self.url
                )
            }
            response => Ok(serde_json::from_slice(&response?)?),
        }
    }
}

async fn list(
    client: &Client,
    now: Timestamp,
    filter: impl Fn(&KubeconfigRecord) -> bool,
) -> Result<Vec<Kubeconfig>> {
    let revocations = records::list::<RevocationRecord>(client)
        .await?
        .into_iter()
        .map(|record| record.revocation);
    Ok(build_rows(
        records::list(client).await?.into_iter().filter(filter).collect(),
        revocations.collect(),
        now,
    ))
}

/// The users with a working kubeconfig from one of the CAs that a rotation is about to remove.
pub(super) async fn users_of_old_cas(
    client: &Client,
    info: &ClusterInfo,
) -> Result<BTreeSet<String>> {
    let rows = list(client, info.time, |record| {
        record.issuer_index(&info.ca).is_some_and(|position| position > 0)
    })
    .await?;
    Ok(rows
        .into_iter()
        .filter(|row| row.expires.is_some() && row.revoked.is_none())
        .map(|row| row.user)
        .collect())
}

fn build_rows(
    issued: Vec<KubeconfigRecord>,
    revocations: Vec<Revocation>,
    now: Timestamp,
) -> Vec<Kubeconfig> {
    let admin = Kubeconfig {
        user: ADMIN_USER.to_owned(),
        groups: vec!["system:masters".to_owned()],
        expires: None,
        revoked: None,
    };
    let mut rows = vec![admin];
    for KubeconfigRecord { user, groups, not_before, expires, .. } in
        issued.into_iter().filter(|record| record.expires >= now)
    {
        let revoked = revocations
            .iter()
            .find(|revocation| revocation.user == user && not_before <= revocation.cutoff)
            .map(|revocation| revocation.cutoff);
        rows.push(Kubeconfig { user, groups, expires: Some(expires), revoked });
    }
    for Revocation { user, cutoff } in revocations {
        if !user.starts_with("system:node:")
            && !rows.iter().any(|row| row.user == user && row.revoked.is_some())
        {
            rows.push(Kubeconfig {
                user,
                groups: Vec::new(),
                expires: None,
                revoked: Some(cutoff),
            });
        }
    }
    rows.sort();
    rows
}
