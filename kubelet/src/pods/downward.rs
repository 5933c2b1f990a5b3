//! The downward API: pod and container fields that are exposed to a container. Pure.
//!
//! <https://kubernetes.io/docs/concepts/workloads/pods/downward-api/>

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod};
use kontiki_api::quantity::Quantity;

use super::{config, model};
use crate::cgroups::Capacity;

/// The default limits for containers that set none, by resource, in milli-units.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DefaultLimits(BTreeMap<&'static str, i128>);

impl From<Capacity> for DefaultLimits {
    fn from(node: Capacity) -> Self {
        let to_milli = |amount: u64| i128::from(amount) * 1000;
        Self(BTreeMap::from([
            ("cpu", i128::from(node.cpu_millis)),
            ("memory", to_milli(node.memory_bytes)),
            ("ephemeral-storage", to_milli(node.ephemeral_storage_bytes)),
        ]))
    }
}

impl DefaultLimits {
    /// Bytes of memory.
    pub fn memory(&self) -> Option<i64> {
        i64::try_from(self.0.get("memory")? / 1000).ok()
    }

    /// Overrides the defaults with the pod-level limits, where set.
    pub fn for_pod(&self, pod: &Pod) -> Self {
        let effective_limit = |(name, node): (&&'static str, &i128)| {
            let limit = config::pod_level_limit(pod, name)
                .map(|limit| i128::from(limit.milli()))
                .filter(|limit| *limit > 0);
            (*name, limit.unwrap_or(*node))
        };
        Self(self.0.iter().map(effective_limit).collect())
    }
}

/// The value of a downward API `fieldPath`.
pub fn field_value(pod: &Pod, path: &str) -> Result<String> {
    let metadata = &pod.metadata;
    let spec = pod.spec.as_ref();
    let subscript =
        |prefix: &str| path.strip_prefix(prefix).and_then(|rest| rest.strip_suffix("']"));
    let lines = |entries: &Option<BTreeMap<String, String>>| {
        let lines = entries.iter().flatten().map(|(key, value)| format!("{key}={}", quote(value)));
        lines.collect::<Vec<_>>().join("\n")
    };
    if let Some(key) = subscript("metadata.labels['") {
        return Ok(metadata
            .labels
            .as_ref()
            .and_then(|labels| labels.get(key).cloned())
            .unwrap_or_default());
    }
    if let Some(key) = subscript("metadata.annotations['") {
        return Ok(metadata
            .annotations
            .as_ref()
            .and_then(|annotations| annotations.get(key).cloned())
            .unwrap_or_default());
    }
    Ok(match path {
        "metadata.name" => model::name(pod).to_owned(),
        "metadata.namespace" => model::namespace(pod).to_owned(),
        "metadata.uid" => model::uid(pod).to_owned(),
        "metadata.labels" => lines(&metadata.labels),
        "metadata.annotations" => lines(&metadata.annotations),
        "spec.nodeName" => spec.and_then(|spec| spec.node_name.clone()).unwrap_or_default(),
        "spec.serviceAccountName" => {
            spec.and_then(|spec| spec.service_account_name.clone()).unwrap_or_default()
        }
        _ => bail!("unsupported fieldPath: {path}"),
    })
}

/// Quotes a string with Go escapes, which readers of label and annotation files expect.
fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for character in text.chars() {
        let escape = match character {
            '"' | '\\' => Some(character),
            '\u{7}' => Some('a'),
            '\u{8}' => Some('b'),
            '\t' => Some('t'),
            '\n' => Some('n'),
            '\u{b}' => Some('v'),
            '\u{c}' => Some('f'),
            '\r' => Some('r'),
            _ => None,
        };
        let code_point = u32::from(character);
        quoted.push_str(&match escape {
            Some(escape) => format!("\\{escape}"),
            None if is_printable(character) => character.to_string(),
            None if code_point < 0x80 => format!("\\x{code_point:02x}"),
            None if code_point < 0x1_0000 => format!("\\u{code_point:04x}"),
            None => format!("\\U{code_point:08x}"),
        });
    }
    quoted + "\""
}

/// Whether a character is printable, including combining marks.
fn is_printable(character: char) -> bool {
    // `escape_debug` leaves a combining mark unescaped only after another character.
    matches!(character, ' '..='~') || format!("a{character}").escape_debug().count() == 2
}

/// A request or limit in units of the divisor, rounded up. A missing limit defaults to the value in
/// `defaults`.
pub fn resource_value(
    container: &ContainerSpec,
    resource: &str,
    divisor: Option<&str>,
    defaults: &DefaultLimits,
) -> Result<String> {
    let (list, name) = resource
        .split_once('.')
        .with_context(|| format!("unsupported container resource : {resource}"))?;
    let is_limit = list == "limits";
    let declared = container.resources.as_ref().and_then(|declared| {
        if is_limit { declared.limits.as_ref() } else { declared.requests.as_ref() }
    });
    let amount = declared
        .and_then(|declared| declared.get(name))
        .and_then(|text| text.0.parse::<Quantity>().ok());
    let declared = amount.map(|amount| i128::from(amount.milli())).filter(|amount| *amount != 0);
    let milli =
        declared.or_else(|| defaults.0.get(name).copied().filter(|_| is_limit)).unwrap_or(0);
    let divisor = divisor
        .filter(|divisor| !matches!(*divisor, "" | "0"))
        .and_then(|text| text.parse::<Quantity>().ok());
    let divisor = divisor.map_or(1000, |divisor| i128::from(divisor.milli())).max(1);
    Ok(((milli + divisor - 1) / divisor).to_string())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn resource_values_are_scaled_by_the_divisor() {
        let node = Capacity {
            cpu_millis: 4000,
            memory_bytes: 1 << 30,
            pods: 110,
            ephemeral_storage_bytes: 5 << 30,
        };
        let resources = json!({"limits": {"cpu": "1500m"}, "requests": {"memory": "64Mi"}});
        let spec = json!({
            "containers": [{"name": "a", "resources": resources}],
            "resources": {"limits": {"memory": "256Mi"}},
        });
        let pod: Pod = serde_json::from_value(json!({"spec": spec})).unwrap();
        let value = |resource: &str, divisor: &str, defaults: &DefaultLimits| {
            resource_value(&model::containers(&pod)[0], resource, Some(divisor), defaults).unwrap()
        };
        let node = DefaultLimits::from(node);
        assert_eq!(value("limits.cpu", "1", &node), "2");
        assert_eq!(value("limits.cpu", "1m", &node), "1500");
        assert_eq!(value("requests.memory", "1Mi", &node), "64");
        assert_eq!(value("requests.cpu", "1", &node), "0");
        assert_eq!(value("limits.memory", "1Mi", &node), "1024");
        assert_eq!(value("limits.ephemeral-storage", "1Gi", &node), "5");
        assert_eq!(
            value("limits.memory", "1Mi", &node.for_pod(&pod)),
            "256",
            "the pod-level limit overrides the node's allocatable memory"
        );
    }

    #[test]
    fn annotations_are_quoted_with_go_escapes() {
        let text = "{\"a\": 'b'}\n\t\u{1b}\u{200d}\u{e0001}";
        let annotations = json!({"json": text, "name": "Zo\u{65}\u{308} \u{2764}\u{fe0f}"});
        let pod: Pod =
            serde_json::from_value(json!({"metadata": {"annotations": annotations}})).unwrap();
        let expected = r#"json="{\"a\": 'b'}\n\t\x1b\u200d\U000e0001""#;
        let name = "name=\"Zo\u{65}\u{308} \u{2764}\u{fe0f}\"";
        assert_eq!(
            field_value(&pod, "metadata.annotations").unwrap(),
            format!("{expected}\n{name}")
        );
    }
}
