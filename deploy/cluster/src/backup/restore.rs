//! Turns a backup into the data directory of a cluster's only server.
//!
//! As in a reset, the store gets a new CA and the cluster a higher epoch, so former members can
//! never replicate to this server and exit when they reach it. Everything is prepared in staging
//! directories; `node.json` is written last.

use std::{
    fs::{self, File},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use jiff::Timestamp;
use kontiki_api::revocation;
use kontiki_host::files::{SECRET_FILE_MODE, write_atomically};
use kontiki_node::files::read_text;

use super::{
    Location, StagingDir,
    archive::{self, Manifest},
    secret,
};
use crate::{
    join_client::{self, ServerUrl},
    join_validation, keys, machine,
    marker::Marker,
    protocol,
    settings::Settings,
    state::{Phase, State, StateFile},
};

const STAGING: &str = "restore.tmp";
/// Entries to ignore when checking that the server and store directories are empty. They come from
/// a new file system, or a failed start, join or restore.
const LEFTOVERS: [&str; 4] = ["lost+found", "node.lock", "node-secret", STAGING];
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The backup to restore, and the identity of the restored server.
pub struct RestoreOptions {
    /// Path or S3 URL of the backup file.
    pub backup: Location,
    /// File with the backup's encryption secret.
    pub secret_file: PathBuf,
    /// See [`crate::server::Options::data_dir`].
    pub data_dir: PathBuf,
    /// See [`crate::server::Options::store_dir`].
    pub store_dir: Option<PathBuf>,
    /// The server's name; the host name by default.
    pub name: Option<String>,
    /// The server's address; detected by default.
    pub address: Option<IpAddr>,
    pub store_peer_port: u16,
}

/// A server that is ready to start.
pub struct RestoredServer {
    /// When the backup was taken.
    pub time: Timestamp,
    /// The server's name.
    pub name: String,
    /// The URL of the server's API.
    pub url: String,
    /// The cluster's VIP, which the server will hold.
    pub vip: Option<Ipv4Addr>,
}

/// Restores a backup, and calls `on_step` before each step that may take long. Blocks.
pub async fn restore(options: &RestoreOptions, on_step: impl Fn(&str)) -> Result<RestoredServer> {
    let address = options
        .address
        .map_or_else(|| machine::default_address(None, "--advertise-address"), Ok)?;
    ensure!(
        machine::local_addresses()?.contains(&address),
        "this machine does not have the address {address}"
    );
    let restored = restore_server(options, address, check_stopped, &on_step).await?;
    // The server's first start writes the marker too, but the machine may boot without the disk
    // before that.
    if let Err(error) = Marker::new(&options.data_dir, None).save() {
        on_step(&format!("Ignoring an error: {error:#}"));
    }
    Ok(restored)
}

/// Like [`restore`], for a server on an isolated network, where it cannot conflict with the
/// backup's cluster.
pub async fn restore_isolated(
    options: &RestoreOptions,
    address: IpAddr,
    on_step: impl Fn(&str),
) -> Result<RestoredServer> {
    restore_server(options, address, async |_, _| Ok(()), on_step).await
}

/// `check` receives the backup's manifest and CA certificate before anything is changed.
async fn restore_server(
    options: &RestoreOptions,
    address: IpAddr,
    check: impl AsyncFnOnce(&Manifest, &str) -> Result<()>,
    on_step: impl Fn(&str),
) -> Result<RestoredServer> {
    let secret = secret::read(&options.secret_file).context("--secret-file")?;
    let name = machine::node_name(options.name.as_deref())?;
    let directory = options.data_dir.join("server");
    let _lock = machine::lock_directory(&directory)?;
    let store = options.store_dir.clone().unwrap_or_else(|| directory.join("store"));
    ensure!(
        is_empty(&directory, &store)?,
        "{} is not empty; move it away first, and keep the backup-secret in it",
        directory.display()
    );
    ensure!(
        !store.exists() || is_empty(&store, &store)?,
        "{} is not empty; move it away first",
        store.display()
    );
    let staging = StagingDir::create(directory.join(STAGING))?;
    let [download, snapshot, pki] =
        ["download", "snapshot", "pki"].map(|name| staging.0.join(name));

    on_step("Reading and verifying the backup");
    let unpack =
        async { archive::unpack(options.backup.open(&download).await?, &secret, &snapshot) };
    let manifest = unpack.await.with_context(|| options.backup.to_string())?;
    // Do not check against the VIP here: the next server start may change the VIP, and validates it
    // then.
    join_validation::check_addresses(
        &[address],
        &[],
        &Settings { vip: None, ..manifest.settings.clone() },
    )?;
    keys::import(&pki, manifest.keys.as_bytes())?;
    check(&manifest, &read_text(&pki.join("ca.crt"))?).await?;
    keys::replace_store_ca(&pki)?;

    on_step("Restoring the store");
    // Restore the store before the keys, in case of an interruption. A server refuses to start with
    // a store but no `node.json`, whereas with only the keys it would create an empty cluster.
    restore_store(&snapshot, &store, &name, (address, options.store_peer_port).into())?;
    move_into(&pki, &directory)?;
    write_atomically(
        &directory.join(revocation::FILE),
        &serde_json::to_vec(&manifest.revocations)?,
        SECRET_FILE_MODE,
    )?;
    let url = protocol::url(address, manifest.settings.api_port);
    let vip = manifest.settings.vip;
    let mut state = State::new(name.clone(), vec![address], manifest.settings, Phase::Member);
    state.servers = vec![address];
    state.epoch = next_epoch(manifest.epoch, Timestamp::now());
    StateFile::save(&directory, state)?;
    Ok(RestoredServer { time: manifest.time, name, url, vip })
}

/// Derives the epoch from the clock. The backup's epoch plus one may be in use, if the cluster was
/// reset or restored since.
fn next_epoch(backup_epoch: u64, now: Timestamp) -> u64 {
    u64::try_from(now.as_millisecond()).unwrap_or_default().max(backup_epoch.saturating_add(1))
}

/// Whether `directory` holds nothing but [`LEFTOVERS`] and `except`.
fn is_empty(directory: &Path, except: &Path) -> Result<bool> {
    let entries = fs::read_dir(directory).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let entries = entries.with_context(|| format!("read {}", directory.display()))?;
    Ok(entries.iter().all(|entry| {
        entry.path() == except || LEFTOVERS.iter().any(|leftover| entry.file_name() == *leftover)
    }))
}

/// Fails if a server of the backup's cluster responds: two clusters would then compete for its
/// agents and its VIP.
async fn check_stopped(manifest: &Manifest, ca: &str) -> Result<()> {
    let tls = join_client::tls_config_with_ca(ca)?;
    let probe = async |address: IpAddr| {
        let url = ServerUrl::new(address, manifest.settings.api_port);
        tokio::time::timeout(PROBE_TIMEOUT, join_client::fetch_info(&url, &tls))
            .await
            .ok()?
            .ok()
            .map(|_| address.to_string())
    };
    let addresses = manifest.servers.iter().copied().chain(manifest.settings.vip.map(IpAddr::V4));
    let running_servers: Vec<String> =
        futures::future::join_all(addresses.map(probe)).await.into_iter().flatten().collect();
    ensure!(
        running_servers.is_empty(),
        "servers of this cluster are running: {}. Stop them first, or to add this machine to \
         them, use `kontiki server --join`",
        running_servers.join(", ")
    );
    Ok(())
}

/// Restores a snapshot as a single-member store. On its first start, the store bumps its revision
/// above any revision that a client has seen.
fn restore_store(snapshot: &Path, directory: &Path, name: &str, peer: SocketAddr) -> Result<()> {
    // Stage inside the directory, which may be a separate file system.
    let staging = StagingDir::create(directory.join(STAGING))?;
    kontiki_node::files::restrict_to_owner(directory);
    let mut options = kontiki_store::Options::new(name, staging.0.clone(), peer, peer);
    options.initial_cluster = vec![(name.to_owned(), format!("https://{peer}"))];
    // Use a random token: the member and cluster IDs are derived from it, and must differ from the
    // IDs of any former member at this address.
    options.initial_cluster_token = hex::encode(rand::random::<[u8; 16]>());
    let defaults = kontiki_store::backup::RestoreOptions::default();
    kontiki_store::backup::restore(snapshot, defaults, &options).context("restore the store")?;
    let entries = fs::read_dir(&staging.0)?.collect::<Result<Vec<_>, _>>()?;
    entries.iter().try_for_each(|entry| move_into(&entry.path(), directory))
}

fn move_into(path: &Path, directory: &Path) -> Result<()> {
    let moved = fs::rename(path, directory.join(path.file_name().unwrap_or_default()));
    moved
        .and_then(|()| File::open(directory)?.sync_all())
        .with_context(|| format!("move {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epoch_of_a_backup_does_not_wrap_around() {
        assert_eq!(
            [7, u64::MAX].map(|epoch| next_epoch(epoch, Timestamp::UNIX_EPOCH)),
            [8, u64::MAX]
        );
    }
}
