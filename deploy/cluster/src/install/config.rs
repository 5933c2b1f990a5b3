//! A service's configuration file, `/etc/kontiki/ROLE.yaml`, and the paths derived from it.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use kontiki_node::DATA_DIR;
use serde_json::Value;

use crate::{operator::ADMIN_KUBECONFIG, protocol::Role};

/// Default of an agent's `--data-dir`.
pub const AGENT_DATA_DIR: &str = "/var/lib/kontiki/agent";
/// Default of `--log-dir`.
pub const LOG_DIR: &str = "/var/log/pods";
/// Default of `--run-dir`.
pub const RUN_DIR: &str = "/run/kontiki";
pub(super) const DIRECTORY: &str = "/etc/kontiki";

/// Flag values by long name, without the dashes.
pub type Settings = BTreeMap<String, String>;

pub(super) fn path(role: Role) -> PathBuf {
    Path::new(DIRECTORY).join(format!("{role}.yaml"))
}

pub(super) fn render(role: Role, settings: &Settings) -> Result<String> {
    let to_scalar = |text: &str| match serde_json::from_str::<Value>(text) {
        Ok(value) if (value.is_boolean() || value.is_u64()) && text.trim() == text => value,
        _ => Value::from(text),
    };
    let map: BTreeMap<_, _> = settings.iter().map(|(name, text)| (name, to_scalar(text))).collect();
    let header = format!(
        "# The flags of `kontiki {role}`. Apply a change with `systemctl restart kontiki-{role}`."
    );
    Ok(format!("{header}\n{}", serde_norway::to_string(&map)?))
}

pub(super) fn parse(text: &[u8]) -> Result<Settings> {
    let map: BTreeMap<String, Value> = serde_norway::from_slice(text)?;
    Ok(map
        .into_iter()
        .map(|(name, value)| {
            (name, value.as_str().map_or_else(|| value.to_string(), str::to_owned))
        })
        .collect())
}

/// The paths of a service's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Layout {
    pub role: Role,
    pub data_dir: PathBuf,
    /// `None` for the default, which is in the server's directory.
    pub store_dir: Option<PathBuf>,
    pub run_dir: PathBuf,
    pub log_dir: PathBuf,
    pub cgroup_root: String,
    /// Path of the admin kubeconfig. Only used for a server.
    pub kubeconfig: PathBuf,
    /// Whether the service runs a kubelet.
    pub is_node: bool,
}

impl Layout {
    pub fn new(role: Role, settings: &Settings) -> Self {
        let value =
            |name: &str, default: &'static str| settings.get(name).map_or(default, String::as_str);
        // Resolve relative paths against `/`, the service's working directory.
        let path = |name: &str, default: &'static str| Path::new("/").join(value(name, default));
        // A manually written configuration may use explicit certificates instead of `cluster-init`
        // or `join`. Such a server runs no kubelet.
        let is_managed = settings.contains_key("cluster-init") || settings.contains_key("join");
        Self {
            role,
            data_dir: path(
                "data-dir",
                if role == Role::Server { DATA_DIR } else { AGENT_DATA_DIR },
            ),
            store_dir: settings.contains_key("store-dir").then(|| path("store-dir", "")),
            run_dir: path("run-dir", RUN_DIR),
            log_dir: path("log-dir", LOG_DIR),
            cgroup_root: value("cgroup-root", "").to_owned(),
            kubeconfig: path("write-kubeconfig", ADMIN_KUBECONFIG),
            is_node: role == Role::Agent
                || (is_managed && value("disable-agent", "false") != "true"),
        }
    }

    /// The layout in the role's configuration file, if there is one.
    pub fn read(role: Role) -> Result<Option<Self>> {
        let Some(text) = super::read_optional(&path(role))? else { return Ok(None) };
        let settings = parse(&text)
            .with_context(|| format!("{} is invalid; repair or delete it", path(role).display()))?;
        Ok(Some(Self::new(role, &settings)))
    }

    /// The directory with `node.json`, `node.lock` and `pki`.
    pub fn state_dir(&self) -> PathBuf {
        if self.role == Role::Server { self.data_dir.join("server") } else { self.data_dir.clone() }
    }

    /// The directory with the node's images, containers and volumes.
    pub fn agent_dir(&self) -> PathBuf {
        if self.role == Role::Server { self.data_dir.join("agent") } else { self.data_dir.clone() }
    }

    /// Fails if changing to the layout `new` would abandon the installed service's containers or
    /// data.
    pub fn check_change(&self, new: &Self) -> Result<()> {
        let flags = |layout: &Self| {
            // Collecting the components drops a trailing slash.
            let text = |path: &Path| path.components().collect::<PathBuf>().display().to_string();
            [
                ("data-dir", text(&layout.data_dir)),
                (
                    "store-dir",
                    text(
                        &layout
                            .store_dir
                            .clone()
                            .unwrap_or_else(|| layout.state_dir().join("store")),
                    ),
                ),
                ("run-dir", text(&layout.run_dir)),
                ("log-dir", text(&layout.log_dir)),
                ("cgroup-root", layout.cgroup_root.clone()),
                ("disable-agent", (!layout.is_node).to_string()),
            ]
        };
        for ((flag, old), (_, new)) in flags(self).into_iter().zip(flags(new)) {
            ensure!(
                old == new,
                "the {} is installed with --{flag}={old}; repeat that flag, or run `kontiki \
                 uninstall` before you change it",
                self.role
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(pairs: &[(&str, &str)]) -> Settings {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn settings_round_trip_through_yaml() {
        let values =
            ["true", "6443", "007", "1e3", "0.10", "no", "null", "", " 1", "a: b\n# c", "\"x\""];
        let original: Settings = values
            .iter()
            .enumerate()
            .map(|(index, value)| (format!("f{index}"), (*value).to_owned()))
            .collect();
        let text = render(Role::Server, &original).unwrap();
        assert!(text.contains("f0: true\nf1: 6443\n"), "{text}");
        assert_eq!(parse(text.as_bytes()).unwrap(), original);
    }

    #[test]
    fn a_change_that_would_abandon_state_is_refused() {
        let layout = |pairs: &[(&str, &str)]| {
            Layout::new(Role::Server, &settings(&[pairs, &[("cluster-init", "true")]].concat()))
        };
        let installed = layout(&[("data-dir", "/data")]);
        installed
            .check_change(&layout(&[("data-dir", "/data/"), ("tls-san", "example.com")]))
            .unwrap();
        assert!(
            installed
                .check_change(&layout(&[]))
                .unwrap_err()
                .to_string()
                .contains("--data-dir=/data;")
        );
        let error = installed
            .check_change(&layout(&[("data-dir", "/data"), ("disable-agent", "true")]))
            .unwrap_err();
        assert!(error.to_string().contains("--disable-agent=false"));
    }
}
