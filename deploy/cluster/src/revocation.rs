//! The records and files that hold revocations of client certificates. [`kontiki_api::revocation`]
//! defines their meaning.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use jiff::Timestamp;
use kontiki_api::revocation::{FILE, Revocation, Revocations, key};
use kontiki_client::Client;
use serde::{Deserialize, Serialize};

use crate::{
    certificates::Validity,
    records::{self, Record},
};

/// The user of the admin kubeconfig.
pub const ADMIN_USER: &str = "kubernetes-admin";
/// The user as which a server calls other servers.
pub(crate) const SERVER_USER: &str = "system:kontiki:server";
/// The user as which a local cluster's supervisor and commands call its servers.
pub const SUPERVISOR_USER: &str = "system:kontiki:supervisor";
const INTERNAL_USERS: [&str; 4] =
    [SERVER_USER, SUPERVISOR_USER, "kube-apiserver", "kube-apiserver-kubelet-client"];
const USER_BYTES_MAX: usize = 1024;

#[derive(Serialize, Deserialize)]
pub(crate) struct RevocationRecord {
    key: String,
    #[serde(flatten)]
    pub revocation: Revocation,
}

impl Record for RevocationRecord {
    const KIND: &str = "revocation";
    fn key(&self) -> &str {
        &self.key
    }
}

/// The body of a POST to [`kontiki_api::revocation::PATH`].
#[derive(Serialize, Deserialize)]
pub(crate) struct RevokeRequest {
    pub user: String,
}

/// The response to a [`RevokeRequest`].
#[derive(Serialize, Deserialize)]
pub struct RevokeResponse {
    pub cutoff: Timestamp,
    /// The machines whose version does not enforce revocations.
    pub outdated: Vec<String>,
    /// The servers that did not respond, and the nodes that have stopped reporting.
    pub unreachable: Vec<String>,
}

/// Fails unless an operator may issue and revoke certificates with this name.
pub(crate) fn check_user(user: &str) -> Result<()> {
    ensure!(!user.trim().is_empty(), "the user name must not be empty");
    ensure!(
        user.len() <= USER_BYTES_MAX,
        "the user name must not be longer than {USER_BYTES_MAX} bytes"
    );
    ensure!(
        !INTERNAL_USERS.contains(&user),
        "{user} is one of the cluster's own identities; `kontiki cert rotate-ca` replaces them"
    );
    Ok(())
}

/// Revokes all certificates that were issued to `user` until `now`, which is a server's time. Fails
/// on a write conflict.
///
/// The record is written once the cutoff's second has passed, so an issuer that reads it never
/// signs for a future time.
pub async fn revoke(client: &Client, user: &str, now: Timestamp) -> Result<()> {
    let stored = records::get::<RevocationRecord>(client, &key(user)).await?;
    let revocation =
        Revocation::new(user, stored.as_ref().map(|(record, _)| &record.revocation), now);
    let remaining =
        Duration::try_from(revocation.earliest_not_before().duration_since(Timestamp::now()))
            .unwrap_or_default();
    tokio::time::sleep(remaining.min(Duration::from_secs(2))).await;
    let record = RevocationRecord { key: key(user), revocation };
    records::put(client, &record, stored.as_ref().map(|(_, version)| version.as_str())).await
}

async fn get(client: &Client, user: &str) -> Result<Option<Revocation>> {
    Ok(records::get::<RevocationRecord>(client, &key(user))
        .await?
        .map(|(record, _)| record.revocation))
}

/// The earliest `notBefore` that a new certificate of `user` may have; `None` if the user was never
/// revoked.
pub async fn earliest_not_before(client: &Client, user: &str) -> Result<Option<Timestamp>> {
    Ok(get(client, user).await?.as_ref().map(Revocation::earliest_not_before))
}

/// The revocations that a server last saved in its state directory.
pub fn read_saved(directory: &Path) -> Result<Revocations> {
    let path = directory.join(FILE);
    if !path.exists() {
        return Ok(Revocations::default());
    }
    serde_json::from_slice(&kontiki_node::files::read(&path)?).with_context(|| {
        format!("{} is damaged; copy it from another server, or remove it", path.display())
    })
}

/// Signs a replacement for the admin certificate at `path`, with the same expiry, if its
/// `notBefore` precedes `earliest`.
pub fn reissue_admin(
    path: &Path,
    ca: &kontiki_pki::CertificateAuthority,
    earliest: Timestamp,
) -> Result<Option<kontiki_pki::CertificateKeyPair>> {
    let validity = Validity::read_pem_file(path)?;
    (validity.not_before < earliest)
        .then(|| Validity { not_before: earliest, ..validity }.sign(ca, &admin_leaf()))
        .transpose()
}

fn admin_leaf() -> kontiki_pki::LeafSubject<'static> {
    kontiki_pki::LeafSubject {
        common_name: ADMIN_USER,
        organizations: &["system:masters"],
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clusters_own_identities_and_blank_names_are_refused() {
        assert!(
            ["carol", ADMIN_USER, "system:kube-scheduler"]
                .into_iter()
                .all(|user| check_user(user).is_ok())
        );
        assert!(INTERNAL_USERS.into_iter().chain(["", " "]).all(|user| check_user(user).is_err()));
    }

    #[test]
    fn a_revoked_admin_certificate_is_reissued_once() {
        let directory = tempfile::tempdir().unwrap();
        let ca = kontiki_pki::CertificateAuthority::generate("ca").unwrap();
        let path = directory.path().join("admin.crt");
        let earliest = Timestamp::from_second(1_800_000_000).unwrap();
        ca.sign(&admin_leaf()).unwrap().write(directory.path(), "admin").unwrap();
        reissue_admin(&path, &ca, earliest)
            .unwrap()
            .unwrap()
            .write(directory.path(), "admin")
            .unwrap();
        assert_eq!(Validity::read_pem_file(&path).unwrap().not_before, earliest);
        assert!(reissue_admin(&path, &ca, earliest).unwrap().is_none());
    }
}
