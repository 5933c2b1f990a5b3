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
    Kind, Name, StagingDir, StoredBackup,
    archive::{self, Manifest},
    name::CLUSTER_DIGITS,
    run_on_dedicated_thread, secret,
};
use crate::{
    keys,
    records::{self, NodeRecord},
    server::{EnrolledServer, ServerContext},
    token,
};

/// Must be shorter than the API request timeout.
const LIST_TIMEOUT: Duration = Duration::from_secs(20);
const BACKUP_TIMEOUT: Duration = Duration::from_hours(1);
/// A snapshot is retried if the keys change while it is taken, which happens three times during a
/// key rotation.
const SNAPSHOT_ATTEMPTS_MAX: usize = 5;

impl EnrolledServer {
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
pub async fn list(context: &ServerContext) -> Result<Vec<StoredBackup>> {
    let location = &context.server.options.backups.location;
    let thread_location = location.clone();
    let result = tokio::time::timeout(
        LIST_TIMEOUT,
        run_on_dedicated_thread(async move || thread_location.list().await),
    )
    .await;
    result.with_context(|| format!("list {location}"))?
}

/// Takes and stores a backup. The caller must not take backups concurrently.
pub async fn take_backup(context: &Arc<ServerContext>, name: Name) -> Result<StoredBackup> {
    let context = Arc::clone(context);
    let main_runtime = tokio::runtime::Handle::current();
    // Apply the timeout inside the backup thread, so that another backup cannot start while this
    // thread is blocked in a system call.
    run_on_dedicated_thread(async move || {
        let result =
            tokio::time::timeout(BACKUP_TIMEOUT, Box::pin(write(&context, &main_runtime, name)))
                .await;
        result.context("the backup did not finish within an hour")?
    })
    .await
}

/// Deletes backups from the server's location.
pub async fn delete(context: &ServerContext, names: Vec<Name>) -> Result<()> {
    let location = context.server.options.backups.location.clone();
    run_on_dedicated_thread(async move || {
        for name in &names {
            location.delete(name).await?;
        }
        Ok(())
    })
    .await
}

async fn write(
    context: &Arc<ServerContext>,
    main_runtime: &tokio::runtime::Handle,
    name: Name,
) -> Result<StoredBackup> {
    let server = &context.server;
    let staging = StagingDir::create(server.options.directory().join("backup.tmp"))?;
    let snapshot = staging.0.join("snapshot");
    let packed = staging.0.join("backup");
    let keys = save_snapshot(context, main_runtime, &snapshot).await?;
    // Read the secret after the keys, so that the secret from before a rotation of the CAs never
    // encrypts the new keys.
    server.generate_backup_secret()?;
    let secret = secret::read(&server.backup_secret_file())?;
    let state = server.state.get();
    let revocations = context.api.server().revocations.borrow().clone();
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
    Ok(StoredBackup { name, bytes: packed.metadata()?.len() })
}

/// Saves a snapshot, and returns the exported cluster keys, which can decrypt its Secrets.
async fn save_snapshot(
    context: &Arc<ServerContext>,
    main_runtime: &tokio::runtime::Handle,
    path: &Path,
) -> Result<String> {
    let client = context.server.store_client();
    for _ in 0..SNAPSHOT_ATTEMPTS_MAX {
        // A rotation adds the new key before any Secret uses it, and removes the old key only after
        // all Secrets are rewritten. So if the keys are unchanged from before the member catches up
        // until after the snapshot, they can decrypt every Secret in the snapshot.
        let keys = export_active_keys(&context.server)?;
        main_runtime.spawn(check_member(Arc::clone(context))).await??;
        client.save(path).await.context("save a snapshot of the store")?;
        if export_active_keys(&context.server)? == keys {
            return Ok(String::from_utf8(keys)?);
        }
    }
    bail!("the cluster's keys changed during each of {SNAPSHOT_ATTEMPTS_MAX} snapshots")
}

/// Exports the cluster's keys, using the operator's ServiceAccount key and encryption configuration
/// if flags override them.
fn export_active_keys(server: &EnrolledServer) -> Result<Vec<u8>> {
    let _guard = server.lock_keys()?;
    let credentials = server.credentials();
    let mut overrides =
        vec![(keys::SERVICE_ACCOUNT_KEY, credentials.service_account_key.as_path())];
    overrides.extend(
        credentials.encryption.as_ref().map(|config| (keys::ENCRYPTION, config.path.as_path())),
    );
    keys::export_with(&server.options.pki(), &overrides)
}

/// Waits until this member has every acknowledged write, and checks that it can read Secrets.
/// Otherwise retention would eventually replace good backups with stale or unreadable backups.
async fn check_member(context: Arc<ServerContext>) -> Result<()> {
    context.store.read_index().await.context("the store has no quorum")?;
    records::list::<NodeRecord>(&context.client)
        .await
        .map(drop)
        .context("this server cannot read the cluster's Secrets")
}
