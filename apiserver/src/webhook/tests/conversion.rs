//! Tests of conversion webhooks.

use super::*;

/// A conversion webhook that maps `host` in `v1` to `address` in `v2` and back.
async fn converter(request: Request<Bytes>) -> Response<Full<Bytes>> {
    let review: Value = serde_json::from_slice(request.body()).unwrap();
    let desired = &review["request"]["desiredAPIVersion"];
    let convert = |object: &Value| {
        let mut object = object.clone();
        let (from, to) =
            if desired == "example.com/v2" { ("host", "address") } else { ("address", "host") };
        object["apiVersion"] = desired.clone();
        // Makes a round trip observable.
        object["metadata"]["labels"]["via"] = json!(from);
        if let Some(value) = object["spec"].as_object_mut().and_then(|spec| spec.remove(from)) {
            object["spec"][to] = value;
        }
        object
    };
    let objects: Vec<Value> =
        review["request"]["objects"].as_array().unwrap().iter().map(convert).collect();
    let failed = objects.iter().any(|object| object["spec"]["bad"] == true);
    let result = if failed {
        json!({ "status": "Failure", "message": "no such address" })
    } else {
        json!({ "status": "Success" })
    };
    let response =
        json!({ "uid": review["request"]["uid"], "result": result, "convertedObjects": objects });
    answer_json(
        200,
        &json!({
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "ConversionReview",
            "response": response,
        }),
    )
}

#[tokio::test]
async fn conversion_webhook_converts_between_versions() {
    let handle = testing::server().await;
    let server = Extension::start(&["localhost"], None, converter).await;
    let version = |name: &str, storage: bool, field: &str| {
        let mut spec = json!({
            "type": "object",
            "properties": { field: { "type": "string" }, "bad": { "type": "boolean" } },
        });
        if !storage {
            spec["properties"]["lost"] = json!({ "type": "string" });
            spec["properties"]["note"] =
                json!({ "type": "string", "default": "what is written in this version gets it" });
        }
        let schema =
            json!({ "openAPIV3Schema": { "type": "object", "properties": { "spec": spec } } });
        let selectable = json!([{ "jsonPath": format!(".spec.{field}") }]);
        json!({
            "name": name,
            "served": true,
            "storage": storage,
            "schema": schema,
            "selectableFields": selectable,
        })
    };
    let client = server.client_config("/convert");
    let crd = json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": { "name": "links.example.com" },
        "spec": {
            "group": "example.com",
            "scope": "Namespaced",
            "names": { "plural": "links", "kind": "Link" },
            "versions": [version("v1", true, "host"), version("v2", false, "address")],
            "conversion": {
                "strategy": "Webhook",
                "webhook": { "clientConfig": client, "conversionReviewVersions": ["v1"] },
            },
        },
    });
    let (code, body) = call_as_admin(
        &handle,
        Method::POST,
        "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
        &crd,
    )
    .await;
    assert_eq!(code, 201, "{body}");
    let path = |version: &str| format!("/apis/example.com/{version}/namespaces/default/links");
    eventually(async || {
        (call_as_admin(&handle, Method::GET, &path("v2"), &Value::Null).await.0 == 200)
            .then_some(())
    })
    .await;
    let link = json!({
        "apiVersion": "example.com/v1",
        "kind": "Link",
        "metadata": { "name": "a" },
        "spec": { "host": "h" },
    });
    let (code, body) = call_as_admin(&handle, Method::POST, &path("v1"), &link).await;
    assert_eq!(code, 201, "{body}");
    let (_, actual) =
        call_as_admin(&handle, Method::GET, &format!("{}/a", path("v2")), &Value::Null).await;
    assert_eq!(
        (&actual["spec"], &actual["apiVersion"]),
        (&json!({ "address": "h" }), &json!("example.com/v2"))
    );
    let stored =
        call_as_admin(&handle, Method::GET, &format!("{}/a", path("v1")), &Value::Null).await;
    let change = json!({ "spec": { "address": "j" } });
    let dry = format!("{}/a?dryRun=All", path("v2"));
    let (code, dry_run) = call_as_admin(&handle, Method::PATCH, &dry, &change).await;
    assert_eq!((code, &dry_run["spec"]["address"]), (200, &json!("j")), "{dry_run}");
    assert_eq!(
        call_as_admin(&handle, Method::GET, &format!("{}/a", path("v1")), &Value::Null).await,
        stored,
        "a dry run stores nothing"
    );
    let second = json!({
        "apiVersion": "example.com/v2",
        "kind": "Link",
        "metadata": { "name": "b" },
        "spec": { "address": "i", "lost": "x" },
    });
    let (code, body) =
        call_as_admin(&handle, Method::POST, &format!("{}?dryRun=All", path("v2")), &second).await;
    assert_eq!(
        (code, &body["spec"]),
        (201, &json!({ "address": "i" })),
        "fields lost in conversion to the storage version are not returned: {body}"
    );
    let (code, body) = call_as_admin(&handle, Method::POST, &path("v2"), &second).await;
    assert_eq!((code, &body["spec"]), (201, &json!({ "address": "i" })), "{body}");
    let (_, list) = call_as_admin(&handle, Method::GET, &path("v1"), &Value::Null).await;
    let hosts: Vec<_> = list["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|item| item["spec"]["host"].as_str().unwrap())
        .collect();
    assert_eq!(hosts, ["h", "i"]);
    let by_address = format!("{}?fieldSelector=spec.address%3Di", path("v2"));
    let (_, selected) = call_as_admin(&handle, Method::GET, &by_address, &Value::Null).await;
    assert_eq!(selected["items"].as_array().unwrap().len(), 1, "{selected}");
    assert_eq!(
        selected["items"][0]["metadata"]["name"], "b",
        "field selectors apply to the requested version"
    );
    let (code, _) = call_as_admin(&handle, Method::DELETE, &by_address, &Value::Null).await;
    let (_, remaining) = call_as_admin(&handle, Method::GET, &path("v1"), &Value::Null).await;
    assert_eq!((code, remaining["items"].as_array().unwrap().len()), (200, 1), "{remaining}");
    let bad = json!({
        "apiVersion": "example.com/v2",
        "kind": "Link",
        "metadata": { "name": "c" },
        "spec": { "bad": true },
    });
    let (code, body) = call_as_admin(&handle, Method::POST, &path("v2"), &bad).await;
    assert!(
        code == 500 && body["message"].as_str().unwrap().contains("failed: no such address"),
        "{code} {body}"
    );
}
