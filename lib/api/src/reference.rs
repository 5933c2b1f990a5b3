//! Reference documents served by Kubernetes v1.36, for tests that compare Kontiki's tables with them.
//!
//! The documents are not in the repository. They are read from the directory in the environment variable
//! `KONTIKI_KUBERNETES_REFERENCE`, or else from `shared/kubernetes-1.36` next to the checkout. If the directory does not exist,
//! the comparison is skipped with a message. A missing or unreadable document fails the test.

use std::path::{Path, PathBuf};

use serde_json::Value;

fn directory() -> Option<PathBuf> {
    if let Some(directory) = std::env::var_os("KONTIKI_KUBERNETES_REFERENCE") {
        return Some(PathBuf::from(directory)).filter(|directory| directory.is_dir());
    }
    let ancestors = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    ancestors.map(|directory| directory.join("shared/kubernetes-1.36")).find(|directory| directory.is_dir())
}

fn read(part: &str, file: &str) -> Option<Value> {
    let Some(directory) = directory() else {
        println!("skipped: no Kubernetes reference documents here");
        return None;
    };
    let path = directory.join(part).join(file);
    let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    Some(serde_json::from_str(&text).unwrap_or_else(|error| panic!("{}: {error}", path.display())))
}

/// A discovery document.
pub(crate) fn discovery(file: &str) -> Option<Value> {
    read("discovery", file)
}

/// An OpenAPI v3 document.
pub(crate) fn openapi(file: &str) -> Option<Value> {
    read("openapi-v3", file)
}
