//! Tests of the deletion of custom objects and of their CRD.

use super::*;

#[tokio::test]
async fn spec_field_named_finalizers_does_not_block_deletion() {
    let handle = server_with_crd().await;
    let mut object = foo(json!({"size": 1, "finalizers": ["x"]}));
    for finalizers in [json!([]), json!(["example.com/f"])] {
        object["metadata"]["finalizers"] = finalizers;
        let (code, body) = request_as_admin(&handle, Method::POST, FOOS, object.clone()).await;
        assert_eq!((code, &body["spec"]["finalizers"]), (201, &json!(["x"])), "{body}");
        request_as_admin(&handle, Method::DELETE, &format!("{FOOS}/a"), Value::Null).await;
        // The object may already be deleted.
        request_as_admin(
            &handle,
            Method::PATCH,
            &format!("{FOOS}/a"),
            json!({"metadata": {"finalizers": null}}),
        )
        .await;
        assert_eq!(
            request_as_admin(&handle, Method::GET, &format!("{FOOS}/a"), Value::Null).await.0,
            404
        );
    }
}

#[tokio::test]
async fn deleting_crd_deletes_its_objects() {
    let handle = server_with_crd().await;
    request_as_admin(&handle, Method::POST, FOOS, foo(json!({"size": 1}))).await;
    let (code, body) =
        request_as_admin(&handle, Method::DELETE, &format!("{CRDS}/foos.example.com"), Value::Null)
            .await;
    assert_eq!(
        (code, kontiki_api::custom::crd::has_condition(&body, "Terminating")),
        (200, true),
        "{body}"
    );
    wait_for_crd(&handle, |found| found.is_none()).await;
    let (code, _) = request_as_admin(&handle, Method::GET, &format!("{FOOS}/a"), Value::Null).await;
    assert_eq!(code, 404);
    let (code, body) = request_as_admin(&handle, Method::POST, CRDS, foo_crd()).await;
    assert_eq!(code, 201, "{body}");
    wait_for_crd(&handle, |found| {
        found.is_some_and(|found| kontiki_api::custom::crd::has_condition(found, "Established"))
    })
    .await;
    let (_, body) = request_as_admin(&handle, Method::GET, FOOS, Value::Null).await;
    assert_eq!(body["items"], json!([]), "{body}");
}

/// Creates a CRD with one object and an unreachable conversion webhook.
async fn server_with_unreachable_webhook(served: [bool; 2]) -> Handle {
    let handle = server_with_crd().await;
    request_as_admin(&handle, Method::POST, FOOS, foo(json!({"size": 1}))).await;
    let mut changed =
        request_as_admin(&handle, Method::GET, &format!("{CRDS}/foos.example.com"), Value::Null)
            .await
            .1;
    let client = json!({"url": "https://127.0.0.1:1/"});
    changed["spec"]["conversion"] = json!({
        "strategy": "Webhook",
        "webhook": {"clientConfig": client, "conversionReviewVersions": ["v1"]},
    });
    for (index, storage) in [false, true].into_iter().enumerate() {
        changed["spec"]["versions"][index]["storage"] = json!(storage);
        changed["spec"]["versions"][index]["served"] = json!(served[index]);
    }
    let (code, body) =
        request_as_admin(&handle, Method::PUT, &format!("{CRDS}/foos.example.com"), changed).await;
    assert_eq!(code, 200, "{body}");
    handle
}

#[tokio::test]
async fn unreachable_webhooks_do_not_block_crd_deletion() {
    let handle = server_with_unreachable_webhook([true, true]).await;
    let hook = json!({
        "name": "a.example.com",
        "clientConfig": {"url": "https://127.0.0.1:1/"},
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
        "rules": [{
            "operations": ["DELETE"],
            "apiGroups": ["example.com"],
            "apiVersions": ["*"],
            "resources": ["foos"],
        }],
    });
    let configurations = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    let (code, body) = request_as_admin(
        &handle,
        Method::POST,
        configurations,
        json!({"metadata": {"name": "hooks"}, "webhooks": [hook]}),
    )
    .await;
    assert_eq!(code, 201, "{body}");
    assert_eq!(
        request_as_admin(&handle, Method::DELETE, &format!("{CRDS}/foos.example.com"), Value::Null)
            .await
            .0,
        200
    );
    wait_for_crd(&handle, |found| found.is_none()).await;
}

#[tokio::test]
async fn deleting_crd_deletes_objects_of_unserved_versions() {
    let handle = server_with_unreachable_webhook([false, false]).await;
    eventually(async || {
        (request_as_admin(&handle, Method::GET, FOOS, Value::Null).await.0 == 404).then_some(())
    })
    .await;
    request_as_admin(&handle, Method::DELETE, &format!("{CRDS}/foos.example.com"), Value::Null)
        .await;
    wait_for_crd(&handle, |found| found.is_none()).await;
    request_as_admin(&handle, Method::POST, CRDS, foo_crd()).await;
    wait_for_crd(&handle, |found| {
        found.is_some_and(|found| kontiki_api::custom::crd::has_condition(found, "Established"))
    })
    .await;
    assert_eq!(
        request_as_admin(&handle, Method::GET, FOOS, Value::Null).await.1["items"],
        json!([])
    );
}

#[tokio::test]
async fn crd_deletion_waits_for_object_finalizers_and_reports_progress() {
    let handle = server_with_crd().await;
    let mut object = foo(json!({"size": 1}));
    object["metadata"]["finalizers"] = json!(["example.com/f"]);
    request_as_admin(&handle, Method::POST, FOOS, object).await;
    request_as_admin(&handle, Method::DELETE, &format!("{CRDS}/foos.example.com"), Value::Null)
        .await;
    let reason = |found: Option<&Value>| {
        let condition =
            found.and_then(|found| kontiki_api::object::condition(found, "Terminating").cloned());
        condition.map(|condition| condition["reason"].clone())
    };
    wait_for_crd(&handle, |found| reason(found) == Some(json!("InstanceDeletionInProgress"))).await;
    let (code, body) = request_as_admin(&handle, Method::POST, FOOS, foo(json!({"size": 1}))).await;
    let rejection = "foos.example.com \"a\" is forbidden: create not allowed while custom resource \
                   definition is terminating";
    assert_eq!((code, &body["message"]), (403, &json!(rejection)));
    let (code, body) = request_as_admin(
        &handle,
        Method::PATCH,
        &format!("{FOOS}/a"),
        json!({"metadata": {"finalizers": null}}),
    )
    .await;
    assert_eq!(code, 200, "{body}");
    wait_for_crd(&handle, |found| found.is_none()).await;
}
