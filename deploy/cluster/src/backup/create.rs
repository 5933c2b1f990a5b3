//! Takes, lists and deletes the backups of a running server.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use jiff::Timestamp;
use kontiki_node::files::read_text;
use kontiki_store::kv::Kv;

use super::{
    Kind, Name, Staging, Stored,
    archive::{self, Manifest},
    name::CLUSTER_DIGITS,
    on_own_thread, secret,
};
use crate::{
    keys,
    records::{self, NodeRecord},
    server::{Enrolled, Running},
    token,
};

/// Must be shorter than the API request timeout.
const LIST_DEADLINE: Duration = Duration::from_secs(20);
const BACKUP_DEADLINE: Duration = Duration::from_hours(1);
/// A snapshot is retried if the keys change while it is taken, which happens three times during a
/// key rotation.
const SNAPSHOT_ATTEMPTS_MAX: usize = 5;

impl Enrolled {
    /// The file with the secret of this server's backups.
    pub(crate) fn backup_secret_file(&self) -> PathBuf {
        self.options
            .backups
            .secret_file
            .clone()
            .unwrap_or_else(|| self.options.directory().join(secret::FILE))
    }

    /// Generates the backup secret file, unless it already exists or the operator has supplied a
    /// secret.
    pub(crate) fn generate_backup_secret(&self) -> Result<()> {
        let _guard = self.lock_keys()?;
        match self.options.backups.secret_file {
            Some(_) => Ok(()),
            None => secret::generate(&self.backup_secret_file(), &self.options.pki()),
        }
    }

    /// The name for a backup taken now. [`Name::cluster`] is derived from the store's CA, so it
    /// changes after a reset, a restore or a rotation of the CAs.
    pub(crate) fn backup_name(&self, kind: Kind) -> Result<Name> {
        let bundle = read_text(&self.options.pki().join("store-ca.crt"))?;
        let cluster = token::hash(keys::first_certificate(&bundle))[..CLUSTER_DIGITS].to_owned();
        Ok(Name {
            time: Timestamp::from_second(Timestamp::now().as_second())?,
            cluster,
            server: self.name(),
            kind,
        })
    }
}

/// All backups in the server's location.
pub async fn list(running: &Running) -> Result<Vec<Stored>> {
    let location = &running.server.options.backups.location;
    let owned = location.clone();
    let listed =
        tokio::time::timeout(LIST_DEADLINE, on_own_thread(async move || owned.list().await)).await;
    listed.with_context(|| format!("list {location}"))?
}

/// Takes and stores a backup. The caller must not take backups concurrently.
pub async fn take(running: &Arc<Running>, name: Name) -> Result<Stored> {
    let running = Arc::clone(running);
    let main = tokio::runtime::Handle::current();
    // Apply the timeout inside the backup thread, so that another backup cannot start while this
    // thread is blocked in a system call.
    on_own_thread(async move || {
        let taken =
            tokio::time::timeout(BACKUP_DEADLINE, Box::pin(write(&running, &main, name))).await;
        taken.context("the backup did not finish within an hour")?
    })
    .await
}

/// Deletes backups from the server's location.
pub async fn delete(running: &Running, names: Vec<Name>) -> Result<()> {
    let location = running.server.options.backups.location.clone();
    on_own_thread(async move || {
        for name in &names {
            location.delete(name).await?;
        }
        Ok(())
    })
    .await
}

async fn write(
    running: &Arc<Running>,
    main: &tokio::runtime::Handle,
    name: Name,
) -> Result<Stored> {
    let server = &running.server;
    let staging = Staging::create(server.options.directory().join("backup.tmp"))?;
    let snapshot = staging.0.join("snapshot");
    let packed = staging.0.join("backup");
    let keys = save_snapshot(running, main, &snapshot).await?;
    // Read the secret after the keys, so that the secret from before a rotation of the CAs never
    // encrypts the new keys.
    server.generate_backup_secret()?;
    let secret = secret::read(&server.backup_secret_file())?;
    let state = server.state.get();
    let revocations = running.api.server().revocations.borrow().clone();
    let manifest = Manifest {
        time: name.time,
        settings: state.settings,
        servers: state.servers,
        epoch: state.epoch,
        keys,
        revocations,
    };
    archive::pack(&manifest, &snapshot, &secret, &packed)
        .with_context(|| format!("write {}", packed.display()))?;
    server.options.backups.location.put(&name, &packed).await?;
    Ok(Stored { name, bytes: packed.metadata()?.len() })
}

/// Saves a snapshot, and returns the exported cluster keys, which can decrypt its Secrets.
async fn save_snapshot(
    running: &Arc<Running>,
    main: &tokio::runtime::Handle,
    path: &Path,
) -> Result<String> {
    let client = running.server.store_client();
    for _ in 0..SNAPSHOT_ATTEMPTS_MAX {
        // A rotation adds the new key before any Secret uses it, and removes the old key only after
        // all Secrets are rewritten. So if the keys are unchanged from before the member catches up
        // until after the snapshot, they can decrypt every Secret in the snapshot.
        let keys = keys_in_use(&running.server)?;
        main.spawn(check_member(Arc::clone(running))).await??;
        client.save(path).await.context("save a snapshot of the store")?;
        if keys_in_use(&running.server)? == keys {
            return Ok(String::from_utf8(keys)?);
        }
    }
    bail!("the cluster's keys changed during each of {SNAPSHOT_ATTEMPTS_MAX} snapshots")
}

/// Exports the cluster's keys, using the operator's ServiceAccount key and encryption configuration
/// if flags override them.
fn keys_in_use(server: &Enrolled) -> Result<Vec<u8>> {
    let _guard = server.lock_keys()?;
    let credentials = server.credentials();
    let mut replaced = vec![(keys::SERVICE_ACCOUNT_KEY, credentials.service_account_key.as_path())];
    replaced.extend(
        credentials.encryption.as_ref().map(|(path, _)| (keys::ENCRYPTION, path.as_path())),
    );
    keys::export_with(&server.options.pki(), &replaced)
}

/// Waits until this member has every acknowledged write, and checks that it can read Secrets.
/// Otherwise retention would eventually replace good backups with stale or unreadable backups.
async fn check_member(running: Arc<Running>) -> Result<()> {
    running.store.read_index().await.context("the store has no quorum")?;
    records::list::<NodeRecord>(&running.client)
        .await
        .map(drop)
        .context("this server cannot read the cluster's Secrets")
}
