//! Container Device Interface (CDI): resolves names such as `vendor.com/gpu=gpu0` through the
//! vendors' spec files on the node, and applies their edits to the container's OCI configuration.
//!
//! <https://github.com/cncf-tags/container-device-interface/blob/main/SPEC.md>

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::runtime::Device;

/// CDI spec directories. A device definition in a later directory takes precedence.
const SPEC_DIRECTORIES: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];

/// A CDI spec file: one vendor's devices of one class.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec {
    /// The device kind, such as `vendor.com/gpu`.
    kind: String,
    #[serde(default)]
    container_edits: Edits,
    #[serde(default)]
    devices: Vec<SpecDevice>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SpecDevice {
    name: String,
    #[serde(default)]
    container_edits: Edits,
}

/// CDI `containerEdits`: changes to a container's OCI configuration.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Edits {
    /// Environment variables as `NAME=value`.
    env: Vec<String>,
    device_nodes: Vec<DeviceNode>,
    mounts: Vec<Mount>,
    hooks: Vec<Hook>,
    additional_gids: Vec<u32>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct DeviceNode {
    path: PathBuf,
    host_path: Option<PathBuf>,
    permissions: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Mount {
    host_path: String,
    container_path: String,
    options: Vec<String>,
    r#type: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Hook {
    /// The OCI hook name, such as `createContainer`.
    hook_name: String,
    path: String,
    args: Vec<String>,
    env: Vec<String>,
    timeout: Option<i64>,
}

/// A device and the spec file that defines it.
struct ResolvedDevice {
    file: PathBuf,
    device_edits: Edits,
    /// The edits that are common to all devices of the file.
    spec_edits: Edits,
}

/// Resolves CDI device names to their combined edits.
pub fn edits(names: &[String]) -> Result<Edits> {
    if names.is_empty() {
        Ok(Edits::default())
    } else {
        find(&SPEC_DIRECTORIES.map(Path::new), names)
    }
}

fn find(directories: &[&Path], names: &[String]) -> Result<Edits> {
    // By qualified device name.
    let mut by_name: BTreeMap<String, ResolvedDevice> = BTreeMap::new();
    for directory in directories {
        let mut files: Vec<_> = fs::read_dir(directory)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
            .collect();
        files.sort();
        for file in files.into_iter().filter(|file| is_spec_file(file)) {
            // One vendor's invalid spec must not affect other devices.
            match read(&file) {
                Ok(spec) => {
                    for device in spec.devices {
                        let resolved = ResolvedDevice {
                            file: file.clone(),
                            device_edits: device.container_edits,
                            spec_edits: spec.container_edits.clone(),
                        };
                        by_name.insert(format!("{}={}", spec.kind, device.name), resolved);
                    }
                }
                Err(error) => {
                    tracing::warn!(
                        file = %file.display(),
                        error = format!("{error:#}"),
                        "cannot load a CDI spec",
                    );
                }
            }
        }
    }
    let mut combined = Edits::default();
    let mut files = BTreeSet::new();
    let mut missing = Vec::new();
    for name in names {
        let Some(ResolvedDevice { file, device_edits, spec_edits }) = by_name.remove(name) else {
            missing.push(name.as_str());
            continue;
        };
        if files.insert(file) {
            combined.add(spec_edits);
        }
        combined.add(device_edits);
    }
    if !missing.is_empty() {
        bail!("unresolvable CDI devices {}", missing.join(", "));
    }
    Ok(combined)
}

fn is_spec_file(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "json" || extension == "yaml")
}

fn read(file: &Path) -> Result<Spec> {
    // The YAML parser also accepts JSON.
    kontiki_yaml::from_slice(&fs::read(file)?).context("invalid CDI spec")
}

impl Edits {
    fn add(&mut self, mut other: Self) {
        self.env.append(&mut other.env);
        self.device_nodes.append(&mut other.device_nodes);
        self.mounts.append(&mut other.mounts);
        self.hooks.append(&mut other.hooks);
        self.additional_gids.append(&mut other.additional_gids);
    }

    /// The host devices to expose in the container.
    pub fn devices(&self) -> impl Iterator<Item = Device> {
        self.device_nodes.iter().map(|node| Device {
            host_path: node.host_path.clone().unwrap_or_else(|| node.path.clone()),
            container_path: Some(node.path.clone()),
            permissions: node.permissions.clone(),
        })
    }

    /// Applies the edits to an OCI spec, except for the devices, which it already contains.
    pub fn apply(&self, spec: &mut Value) {
        for entry in &self.env {
            let name = entry.split('=').next().unwrap_or_default();
            let environment = ensure_array(&mut spec["process"]["env"]);
            environment.retain(|existing| {
                existing.as_str().and_then(|existing| existing.split('=').next()) != Some(name)
            });
            // Keep HOME last, as other runtimes do.
            let is_home =
                |entry: &Value| entry.as_str().is_some_and(|entry| entry.starts_with("HOME="));
            let index = environment.len() - usize::from(environment.last().is_some_and(is_home));
            environment.insert(index, json!(entry));
        }
        for mount in &self.mounts {
            let options = if mount.options.is_empty() {
                vec!["bind".to_owned()]
            } else {
                mount.options.clone()
            };
            ensure_array(&mut spec["mounts"]).push(json!({
                "destination": mount.container_path, "source": mount.host_path, "options": options,
                "type": mount.r#type.as_deref().unwrap_or("bind"),
            }));
        }
        for hook in &self.hooks {
            let mut entry = json!({ "path": hook.path, "args": hook.args, "env": hook.env });
            if let Some(timeout) = hook.timeout {
                entry["timeout"] = json!(timeout);
            }
            ensure_array(&mut spec["hooks"][&hook.hook_name]).push(entry);
        }
        let groups = ensure_array(&mut spec["process"]["user"]["additionalGids"]);
        for group in self.additional_gids.iter().filter(|group| **group != 0) {
            if !groups.contains(&json!(group)) {
                groups.push(json!(group));
            }
        }
    }
}

/// Returns `value` as an array, replacing a non-array with an empty one.
fn ensure_array(value: &mut Value) -> &mut Vec<Value> {
    if !value.is_array() {
        *value = Value::Array(Vec::new());
    }
    value.as_array_mut().unwrap_or_else(|| unreachable!("the value was set to an array"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const GPUS: &str = r#"
cdiVersion: "0.6.0"
kind: vendor.com/gpu
containerEdits:
  env: [ALL=1]
  hooks: [{hookName: createContainer, path: /bin/hook, args: [hook, a]}]
devices:
- name: "0"
  containerEdits:
    env: [ONE=0]
    deviceNodes: [{path: /dev/gpu0, hostPath: /dev/null, permissions: rw}]
    mounts: [{hostPath: /lib/a, containerPath: /lib/b, options: [ro, bind]}]
    additionalGids: [44]
- name: "1"
  containerEdits: {env: [TWO=1]}
"#;

    #[test]
    fn device_edits_are_applied_and_common_edits_only_once() {
        let [early, late] = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        fs::write(early.path().join("gpu.yaml"), GPUS).unwrap();
        fs::write(early.path().join("broken.json"), "{").unwrap();
        fs::write(early.path().join("notes.txt"), "kind: other").unwrap();
        let other = r#"{"cdiVersion": "0.6.0", "kind": "vendor.com/gpu", "devices": [{"name": "1", "containerEdits": {"env": ["TWO=2"]}}]}"#;
        fs::write(late.path().join("gpu.json"), other).unwrap();
        let directories = [early.path(), late.path(), Path::new("/none")];
        let find = |names: &[&str]| {
            find(&directories, &names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>())
        };
        let found = find(&["vendor.com/gpu=0", "vendor.com/gpu=1"]).unwrap();
        assert_eq!(
            found.devices().map(|device| device.host_path).collect::<Vec<_>>(),
            [Path::new("/dev/null")]
        );
        let mut spec = json!({
            "process": {"env": ["ONE=9", "A=1", "HOME=/"], "user": {"additionalGids": [1]}},
            "mounts": [],
        });
        found.apply(&mut spec);
        assert_eq!(spec["process"]["env"], json!(["A=1", "ALL=1", "ONE=0", "TWO=2", "HOME=/"]));
        assert_eq!(spec["process"]["user"]["additionalGids"], json!([1, 44]));
        assert_eq!(spec["mounts"][0]["destination"], "/lib/b");
        assert_eq!(spec["hooks"]["createContainer"].as_array().map(Vec::len), Some(1));
        let missing = find(&["vendor.com/gpu=0", "vendor.com/gpu=7"]).unwrap_err();
        assert_eq!(missing.to_string(), "unresolvable CDI devices vendor.com/gpu=7");
    }
}
