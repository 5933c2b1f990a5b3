//! The paths of a node that plain processes must not see: Kontiki's keys and data, and the files of
//! other pods.

use std::{
    collections::BTreeSet,
    fs::File,
    io::Read,
    path::{Path, PathBuf},
};

use kontiki_kubelet::root_dir;
use serde_json::Value;

use super::Options;

/// Paths that are hidden regardless of the agent's flags, because a server or another container
/// runtime on the machine may use them.
const ALWAYS_HIDDEN: [&str; 7] = [
    crate::DATA_DIR,
    crate::AUDIT_DIR,
    "/etc/kontiki",
    root_dir::DEFAULT_PATH,
    "/var/lib/containerd",
    "/var/lib/containers",
    "/var/lib/docker",
];
/// The longest chain is: AdmissionConfiguration, a plugin's file, a kubeconfig, a key.
const REFERENCE_DEPTH: usize = 3;
const READ_BYTES_MAX: u64 = 1 << 20;

/// The paths to hide from process pods; `None` if the process runtime is disabled.
pub(super) fn hidden_paths(options: &Options) -> Option<Vec<PathBuf>> {
    let agent_paths =
        [&options.data_dir, &options.log_dir, &options.run_dir, &options.certificate.1];
    let paths = agent_paths
        .into_iter()
        .chain(&options.process_hidden_paths)
        .cloned()
        .chain(ALWAYS_HIDDEN.map(PathBuf::from));
    options.enable_process_runtime.then(|| with_references(paths.collect()).into_iter().collect())
}

/// Adds the files that the YAML files among `paths` refer to, such as a kubeconfig's key. Any field
/// can be a reference, so that no format needs a list of its fields.
fn with_references(mut paths: BTreeSet<PathBuf>) -> BTreeSet<PathBuf> {
    let mut added: Vec<PathBuf> = paths.iter().cloned().collect();
    for _ in 0..REFERENCE_DEPTH {
        added = added
            .iter()
            .flat_map(|path| referenced_files(path))
            .filter(|path| paths.insert(path.clone()))
            .collect();
    }
    paths
}

fn referenced_files(file: &Path) -> Vec<PathBuf> {
    let document = read_prefix(file)
        .and_then(|text| kontiki_yaml::from_slice::<Value>(&text).ok())
        .unwrap_or_default();
    let directory = file.parent().unwrap_or(file);
    let referenced = string_fields(&document).into_iter().map(|value| directory.join(value));
    referenced
        .filter(|path| read_prefix(path).is_some_and(|contents| !is_public(&contents)))
        .collect()
}

fn string_fields(value: &Value) -> Vec<&str> {
    match value {
        Value::Object(fields) => fields
            .values()
            .flat_map(|field| field.as_str().into_iter().chain(string_fields(field)))
            .collect(),
        Value::Array(items) => items.iter().flat_map(string_fields).collect(),
        _ => Vec::new(),
    }
}

/// Whether a file is a program or a certificate bundle, which the node's other programs may need.
fn is_public(contents: &[u8]) -> bool {
    let text = String::from_utf8_lossy(contents);
    let is_bundle = text.lines().any(|line| line == "-----BEGIN CERTIFICATE-----")
        && !text.contains("PRIVATE KEY");
    is_bundle || contents.starts_with(b"\x7fELF") || contents.starts_with(b"#!/")
}

/// Returns `None` unless the path is a readable regular file.
fn read_prefix(path: &Path) -> Option<Vec<u8>> {
    if !path.is_file() {
        return None;
    }
    let mut contents = Vec::new();
    File::open(path).ok()?.take(READ_BYTES_MAX).read_to_end(&mut contents).ok()?;
    Some(contents)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn referenced_credentials_are_hidden_but_programs_and_certificates_are_not() {
        let directory = tempfile::tempdir().unwrap();
        let write = |(name, contents): (&str, &str)| {
            let path = directory.path().join(name);
            std::fs::write(&path, contents).unwrap();
            path
        };
        for public in [
            ("ca.crt", "-----BEGIN CERTIFICATE-----\n"),
            ("plugin", "#!/bin/sh\n"),
            ("unrelated", "text"),
        ] {
            write(public);
        }
        let private = [
            (
                "admission.yaml",
                "plugins: [{path: webhook.yaml}, {path: admission.yaml}, {path: /}, {path: \
                 missing}]",
            ),
            ("webhook.yaml", "kubeConfigFile: kubeconfig"),
            (
                "kubeconfig",
                "user: {client-key: client.pem, tokenFile: token, client-certificate: \
                 ca.crt, command: plugin}",
            ),
            ("client.pem", "-----BEGIN CERTIFICATE-----\n-----BEGIN PRIVATE KEY-----\n"),
            ("token", "secret"),
        ]
        .map(write);
        let hidden = with_references(BTreeSet::from([private[0].clone()]));
        assert_eq!(hidden, BTreeSet::from(private));
    }
}
