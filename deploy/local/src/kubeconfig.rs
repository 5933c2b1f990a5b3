//! Adds a local cluster to the user's kubeconfig file (`up`) and removes it (`down`).
//!
//! Other entries, the file's owner and symbolic links to it are preserved.
//! [`kontiki_api::kubeconfig`] has the format.
//! <https://kubernetes.io/docs/concepts/configuration/organize-cluster-access-kubeconfig/>

use std::{
    fs,
    io::{self, ErrorKind},
    os::unix::fs::{MetadataExt, chown},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use kontiki_api::kubeconfig::{Cluster, Document, User};
use kontiki_host::{
    files::{Owner, SECRET_FILE_MODE, write_with_owner},
    kubeconfig_lock::{KUBECONFIG_LOCK_TIMEOUT, Lock},
};
use kontiki_pki::CertificateKeyPair;
use nix::unistd::{getegid, geteuid};

/// The endpoint and credentials of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Access<'a> {
    /// Name of the context, the cluster and the user.
    pub context: &'a str,
    /// URL of the API server.
    pub server: &'a str,
    /// Certificate of the cluster's CA, PEM.
    pub ca_pem: &'a str,
    /// The user's certificate and key.
    pub user: &'a CertificateKeyPair,
}

/// The file that kubectl would write to: the first entry of `$KUBECONFIG`, or else
/// `~/.kube/config`.
pub fn default_path() -> Result<PathBuf> {
    let path_list = std::env::var_os("KUBECONFIG").unwrap_or_default();
    if let Some(first) = std::env::split_paths(&path_list).find(|path| !path.as_os_str().is_empty())
    {
        return Ok(first);
    }
    let home = std::env::var_os("HOME")
        .context("neither KUBECONFIG nor HOME is set: set KUBECONFIG to the path of a file")?;
    Ok(PathBuf::from(home).join(".kube").join("config"))
}

/// Checks that a file, if it exists, is a kubeconfig that [`merge_into`] can read.
pub fn check(path: &Path) -> Result<()> {
    read(path).map(drop)
}

/// Adds or replaces a cluster's entries and makes its context the current one.
pub fn merge_into(path: &Path, access: &Access<'_>) -> Result<()> {
    let cluster = Cluster::new(access.server, access.ca_pem);
    let user = User::with_certificate(&access.user.certificate, &access.user.kubeconfig_key());
    update(path, KUBECONFIG_LOCK_TIMEOUT, |config| {
        let inserted = config.insert(access.context, cluster, user);
        inserted.map_err(|error| anyhow!("{error}; move it away or set KUBECONFIG to another file"))
    })
}

/// Removes a cluster's entries. A file without them is not rewritten, and a missing file is not
/// created.
pub fn remove_from(path: &Path, context: &str) -> Result<()> {
    update_existing(path, |config| config.remove(context))
}

/// Replaces the CA and the client certificate in a cluster's entries, if the file has them. Keeps
/// the current context.
pub(crate) fn refresh(
    path: &Path,
    context: &str,
    ca: &str,
    user: &CertificateKeyPair,
) -> Result<()> {
    update_existing(path, |config| {
        config.replace_certificates(context, ca, &user.certificate, &user.kubeconfig_key());
    })
}

/// Like [`update`], but neither locks nor creates anything if `edit` has no effect.
fn update_existing(path: &Path, edit: impl Fn(&mut Document)) -> Result<()> {
    let before = read(path)?;
    let mut after = before.clone();
    edit(&mut after);
    if after == before {
        return Ok(());
    }
    update(path, KUBECONFIG_LOCK_TIMEOUT, |config| {
        edit(config);
        Ok(())
    })
}

fn update(
    path: &Path,
    timeout: Duration,
    edit: impl FnOnce(&mut Document) -> Result<()>,
) -> Result<()> {
    // Write to the target of a symlink, so that the link is preserved.
    let file = fs::canonicalize(path)
        .or_else(|_| std::path::absolute(path))
        .context("find the kubeconfig")?;
    let owner = owner(&file);
    let directory = file.parent().context("the kubeconfig path is not a file")?;
    create_directory_for(directory, owner)
        .with_context(|| format!("create {}", directory.display()))?;
    let _lock = Lock::acquire(path, timeout)?;
    let before = read(&file)?;
    let mut after = before.clone();
    edit(&mut after)?;
    if before == after {
        return Ok(());
    }
    let text = after.to_yaml();
    if fs::metadata(&file).is_ok_and(|metadata| !metadata.is_file()) {
        // Never replace a special file, such as `KUBECONFIG=/dev/null`.
        return fs::write(&file, text).with_context(|| format!("write {}", file.display()));
    }
    write_with_owner(owner, &file, text.as_bytes(), SECRET_FILE_MODE)
}

/// The file's owner. A new file belongs to the user who invoked sudo, so that their kubectl can
/// read it.
fn owner(file: &Path) -> Owner {
    // After `sudo -u USER`, these variables name someone else.
    let id_from_env = |name: &str| {
        std::env::var(name).ok().filter(|_| crate::mode::rootless_uid().is_none())?.parse().ok()
    };
    match fs::metadata(file) {
        Ok(metadata) => Owner { uid: metadata.uid(), gid: metadata.gid() },
        Err(_) => match id_from_env("SUDO_UID").zip(id_from_env("SUDO_GID")) {
            Some((uid, gid)) => Owner { uid, gid },
            None => Owner { uid: geteuid().as_raw(), gid: getegid().as_raw() },
        },
    }
}

/// Creates a directory and its missing parents with the given owner.
fn create_directory_for(directory: &Path, owner: Owner) -> io::Result<()> {
    if directory.is_dir() {
        return Ok(());
    }
    directory.parent().map_or(Ok(()), |parent| create_directory_for(parent, owner))?;
    match fs::create_dir(directory) {
        // Another command created it concurrently.
        Err(error) if error.kind() == ErrorKind::AlreadyExists && directory.is_dir() => Ok(()),
        created => created.and_then(|()| chown(directory, Some(owner.uid), Some(owner.gid))),
    }
}

fn read(path: &Path) -> Result<Document> {
    let text = match std::fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
    };
    Document::parse(&text).with_context(|| format!("{} is not a kubeconfig", path.display()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use kontiki_api::kubeconfig::Kubeconfig;
    use nix::sys::stat::{Mode, SFlag, makedev, mknod};

    use super::*;

    fn access(pair: &CertificateKeyPair) -> Access<'_> {
        Access {
            context: "kontiki-dev",
            server: "https://127.0.0.1:6443",
            ca_pem: "ca",
            user: pair,
        }
    }

    #[test]
    fn down_removes_only_what_up_added() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config");
        let foreign_config = "{apiVersion: v1, kind: Config, current-context: '', preferences: \
                              {colors: true}, clusters: [{name: work}], contexts: [{name: work}], \
                              users: [{name: work, user: {exec: {command: login}}}]}";
        fs::write(&path, foreign_config).unwrap();
        merge_into(
            &path,
            &access(&CertificateKeyPair { certificate: "crt".into(), key: "key".into() }),
        )
        .unwrap();
        let (cluster, _) = Kubeconfig::parse(&fs::read(&path).unwrap()).unwrap().resolve().unwrap();
        assert_eq!(cluster.server, "https://127.0.0.1:6443");
        remove_from(&path, "kontiki-dev").unwrap();
        assert_eq!(read(&path).unwrap(), Document::parse(foreign_config).unwrap());
    }

    #[test]
    #[ignore = "needs root"]
    fn symlink_and_file_owner_are_preserved() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("dotfiles");
        let link = directory.path().join("config");
        fs::write(&file, "kind: Config\n").unwrap();
        chown(&file, Some(1000), Some(1001)).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        let pair = CertificateKeyPair { certificate: "crt".into(), key: "key".into() };
        merge_into(&link, &access(&pair)).unwrap();
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        let metadata = fs::metadata(&file).unwrap();
        assert_eq!(
            (metadata.uid(), metadata.gid(), metadata.mode() & 0o777),
            (1000, 1001, SECRET_FILE_MODE)
        );
        assert!(fs::read_to_string(&file).unwrap().contains("kontiki-dev"));
    }

    #[test]
    #[ignore = "needs root"]
    fn special_file_is_not_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let null = directory.path().join("null");
        mknod(&null, SFlag::S_IFCHR, Mode::S_IRWXU, makedev(1, 3)).unwrap();
        merge_into(
            &null,
            &access(&CertificateKeyPair { certificate: "crt".into(), key: "key".into() }),
        )
        .unwrap();
        assert!(!fs::metadata(&null).unwrap().is_file());
    }

    #[test]
    fn concurrent_merges_keep_all_entries() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new/config");
        let names: Vec<String> =
            (0..8).map(|id_from_env| format!("kontiki-{id_from_env}")).collect();
        let pair = CertificateKeyPair { certificate: "crt".into(), key: "key".into() };
        let start = std::sync::Barrier::new(names.len());
        std::thread::scope(|scope| {
            for name in &names {
                scope.spawn(|| {
                    start.wait();
                    merge_into(&path, &Access { context: name, ..access(&pair) }).unwrap();
                });
            }
        });
        assert_eq!(
            Kubeconfig::parse(&fs::read(&path).unwrap()).unwrap().contexts.len(),
            names.len()
        );
        fs::write(directory.path().join("new/config.lock"), "").unwrap();
        let error = update(&path, Duration::ZERO, |_| Ok(())).unwrap_err().to_string();
        assert!(error.contains("config.lock exists"), "{error}");
    }

    #[test]
    fn concurrent_directory_creation_succeeds() {
        let directory = tempfile::tempdir().unwrap();
        let start = std::sync::Barrier::new(8);
        let owner = Owner { uid: geteuid().as_raw(), gid: getegid().as_raw() };
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    for round in 0..200 {
                        start.wait();
                        create_directory_for(
                            &directory.path().join(format!("{round}/kube")),
                            owner,
                        )
                        .unwrap();
                    }
                });
            }
        });
    }

    #[test]
    fn invalid_kubeconfig_is_not_overwritten() {
        let pair = CertificateKeyPair { certificate: String::new(), key: String::new() };
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config");
        fs::write(&path, "text").unwrap();
        assert!(merge_into(&path, &access(&pair)).is_err());
        assert_eq!(fs::read_to_string(&path).unwrap(), "text");
    }

    #[test]
    fn refresh_changes_only_the_certificates_of_existing_entries() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config");
        let [old, new] = ["old", "new"]
            .map(|text| CertificateKeyPair { certificate: text.into(), key: text.into() });
        refresh(&path, "kontiki-dev", "new", &new).unwrap();
        assert!(!path.exists());
        merge_into(&path, &access(&old)).unwrap();
        merge_into(&path, &Access { context: "other", ..access(&old) }).unwrap();
        refresh(&path, "kontiki-dev", "new", &new).unwrap();
        let config = Kubeconfig::parse(&fs::read(&path).unwrap()).unwrap();
        assert_eq!(config.clusters[0].cluster, Cluster::new("https://127.0.0.1:6443", "new"));
        assert_eq!(config.users[0].user, User::with_certificate("new", "new"));
        assert_eq!(config.resolve().unwrap().1, User::with_certificate("old", "old"));
    }
}
