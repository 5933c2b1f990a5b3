//! Reference documents served by Kubernetes v1.36, for tests that compare Kontiki's tables with
//! them.
//!
//! The documents are not in the repository, so these tests are ignored by default. `make check`
//! runs them if `KONTIKI_KUBERNETES_REFERENCE` points to an existing directory; see
//! CONTRIBUTING.md.

use std::path::Path;

use serde_json::Value;

fn read(part: &str, file: &str) -> Value {
    let directory = std::env::var_os("KONTIKI_KUBERNETES_REFERENCE")
        .expect("KONTIKI_KUBERNETES_REFERENCE is not set");
    let path = Path::new(&directory).join(part).join(file);
    let text = std::fs::read_to_string(&path)
        .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    serde_json::from_str(&text).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Reads a discovery document.
pub(crate) fn discovery(file: &str) -> Value {
    read("discovery", file)
}

/// Reads an OpenAPI v3 document.
pub(crate) fn openapi(file: &str) -> Value {
    read("openapi-v3", file)
}
