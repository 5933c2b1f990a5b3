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
use crate::server::Running;

/// Secrets per batch. The batch is small because a single Secret may be larger than a megabyte.
const PAGE: i64 = 32;

/// Encrypts every Secret with the key `name`. Returns false if the record has changed since
/// `version`, and fails if a Secret cannot be decrypted.
pub async fn secrets(running: &Running, version: i64, name: &str) -> Result<bool> {
    let store = &running.store;
    let encryption = &running.api.server().storage.encryption;
    let resource = registry::of(&SECRETS).context("Secrets are not registered")?;
    let mut start = Bytes::from(resource.prefix.clone());
    let mut checked = 0;
    loop {
        let request = pb::RangeRequest {
            key: start,
            range_end: range_end(&resource.prefix),
            limit: PAGE,
            ..Default::default()
        };
        let page = store.range(request).await?;
        let mut writes = Vec::new();
        for pair in page.kvs.iter().filter(|pair| keyring::key_name(&pair.value) != Some(name)) {
            let key = String::from_utf8_lossy(&pair.key);
            let sealed = encryption
                .open(resource, &key, &pair.value)
                .and_then(|opened| encryption.seal(resource, &key, opened.value));
            let sealed =
                sealed.map_err(anyhow::Error::msg).with_context(|| format!("re-encrypt {key}"))?;
            ensure!(
                keyring::key_name(&sealed) == Some(name),
                "this server does not encrypt with {name}"
            );
            let unchanged = storage::is_at(pair.key.clone(), pair.mod_revision);
            let write =
                storage::transaction(vec![unchanged], vec![storage::put(pair.key.clone(), sealed)]);
            writes.push(storage::commit(store, version, vec![Request::RequestTxn(write)]));
        }
        let is_current =
            futures::future::try_join_all(writes).await?.into_iter().all(|committed| committed);
        let Some(last) = page.kvs.last().filter(|_| page.more && is_current) else {
            return Ok(is_current);
        };
        start = [&last.key[..], b"\0"].concat().into();
        let total = checked + page.count.unsigned_abs();
        checked += page.kvs.len() as u64;
        if !storage::commit(store, version, vec![storage::progress(checked, total)]).await? {
            return Ok(false);
        }
    }
}
