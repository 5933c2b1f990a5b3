//! Parses and validates the file of `--node-groups`.

use std::{
    collections::BTreeMap,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail, ensure};
use kontiki_api::{names, quantity::Quantity, taint::Taint};
use serde::Deserialize;
use serde_json::Value;

use crate::provider::{GROUP_LABEL, Labels, Node, parse_yaml, read_config, template_node};

/// Maximum length of a group name. With the random suffix, a node's name must fit the 63-character
/// limit of its hostname label.
const NAME_MAX: usize = 54;
const SIZE_MAX: usize = 5000;

/// The node groups of the command provider.
#[derive(Clone)]
pub struct Config {
    pub(super) groups: Vec<GroupConfig>,
}

#[derive(Clone)]
pub(super) struct GroupConfig {
    pub name: String,
    pub min_size: usize,
    pub max_size: usize,
    pub program: PathBuf,
    pub arguments: Vec<String>,
    /// The configured labels plus `GROUP_LABEL`.
    pub labels: Labels,
    pub template: Node,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct File {
    node_groups: Vec<Value>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct FileGroup {
    name: String,
    #[serde(default)]
    min_size: usize,
    max_size: usize,
    command: Vec<String>,
    template: FileTemplate,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FileTemplate {
    labels: Option<Labels>,
    taints: Option<Vec<FileTaint>>,
    allocatable: BTreeMap<String, Value>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FileTaint {
    key: String,
    #[serde(default)]
    value: String,
    effect: String,
}

impl Config {
    /// Reads a file, and checks that its programs are executable.
    pub fn read(path: &Path) -> Result<Self> {
        read_config(path, |contents, directory| {
            let config = Self::parse(contents, directory)?;
            for GroupConfig { name, program, .. } in &config.groups {
                let context = || format!("node group {name}: command {}", program.display());
                let metadata = std::fs::metadata(program).with_context(context)?;
                ensure!(
                    metadata.is_file() && metadata.permissions().mode() & 0o111 != 0,
                    "{} is not executable",
                    context()
                );
            }
            Ok(config)
        })
    }

    fn parse(contents: &[u8], directory: &Path) -> Result<Self> {
        let mut groups: Vec<GroupConfig> = Vec::new();
        for (index, value) in parse_yaml::<File>(contents)?.node_groups.into_iter().enumerate() {
            let group = GroupConfig::parse(value, directory)
                .with_context(|| format!("nodeGroups[{index}]"))?;
            ensure!(
                groups.iter().all(|other| other.name != group.name),
                "two node groups have the name {}",
                group.name
            );
            groups.push(group);
        }
        ensure!(!groups.is_empty(), "nodeGroups is empty");
        Ok(Self { groups })
    }
}

fn check(field: &str, value: &str, errors: Vec<String>) -> Result<()> {
    ensure!(errors.is_empty(), "{field} {value:?}: {}", errors.join("; "));
    Ok(())
}

/// Reports the common type errors with the name of their field, which serde's messages lack.
fn check_types(group: &Value) -> Result<()> {
    ensure!(group["name"].is_string(), "name must be a string");
    ensure!(
        group["command"].is_array(),
        "command must be a list of the program and its arguments: no shell splits it"
    );
    for field in ["minSize", "maxSize"] {
        ensure!(
            group.get(field).is_none_or(Value::is_u64),
            "{field}: {} is not a whole number of 0 or more",
            group[field]
        );
    }
    for argument in group["command"].as_array().into_iter().flatten() {
        ensure!(argument.is_string(), "command: {argument} is not a string; put it in quotes");
    }
    for (key, value) in group["template"]["labels"].as_object().into_iter().flatten() {
        ensure!(
            value.is_string(),
            "template.labels: {key}: {value} is not a string; put it in quotes"
        );
    }
    Ok(())
}

impl GroupConfig {
    fn parse(value: Value, directory: &Path) -> Result<Self> {
        check_types(&value)?;
        let FileGroup { name, min_size, max_size, command, template } =
            serde_json::from_value(value)?;
        check("name", &name, names::dns_label(&name))?;
        ensure!(name.len() <= NAME_MAX, "name {name:?} is longer than {NAME_MAX} characters");
        ensure!(min_size <= max_size, "minSize {min_size} is greater than maxSize {max_size}");
        ensure!(max_size <= SIZE_MAX, "maxSize must be at most {SIZE_MAX}");
        let (program, arguments) = command.split_first().context("command is empty")?;

        let mut labels = template.labels.unwrap_or_default();
        for (key, value) in &labels {
            check("template.labels: key", key, names::qualified_name(key))?;
            check("template.labels: value", value, names::label_value(value))?;
            ensure!(
                key != GROUP_LABEL && key != "kubernetes.io/hostname",
                "template.labels: {key} is set automatically"
            );
        }
        labels.insert(GROUP_LABEL.to_owned(), name.clone());
        let mut taints = Vec::new();
        for FileTaint { key, value, effect } in template.taints.unwrap_or_default() {
            check("template.taints: key", &key, names::qualified_name(&key))?;
            check("template.taints: value", &value, names::label_value(&value))?;
            let is_known =
                matches!(effect.as_str(), "NoSchedule" | "PreferNoSchedule" | "NoExecute");
            ensure!(
                is_known,
                "template.taints: effect {effect:?}: expected NoSchedule, PreferNoSchedule or \
                 NoExecute"
            );
            taints.push(Taint { key, value, effect, time_added: None });
        }
        let template = template_node(labels.clone(), &taints, allocatable(template.allocatable)?)?;
        let program = directory.join(program).components().collect();
        Ok(Self {
            name,
            min_size,
            max_size,
            program,
            arguments: arguments.to_vec(),
            labels,
            template,
        })
    }

    /// The value of the agent's `--node-labels`. The autoscaler adds the labels that a kubelet may
    /// not set.
    pub fn kubelet_labels(&self) -> String {
        let is_restricted = |key: &str| {
            let domain = format!(".{}", key.split_once('/').map_or("", |(prefix, _)| prefix));
            let is_allowed = domain == ".node.kubernetes.io"
                || matches!(key, "topology.kubernetes.io/zone" | "topology.kubernetes.io/region");
            (domain.ends_with(".kubernetes.io") || domain.ends_with(".k8s.io")) && !is_allowed
        };
        let labels = self.labels.iter().filter(|(key, _)| !is_restricted(key));
        labels.map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
    }

    /// The value of the agent's `--register-with-taints`.
    pub fn kubelet_taints(&self) -> String {
        let taints = self.template.spec.taints.iter();
        taints
            .map(|Taint { key, value, effect, .. }| format!("{key}={value}:{effect}"))
            .collect::<Vec<_>>()
            .join(",")
    }
}

fn allocatable(amounts: BTreeMap<String, Value>) -> Result<BTreeMap<String, String>> {
    let mut quantities = BTreeMap::new();
    for (resource, amount) in amounts {
        let is_standard =
            matches!(resource.as_str(), "cpu" | "memory" | "pods" | "ephemeral-storage");
        ensure!(
            is_standard || resource.starts_with("hugepages-") || resource.contains('/'),
            "template.allocatable: unknown resource {resource:?}"
        );
        let text = amount.as_str().map_or_else(|| amount.to_string(), str::to_owned);
        if !text
            .parse::<Quantity>()
            .is_ok_and(|quantity| !quantity.is_negative() && !quantity.is_zero())
        {
            bail!(
                "template.allocatable: {resource}: {amount} is not a positive quantity such as 2, \
                 500m or 4Gi"
            );
        }
        quantities.insert(resource, text);
    }
    ensure!(
        quantities.contains_key("cpu") && quantities.contains_key("memory"),
        "template.allocatable needs cpu and memory"
    );
    Ok(quantities)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: &str = "
nodeGroups:
  - name: gpu
    maxSize: 3
    command: [./provider, two words]
    template:
      labels: {disk: ssd, node-role.kubernetes.io/gpu: ''}
      taints: [{key: gpu, effect: NoSchedule}]
      allocatable: {cpu: 1.5, memory: 4Gi, nvidia.com/gpu: 1}
";

    #[test]
    fn group_config_yields_node_template_and_agent_flags() {
        let group =
            Config::parse(GROUP.as_bytes(), Path::new("/etc/kontiki")).unwrap().groups.remove(0);
        assert_eq!(
            (group.program.to_str().unwrap(), &group.arguments[..]),
            ("/etc/kontiki/provider", &["two words".to_owned()][..])
        );
        assert_eq!(group.kubelet_labels(), "disk=ssd,kontiki.io/node-group=gpu");
        assert_eq!(group.kubelet_taints(), "gpu=:NoSchedule");
        let allocatable = &group.template.status.allocatable;
        assert_eq!(
            (
                allocatable.amounts.milli_cpu,
                allocatable.amounts.other("nvidia.com/gpu"),
                allocatable.pods
            ),
            (1500, 1, 110)
        );
    }

    #[test]
    fn invalid_config_errors_state_the_cause() {
        for (from, to, expected) in [
            ("maxSize", "maxsize", "nodeGroups[0]: unknown field `maxsize`"),
            ("maxSize: 3", "maxSize: 3\n    minSize: 4", "minSize 4 is greater than maxSize 3"),
            ("maxSize: 3", "maxSize: 3\n    maxSize: 4", "already set"),
            ("maxSize: 3", "maxSize: '3'", "maxSize: \"3\" is not a whole number"),
            ("ssd", "true", "template.labels: disk: true is not a string"),
            ("name: gpu", "name: GPU", "name \"GPU\""),
            ("[./provider, two words]", "./provider two words", "command must be a list"),
            ("4Gi", "4GB", "memory: \"4GB\" is not a positive quantity"),
            ("cpu: 1.5", "cpus: 1.5", "unknown resource \"cpus\""),
            ("ssd", "'a,b'", "template.labels: value"),
            ("NoSchedule", "Never", "effect \"Never\""),
        ] {
            let error = format!(
                "{:#}",
                Config::parse(GROUP.replace(from, to).as_bytes(), Path::new("/")).err().unwrap()
            );
            assert!(error.contains(expected), "{error}");
        }
    }
}
