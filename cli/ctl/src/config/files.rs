//! The kubeconfig files as documents: their merged view, and changes that keep all other fields.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, anyhow, ensure};
use kontiki_client::grpc::Config;
use kontiki_host::{
    files::{Owner, write_with_owner},
    kubeconfig_lock::{KUBECONFIG_LOCK_TIMEOUT, Lock},
};
use serde_json::{Value, json};

use crate::object::{items, text};

pub const CURRENT_CONTEXT: &str = "current-context";
const LISTS: [&str; 3] = ["clusters", "contexts", "users"];

struct Kubeconfig {
    path: PathBuf,
    content: Value,
}

/// At least one file, in order of precedence.
pub struct Kubeconfigs(Vec<Kubeconfig>);

impl Kubeconfigs {
    pub fn read(path: Option<&Path>) -> Result<Self> {
        let paths = Config::kubeconfig_paths(path)?;
        ensure!(!paths.is_empty(), "no kubeconfig found: set KUBECONFIG or --kubeconfig");
        paths
            .into_iter()
            .map(|path| read(&path).map(|content| Kubeconfig { path, content }))
            .collect::<Result<_>>()
            .map(Self)
    }

    /// The file that receives new contexts and the current context.
    pub fn first(&self) -> &Path {
        &self.0[0].path
    }

    pub fn current(&self) -> Option<&str> {
        self.0.iter().map(|file| text(&file.content[CURRENT_CONTEXT])).find(|name| !name.is_empty())
    }

    /// The file whose definition of a context is in effect.
    pub fn file_with_context(&self, context: &str) -> Option<&Path> {
        self.0
            .iter()
            .find(|file| find(&file.content["contexts"], context).is_some())
            .map(|file| file.path.as_path())
    }

    /// One document, with its entries sorted by name.
    pub fn merged(&self) -> Value {
        let mut merged = json!({
            "apiVersion": "v1",
            "kind": "Config",
            CURRENT_CONTEXT: self.current().unwrap_or_default(),
        });
        for list in LISTS {
            let mut entries = BTreeMap::new();
            for entry in self.0.iter().flat_map(|file| items(&file.content[list])) {
                entries.entry(text(&entry["name"])).or_insert(entry);
            }
            merged[list] = entries.into_values().cloned().collect();
        }
        merged
    }
}

pub fn find<'a>(list: &'a Value, name: &str) -> Option<&'a Value> {
    items(list).iter().find(|entry| entry["name"] == name)
}

fn read(path: &Path) -> Result<Value> {
    let bytes = fs::read(path).with_context(|| format!("read {}", path.display()))?;
    let content = kontiki_yaml::decode(&bytes)
        .map_err(|error| anyhow!("kubeconfig {}: {error}", path.display()))?
        .value;
    let is_map = |value: &Value| value.is_object() || value.is_null();
    let is_entry = |entry: &Value| entry.is_object() && is_map(&entry["context"]);
    let is_list = |list: &Value| {
        list.is_null() || list.as_array().is_some_and(|list| list.iter().all(is_entry))
    };
    ensure!(
        is_map(&content) && LISTS.iter().all(|list| is_list(&content[*list])),
        "{} is not a kubeconfig",
        path.display()
    );
    // Writing the file back would turn a name such as `no` into `false`.
    let has_names =
        LISTS.iter().flat_map(|list| items(&content[*list])).all(|entry| entry["name"].is_string());
    ensure!(has_names, "kubeconfig {}: a name is not a string; put it in quotes", path.display());
    Ok(content)
}

/// Changes a file's contexts and current context atomically, under kubectl's lock. Keeps its owner
/// and symbolic links to it.
pub fn update_contexts(path: &Path, edit: impl FnOnce(&mut Vec<Value>, &mut String)) -> Result<()> {
    let file = fs::canonicalize(path).with_context(|| format!("find {}", path.display()))?;
    let metadata = fs::metadata(&file)?;
    ensure!(metadata.is_file(), "{} is not a regular file", path.display());
    let _lock = Lock::acquire(path, KUBECONFIG_LOCK_TIMEOUT)?;
    let mut content = read(&file)?;
    let mut contexts = items(&content["contexts"]).to_vec();
    let mut current = text(&content[CURRENT_CONTEXT]).to_owned();
    edit(&mut contexts, &mut current);
    content["contexts"] = contexts.into();
    content[CURRENT_CONTEXT] = current.into();
    write_with_owner(
        Owner { uid: metadata.uid(), gid: metadata.gid() },
        &file,
        kontiki_yaml::encode(&content).as_bytes(),
        metadata.mode() & 0o777,
    )
}
