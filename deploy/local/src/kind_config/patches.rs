//! Applies `kubeadmConfigPatches` and `kubeadmConfigPatchesJSON6902` to skeletons of the documents
//! that kind generates.
//!
//! A patch selects its document by `kind`, whatever its `apiVersion`. `extraArgs` are a map in
//! kubeadm's v1beta3 and a list in v1beta4; here they always become a map.

use anyhow::Result;
use serde_json::{Map, Value, json};

use super::{
    file::{JsonPatch, List, items},
    report::Report,
    yaml,
};

pub const INIT: &str = "InitConfiguration";
pub const JOIN: &str = "JoinConfiguration";
pub const CLUSTER: &str = "ClusterConfiguration";
pub const KUBELET: &str = "KubeletConfiguration";
pub const KUBE_PROXY: &str = "KubeProxyConfiguration";

/// The kubeadm documents of one node, without `apiVersion`, `kind` and `metadata`.
#[derive(Clone)]
pub struct Documents {
    pub init: Value,
    pub join: Value,
    pub cluster: Value,
    pub kubelet: Value,
    pub kube_proxy: Value,
    /// The fields of `kubelet` that the latest call of [`Self::patch`] changed.
    pub node_kubelet_patch: Value,
}

impl Default for Documents {
    fn default() -> Self {
        let registration =
            json!({ "nodeRegistration": { "kubeletExtraArgs": { "node-labels": "" } } });
        Self {
            init: registration.clone(),
            join: registration,
            cluster: json!({
                "apiServer": { "certSANs": [], "extraArgs": { "runtime-config": "" } },
                "controllerManager": { "extraArgs": {} },
                "scheduler": { "extraArgs": {} },
                "networking": { "podSubnet": "", "serviceSubnet": "" },
            }),
            kubelet: json!({ "evictionHard": {} }),
            kube_proxy: json!({ "mode": "", "iptables": {}, "conntrack": {} }),
            node_kubelet_patch: json!({}),
        }
    }
}

impl Documents {
    /// Applies the patches of the cluster or of a node: merge patches first, as in kind.
    pub fn patch(
        &mut self,
        prefix: &str,
        merge_patches: &List<String>,
        json_patches: &List<JsonPatch>,
        report: &mut Report,
    ) {
        let kubelet = self.kubelet.clone();
        for (index, text) in items(merge_patches) {
            let field = format!("{prefix}kubeadmConfigPatches[{index}]");
            match yaml::documents(text) {
                Ok(patches) => {
                    patches.into_iter().for_each(|patch| self.merge(&field, patch, report));
                }
                Err(error) => report.reject(&field, format!("invalid YAML: {error}")),
            }
        }
        for (index, patch) in items(json_patches) {
            let field = format!("{prefix}kubeadmConfigPatchesJSON6902[{index}]");
            if let Some(document) =
                self.select(&field, patch.kind.as_deref().unwrap_or_default(), report)
                && let Err(error) =
                    apply_operations(document, patch.patch.as_deref().unwrap_or_default())
            {
                report.reject(
                    &field,
                    format!("{error}; write it as a merge patch in kubeadmConfigPatches"),
                );
            }
        }
        self.node_kubelet_patch = diff(&kubelet, &self.kubelet);
    }

    /// Adds a note for each per-node patch to a document that kubeadm would not read on that node.
    pub fn note_unused(
        &self,
        shared: &Self,
        is_first_server: bool,
        field: &str,
        report: &mut Report,
    ) {
        let documents = [
            (JOIN, is_first_server, self.join != shared.join),
            (INIT, !is_first_server, self.init != shared.init),
            (CLUSTER, !is_first_server, self.cluster != shared.cluster),
            (KUBE_PROXY, !is_first_server, self.kube_proxy != shared.kube_proxy),
        ];
        for (kind, ..) in
            documents.into_iter().filter(|(_, is_unused, is_patched)| *is_unused && *is_patched)
        {
            let reason = match kind {
                JOIN => "as in kind, the first control-plane node reads InitConfiguration instead",
                INIT => "as in kind, this node reads JoinConfiguration instead",
                _ => "as in kind, only the first control-plane node reads it",
            };
            report.ignore(&format!("{kind} of {field}"), reason);
        }
    }

    fn merge(&mut self, field: &str, mut patch: Value, report: &mut Report) {
        let Some(fields) = patch.as_object_mut() else {
            return report.reject(field, "expected a YAML map with a `kind`");
        };
        let kind = yaml::text(&fields.remove("kind").unwrap_or_default());
        fields.retain(|name, _| name != "apiVersion" && name != "metadata");
        if let Some(document) = self.select(field, &kind, report) {
            extra_args_to_maps(&mut patch);
            json_patch::merge(document, &patch);
        }
    }

    fn select(&mut self, field: &str, kind: &str, report: &mut Report) -> Option<&mut Value> {
        match kind {
            INIT => Some(&mut self.init),
            JOIN => Some(&mut self.join),
            CLUSTER => Some(&mut self.cluster),
            KUBELET => Some(&mut self.kubelet),
            KUBE_PROXY => Some(&mut self.kube_proxy),
            _ => {
                report.ignore(
                    field,
                    format!("as in kind, there is no document of kind {kind:?} to patch"),
                );
                None
            }
        }
    }
}

/// A merge patch with the fields of `after` that differ from `before`.
fn diff(before: &Value, after: &Value) -> Value {
    let Some(fields) = after.as_object() else { return after.clone() };
    let changed = fields.iter().filter(|(name, value)| before[name] != **value);
    Value::Object(changed.map(|(name, value)| (name.clone(), diff(&before[name], value))).collect())
}

fn apply_operations(document: &mut Value, text: &str) -> Result<()> {
    for operations in yaml::documents(text)? {
        for operation in serde_json::from_value::<json_patch::Patch>(operations)?.0 {
            json_patch::patch(document, &[operation])?;
            extra_args_to_maps(document);
        }
    }
    Ok(())
}

/// Converts `{name, value}` items in `extraArgs` and `kubeletExtraArgs` to map entries. Handles
/// both the list form and an item that a JSON patch appended to the map form under the key `-`.
fn extra_args_to_maps(value: &mut Value) {
    for (name, value) in value.as_object_mut().into_iter().flatten() {
        if name != "extraArgs" && name != "kubeletExtraArgs" {
            extra_args_to_maps(value);
            continue;
        }
        let is_item = |item: &Value| item["name"].is_string();
        let (mut arguments, list_items) = match value {
            Value::Array(list_items) if list_items.iter().all(is_item) => {
                (Map::new(), std::mem::take(list_items))
            }
            Value::Object(map) => {
                let list_items = map.values().filter(|item| is_item(item)).cloned().collect();
                map.retain(|_, item| !is_item(item));
                (std::mem::take(map), list_items)
            }
            _ => continue,
        };
        for item in list_items {
            let entry = arguments.entry(yaml::text(&item["name"])).or_insert(Value::Null);
            // A list may repeat a flag that takes several values.
            let values = [yaml::text(entry), yaml::text(&item["value"])];
            *entry = json!(
                values.into_iter().filter(|value| !value.is_empty()).collect::<Vec<_>>().join(",")
            );
        }
        *value = Value::Object(arguments);
    }
}
