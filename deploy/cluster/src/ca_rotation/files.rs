//! The files that each stage changes in a machine's state directory, and their crash-safe
//! installation.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result};
use jiff::Timestamp;
use kontiki_host::files::{SECRET_FILE_MODE, remove_if_exists, write_atomically};
use kontiki_node::files::{read, read_text};

use super::{Stage, record::PemFiles};
use crate::{
    backup::secret,
    keys,
    token::{self, Token},
};

/// How long a machine waits before it acknowledges a change. Its components reload a file within a
/// second.
pub(super) const RELOAD_DELAY: Duration = Duration::from_millis(1500);
/// Holds the [`FileChanges`] while they are applied.
const JOURNAL: &str = "ca-rotation.journal";

/// Paths relative to the state directory with their new contents, in the order of installation.
/// `None` deletes the file.
pub(super) type FileChanges = Vec<(String, Option<String>)>;

fn in_pki(name: &str, contents: String) -> (String, Option<String>) {
    (format!("pki/{name}"), Some(contents))
}

fn read_or_empty(path: &Path) -> Result<String> {
    if path.exists() { read_text(path) } else { Ok(String::new()) }
}

/// Appends `entry` unless `list` has it.
fn append(list: &str, entry: &str) -> String {
    let separator = if list.is_empty() || list.ends_with('\n') { "" } else { "\n" };
    if list.contains(entry) { list.to_owned() } else { format!("{list}{separator}{entry}") }
}

/// The pins of the current CA and of its predecessors.
fn ca_pin_history(pki: &Path) -> Vec<String> {
    let former = read_text(&pki.join(keys::FORMER_PINS)).unwrap_or_default();
    let current = read_text(&pki.join("ca.crt")).and_then(|ca| token::ca_pin(&ca));
    former.lines().map(str::to_owned).chain(current).collect()
}

/// Whether `token` pins a CA that this machine's cluster has, or had before a rotation.
pub fn was_pinned(directory: &Path, token: &Token) -> bool {
    ca_pin_history(&directory.join("pki")).contains(&token.pin())
}

/// Whether two `pki` directories belong to one cluster, whatever rotations separate them.
#[must_use]
pub fn is_same_cluster(pki: &Path, other: &Path) -> bool {
    let pins = ca_pin_history(pki);
    ca_pin_history(other).iter().any(|pin| pins.contains(pin))
}

/// Installs the cluster's CA bundle in the state directory of an agent that does not trust the
/// signing CA, because it missed a rotation or the cluster was restored. The agent then renews its
/// certificate.
pub fn repair_agent_trust(directory: &Path, bundle: &str) -> Result<()> {
    let path = directory.join("pki/ca.crt");
    if !path.exists() || read_text(&path)?.contains(keys::first_certificate(bundle)) {
        return Ok(());
    }
    write_atomically(&path, bundle.as_bytes(), keys::file_mode("ca.crt"))
}

/// The changes to the bundles that `public` names. In a CA's bundle, the first certificate is the
/// one that signs.
pub(super) fn plan_bundles(
    directory: &Path,
    stage: Stage,
    public: &PemFiles,
) -> Result<FileChanges> {
    let pki = directory.join("pki");
    let mut changes = FileChanges::new();
    if stage == Stage::Trusting {
        let pin = format!("{}\n", token::ca_pin(&read_text(&pki.join("ca.crt"))?)?);
        changes.push(in_pki(
            keys::FORMER_PINS,
            append(&read_or_empty(&pki.join(keys::FORMER_PINS))?, &pin),
        ));
    }
    for (name, new) in public {
        let mut bundle = read_or_empty(&pki.join(name))?;
        if name == keys::SERVICE_ACCOUNT_PUBLIC {
            // A restore may have installed an operator's key in a format that rcgen cannot parse. A
            // private key verifies too.
            let key = read_text(&pki.join(keys::SERVICE_ACCOUNT_KEY))?;
            bundle = append(
                &bundle,
                &rcgen::KeyPair::from_pem(&key).map_or(key, |kv| kv.public_key_pem()),
            );
        }
        let contents = match stage {
            Stage::Trusting | Stage::Renewing => append(&bundle, new),
            Stage::Switching => format!("{new}{}", bundle.replace(new.as_str(), "")),
            Stage::Dropping => new.clone(),
            _ => continue,
        };
        changes.push(in_pki(name, contents));
    }
    Ok(changes)
}

/// A server's changes, except for its backup secret. `private` is used only in
/// [`Stage::Switching`].
pub(super) fn plan_server(
    directory: &Path,
    stage: Stage,
    public: &PemFiles,
    private: &PemFiles,
) -> Result<FileChanges> {
    let pki = directory.join("pki");
    let mut changes = FileChanges::new();
    for extension in ["crt", "key"] {
        let name = format!("{}.{extension}", keys::SERVING_CA);
        if stage == Stage::Serving {
            changes.push((format!("pki/{name}"), None));
        } else if stage == Stage::Switching && !pki.join(&name).exists() {
            changes.push(in_pki(&name, read_text(&pki.join(format!("ca.{extension}")))?));
        }
    }
    changes.extend(plan_bundles(directory, stage, public)?);
    if stage == Stage::Switching {
        changes.extend(private.iter().map(|(name, key)| in_pki(name, key.clone())));
    }
    Ok(changes)
}

/// Replaces the generated backup secret with that of `ca_key`, and keeps the former one for the
/// older backups.
pub(super) fn plan_backup_secret(
    directory: &Path,
    ca_key: &str,
    now: Timestamp,
) -> Result<FileChanges> {
    let former = read_or_empty(&directory.join(secret::FILE))?;
    let new = secret::derive(ca_key.as_bytes());
    // A missing file is generated from the current `ca.key` when a backup needs it.
    if former.is_empty() || former == new {
        return Ok(FileChanges::new());
    }
    let archived_name = format!("{}-until-{}", secret::FILE, now.strftime("%Y%m%dT%H%M%SZ"));
    Ok(vec![(archived_name, Some(former)), (secret::FILE.to_owned(), Some(new))])
}

/// Applies `changes`. After an interruption, either none were applied or [`recover`] applies the
/// rest.
pub(super) fn install(directory: &Path, changes: &FileChanges) -> Result<()> {
    write_atomically(&directory.join(JOURNAL), &serde_json::to_vec(changes)?, SECRET_FILE_MODE)?;
    recover(directory)
}

/// Completes an interrupted installation, if there is one.
pub fn recover(directory: &Path) -> Result<()> {
    let journal = directory.join(JOURNAL);
    if !journal.exists() {
        return Ok(());
    }
    let changes: FileChanges = serde_json::from_slice(&read(&journal)?)
        .with_context(|| format!("{} is damaged", journal.display()))?;
    for (name, contents) in changes {
        match contents {
            Some(contents) => write_atomically(
                &directory.join(&name),
                contents.as_bytes(),
                keys::file_mode(&name),
            )?,
            None => remove_if_exists(&directory.join(&name))?,
        }
    }
    let sync = |path: &Path| {
        std::fs::File::open(path)
            .and_then(|file| file.sync_all())
            .with_context(|| format!("sync {}", path.display()))
    };
    sync(&directory.join("pki"))?;
    remove_if_exists(&journal)?;
    sync(directory)
}
