//! A cluster's entry in a kubeconfig file: merged in by `up`, taken out by `down`.
//!
//! The file belongs to the user: what is not ours stays as it is, the file's owner and links to it included.
//! <https://kubernetes.io/docs/concepts/configuration/organize-cluster-access-kubeconfig/>

use std::{
    fs::{self, OpenOptions},
    io::{self, ErrorKind},
    os::unix::fs::{MetadataExt, OpenOptionsExt, chown},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use base64::{Engine, prelude::BASE64_STANDARD};
use nix::unistd::{getegid, geteuid};
use serde_json::{Value, json};

use crate::{
    files::{Owner, SECRET, write_for},
    pki::Pair,
};

/// How long another program may hold the file's lock; kubectl needs some milliseconds.
const LOCK_DEADLINE: Duration = Duration::from_secs(10);
/// Wait between two tries.
const POLL: Duration = Duration::from_millis(20);

/// What a client needs to reach a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Access<'a> {
    /// Name of the context, the cluster and the user.
    pub context: &'a str,
    /// Address of the API.
    pub server: &'a str,
    /// Certificate of the cluster's authority, PEM.
    pub authority: &'a str,
    /// The user's certificate and key.
    pub user: &'a Pair,
}

/// The file that kubectl would write to: the first of `$KUBECONFIG`, else `~/.kube/config`.
pub fn default_path() -> Result<PathBuf> {
    let listed = std::env::var_os("KUBECONFIG").unwrap_or_default();
    if let Some(first) = std::env::split_paths(&listed).find(|path| !path.as_os_str().is_empty()) {
        return Ok(first);
    }
    let home = std::env::var_os("HOME").context("neither KUBECONFIG nor HOME is set: name a file with KUBECONFIG")?;
    Ok(PathBuf::from(home).join(".kube").join("config"))
}

/// Checks that a file, if it exists, is a kubeconfig that [`merge_into`] can read.
pub fn check(path: &Path) -> Result<()> {
    read(path).map(drop)
}

/// Adds or replaces a cluster's entries and makes its context the current one.
pub fn merge_into(path: &Path, access: &Access<'_>) -> Result<()> {
    change(path, LOCK_DEADLINE, |config| merge(config, access))
}

/// Takes a cluster's entries out; a file without them is not touched, and one that does not exist stays so.
pub fn remove_from(path: &Path, context: &str) -> Result<()> {
    let before = read(path)?;
    if remove(before.clone(), context) == before {
        return Ok(());
    }
    change(path, LOCK_DEADLINE, |config| Ok(remove(config, context)))
}

fn change(path: &Path, deadline: Duration, change: impl FnOnce(Value) -> Result<Value>) -> Result<()> {
    // A link stays a link.
    let file = fs::canonicalize(path).or_else(|_| std::path::absolute(path)).context("find the kubeconfig")?;
    let owner = owner(&file);
    let folder = file.parent().context("the kubeconfig is no file")?;
    make_folder(folder, owner).with_context(|| format!("make {}", folder.display()))?;
    let _lock = Lock::take(path, deadline)?;
    let before = read(&file)?;
    let after = change(before.clone())?;
    if before == after {
        return Ok(());
    }
    let text = serde_norway::to_string(&after).context("write a kubeconfig as YAML")?;
    if fs::metadata(&file).is_ok_and(|found| !found.is_file()) {
        // Such as /dev/null, from whoever wants none: nothing may take its place.
        return fs::write(&file, text).with_context(|| format!("write {}", file.display()));
    }
    write_for(owner, &file, text.as_bytes(), SECRET)
}

/// Whose the file is; a new one belongs to whoever has called sudo, for its kubectl is to read it.
fn owner(file: &Path) -> Owner {
    let number = |name: &str| std::env::var(name).ok()?.parse().ok();
    match fs::metadata(file) {
        Ok(found) => (found.uid(), found.gid()),
        Err(_) => number("SUDO_UID").zip(number("SUDO_GID")).unwrap_or_else(|| (geteuid().as_raw(), getegid().as_raw())),
    }
}

/// Makes what is missing of a folder, for the same owner.
fn make_folder(folder: &Path, (user, group): Owner) -> io::Result<()> {
    if folder.is_dir() {
        return Ok(());
    }
    folder.parent().map_or(Ok(()), |parent| make_folder(parent, (user, group)))?;
    match fs::create_dir(folder) {
        // Another command has made it since.
        Err(error) if error.kind() == ErrorKind::AlreadyExists && folder.is_dir() => Ok(()),
        made => made.and_then(|()| chown(folder, Some(user), Some(group))),
    }
}

/// The file that kubectl makes while it changes a kubeconfig, and whose presence it takes for another kubectl.
struct Lock(PathBuf);

impl Lock {
    fn take(kubeconfig: &Path, deadline: Duration) -> Result<Self> {
        let mut path = kubeconfig.as_os_str().to_owned();
        path.push(".lock");
        let (path, end) = (PathBuf::from(path), Instant::now() + deadline);
        loop {
            match OpenOptions::new().write(true).create_new(true).mode(0o000).open(&path) {
                Ok(_) => return Ok(Self(path)),
                Err(error) if error.kind() == ErrorKind::AlreadyExists && Instant::now() < end => std::thread::sleep(POLL),
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                    bail!("{} is there: if no kubectl runs that changes the kubeconfig, remove it", path.display())
                }
                Err(error) => return Err(error).with_context(|| format!("make {}", path.display())),
            }
        }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // Whoever comes next says what to do with one that stays.
        let _ = fs::remove_file(&self.0);
    }
}

fn read(path: &Path) -> Result<Value> {
    let text = match std::fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
    };
    if text.trim().is_empty() {
        return Ok(json!({}));
    }
    serde_norway::from_str(&text).with_context(|| format!("{} is not a kubeconfig", path.display()))
}

fn merge(mut config: Value, access: &Access<'_>) -> Result<Value> {
    if !config.is_object() {
        bail!("the kubeconfig is not a map; move it away or name another with KUBECONFIG");
    }
    let encode = |text: &str| BASE64_STANDARD.encode(text);
    config = remove(config, access.context);
    config["apiVersion"] = json!("v1");
    config["kind"] = json!("Config");
    for (list, key, value) in [
        (
            "clusters",
            "cluster",
            json!({
                "server": access.server,
                "certificate-authority-data": encode(access.authority),
            }),
        ),
        (
            "users",
            "user",
            json!({
                "client-certificate-data": encode(&access.user.certificate),
                "client-key-data": encode(&access.user.key),
            }),
        ),
        ("contexts", "context", json!({ "cluster": access.context, "user": access.context })),
    ] {
        if !config[list].is_array() {
            config[list] = json!([]);
        }
        if let Some(entries) = config[list].as_array_mut() {
            entries.push(json!({ "name": access.context, key: value }));
        }
    }
    config["current-context"] = json!(access.context);
    Ok(config)
}

fn remove(mut config: Value, context: &str) -> Value {
    for list in ["clusters", "users", "contexts"] {
        if let Some(entries) = config.get_mut(list).and_then(Value::as_array_mut) {
            entries.retain(|entry| entry["name"] != context);
        }
    }
    if config["current-context"] == context {
        config["current-context"] = json!("");
    }
    config
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use nix::sys::stat::{Mode, SFlag, makedev, mknod};

    use super::*;

    fn access(pair: &Pair) -> Access<'_> {
        Access { context: "kontiki-dev", server: "https://127.0.0.1:6443", authority: "ca", user: pair }
    }

    #[test]
    fn merging_keeps_what_is_the_users_and_down_takes_only_ours() {
        let pair = Pair { certificate: "crt".into(), key: "key".into() };
        let theirs = json!({"clusters": [{"name": "work", "cluster": {"server": "https://work"}}],
            "contexts": [{"name": "work", "context": {}}], "users": [{"name": "work"}], "current-context": "work"});
        let once = merge(theirs.clone(), &access(&pair)).unwrap();
        let twice = merge(once.clone(), &access(&pair)).unwrap();
        assert_eq!(once, twice);
        assert_eq!(once["current-context"], "kontiki-dev");
        assert_eq!(once["clusters"][0], theirs["clusters"][0]);
        let gone = remove(once, "kontiki-dev");
        assert_eq!(gone["clusters"], theirs["clusters"]);
        assert_eq!(gone["users"], theirs["users"]);
        assert_eq!(gone["current-context"], "");
    }

    #[test]
    #[ignore = "needs root"]
    fn a_link_stays_a_link_and_the_file_its_owners() {
        let folder = tempfile::tempdir().unwrap();
        let (file, link) = (folder.path().join("dotfiles"), folder.path().join("config"));
        fs::write(&file, "kind: Config\n").unwrap();
        chown(&file, Some(1000), Some(1001)).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        let pair = Pair { certificate: "crt".into(), key: "key".into() };
        merge_into(&link, &access(&pair)).unwrap();
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        let found = fs::metadata(&file).unwrap();
        assert_eq!((found.uid(), found.gid(), found.mode() & 0o777), (1000, 1001, SECRET));
        assert!(fs::read_to_string(&file).unwrap().contains("kontiki-dev"));
    }

    #[test]
    #[ignore = "needs root"]
    fn what_is_no_file_stays_what_it_is() {
        let folder = tempfile::tempdir().unwrap();
        let null = folder.path().join("null");
        mknod(&null, SFlag::S_IFCHR, Mode::S_IRWXU, makedev(1, 3)).unwrap();
        merge_into(&null, &access(&Pair { certificate: "crt".into(), key: "key".into() })).unwrap();
        assert!(!fs::metadata(&null).unwrap().is_file());
    }

    #[test]
    fn two_that_change_it_at_once_lose_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("new/config");
        let names: Vec<String> = (0..8).map(|number| format!("kontiki-{number}")).collect();
        let pair = Pair { certificate: "crt".into(), key: "key".into() };
        let start = std::sync::Barrier::new(names.len());
        std::thread::scope(|scope| {
            for name in &names {
                scope.spawn(|| {
                    start.wait();
                    merge_into(&path, &Access { context: name, ..access(&pair) }).unwrap();
                });
            }
        });
        assert_eq!(read(&path).unwrap()["contexts"].as_array().unwrap().len(), names.len());
        fs::write(folder.path().join("new/config.lock"), "").unwrap();
        let refused = change(&path, Duration::ZERO, Ok).unwrap_err().to_string();
        assert!(refused.contains("config.lock is there"), "{refused}");
    }

    #[test]
    fn a_folder_that_many_want_at_once_is_made_once() {
        let folder = tempfile::tempdir().unwrap();
        let (start, owner) = (std::sync::Barrier::new(8), (geteuid().as_raw(), getegid().as_raw()));
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    for round in 0..200 {
                        start.wait();
                        make_folder(&folder.path().join(format!("{round}/kube")), owner).unwrap();
                    }
                });
            }
        });
    }

    #[test]
    fn a_file_that_is_no_map_is_left_alone() {
        let pair = Pair { certificate: String::new(), key: String::new() };
        assert!(merge(json!("text"), &access(&pair)).is_err());
    }
}
