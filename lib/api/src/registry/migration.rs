//! Converts values that a kube-apiserver wrote to the store into the form that this server writes.
//!
//! An object stays in the store as it was last written: as protobuf, in the storage version of that
//! time, and without defaults that were added later. Even v1.36 stores CRDs and mutating admission
//! policies in beta versions. kube-apiserver converts and defaults everything that it reads, so a
//! server that replaces it must do the same.

use bytes::Bytes;
use serde_json::{Value, json};

use super::{Resource, find_kind};
use crate::{
    conversion::crd,
    decode::{Dialect, walk_value},
    kinds::service,
    object::{Pointer, has_api_version, stored_bytes, text},
    protobuf,
    resources::{
        CUSTOM_RESOURCE_DEFINITIONS, PERSISTENT_VOLUME_CLAIMS, POD_DISRUPTION_BUDGETS, ResourceKey,
        SERVICES,
    },
    schema::{self, Type},
};

/// Older versions with the same field names and protobuf numbers as the storage version.
const COMPATIBLE_VERSIONS: [(&str, &[&str]); 13] = [
    ("admissionregistration.k8s.io", &["v1alpha1", "v1beta1"]),
    ("apps", &["v1beta1", "v1beta2"]),
    ("batch", &["v1beta1"]),
    ("certificates.k8s.io", &["v1beta1"]),
    ("coordination.k8s.io", &["v1beta1"]),
    ("flowcontrol.apiserver.k8s.io", &["v1beta1", "v1beta2", "v1beta3"]),
    ("networking.k8s.io", &["v1beta1"]),
    ("node.k8s.io", &["v1beta1"]),
    ("policy", &["v1beta1"]),
    ("rbac.authorization.k8s.io", &["v1beta1"]),
    ("resource.k8s.io", &["v1beta2"]),
    ("scheduling.k8s.io", &["v1beta1"]),
    ("storage.k8s.io", &["v1alpha1", "v1beta1"]),
];

/// A label key that no pod has. A PDB selector on it matches no pods (`Exists`) or all pods
/// (`DoesNotExist`). It is needed because an empty selector has opposite meanings in v1beta1 and
/// v1.
const EMPTY_SELECTOR_LABEL: &str = "pdb.kubernetes.io/deprecated-v1beta1-empty-selector-match";

impl Resource {
    /// Converts a stored value to the form that this server writes. An unreadable value is returned
    /// unchanged, so that decoding it later reports the error.
    #[must_use]
    pub fn to_native_form(&self, value: Bytes) -> Bytes {
        let storage_key = &self.stored_as;
        // A trailing newline marks JSON written by Kubernetes' encoder or by hand. Such an object
        // may predate defaulted fields.
        let is_foreign = value.ends_with(b"\n");
        if self.strategy.custom().is_some()
            || !is_foreign && has_api_version(&value, storage_key.group, storage_key.version)
        {
            return value;
        }
        let decoded = if protobuf::is_protobuf(&value) {
            protobuf::decode_stored(&value, |version, kind| {
                type_for_older_version(storage_key, version, kind)
            })
            .ok()
        } else {
            serde_json::from_slice(&value).ok()
        };
        let converted = decoded
            .filter(Value::is_object)
            .and_then(|object| to_storage_version(storage_key, object));
        let Some((object, type_)) = converted.zip(schema::find_by_key(storage_key)) else {
            return value;
        };
        let (mut object, _) = walk_value(object, type_, Dialect::Json);
        self.stored().strategy.set_defaults(&mut object);
        if *storage_key == SERVICES {
            service::complete_pre_dual_stack(&mut object);
        } else if *storage_key == PERSISTENT_VOLUME_CLAIMS {
            default_data_source_ref(&mut object);
        }
        stored_bytes(&object)
    }
}

/// Converts an object to the storage version. Returns `None` if its version is unsupported.
fn to_storage_version(storage_key: &ResourceKey, mut object: Value) -> Option<Value> {
    let version = text(&object, "/apiVersion");
    if version == storage_key.api_version() {
        return Some(object);
    }
    if let Some(served) =
        find_kind(version, storage_key.kind).filter(|served| served.stored_as == *storage_key)
    {
        return Some(served.to_stored(object));
    }
    if *storage_key == CUSTOM_RESOURCE_DEFINITIONS && version == "apiextensions.k8s.io/v1beta1" {
        return Some(crd::from_v1beta1(object));
    }
    is_compatible_version(storage_key, version).then(|| {
        object["apiVersion"] = storage_key.api_version().into();
        if *storage_key == POD_DISRUPTION_BUDGETS {
            convert_v1beta1_selector(&mut object);
        }
        object
    })
}

/// Preserves the meaning of a v1beta1 PDB selector. An empty selector matches no pods in v1beta1
/// but all pods in v1. So empty becomes `EMPTY_SELECTOR_LABEL` with `Exists`, and
/// `EMPTY_SELECTOR_LABEL` with `DoesNotExist` becomes empty.
fn convert_v1beta1_selector(pdb: &mut Value) {
    let Some(selector) = pdb.at_mut("/spec/selector").filter(|selector| selector.is_object())
    else {
        return;
    };
    let with_operator = |operator: &str| {
        json!({
            "matchExpressions": [{"key": EMPTY_SELECTOR_LABEL, "operator": operator}],
        })
    };
    if selector.as_object().is_some_and(serde_json::Map::is_empty) {
        *selector = with_operator("Exists");
    } else if *selector == with_operator("DoesNotExist") {
        *selector = json!({});
    }
}

/// Copies `dataSource` to `dataSourceRef` in a PVC that was stored before the `dataSourceRef` field
/// existed.
fn default_data_source_ref(claim: &mut Value) {
    let Some(spec) = claim.get_mut("spec").and_then(Value::as_object_mut) else { return };
    if let Some(source) =
        spec.get("dataSource").filter(|_| !spec.contains_key("dataSourceRef")).cloned()
    {
        spec.insert("dataSourceRef".to_owned(), source);
    }
}

fn is_compatible_version(storage_key: &ResourceKey, api_version: &str) -> bool {
    let Some((group, version)) = api_version.split_once('/') else { return false };
    // Workloads and NetworkPolicies originated in `extensions`. A beta Ingress has different
    // backend fields.
    let is_same_group = group == "extensions" || group == storage_key.group;
    is_same_group
        && storage_key.kind != "Ingress"
        && COMPATIBLE_VERSIONS
            .iter()
            .any(|(name, old)| *name == storage_key.group && old.contains(&version))
}

fn type_for_older_version(
    storage_key: &ResourceKey,
    api_version: &str,
    kind: &str,
) -> Option<&'static Type> {
    let is_compatible = kind == storage_key.kind && is_compatible_version(storage_key, api_version);
    is_compatible.then(|| schema::find_by_key(storage_key)).flatten()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::registry::find;

    /// Encodes an object as protobuf in `api_version` and reads it back as the server would.
    fn read(resource: &Resource, api_version: &str, object: &Value) -> Value {
        let type_ = resource.stored().type_().unwrap();
        let json = object.to_string();
        let stored =
            protobuf::encode::object(api_version, resource.key.kind, type_, json.as_bytes())
                .unwrap()
                .bytes();
        serde_json::from_slice(&resource.to_native_form(stored)).unwrap()
    }

    #[test]
    fn admission_policies_stored_as_v1beta1_are_read_as_v1() {
        let policies =
            find("admissionregistration.k8s.io", "v1", "mutatingadmissionpolicies").unwrap();
        let policy = json!({
            "metadata": {"name": "a"},
            "spec": {"reinvocationPolicy": "Never", "failurePolicy": "Ignore"},
        });
        let found = read(policies, "admissionregistration.k8s.io/v1beta1", &policy);
        assert_eq!(found["apiVersion"], "admissionregistration.k8s.io/v1");
        assert_eq!(
            (&found["metadata"]["name"], &found["spec"]["failurePolicy"]),
            (&json!("a"), &json!("Ignore"))
        );
    }

    #[test]
    fn v1beta1_crd_keeps_its_schema() {
        let definitions = find("apiextensions.k8s.io", "v1", "customresourcedefinitions").unwrap();
        let stored = json!({
            "kind": "CustomResourceDefinition",
            "apiVersion": "apiextensions.k8s.io/v1beta1",
            "metadata": {"name": "a.b.io"},
            "spec": {
                "validation": {"openAPIV3Schema": {"type": "object"}},
                "version": "v1",
                "versions": [{"name": "v1", "served": true, "storage": true}],
            },
        });
        let found: Value =
            serde_json::from_slice(&definitions.to_native_form(stored.to_string().into())).unwrap();
        assert_eq!(found["apiVersion"], "apiextensions.k8s.io/v1");
        assert_eq!(found["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["type"], "object");
    }

    #[test]
    fn fields_omitted_from_protobuf_are_restored() {
        let sets = find("apps", "v1", "statefulsets").unwrap();
        let set = json!({
            "metadata": {"name": "a"},
            "spec": {"volumeClaimTemplates": [{"metadata": {"name": "data"}}]},
        });
        let found = read(sets, "apps/v1", &set);
        assert_eq!(found["spec"]["volumeClaimTemplates"][0]["kind"], "PersistentVolumeClaim");
        assert_eq!(found["spec"]["podManagementPolicy"], "OrderedReady");
        let roles = find("rbac.authorization.k8s.io", "v1", "clusterroles").unwrap();
        let found =
            read(roles, "rbac.authorization.k8s.io/v1", &json!({"metadata": {"name": "a"}}));
        assert_eq!(found.get("rules"), Some(&Value::Null));
        let services = find("", "v1", "services").unwrap();
        let found = read(
            services,
            "v1",
            &json!({"metadata": {"name": "a"}, "spec": {"clusterIP": "10.96.0.9"}}),
        );
        assert_eq!(
            (&found["spec"]["clusterIPs"], &found["spec"]["ipFamilies"]),
            (&json!(["10.96.0.9"]), &json!(["IPv4"]))
        );
    }

    #[test]
    fn json_stored_by_another_server_is_defaulted() {
        let deployments = find("apps", "v1", "deployments").unwrap();
        let stored = json!({
            "kind": "Deployment",
            "apiVersion": "apps/v1",
            "metadata": {"name": "a"},
            "spec": {"replicas": 2},
        });
        let found: Value =
            serde_json::from_slice(&deployments.to_native_form(format!("{stored}\n").into()))
                .unwrap();
        let spec = ["replicas", "progressDeadlineSeconds", "revisionHistoryLimit"]
            .map(|field| found["spec"][field].as_i64());
        assert_eq!(spec, [Some(2), Some(600), Some(10)]);
    }

    #[test]
    fn old_pvc_gets_data_source_ref_from_data_source() {
        let claims = find("", "v1", "persistentvolumeclaims").unwrap();
        let source =
            json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "a"});
        let found =
            read(claims, "v1", &json!({"metadata": {"name": "a"}, "spec": {"dataSource": source}}));
        assert_eq!(
            (&found["spec"]["dataSourceRef"], &found["spec"]["dataSource"]),
            (&source, &source)
        );
    }

    #[test]
    fn converted_v1beta1_pdb_selects_the_same_pods() {
        let budgets = find("policy", "v1", "poddisruptionbudgets").unwrap();
        let with_operator = |operator: &str| {
            json!({
                "matchExpressions": [{"key": EMPTY_SELECTOR_LABEL, "operator": operator}],
            })
        };
        let app_selector = json!({"matchLabels": {"app": "a"}});
        let cases = [
            (json!({}), with_operator("Exists")),
            (with_operator("DoesNotExist"), json!({})),
            (app_selector.clone(), app_selector),
        ];
        for (selector, expected) in cases {
            let found = read(
                budgets,
                "policy/v1beta1",
                &json!({"metadata": {"name": "a"}, "spec": {"selector": selector}}),
            );
            assert_eq!(
                (&found["apiVersion"], &found["spec"]["selector"]),
                (&json!("policy/v1"), &expected)
            );
        }
    }

    #[test]
    fn served_versions_are_converted_and_unreadable_values_are_unchanged() {
        let scalers = find("autoscaling", "v2", "horizontalpodautoscalers").unwrap();
        let stored = json!({
            "kind": "HorizontalPodAutoscaler",
            "apiVersion": "autoscaling/v1",
            "metadata": {"name": "a"},
            "spec": {"maxReplicas": 3, "targetCPUUtilizationPercentage": 50},
        });
        let found: Value =
            serde_json::from_slice(&scalers.to_native_form(stored.to_string().into())).unwrap();
        assert_eq!(found["apiVersion"], "autoscaling/v2");
        assert_eq!(found["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 50);
        let ingresses = find("networking.k8s.io", "v1", "ingresses").unwrap();
        for unknown in [
            &br#"{"kind":"Ingress","apiVersion":"networking.k8s.io/v1beta1","metadata":{}}"#[..],
            b"k8s\0\xff",
            b"null",
            b"",
        ] {
            assert_eq!(ingresses.to_native_form(Bytes::from_static(unknown)), unknown);
        }
    }

    #[test]
    fn native_values_are_not_decoded() {
        let pods = find("", "v1", "pods").unwrap();
        let storage_key =
            Bytes::from_static(br#"{"kind":"Pod","apiVersion":"v1","metadata":{"name":"a"}}"#);
        assert_eq!(pods.to_native_form(storage_key.clone()).as_ptr(), storage_key.as_ptr());
    }
}
