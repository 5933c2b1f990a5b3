//! A node's `registries.yaml`: the registry settings of the kind configuration, overlaid with the
//! file of `--registries`.
//!
//! Both sources are stored next to the result, so that a later `up` that names only one of them
//! keeps the other. The TLS files that they reference are copied, because a node does not see the
//! host's files.

use std::{
    collections::BTreeMap,
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use kontiki_host::files::{SECRET_FILE_MODE, write_atomically};
use kontiki_kubelet::images::registries::Registries;
use serde_json::{Value, json};

use crate::{kind_config::yaml, paths::Paths};

/// The file that the agent reads.
pub const FILE: &str = "registries.yaml";
const FROM_KIND: &str = "registries.from-config";
const FROM_FLAG: &str = "registries.from-flag";

/// Validated registry settings that were given to one `kontiki up`.
#[derive(Debug, Default)]
pub struct RegistrySources {
    /// The `--registries` file.
    flag: Option<Source>,
    /// Settings from the kind configuration, by node name; `None` without a configuration.
    kind: Option<BTreeMap<String, Source>>,
}

/// A document in the format of `registries.yaml`, and the TLS files that it references relative to
/// its directory.
#[derive(Debug, Default)]
struct Source {
    text: Vec<u8>,
    tls_files: Vec<(PathBuf, Vec<u8>)>,
    /// Set if the document has a setting that containerd does not support.
    containerd_error: Option<String>,
}

impl Source {
    /// Validates a document, resolving relative paths against `directory`, and returns it with its
    /// warnings. The paths of the copied TLS files start with `prefix`.
    fn load(text: String, directory: &Path, prefix: &str) -> Result<(Self, Vec<String>)> {
        let registries = Registries::parse(&text, directory)?;
        let (rewritten, tls_files) = registries.bundle(Path::new(&format!("{prefix}.tls")));
        // Keep the original text if no paths had to be rewritten, to preserve the user's comments.
        let text = if tls_files.is_empty() { text } else { rewritten };
        let containerd_error =
            registries.for_containerd(Path::new("")).err().map(|error| error.to_string());
        Ok((
            Self { text: text.into_bytes(), tls_files, containerd_error },
            registries.warnings().to_vec(),
        ))
    }
}

impl RegistrySources {
    /// Fails if a source has a setting that containerd lacks.
    pub(super) fn check_for_containerd(&self) -> Result<()> {
        let mut sources = self.flag.iter().chain(self.kind.iter().flat_map(BTreeMap::values));
        sources
            .find_map(|source| source.containerd_error.clone())
            .map_or(Ok(()), |error| Err(anyhow::Error::msg(error)))
    }

    /// Reads and validates the file of `--registries`, and returns warnings about it.
    pub fn set_file(&mut self, path: &Path) -> Result<Vec<String>> {
        let contents = fs::read(path).with_context(|| format!("read {}", path.display()))?;
        let load = || {
            Source::load(
                yaml::decode(&contents)?,
                path.parent().unwrap_or(Path::new("")),
                FROM_FLAG,
            )
        };
        let (source, warnings) = load().with_context(|| path.display().to_string())?;
        self.flag = Some(source);
        Ok(warnings)
    }

    /// Validates and stores the registry settings from a kind configuration. `nodes` maps node
    /// names to documents in the format of `registries.yaml`.
    pub fn set_kind(&mut self, nodes: BTreeMap<String, Value>) -> Result<()> {
        let load = |(node, document): (String, Value)| {
            anyhow::Ok((
                node,
                Source::load(serde_norway::to_string(&document)?, Path::new(""), FROM_KIND)?.0,
            ))
        };
        self.kind = Some(
            nodes
                .into_iter()
                .map(load)
                .collect::<Result<_>>()
                .context("the registry configuration")?,
        );
        Ok(())
    }
}

/// The paths of `registries.yaml` and its two stored sources in a node's `etc` directory.
pub(super) fn files(etc: &Path) -> [PathBuf; 3] {
    [FILE, FROM_KIND, FROM_FLAG].map(|name| etc.join(name))
}

/// Validates a node's existing `registries.yaml`, which the user may have edited, unless
/// `--registries` replaces it.
pub(super) fn check_existing(paths: &Paths, node: &str, sources: &RegistrySources) -> Result<()> {
    let path = paths.node_etc(node).join(FILE);
    if sources.flag.is_none() && path.exists() {
        Registries::read(&path)?;
    }
    Ok(())
}

/// Updates a node's `registries.yaml`. The file is unchanged if `--registries` is not given and the
/// kind configuration has not changed.
pub(super) fn provision(
    paths: &Paths,
    node: &str,
    sources: Option<&RegistrySources>,
) -> Result<()> {
    let [file, kind_file, flag_file] = files(&paths.node_etc(node));
    let current = read_optional(&file)?;
    let stored_kind = read_optional(&kind_file)?.unwrap_or_default();
    let new_kind = sources.and_then(|sources| sources.kind.as_ref()).map(|nodes| nodes.get(node));
    let new_flag = sources.and_then(|sources| sources.flag.as_ref());
    for (name, contents) in
        new_kind.flatten().into_iter().chain(new_flag).flat_map(|source| &source.tls_files)
    {
        write(&paths.node_etc(node).join(name), contents)?;
    }
    let kind = match new_kind {
        Some(source) => source.map(|source| source.text.clone()).unwrap_or_default(),
        None => stored_kind.clone(),
    };
    let flag = match (new_flag.map(|source| source.text.clone()), current) {
        (Some(text), _) => text,
        (None, Some(current)) if kind == stored_kind => return write(&file, &current),
        // No kind settings have been merged into the node's file, so treat its contents as the
        // `--registries` source.
        (None, Some(current)) if stored_kind.is_empty() => current,
        (None, _) => read_optional(&flag_file)?.unwrap_or_else(|| b"mirrors: {}\n".to_vec()),
    };
    if kind.is_empty() && stored_kind.is_empty() {
        return write(&file, &flag);
    }
    let merged = merge(&kind, &flag)
        .with_context(|| format!("merge the registry settings for {}", file.display()))?;
    write_atomically(&flag_file, &flag, SECRET_FILE_MODE)?;
    write(&file, merged.as_bytes())?;
    // Write the kind source last, so that after an interruption the next run still detects the
    // change.
    write_atomically(&kind_file, &kind, SECRET_FILE_MODE)
}

/// Copies one node's registry settings to a new node: `registries.yaml`, its stored sources and the
/// TLS files that they reference.
pub(super) fn copy(from_etc: &Path, to_etc: &Path) -> Result<()> {
    let tls = [FROM_KIND, FROM_FLAG].map(|prefix| from_etc.join(format!("{prefix}.tls")));
    let tls_files =
        tls.iter().flat_map(|directory| fs::read_dir(directory).into_iter().flatten().flatten());
    for path in files(from_etc).into_iter().chain(tls_files.map(|entry| entry.path())) {
        if let Some(contents) = read_optional(&path)? {
            write(&to_etc.join(path.strip_prefix(from_etc)?), &contents)?;
        }
    }
    Ok(())
}

/// Writes a file that the agent reads. It may hold passwords or a key.
fn write(path: &Path, contents: &[u8]) -> Result<()> {
    write_atomically(path, contents, SECRET_FILE_MODE)
}

fn read_optional(path: &Path) -> Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        contents => contents.map(Some).with_context(|| format!("read {}", path.display())),
    }
}

/// An entry of `overlay` in `mirrors` or `configs` replaces the entry of `base` for the same
/// registry.
fn merge(base: &[u8], overlay: &[u8]) -> Result<String> {
    let mut merged = json!({});
    for source in [base, overlay] {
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
        let entry = |(registry, host): &(&str, &str)| {
            (registry.to_string(), json!({ "endpoint": [format!("http://{host}")] }))
        };
        json!({ "mirrors": Value::Object(entries.iter().map(entry).collect()) })
    }

    #[test]
    fn registries_flag_overrides_kind_config_and_omitted_source_is_retained() {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::in_state_root(directory.path(), "c").unwrap();
        let file = paths.node_etc("n").join(FILE);
        let up = |kind: Option<Value>, flag: Option<Value>| -> Value {
            let source = |document: Value| Source {
                text: document.to_string().into_bytes(),
                ..Source::default()
            };
            let kind = kind.map(|document| BTreeMap::from([("n".to_owned(), source(document))]));
            provision(&paths, "n", Some(&RegistrySources { kind, flag: flag.map(source) }))
                .unwrap();
            assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, SECRET_FILE_MODE);
            serde_norway::from_slice(&fs::read(&file).unwrap()).unwrap()
        };
        let both =
            up(Some(mirrors(&[("a", "kind"), ("b", "kind")])), Some(mirrors(&[("b", "flag")])));
        assert_eq!(both, mirrors(&[("a", "kind"), ("b", "flag")]));
        assert_eq!(up(None, None), both);
        assert_eq!(
            up(Some(mirrors(&[("a", "new")])), None),
            mirrors(&[("a", "new"), ("b", "flag")])
        );
        assert_eq!(
            up(None, Some(mirrors(&[("c", "flag")]))),
            mirrors(&[("a", "new"), ("c", "flag")])
        );
    }

    #[test]
    fn parse_error_names_the_file_and_the_field() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "mirorrs: {a: 1}").unwrap();
        let error = format!("{:#}", RegistrySources::default().set_file(file.path()).unwrap_err());
        assert!(
            error.contains(file.path().to_str().unwrap()) && error.contains("mirorrs"),
            "{error}"
        );
    }

    #[test]
    fn a_node_has_its_own_copy_of_tls_files() {
        let user = tempfile::tempdir().unwrap();
        let state = tempfile::tempdir().unwrap();
        kontiki_pki::CertificateAuthority::read_or_generate(user.path(), "ca", "registry").unwrap();
        let file = user.path().join("registries.yaml");
        fs::write(&file, "configs: {a.test: {tls: {ca_file: ca.crt}}}").unwrap();
        let mut sources = RegistrySources::default();
        sources.set_file(&file).unwrap();
        let from_kind = json!({
            "configs": { "b.test": { "tls": { "ca_file": user.path().join("ca.crt") } } },
        });
        sources.set_kind(BTreeMap::from([("n".to_owned(), from_kind)])).unwrap();
        let paths = Paths::in_state_root(state.path(), "c").unwrap();
        provision(&paths, "n", Some(&sources)).unwrap();
        drop(user);
        let (_, tls_files) =
            Registries::read(&paths.node_etc("n").join(FILE)).unwrap().bundle(Path::new(""));
        assert_eq!(tls_files.len(), 2);
    }
}
