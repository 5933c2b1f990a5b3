//! Readmits, releases and eventually forgets expelled nodes. The API server expels a node when it
//! deletes its Node.

use anyhow::{Context, Result, ensure};
use jiff::{SignedDuration, Timestamp};
use kontiki_api::{
    object::meta,
    records::{EXPULSION, Expulsion},
    resources::NODES,
};
use kontiki_apiserver::storage::Storage;
use kontiki_client::{Client, ListParams};
use kontiki_proto::etcdserverpb::RangeRequest;
use kontiki_store::kv::Kv;
use serde_json::Value;

use crate::{
    certificates,
    records::{self, NodeRecord, Record, TokenRecord},
    revocation::{self, RevocationRecord},
    server::ServerContext,
    token,
};

/// A day more than the longest lifetime of a node's certificate.
const RETENTION: SignedDuration = SignedDuration::from_hours(366 * 24);

impl Record for Expulsion {
    const KIND: &str = EXPULSION;
    fn key(&self) -> &str {
        &self.name
    }
}

/// Whether the machine with this node secret may be the expelled one.
pub fn applies_to(expulsion: &Expulsion, secret: &str) -> bool {
    expulsion.secret_hash.is_empty() || expulsion.secret_hash == token::hash(secret)
}

/// The message that an expelled agent logs.
pub fn rejection_message(expulsion: &Expulsion) -> String {
    format!(
        "the Node {} was deleted at {:.0}; to join again, restart the agent with a new token from \
         `kontiki token create`, or in a local cluster run `kontiki up`",
        expulsion.name, expulsion.time
    )
}

/// Checks that a token that was created at the store revision `create_revision` admits the machine
/// under an expelled node's name.
pub fn check_token(expulsion: &Expulsion, secret: &str, create_revision: i64) -> Result<()> {
    ensure!(
        create_revision > expulsion.revision
            || (expulsion.is_released && !applies_to(expulsion, secret)),
        "the token is older than the deletion of the Node {}; create a new one with `kontiki \
         token create`",
        expulsion.name
    );
    Ok(())
}

/// Fails while a Node waits for its finalizers. A machine that took its name would be expelled with
/// it.
pub fn check_not_terminating(node: &Value) -> Result<()> {
    ensure!(
        !meta::is_deleting(node),
        "the Node {} is still being deleted; its name is free once its finalizers are removed: {}",
        meta::name(node),
        meta::finalizers(node).collect::<Vec<_>>().join(", ")
    );
    Ok(())
}

/// Returns the Node with this name, if it exists.
pub async fn find_node(client: &Client, name: &str) -> Result<Option<Value>> {
    match client.get::<Value>(NODES, "", name).await {
        Err(error) if error.is_not_found() => Ok(None),
        node => Ok(Some(node?)),
    }
}

/// Whether the node's certificates have expired, and no token is left that must not readmit it.
fn is_obsolete(expulsion: &Expulsion, oldest_token_revision: i64, now: Timestamp) -> bool {
    now.duration_since(expulsion.time) > RETENTION
        && (expulsion.is_released || oldest_token_revision > expulsion.revision)
}

/// The store revision that created a token; 0 if it is gone. Its resourceVersion would also change
/// with each re-encryption.
pub async fn token_revision(context: &ServerContext, id: &str) -> Result<i64> {
    let key = Storage::record_key(TokenRecord::KIND, id).map_err(anyhow::Error::msg)?;
    let response =
        context.store.range(RangeRequest { key: key.into(), ..RangeRequest::default() }).await?;
    Ok(response.kvs.first().map_or(0, |kv| kv.create_revision))
}

/// Expels the owner of a name, unless the deletion of its Node has done so, and lets other machines
/// take the name with any token.
pub async fn release(client: &Client, name: &str) -> Result<()> {
    let owner = records::get::<NodeRecord>(client, name).await?;
    let (stored, version) = records::get::<Expulsion>(client, name).await?.unzip();
    let Some((owner, _)) = owner else {
        let Some(stored) = stored else { return Ok(()) };
        return records::put(
            client,
            &Expulsion { is_released: true, ..stored },
            version.as_deref(),
        )
        .await;
    };
    let list =
        client.list::<Value>(NODES, "", &ListParams { limit: 1, ..ListParams::default() }).await?;
    let revision = list.metadata.resource_version.parse().context("read the store's revision")?;
    let expulsion = Expulsion {
        name: owner.name,
        time: Timestamp::now(),
        revision,
        secret_hash: owner.secret_hash,
        is_released: true,
    };
    records::put(client, &expulsion, version.as_deref()).await?;
    revocation::revoke(client, &certificates::node_user(name), Timestamp::now()).await?;
    // Delete the record last, so that a retry repeats all steps.
    records::delete::<NodeRecord>(client, name).await.map(drop)
}

/// Deletes the revocations of expelled nodes whose certificates have expired, and obsolete
/// expulsions.
pub async fn prune(context: &ServerContext, now: Timestamp) -> Result<()> {
    let client = &context.client;
    let mut expired = records::list::<Expulsion>(client).await?;
    expired.retain(|expulsion| now.duration_since(expulsion.time) > RETENTION);
    if expired.is_empty() {
        return Ok(());
    }
    let mut oldest_token_revision = i64::MAX;
    for token in records::list::<TokenRecord>(client).await? {
        if token.expires.is_none_or(|expires| expires > now) {
            oldest_token_revision =
                oldest_token_revision.min(token_revision(context, &token.id).await?);
        }
    }
    for Expulsion { name, .. } in expired {
        let key = kontiki_api::revocation::key(&certificates::node_user(&name));
        if let Some((record, version)) = records::get::<RevocationRecord>(client, &key).await?
            && now.duration_since(record.revocation.cutoff) > RETENTION
        {
            records::delete_version::<RevocationRecord>(client, &key, version).await?;
        }
        if let Some((expulsion, version)) = records::get::<Expulsion>(client, &name).await?
            && is_obsolete(&expulsion, oldest_token_revision, now)
        {
            records::delete_version::<Expulsion>(client, &name, version).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expulsion(is_released: bool) -> Expulsion {
        Expulsion {
            name: "a".into(),
            time: Timestamp::UNIX_EPOCH,
            revision: 10,
            secret_hash: token::hash("own"),
            is_released,
        }
    }

    #[test]
    fn an_expelled_machine_needs_a_token_from_after_the_deletion() {
        for (is_released, secret, create_revision, expected) in [
            (false, "own", 10, false),
            (false, "other", 10, false),
            (false, "own", 11, true),
            (true, "own", 10, false),
            (true, "other", 10, true),
        ] {
            assert_eq!(
                check_token(&expulsion(is_released), secret, create_revision).is_ok(),
                expected,
                "{is_released} {secret} {create_revision}"
            );
        }
    }

    #[test]
    fn an_expulsion_outlives_the_certificates_and_older_tokens() {
        let expiry = Timestamp::UNIX_EPOCH + crate::server::CERTIFICATE_LIFETIME_MAX;
        let later = expiry + SignedDuration::from_hours(48);
        assert!(
            !is_obsolete(&expulsion(true), 11, expiry)
                && !is_obsolete(&expulsion(false), 10, later)
        );
        assert!(
            is_obsolete(&expulsion(true), 10, later) && is_obsolete(&expulsion(false), 11, later)
        );
    }
}
