//! The objects that the workloads use, each in the encoding that its usual clients use.

use anyhow::{Context, Result};
use kontiki_api::{
    protobuf,
    resources::{CONFIG_MAPS, PODS, ResourceKey},
};
use serde_json::{Value, json};

use crate::event_ages::{SENT, now_micros};

/// JSON's media type.
pub const JSON: &str = "application/json";
/// The custom resource.
const WIDGETS: ResourceKey =
    ResourceKey { group: "load.kontiki.io", version: "v1", plural: "widgets", kind: "Widget", namespaced: true };

/// Stand in a [`Template`] for an object's name and the time at which it is sent, and are as long as these.
const NAME: &str = "name-of-the-object-0";
const TIME: &str = "time-of-its-send";

/// A kind of objects, of about one KB as they are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    /// ConfigMaps in JSON.
    ConfigMap,
    /// Pods in protobuf, as Kubernetes' own programs have them; no scheduler feels called by them.
    Pod,
    /// Custom resources with a schema, defaults and a status, in JSON.
    Custom,
}

impl Subject {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::ConfigMap, Self::Pod, Self::Custom];

    /// What stands before the name of a piece of work on it.
    pub fn prefix(self) -> &'static str {
        match self {
            Self::ConfigMap => "",
            Self::Pod => "pod-",
            Self::Custom => "custom-",
        }
    }

    /// Its resource.
    pub fn key(self) -> ResourceKey {
        match self {
            Self::ConfigMap => CONFIG_MAPS,
            Self::Pod => PODS,
            Self::Custom => WIDGETS,
        }
    }

    /// Media type in which it is sent and read.
    pub fn media(self) -> &'static str {
        if self == Self::Pod { protobuf::MEDIA_TYPE } else { JSON }
    }

    /// Objects with a label, by which they are listed and watched.
    pub fn template(self, label: &str) -> Result<Template> {
        let (key, sent) = (self.key(), format!("{SENT}{TIME}"));
        let mut object =
            json!({"apiVersion": key.api_version(), "kind": key.kind, "metadata": {"name": NAME, "labels": {"load": label}}});
        match self {
            Self::ConfigMap => object["data"] = json!({"sent": sent, "text": "x".repeat(1024)}),
            Self::Pod => object["spec"] = pod(&sent),
            Self::Custom => object["spec"] = widget(&sent),
        }
        let bytes = match self {
            Self::Pod => protobuf::encode::encode_any(&object).context("cannot encode the pod as protobuf")?.to_vec(),
            Self::ConfigMap | Self::Custom => serde_json::to_vec(&object)?,
        };
        let place = |text: &str| memchr::memmem::find(&bytes, text.as_bytes()).context("the template lacks a placeholder");
        Ok(Template { name: place(NAME)?, time: place(TIME)?, bytes })
    }

    /// What its usual clients change most: the subresource with a slash before it, the patch's media type, and the patch.
    pub fn patch(self, word: &str) -> (&'static str, &'static str, String) {
        const MERGE: &str = "application/merge-patch+json";
        match self {
            Self::ConfigMap => ("", MERGE, format!(r#"{{"data":{{"patched":"{word}"}}}}"#)),
            Self::Pod => (
                "/status",
                "application/strategic-merge-patch+json",
                format!(
                    r#"{{"status":{{"conditions":[{{"type":"load.kontiki.io/Seen","status":"True","message":"{word}"}}]}}}}"#
                ),
            ),
            Self::Custom => ("/status", MERGE, format!(r#"{{"status":{{"message":"{word}"}}}}"#)),
        }
    }
}

/// An object that was encoded once for all that are like it: clients share the processors with the server.
pub struct Template {
    bytes: Vec<u8>,
    name: usize,
    time: usize,
}

impl Template {
    /// An object that is sent now, under a name that [`name`] has made.
    pub fn object(&self, name: &str) -> Vec<u8> {
        let mut bytes = self.bytes.clone();
        bytes[self.name..][..NAME.len()].copy_from_slice(name.as_bytes());
        bytes[self.time..][..TIME.len()].copy_from_slice(format!("{:016}", now_micros()).as_bytes());
        bytes
    }
}

/// The name of an object: a word of seven letters, and two numbers below 1,000 and 100,000,000.
pub fn name(word: &str, worker: usize, number: usize) -> String {
    format!("{word}-{worker:03}-{number:08}")
}

fn pod(sent: &str) -> Value {
    let probe = |path: &str| json!({"httpGet": {"path": path, "port": "http"}, "periodSeconds": 5});
    let mut variables: Vec<_> = (0..8).map(|n| json!({"name": format!("SETTING_{n}"), "value": "x".repeat(40)})).collect();
    variables.push(json!({"name": "SENT", "value": sent}));
    json!({
        "schedulerName": "nobody",
        "containers": [{
            "name": "main",
            "image": "registry.invalid/shop/checkout:1.4.2",
            "args": ["--listen=:8080", "--settings=/etc/shop/settings.yaml"],
            "ports": [{"name": "http", "containerPort": 8080}],
            "env": variables,
            "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"memory": "256Mi"}},
            "readinessProbe": probe("/ready"),
            "livenessProbe": probe("/live"),
            "volumeMounts": [{"name": "settings", "mountPath": "/etc/shop"}],
        }],
        "volumes": [{"name": "settings", "configMap": {"name": "settings"}}],
    })
}

fn widget(sent: &str) -> Value {
    let route =
        |n: u16| json!({"name": format!("route-{n}"), "host": format!("{}.shop.invalid", "x".repeat(40)), "port": 8000 + n});
    json!({"sent": sent, "routes": (0..10).map(route).collect::<Vec<_>>()})
}

/// The definition of the custom resource.
pub fn definition() -> Value {
    let ResourceKey { group, version, plural, kind, .. } = WIDGETS;
    let text = json!({"type": "string"});
    let route = json!({"type": "object", "required": ["name"], "properties": {
        "name": text, "host": {"type": "string", "maxLength": 253}, "port": {"type": "integer", "minimum": 1, "maximum": 65535},
    }});
    let routes =
        json!({"type": "array", "items": route, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"]});
    let schema = json!({"type": "object", "properties": {
        "spec": {"type": "object", "properties": {"sent": text, "replicas": {"type": "integer", "default": 1}, "routes": routes}},
        "status": {"type": "object", "properties": {"message": text}},
    }});
    json!({
        "metadata": {"name": format!("{plural}.{group}")},
        "spec": {"group": group, "scope": "Namespaced", "names": {"plural": plural, "kind": kind}, "versions": [
            {"name": version, "served": true, "storage": true, "subresources": {"status": {}}, "schema": {"openAPIV3Schema": schema}},
        ]},
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn objects_of_a_template_have_their_own_names() {
        for subject in Subject::ALL {
            let bytes = subject.template("some").unwrap().object(&name("created", 63, 12));
            let object: Value = protobuf::decode(&bytes).ok().or_else(|| serde_json::from_slice(&bytes).ok()).unwrap();
            assert_eq!(object["metadata"]["name"], "created-063-00000012", "{subject:?}");
            assert!(!object.to_string().contains(TIME), "{subject:?}");
        }
    }
}
