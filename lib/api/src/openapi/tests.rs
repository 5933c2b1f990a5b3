//! Compares the generated OpenAPI documents with the documents of a Kubernetes v1.36 server.
#![allow(clippy::unwrap_used)]
use super::*;
use crate::reference;

/// Removes keywords that intentionally differ from Kubernetes' or are not generated, and normalizes
/// equivalent forms.
fn normalize(value: &mut Value) {
    match value {
        Value::Object(members) => {
            members.remove("description");
            members.remove("x-kubernetes-unions");
            // Live servers publish enums, but the reference documents were generated without them.
            members.remove("enum");
            // Go zero values are not user-visible defaults.
            members.retain(|name, value| {
                name != "default" || (*value != json!({}) && *value != json!(""))
            });
            members.values_mut().for_each(normalize);
            if let Some(Value::Array(required)) = members.get_mut("required") {
                required.sort_by_key(ToString::to_string);
            }
            if let (1, Some([one])) =
                (members.len(), members.get("allOf").and_then(Value::as_array).map(Vec::as_slice))
            {
                *value = one.clone();
            }
        }
        Value::Array(items) => items.iter_mut().for_each(normalize),
        _ => {}
    }
}

fn file(group: &str, version: &str) -> String {
    if group.is_empty() {
        format!("api__{version}_openapi.json")
    } else {
        format!("apis__{group}__{version}_openapi.json")
    }
}

/// Compares the rendered schemas, field by field, with the v1.36 reference documents.
#[test]
#[ignore = "needs the Kubernetes reference documents"]
fn types_match_the_kubernetes_reference() {
    let mut differences: Vec<String> = Vec::new();
    for (group, version) in registry::group_versions() {
        let theirs = reference::openapi(&file(group, version));
        let ours = document(&[], group, version).unwrap();
        for (name, schema) in ours["components"]["schemas"].as_object().unwrap() {
            let mut ours = schema.clone();
            let mut theirs = theirs["components"]["schemas"][name].clone();
            assert!(theirs.is_object(), "{name}");
            normalize(&mut ours);
            normalize(&mut theirs);
            if name.ends_with(".DeleteOptions") {
                // Kubernetes lists the GVKs of all groups here, whereas Kontiki lists only the
                // document's own group.
                theirs["x-kubernetes-group-version-kind"] =
                    ours["x-kubernetes-group-version-kind"].clone();
            }
            if ours != theirs {
                differences.push(format!("{name}\n  ours   {ours}\n  theirs {theirs}"));
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
#[ignore = "needs the Kubernetes reference documents"]
fn operations_match_the_kubernetes_reference() {
    for (group, version) in registry::group_versions() {
        let theirs = reference::openapi(&file(group, version));
        let ours = document(&[], group, version).unwrap();
        for (path, item) in ours["paths"].as_object().unwrap() {
            for (method, operation) in
                item.as_object().unwrap().iter().filter(|(method, _)| *method != "parameters")
            {
                let theirs_item = &theirs["paths"][path];
                let theirs = &theirs_item[method];
                for field in [
                    "operationId",
                    "x-kubernetes-action",
                    "x-kubernetes-group-version-kind",
                    "tags",
                ] {
                    assert_eq!(operation[field], theirs[field], "{method} {path} {field}");
                }
                let known: Vec<&Value> = [theirs, theirs_item]
                    .into_iter()
                    .flat_map(|place| place["parameters"].as_array().into_iter().flatten())
                    .collect();
                for parameter in operation["parameters"].as_array().into_iter().flatten() {
                    let same = known.iter().find(|other| {
                        other["name"] == parameter["name"] && other["in"] == parameter["in"]
                    });
                    let same = same.unwrap_or_else(|| panic!("{method} {path} {parameter}"));
                    assert_eq!(
                        (&parameter["schema"], &parameter["in"]),
                        (&same["schema"], &same["in"]),
                        "{path} {parameter}"
                    );
                }
            }
        }
    }
}

/// Kubernetes paths that are intentionally omitted, with the reason.
const ABSENT: [(&str, &str); 1] =
    [("/watch/", "deprecated since 1.5: lists take the parameter watch")];

#[test]
#[ignore = "needs the Kubernetes reference documents"]
fn paths_and_methods_match_the_kubernetes_reference() {
    for (group, version) in registry::group_versions() {
        let theirs = reference::openapi(&file(group, version));
        let ours = document(&[], group, version).unwrap();
        for (path, item) in theirs["paths"].as_object().unwrap() {
            // A path with a trailing slash is the group version's discovery document.
            if path.ends_with('/') || ABSENT.iter().any(|(part, _)| path.contains(part)) {
                continue;
            }
            let methods = |item: &Value| -> Vec<String> {
                let mut methods: Vec<_> = item
                    .as_object()
                    .into_iter()
                    .flatten()
                    .map(|(method, _)| method.clone())
                    .collect();
                methods.retain(|method| method != "parameters");
                methods.sort();
                methods
            };
            assert_eq!(methods(&ours["paths"][path]), methods(item), "{path}");
        }
    }
}

fn references(document: &Value, prefix: &str, schemas: &Value) {
    let text = document.to_string();
    let names = text.split(prefix).skip(1).filter_map(|rest| rest.split('"').next());
    for name in names {
        assert!(schemas.get(name).is_some(), "{name}");
    }
}

#[test]
fn every_ref_resolves_to_a_schema() {
    for (group, version) in registry::group_versions() {
        let document = document(&[], group, version).unwrap();
        references(&document, "#/components/schemas/", &document["components"]["schemas"]);
    }
    let document = document_v2(&[]);
    references(&document, "#/definitions/", &document["definitions"]);
    assert!(super::document(&[], "nothing", "v1").is_none());
}

#[test]
fn patch_operation_advertises_field_validation() {
    let apps = document(&[], "apps", "v1").unwrap();
    let patch = &apps["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments/{name}"]["patch"];
    assert!(
        patch["parameters"]
            .as_array()
            .unwrap()
            .iter()
            .any(|parameter| parameter["name"] == "fieldValidation")
    );
    let v2 = document_v2(&[]);
    let patch = &v2["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments/{name}"]["patch"];
    assert!(
        patch["parameters"]
            .as_array()
            .unwrap()
            .iter()
            .any(|parameter| parameter["name"] == "fieldValidation")
    );
}

#[test]
fn properties_include_enums_and_defaults() {
    let types = &document(&[], "", "v1").unwrap()["components"]["schemas"];
    let policy = &types["io.k8s.api.core.v1.PodSpec"]["properties"]["restartPolicy"];
    assert_eq!(policy["enum"], json!(["Always", "Never", "OnFailure"]));
    let modes = &types["io.k8s.api.core.v1.PersistentVolumeClaimSpec"]["properties"]["accessModes"];
    assert_eq!(modes["items"]["enum"][0], "ReadOnlyMany");
    let container = &types["io.k8s.api.core.v1.Container"]["properties"];
    assert_eq!(
        (&container["name"]["default"], &container["resources"]["default"]),
        (&json!(""), &json!({}))
    );
    let requests = document(&[], "certificates.k8s.io", "v1").unwrap();
    let requests = &requests["components"]["schemas"]["io.k8s.api.certificates.v1.CertificateSigningRequestSpec"]
        ["properties"];
    assert_eq!(requests["usages"]["items"]["enum"][1], "cert sign");
}

#[test]
fn index_lists_every_group_version() {
    let index = index(
        registry::group_versions().into_iter().map(|(group, version)| (group, version, "C0FFEE")),
    );
    let paths = index["paths"].as_object().unwrap();
    assert_eq!(paths.len(), registry::group_versions().len());
    assert_eq!(paths["apis/apps/v1"]["serverRelativeURL"], "/openapi/v3/apis/apps/v1?hash=C0FFEE");
}
