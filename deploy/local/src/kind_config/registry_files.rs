//! Reads registry settings from files that `extraMounts` mounts into a node: containerd's host
//! directories and the kubelet's `config.json`.
//!
//! <https://github.com/containerd/containerd/blob/main/docs/hosts.md>

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use serde_json::{Value, json};

use super::{
    containerd::{format_toml_error, resolve_tls_file},
    report::Report,
    yaml,
};
use crate::spec::{Mount, host_path};

/// Adds the credentials from a Docker configuration mounted at `/var/lib/kubelet/config.json`,
/// where kind's kubelet reads it.
pub fn add_docker_config(mounts: &[Mount], registries: &mut Value, report: &mut Report) {
    let Some(path) =
        host_path(mounts, Path::new("/var/lib/kubelet/config.json")).filter(|path| path.is_file())
    else {
        return;
    };
    let field = path.display().to_string();
    let config: Value = match read(&path).and_then(|text| Ok(serde_json::from_str(&text)?)) {
        Ok(config) => config,
        Err(error) => return report.reject(&field, format!("{error:#}")),
    };
    if !yaml::is_empty(&config["credsStore"]) || !yaml::is_empty(&config["credHelpers"]) {
        report.ignore(
            &format!("the credential helper in {field}"),
            "as in kind, only `auths` is read",
        );
    }
    for (address, entry) in report.fields(&field, &config["auths"]) {
        let host = match url_host(address) {
            "index.docker.io" | "docker.io" => "registry-1.docker.io",
            host => host,
        };
        for (from, to) in [
            ("auth", "auth"),
            ("username", "username"),
            ("password", "password"),
            ("identitytoken", "identity_token"),
        ] {
            if !yaml::is_empty(&entry[from]) {
                registries["configs"][host]["auth"][to] = entry[from].clone();
            }
        }
    }
}

/// Adds the settings of each registry that has a directory in `config_path`. Returns whether any
/// such directory was found.
pub fn add_host_directories(
    config_path: &str,
    mounts: &[Mount],
    registries: &mut Value,
    report: &mut Report,
) -> bool {
    let mut seen = BTreeSet::new();
    for root in config_path.split(':').filter(|root| !root.is_empty()).map(Path::new) {
        for name in list_entries(root, mounts) {
            let directory =
                Directory { path: root.join(&name), registry: registry_name(&name), mounts };
            if !list_entries(&directory.path, mounts).is_empty()
                && seen.insert(directory.registry.clone())
            {
                directory.translate(registries, report);
            }
        }
    }
    !seen.is_empty()
}

/// Lists the entries that a node's mounts provide in `directory`, a path on the node.
fn list_entries(directory: &Path, mounts: &[Mount]) -> BTreeSet<String> {
    let host_entries = host_path(mounts, directory)
        .and_then(|path| fs::read_dir(path).ok())
        .into_iter()
        .flatten()
        .flatten();
    let mounted = mounts
        .iter()
        .filter_map(|mount| Some(mount.to.strip_prefix(directory).ok()?.iter().next()?.to_owned()));
    host_entries
        .map(|entry| entry.file_name())
        .chain(mounted)
        .filter_map(|name| name.into_string().ok())
        .collect()
}

/// Converts a host directory name (`_default`, `HOST`, `HOST:PORT` or `HOST_PORT_`) to a registry
/// name.
fn registry_name(directory: &str) -> String {
    match directory.strip_suffix('_').and_then(|name| name.rsplit_once('_')) {
        Some((host, port)) => format!("{host}:{port}"),
        None if directory == "_default" => "*".to_owned(),
        None => directory.to_owned(),
    }
}

fn url_host(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    rest.split('/').next().unwrap_or(rest)
}

fn read(path: &Path) -> anyhow::Result<String> {
    yaml::decode(&fs::read(path)?)
}

/// The directory of one registry.
struct Directory<'a> {
    /// The path on the node.
    path: PathBuf,
    registry: String,
    mounts: &'a [Mount],
}

impl Directory<'_> {
    fn translate(&self, registries: &mut Value, report: &mut Report) {
        let Some(file) =
            host_path(self.mounts, &self.path.join("hosts.toml")).filter(|file| file.exists())
        else {
            return self.translate_certificates(registries, report);
        };
        let field = file.display().to_string();
        let parse = |text: String| {
            text.parse::<toml::Table>()
                .map_err(|error| anyhow::anyhow!(format_toml_error(&text, &error)))
        };
        let mut hosts_toml = match read(&file).and_then(parse) {
            Ok(table) => table,
            Err(error) => return report.reject(&field, format!("{error:#}")),
        };
        // Mirrors are tried in the file's order, and the server last.
        let mirrors = hosts_toml.remove("host");
        let mirrors = mirrors.as_ref().and_then(toml::Value::as_table).into_iter().flatten();
        let mut endpoints: Vec<String> = mirrors
            .filter_map(|(url, fields)| {
                self.translate_host(&field, url, &json!(fields), registries, report)
            })
            .collect();
        let default_server = format!(
            "https://{}",
            if self.registry == "docker.io" { "registry-1.docker.io" } else { &self.registry }
        );
        let server = hosts_toml
            .remove("server")
            .and_then(|server| Some(server.as_str()?.to_owned()))
            .unwrap_or_else(|| default_server.clone());
        let server = self.translate_host(&field, &server, &json!(hosts_toml), registries, report);
        endpoints.extend(server.filter(|server| {
            *server != default_server && *server != format!("https://{}", self.registry)
        }));
        if !endpoints.is_empty() {
            registries["mirrors"][&self.registry]["endpoint"] = json!(endpoints);
        }
    }

    /// Adds the TLS settings of one host in `hosts.toml`. Returns the host's endpoint, or `None` if
    /// the host lacks the `pull` capability.
    fn translate_host(
        &self,
        file: &str,
        url: &str,
        fields: &Value,
        registries: &mut Value,
        report: &mut Report,
    ) -> Option<String> {
        let host = url_host(url);
        let mut can_pull = true;
        let mut has_full_path = false;
        for (name, value) in report.fields(file, fields) {
            let field = format!("{file}: {name} of {url}");
            match name {
                "capabilities" => {
                    can_pull = report
                        .items(&field, value)
                        .into_iter()
                        .any(|capability| capability == "pull");
                }
                "override_path" => has_full_path = report.boolean(&field, value),
                "skip_verify" => {
                    registries["configs"][host]["tls"]["insecure_skip_verify"] =
                        json!(report.boolean(&field, value));
                }
                "ca" | "client" => {
                    let files = match (name, strings(value).as_slice()) {
                        ("ca", &[ca]) => vec![("ca_file", ca)],
                        ("client", &[combined_pem]) => {
                            vec![("cert_file", combined_pem), ("key_file", combined_pem)]
                        }
                        ("client", &[certificate, key]) if value[0].is_array() => {
                            vec![("cert_file", certificate), ("key_file", key)]
                        }
                        _ => {
                            report.reject(
                                &field,
                                "use one file of CA certificates and one client certificate",
                            );
                            continue;
                        }
                    };
                    for (key, path) in files {
                        self.set_tls_file(&field, host, key, path, registries, report);
                    }
                }
                "dial_timeout" => report.ignore(&field, "the timeouts of pulls are fixed"),
                "header" => {
                    report.reject(
                        &field,
                        "headers cannot be added; put credentials under `configs` in a \
                         --registries file",
                    );
                }
                _ => report.reject_unknown(&field),
            }
        }
        can_pull.then(|| endpoint(url, has_full_path))
    }

    /// Reads TLS files in Docker's `certs.d` layout, which containerd falls back to if there is no
    /// `hosts.toml`.
    fn translate_certificates(&self, registries: &mut Value, report: &mut Report) {
        let names = list_entries(&self.path, self.mounts);
        let field = self.path.display().to_string();
        for (extension, key) in [(".crt", "ca_file"), (".cert", "cert_file"), (".key", "key_file")]
        {
            match names
                .iter()
                .filter(|name| name.ends_with(extension))
                .collect::<Vec<_>>()
                .as_slice()
            {
                [] => {}
                [name] => self.set_tls_file(&field, &self.registry, key, name, registries, report),
                _ => report.reject(
                    &field,
                    format!(
                        "it has several {extension} files; keep one (CA certificates can be \
                         concatenated)"
                    ),
                ),
            }
        }
    }

    fn set_tls_file(
        &self,
        field: &str,
        host: &str,
        key: &str,
        path: &str,
        registries: &mut Value,
        report: &mut Report,
    ) {
        if let Some(path) = resolve_tls_file(field, &self.path.join(path), self.mounts, report) {
            registries["configs"][host]["tls"][key] = json!(path.to_string_lossy());
        }
    }
}

/// Flattens a string or arbitrarily nested lists into their non-empty strings.
fn strings(value: &Value) -> Vec<&str> {
    match value {
        Value::Array(items) => items.iter().flat_map(strings).collect(),
        other => other.as_str().filter(|text| !text.is_empty()).into_iter().collect(),
    }
}

/// Converts a `hosts.toml` URL to a `registries.yaml` endpoint. containerd appends `/v2` to the
/// path unless `override_path` is set, whereas a path in `registries.yaml` must be the complete API
/// root.
fn endpoint(url: &str, has_full_path: bool) -> String {
    let (scheme, rest) =
        url.trim_end_matches('/').split_once("://").unwrap_or(("https", url.trim_end_matches('/')));
    let suffix =
        if rest.contains('/') && !has_full_path && !rest.ends_with("/v2") { "/v2" } else { "" };
    format!("{scheme}://{rest}{suffix}")
}
