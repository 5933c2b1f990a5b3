//! Re-encrypts the Secrets directly in the store, so that no admission webhook or quota can block a
//! rotation.
//!
//! One pass is enough: the old keys are fenced, so any concurrent write of a Secret must use the
//! new key.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kontiki_api::{registry, resources::SECRETS};
use kontiki_apiserver::storage::keys::range_end;
use kontiki_proto::etcdserverpb::{self as pb, request_op::Request};
use kontiki_store::kv::Kv;

use super::{keyring, storage};
use crate::server::ServerContext;

/// Secrets per batch. The batch is small because a single Secret may be larger than a megabyte.
const PAGE_SIZE: i64 = 32;

/// Encrypts every Secret with the key `name`. Returns false if the record has changed since
/// `mod_revision`, and fails if a Secret cannot be decrypted.
pub async fn reencrypt_secrets(
    context: &ServerContext,
    mod_revision: i64,
    name: &str,
) -> Result<bool> {
    let store = &context.store;
    let encryption = &context.api.server().storage.encryption;
    let resource = registry::find_by_key(&SECRETS).context("Secrets are not registered")?;
    let mut start = Bytes::from(resource.prefix.clone());
    let mut processed = 0;
    loop {
        let request = pb::RangeRequest {
            key: start,
            range_end: range_end(&resource.prefix),
            limit: PAGE_SIZE,
            ..Default::default()
        };
        let page = store.range(request).await?;
        let mut writes = Vec::new();
        for kv in page.kvs.iter().filter(|kv| keyring::key_name(&kv.value) != Some(name)) {
            let key = String::from_utf8_lossy(&kv.key);
            let sealed = encryption
                .decrypt(resource, &key, &kv.value)
                .and_then(|opened| encryption.encrypt(resource, &key, opened.value));
            let sealed =
                sealed.map_err(anyhow::Error::msg).with_context(|| format!("re-encrypt {key}"))?;
            ensure!(
                keyring::key_name(&sealed) == Some(name),
                "this server does not encrypt with {name}"
            );
            let unchanged = storage::mod_revision_equals(kv.key.clone(), kv.mod_revision);
            let write =
                storage::transaction(vec![unchanged], vec![storage::put(kv.key.clone(), sealed)]);
            writes.push(storage::commit(store, mod_revision, vec![Request::RequestTxn(write)]));
        }
        let is_current =
            futures::future::try_join_all(writes).await?.into_iter().all(|committed| committed);
        let Some(last) = page.kvs.last().filter(|_| page.more && is_current) else {
            return Ok(is_current);
        };
        start = [&last.key[..], b"\0"].concat().into();
        let total = processed + page.count.unsigned_abs();
        processed += page.kvs.len() as u64;
        if !storage::commit(store, mod_revision, vec![storage::put_progress(processed, total)])
            .await?
        {
            return Ok(false);
        }
    }
}
