//! A node's `registries.yaml`: the registry settings of the kind configuration, overlaid with the file of `--registries`.
//!
//! Both sources are stored next to the result, so that a later `up` that names only one of them keeps the other.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{ErrorKind, Write},
    os::fd::AsRawFd,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, anyhow};
use kontiki_kubelet::images::registries::Registries;
use nix::sys::memfd::{MFdFlags, memfd_create};
use serde_json::{Value, json};

use crate::{
    files::{SECRET, write_atomically},
    kind_config::yaml,
    local::paths::Paths,
};

/// The file that the agent reads.
pub(super) const FILE: &str = "registries.yaml";
const FROM_KIND: &str = "registries.from-config";
const FROM_FLAG: &str = "registries.from-flag";

/// Validated registry settings that were given to one `kontiki up`.
#[derive(Debug, Default)]
pub struct RegistrySources {
    /// Contents of the `--registries` file.
    flag: Option<Vec<u8>>,
    /// What the kind configuration sets, by node name; `None` without a configuration.
    kind: Option<BTreeMap<String, Value>>,
}

impl RegistrySources {
    /// Reads and validates the file of `--registries`.
    pub fn set_file(&mut self, path: &Path) -> Result<()> {
        let contents = fs::read(path).with_context(|| format!("read {}", path.display()))?;
        if path.is_file() {
            Registries::read(path)?;
        } else {
            // A pipe can be read only once.
            validate(&contents, &path.display().to_string())?;
        }
        self.flag = Some(contents);
        Ok(())
    }

    /// Validates the settings of a kind configuration: for each node that has any, a document in the format of `registries.yaml`.
    pub fn set_kind(&mut self, nodes: BTreeMap<String, Value>) -> Result<()> {
        for document in nodes.values() {
            validate(serde_norway::to_string(document)?.as_bytes(), "the registry configuration")?;
        }
        self.kind = Some(nodes);
        Ok(())
    }
}

/// Validates contents that are not in a file. Errors call them `name`.
fn validate(contents: &[u8], name: &str) -> Result<()> {
    let mut file = File::from(memfd_create("registries", MFdFlags::MFD_CLOEXEC).context("create an in-memory file")?);
    file.write_all(contents).context("write an in-memory file")?;
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let read = Registries::read(Path::new(&path)).map_err(|error| format!("{:#}", anyhow::Error::from(error)));
    read.map(drop)
        .map_err(|error| if error.contains(&path) { anyhow!(error.replace(&path, name)) } else { anyhow!("{name}: {error}") })
}

/// Every file that [`provision`] writes into a node's `etc` directory.
pub(super) fn files(etc: &Path) -> [PathBuf; 3] {
    [FILE, FROM_KIND, FROM_FLAG].map(|name| etc.join(name))
}

/// Validates a node's file, which the user may have edited, unless `--registries` replaces it.
pub(super) fn check_kept(paths: &Paths, node: &str, sources: &RegistrySources) -> Result<()> {
    let path = paths.node_etc(node).join(FILE);
    if sources.flag.is_none() && path.exists() {
        Registries::read(&path)?;
    }
    Ok(())
}

/// Updates a node's file. It keeps its contents if `--registries` is not given and the kind configuration has not changed.
pub(super) fn provision(paths: &Paths, node: &str, sources: Option<&RegistrySources>) -> Result<()> {
    let [file, kind_file, flag_file] = files(&paths.node_etc(node));
    let (current, stored_kind) = (read_optional(&file)?, read_optional(&kind_file)?.unwrap_or_default());
    let kind = match sources.and_then(|sources| sources.kind.as_ref()) {
        Some(nodes) => nodes.get(node).map(serde_norway::to_string).transpose()?.unwrap_or_default().into_bytes(),
        None => stored_kind.clone(),
    };
    let flag = match (sources.and_then(|sources| sources.flag.clone()), current) {
        (Some(given), _) => given,
        (None, Some(current)) if kind == stored_kind => return write(&file, &current),
        // Without settings from kind, the node's file is the other source.
        (None, Some(current)) if stored_kind.is_empty() => current,
        (None, _) => read_optional(&flag_file)?.unwrap_or_else(|| b"mirrors: {}\n".to_vec()),
    };
    if kind.is_empty() && stored_kind.is_empty() {
        return write(&file, &flag);
    }
    let merged = merge(&kind, &flag).with_context(|| format!("merge the registry settings for {}", file.display()))?;
    write_atomically(&flag_file, &flag, SECRET)?;
    write(&file, merged.as_bytes())?;
    // Written last: if the process is interrupted, the next run still sees a change.
    write_atomically(&kind_file, &kind, SECRET)
}

/// Writes the file that the agent reads. It may hold passwords.
fn write(path: &Path, contents: &[u8]) -> Result<()> {
    write_atomically(path, contents, SECRET)
}

fn read_optional(path: &Path) -> Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        contents => contents.map(Some).with_context(|| format!("read {}", path.display())),
    }
}

/// An entry of `over` in `mirrors` or `configs` replaces the entry of `under` for the same registry.
fn merge(under: &[u8], over: &[u8]) -> Result<String> {
    let mut merged = json!({});
    for source in [under, over] {
        for document in yaml::documents(&yaml::decode(source)?)? {
            for (section, entries) in document.as_object().into_iter().flatten() {
                for (registry, entry) in entries.as_object().into_iter().flatten() {
                    merged[section][registry] = entry.clone();
                }
            }
        }
    }
    Ok(serde_norway::to_string(&merged)?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    fn mirrors(entries: &[(&str, &str)]) -> Value {
        let entry = |(registry, host): &(&str, &str)| (registry.to_string(), json!({ "endpoint": [format!("http://{host}")] }));
        json!({ "mirrors": Value::Object(entries.iter().map(entry).collect()) })
    }

    #[test]
    fn the_flag_overrides_kind_and_a_source_that_is_not_given_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::below(directory.path(), "c").unwrap();
        let file = paths.node_etc("n").join(FILE);
        let up = |kind: Option<Value>, flag: Option<Value>| -> Value {
            let kind = kind.map(|document| BTreeMap::from([("n".to_owned(), document)]));
            provision(&paths, "n", Some(&RegistrySources { kind, flag: flag.map(|flag| flag.to_string().into_bytes()) }))
                .unwrap();
            assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, SECRET);
            serde_norway::from_slice(&fs::read(&file).unwrap()).unwrap()
        };
        let both = up(Some(mirrors(&[("a", "kind"), ("b", "kind")])), Some(mirrors(&[("b", "flag")])));
        assert_eq!(both, mirrors(&[("a", "kind"), ("b", "flag")]));
        assert_eq!(up(None, None), both);
        assert_eq!(up(Some(mirrors(&[("a", "new")])), None), mirrors(&[("a", "new"), ("b", "flag")]));
        assert_eq!(up(None, Some(mirrors(&[("c", "flag")]))), mirrors(&[("a", "new"), ("c", "flag")]));
    }

    #[test]
    fn invalid_contents_are_refused_by_their_name() {
        let error = validate(b"mirorrs: {a: 1}", "/dev/stdin").unwrap_err().to_string();
        assert!(error.contains("/dev/stdin") && error.contains("mirorrs") && !error.contains("/proc"), "{error}");
    }
}
