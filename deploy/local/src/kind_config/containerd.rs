//! Translates `containerdConfigPatches` into registry settings in the format of k3s'
//! `registries.yaml`.
//!
//! <https://github.com/containerd/containerd/blob/main/docs/cri/config.md>

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::{
    file::{File, items},
    registry_files,
    report::Report,
    yaml,
};
use crate::spec::{Mount, host_path};

const FIELD: &str = "containerdConfigPatches";
/// Names of the CRI plugin in versions 1, 2 and 3 of containerd's configuration.
const CRI_PLUGINS: [&str; 4] = [
    "cri",
    "io.containerd.grpc.v1.cri",
    "io.containerd.cri.v1.images",
    "io.containerd.cri.v1.runtime",
];
/// Where containerd 2 looks for `hosts.toml` if `config_path` is not set.
const DEFAULT_CONFIG_PATH: &str = "/etc/containerd/certs.d:/etc/docker/certs.d";

/// The registry settings extracted from `containerdConfigPatches`.
#[derive(Default)]
pub struct Containerd {
    /// The `mirrors` and `configs` sections. TLS file paths are paths inside the nodes, not on the
    /// host.
    registries: Value,
    config_path: Option<String>,
}

pub fn translate(file: &File, report: &mut Report) -> Containerd {
    let mut config = json!({});
    for (index, text) in items(&file.containerd_config_patches) {
        match toml::from_str::<Value>(text) {
            Ok(patch) => json_patch::merge(&mut config, &patch),
            Err(error) => {
                report.reject(&format!("{FIELD}[{index}]"), format_toml_error(text, &error));
            }
        }
    }
    if items(&file.containerd_json_patches).any(|(_, patch)| !patch.trim().is_empty()) {
        report.reject(
            "containerdConfigPatchesJSON6902",
            format!("there is no containerd configuration to edit; use {FIELD}"),
        );
    }
    let mut containerd = Containerd::default();
    for (name, value) in report.fields(FIELD, &config) {
        match name {
            "version" => {}
            "plugins" => {
                for (plugin, value) in report.fields(FIELD, value) {
                    if CRI_PLUGINS.contains(&plugin) {
                        containerd.translate_cri(value, report);
                    } else {
                        report.ignore(
                            &format!("{FIELD} plugins.{plugin}"),
                            "the runtime is built in",
                        );
                    }
                }
            }
            "debug" | "metrics" | "grpc" | "timeouts" | "oom_score" | "root" | "state"
            | "proxy_plugins" => {
                report.ignore(&format!("{FIELD} {name}"), "the runtime is built in");
            }
            _ => report.reject_unknown(&format!("{FIELD} {name}")),
        }
    }
    containerd
}

/// Formats a TOML error as one line with its line number. The source text is not quoted, because it
/// may contain a password.
pub fn format_toml_error(text: &str, error: &toml::de::Error) -> String {
    let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
    format!("invalid TOML in line {}: {}", before.matches('\n').count() + 1, error.message())
}

impl Containerd {
    /// The registry settings for a node with these mounts; `None` if there are no settings.
    pub fn registries(&self, mounts: &[Mount], report: &mut Report) -> Option<Value> {
        let mut registries = self.registries.clone();
        let configs =
            registries.get_mut("configs").and_then(Value::as_object_mut).into_iter().flatten();
        for (name, file) in
            configs.filter_map(|(_, config)| config.get_mut("tls")?.as_object_mut()).flatten()
        {
            if name.ends_with("_file") {
                *file = json!(
                    resolve_tls_file(
                        &format!("{FIELD} {name}"),
                        Path::new(&yaml::text(file)),
                        mounts,
                        report
                    )
                    .unwrap_or_default()
                    .to_string_lossy()
                );
            }
        }
        // Errors in files that are found implicitly, at default paths, do not prevent the cluster
        // from starting.
        let mut implicit_report = Report::default();
        registry_files::add_docker_config(mounts, &mut registries, &mut implicit_report);
        match &self.config_path {
            Some(path) => {
                if !registry_files::add_host_directories(path, mounts, &mut registries, report) {
                    let reason = "no extraMounts provide files there; a registry on localhost \
                                  needs no configuration";
                    report.ignore(&format!("{FIELD} registry.config_path"), reason);
                }
            }
            None => drop(registry_files::add_host_directories(
                DEFAULT_CONFIG_PATH,
                mounts,
                &mut registries,
                &mut implicit_report,
            )),
        }
        report.add_as_notes(implicit_report);
        (!yaml::is_empty(&registries)).then_some(registries)
    }

    fn translate_cri(&mut self, plugin: &Value, report: &mut Report) {
        for (name, value) in report.fields(FIELD, plugin) {
            let field = format!("{FIELD} {name}");
            match name {
                "registry" => self.translate_registry(value, report),
                "containerd" => check_runtimes(&field, value, report),
                "sandbox_image"
                | "pinned_images"
                | "snapshotter"
                | "discard_unpacked_layers"
                | "disable_snapshot_annotations"
                | "max_concurrent_downloads"
                | "image_pull_progress_timeout"
                | "use_local_image_pull"
                | "stats_collect_period"
                | "disable_apparmor"
                | "disable_hugetlb_controller"
                | "tolerate_missing_hugetlb_controller"
                | "restrict_oom_score_adj"
                | "max_container_log_line_size"
                | "systemd_cgroup"
                | "enable_cdi" => {
                    report.ignore(&field, "the runtime is built in");
                }
                _ => report.reject(&field, "the built-in runtime has no such setting; remove it"),
            }
        }
    }

    fn translate_registry(&mut self, registry: &Value, report: &mut Report) {
        for (name, value) in report.fields(FIELD, registry) {
            let field = format!("{FIELD} registry.{name}");
            if name == "config_path" {
                self.config_path = Some(yaml::text(value));
                continue;
            }
            for (host, entry) in report.fields(&field, value) {
                let field = format!("{field}.{host:?}");
                // The keys of `auths` are URLs.
                let host = host.rsplit("://").next().unwrap_or(host).trim_end_matches('/');
                match name {
                    "mirrors" => self.translate_mirror(&field, host, entry, report),
                    "configs" => {
                        for (section, fields) in report.fields(&field, entry) {
                            self.translate_config(
                                &format!("{field}.{section}"),
                                host,
                                section,
                                fields,
                                report,
                            );
                        }
                    }
                    "auths" => self.translate_config(&field, host, "auth", entry, report),
                    _ => report.reject_unknown(&field),
                }
            }
        }
    }

    fn translate_mirror(&mut self, field: &str, host: &str, mirror: &Value, report: &mut Report) {
        for (name, value) in report.fields(field, mirror) {
            let field = format!("{field}.{name}");
            if name == "endpoint" {
                let endpoints: Vec<String> =
                    report.items(&field, value).into_iter().map(yaml::text).collect();
                self.registries["mirrors"][host]["endpoint"] = json!(endpoints);
            } else {
                report.reject_unknown(&field);
            }
        }
    }

    fn translate_config(
        &mut self,
        field: &str,
        host: &str,
        section: &str,
        fields: &Value,
        report: &mut Report,
    ) {
        for (name, value) in report.fields(field, fields) {
            let key = match (section, name) {
                ("auth", "identitytoken") => "identity_token",
                ("auth", "username" | "password" | "auth")
                | ("tls", "ca_file" | "cert_file" | "key_file" | "insecure_skip_verify") => name,
                _ => {
                    report.reject_unknown(&format!("{field}.{name}"));
                    continue;
                }
            };
            self.registries["configs"][host][section][key] = value.clone();
        }
    }
}

/// Checks the `containerd` table, which configures the snapshotter and runtime handlers.
fn check_runtimes(field: &str, table: &Value, report: &mut Report) {
    const ONE_RUNTIME_REASON: &str =
        "there is one built-in runtime, which behaves like runc; remove it";
    for (name, value) in report.fields(field, table) {
        let field = format!("{field}.{name}");
        match name {
            "default_runtime_name" if value != "runc" && value != "crun" => {
                report.reject(&field, ONE_RUNTIME_REASON);
            }
            "runtimes" => {
                for (handler, _) in report.fields(&field, value) {
                    if matches!(handler, "runc" | "crun") {
                        report.ignore(&format!("{field}.{handler}"), "the runtime is built in");
                    } else {
                        report.reject(&format!("{field}.{handler}"), ONE_RUNTIME_REASON);
                    }
                }
            }
            _ => report.ignore(&field, "the runtime is built in"),
        }
    }
}

/// Resolves the node path of a certificate or key to its host path. Reports an error if no mount
/// provides the file.
pub fn resolve_tls_file(
    field: &str,
    path: &Path,
    mounts: &[Mount],
    report: &mut Report,
) -> Option<PathBuf> {
    let resolved = host_path(mounts, path).filter(|path| path.is_file());
    if resolved.is_none() {
        report.reject(
            &format!("{field} {}", path.display()),
            "provide this file to every node with extraMounts",
        );
    }
    resolved
}
