//! Installs a restored backup as the first server of a stopped or new local cluster. The other
//! servers join it at the next `kontiki up`.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use kontiki_cluster::{
    backup::{Location, RestoreOptions, RestoredServer, restore_isolated, secret},
    ca_rotation::is_same_cluster,
};
use kontiki_host::files::{PUBLIC_FILE_MODE, SECRET_FILE_MODE, remove_if_exists, write_atomically};
use kontiki_node::files::read_text;

use crate::{
    faults, join,
    lock::{self, Lock},
    name_conflict,
    paths::Paths,
    preserve, provision,
    spec::{API_PORT, BootstrapMode, ClusterSpec, Node, STORE_PEER_PORT},
    supervisor,
};

/// Path of a marker file that exists while the servers' directories are being replaced.
fn marker(paths: &Paths) -> PathBuf {
    paths.preserved_data().join("restore-in-progress")
}

/// Fails if a restore was interrupted, because starting in that state could create an empty
/// cluster.
pub(super) fn check_finished(paths: &Paths) -> Result<()> {
    ensure!(
        !marker(paths).exists(),
        "a restore of cluster {} was interrupted; run `kontiki backup restore` again",
        paths.name()
    );
    Ok(())
}

/// Restores a backup into a stopped or new local cluster. Also returns the directory with its
/// servers' previous data.
pub async fn run(
    cluster: &str,
    backup: Location,
    secret_file: PathBuf,
    on_step: impl Fn(&str),
) -> Result<(RestoredServer, Option<PathBuf>)> {
    let target = Target::open(cluster)?;
    let options = RestoreOptions {
        backup,
        secret_file,
        data_dir: target.staging(),
        store_dir: Some(target.staging().join("store")),
        name: Some(target.server().name.clone()),
        address: None,
        store_peer_port: STORE_PEER_PORT,
    };
    let restored = restore_isolated(&options, target.server().address.into(), on_step).await?;
    Ok((restored, target.install()?))
}

/// A local cluster that is locked for a restore.
struct Target {
    paths: Paths,
    servers: Vec<Node>,
    _lock: Lock,
}

impl Target {
    /// Fails if the cluster is running.
    pub fn open(name: &str) -> Result<Self> {
        let paths = Paths::new(name)?;
        ensure!(
            !paths.is_simulated(),
            "cluster {name} has simulated nodes; restore the backup under another name"
        );
        let lock = lock::acquire(&paths)?;
        name_conflict::check(&paths)?;
        let spec = if paths.spec().exists() {
            provision::read_spec(&paths)?
        } else {
            ClusterSpec::new(name, 1, 0, API_PORT)
        };
        ensure!(
            spec.bootstrap_mode == BootstrapMode::Join,
            "cluster {name} has fixed members; restore into a new cluster, or use a snapshot"
        );
        let is_stopped = supervisor::running_pid(&paths)?.is_none()
            && spec.nodes().iter().all(|node| faults::init_pid(&paths, node).is_none());
        ensure!(
            is_stopped,
            "cluster {name} is running; stop it with `kontiki down --keep-data --name {name}`"
        );
        let target = Self { paths, servers: spec.server_nodes(), _lock: lock };
        target.remove_staging();
        Ok(target)
    }

    /// The cluster's first server. The backup must be restored with this server's name and address.
    #[must_use]
    pub fn server(&self) -> &Node {
        &self.servers[0]
    }

    /// Where the caller restores the server's `server` and `store` directories.
    #[must_use]
    pub fn staging(&self) -> PathBuf {
        self.paths.preserved_data().join("restore.tmp")
    }

    /// Moves the staged server into place. Returns the directory with the servers' previous data,
    /// if they had any.
    pub fn install(&self) -> Result<Option<PathBuf>> {
        let paths = &self.paths;
        let staging = self.staging();
        let keys = staging.join("server/pki");
        let ca = read_text(&keys.join("ca.crt"))?;
        ensure!(
            ca == read_text(&keys.join("node-ca.crt"))?,
            "this is not the backup of a local cluster; restore it without --local"
        );
        let server_pki_directories =
            self.servers.iter().map(|server| join::state_directory(paths, server).join("pki"));
        ensure!(
            !paths.pki().join("ca.crt").exists()
                || marker(paths).exists()
                || server_pki_directories
                    .chain([paths.pki()])
                    .any(|pki| is_same_cluster(&pki, &keys)),
            "this is the backup of another cluster than {}; restore it under a new name",
            paths.name()
        );
        write_atomically(&marker(paths), b"", PUBLIC_FILE_MODE)?;
        let previous = preserve::new_directory(paths, "before-restore");
        for server in &self.servers {
            let state = join::state_directory(paths, server);
            let destination = previous.join(&server.name);
            let secrets = secret::files(&state)?
                .into_iter()
                .map(|path| Ok((kontiki_node::files::read(&path)?, path)))
                .collect::<Result<Vec<_>>>()?;
            preserve::move_into(&state, &destination)?;
            preserve::move_into(&paths.store(&server.name), &destination)?;
            remove_if_exists(&paths.token(&server.name))?;
            if server == self.server() {
                for name in ["store", "server"] {
                    preserve::move_into(&staging.join(name), &paths.node(&server.name))?;
                }
            }
            // The server's existing backups stay in place and need these secrets.
            secrets
                .iter()
                .try_for_each(|(secret, path)| write_atomically(path, secret, SECRET_FILE_MODE))?;
        }
        preserve::move_into(&paths.pki(), &previous)?;
        copy_keys(&join::state_directory(paths, self.server()).join("pki"), &paths.pki())?;
        remove_if_exists(&marker(paths))?;
        Ok(previous.exists().then_some(previous))
    }

    /// Removes the staging directory, and the cluster's directory if that leaves it empty. Errors
    /// are ignored; the next restore reports any leftover path.
    fn remove_staging(&self) {
        drop(fs::remove_dir_all(self.staging()));
        drop(
            fs::remove_dir(self.paths.preserved_data())
                .and_then(|()| fs::remove_dir(self.paths.root())),
        );
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        self.remove_staging();
    }
}

fn copy_keys(from: &Path, to: &Path) -> Result<()> {
    let copy = |name: &str, mode| {
        write_atomically(&to.join(name), read_text(&from.join(name))?.as_bytes(), mode)
    };
    for ca in ["ca", "store-ca", "front-proxy-ca"] {
        copy(&format!("{ca}.crt"), PUBLIC_FILE_MODE)?;
        copy(&format!("{ca}.key"), SECRET_FILE_MODE)?;
    }
    let key = rcgen::KeyPair::from_pem(&read_text(&from.join("service-account.key"))?)
        .context("parse the ServiceAccount key")?;
    write_atomically(
        &to.join("service-account.pub"),
        key.public_key_pem().as_bytes(),
        PUBLIC_FILE_MODE,
    )?;
    copy("service-account.key", SECRET_FILE_MODE)?;
    copy("encryption.yaml", SECRET_FILE_MODE)
}
