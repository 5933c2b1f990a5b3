//! Tests of webhook conversion, including how often the webhook is called.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};

use http::Request;
use http_body_util::BodyExt;

use super::*;
use crate::{
    response::Body,
    testing::extension::{Extension, json as json_response},
};

const BETAS: &str = "/apis/example.com/v1beta1/namespaces/default/foos";

/// A fake conversion webhook that counts requests and can be made to fail.
struct Webhook {
    extension: Extension,
    calls: Arc<AtomicUsize>,
    is_down: Arc<AtomicBool>,
}

impl Webhook {
    async fn start() -> Self {
        let calls = Arc::new(AtomicUsize::new(0));
        let is_down = Arc::new(AtomicBool::new(false));
        let count = Arc::clone(&calls);
        let down = Arc::clone(&is_down);
        let handler = move |request: Request<Bytes>| {
            count.fetch_add(1, Ordering::SeqCst);
            let is_down = down.load(Ordering::SeqCst);
            async move {
                let review: Value = serde_json::from_slice(request.body()).unwrap();
                let mut objects = review["request"]["objects"].clone();
                let desired_version = &review["request"]["desiredAPIVersion"];
                objects
                    .as_array_mut()
                    .unwrap()
                    .iter_mut()
                    .for_each(|object| object["apiVersion"] = desired_version.clone());
                let response = json!({
                    "uid": review["request"]["uid"],
                    "result": {"status": "Success"},
                    "convertedObjects": objects,
                });
                let handler = json!({
                    "apiVersion": review["apiVersion"],
                    "kind": review["kind"],
                    "response": response,
                });
                json_response(if is_down { 500 } else { 200 }, &handler)
            }
        };
        Self { extension: Extension::start(&["localhost"], None, handler).await, calls, is_down }
    }

    /// Configures this webhook on the CRD, whose storage version is v1.
    async fn configure(&self, handle: &Handle, reviews: &[&str]) {
        let webhook = json!({
            "clientConfig": self.extension.client_config("/"),
            "conversionReviewVersions": reviews,
        });
        let change = json!({"spec": {"conversion": {"strategy": "Webhook", "webhook": webhook}}});
        let (code, body) =
            request_as_admin(handle, Method::PATCH, &format!("{CRDS}/foos.example.com"), change)
                .await;
        assert_eq!(code, 200, "{body}");
    }

    /// Returns and resets the request count.
    fn take_call_count(&self) -> usize {
        self.calls.swap(0, Ordering::SeqCst)
    }
}

async fn with_foos(names: &[&str]) -> (Handle, Webhook) {
    let handle = server_with_crd().await;
    let webhook = Webhook::start().await;
    webhook.configure(&handle, &["v1"]).await;
    for name in names {
        let mut object = foo(json!({"size": 1}));
        object["metadata"]["name"] = json!(name);
        assert_eq!(request_as_admin(&handle, Method::POST, FOOS, object).await.0, 201);
    }
    (handle, webhook)
}

#[tokio::test]
async fn cached_conversions_are_served_while_webhook_is_down() {
    let (handle, webhook) = with_foos(&["a", "b"]).await;
    let code = async |path: &str| request_as_admin(&handle, Method::GET, path, Value::Null).await.0;
    let list = async || {
        let (code, body) = request_as_admin(&handle, Method::GET, BETAS, Value::Null).await;
        let sizes =
            body["items"].as_array().into_iter().flatten().map(|item| item["spec"]["size"].clone());
        (code, sizes.collect::<Vec<_>>())
    };
    assert_eq!((list().await, webhook.take_call_count()), ((200, vec![json!(1), json!(1)]), 1));
    assert_eq!((list().await, webhook.take_call_count()), ((200, vec![json!(1), json!(1)]), 0));

    webhook.is_down.store(true, Ordering::SeqCst);
    assert_eq!(list().await.0, 200);
    assert_eq!(code(&format!("{BETAS}/a?resourceVersion=0")).await, 200);
    assert_eq!(
        code(&format!("{BETAS}/a")).await,
        500,
        "a consistent get converts the object again"
    );
    assert_eq!(
        request_as_admin(
            &handle,
            Method::PATCH,
            &format!("{FOOS}/b"),
            json!({"spec": {"size": 2}})
        )
        .await
        .0,
        200
    );
    assert_eq!(list().await.0, 500, "the change cannot be converted to this version");

    webhook.is_down.store(false, Ordering::SeqCst);
    webhook.take_call_count();
    assert_eq!((list().await, webhook.take_call_count()), ((200, vec![json!(1), json!(2)]), 1));
    webhook.configure(&handle, &["v1", "v1beta1"]).await;
    assert_eq!(
        (list().await.0, webhook.take_call_count()),
        (200, 1),
        "a CRD update invalidates the cached conversions"
    );
}

#[tokio::test]
async fn watchers_share_one_webhook_call() {
    let (handle, webhook) = with_foos(&["a", "b"]).await;
    let watch = async || -> Body {
        let request =
            Request::builder().uri(format!("{BETAS}?watch=true")).body(Bytes::new()).unwrap();
        handle.call(UserInfo::apiserver(), request).await.into_body()
    };
    let lines = async |body: &mut Body, count: usize| {
        let mut lines = Vec::new();
        while lines.iter().filter(|byte| **byte == b'\n').count() < count {
            lines.extend_from_slice(&body.frame().await.unwrap().unwrap().into_data().unwrap());
        }
        String::from_utf8(lines).unwrap()
    };
    let mut first = watch().await;
    let mut second = watch().await;
    let state = lines(&mut first, 2).await;
    let same = lines(&mut second, 2).await;
    assert!(
        state == same && state.contains("\"name\":\"a\"") && state.contains("\"name\":\"b\""),
        "{state} {same}"
    );
    assert_eq!(
        webhook.take_call_count(),
        1,
        "one webhook call converts the initial objects for both watchers"
    );
    request_as_admin(&handle, Method::PATCH, &format!("{FOOS}/a"), json!({"spec": {"size": 2}}))
        .await;
    let (first, second) = tokio::join!(lines(&mut first, 1), lines(&mut second, 1));
    assert_eq!((first == second, webhook.take_call_count()), (true, 1));
    assert!(first.contains("\"size\":2"), "{first}");
}

#[tokio::test]
async fn webhook_on_kubernetes_service_is_routed_to_the_api_server() {
    let (handle, _) = with_foos(&["a"]).await;
    let service = json!({
        "namespace": "default",
        "name": "kubernetes",
        "path": "/apis/converters.example.com/v1/reviews",
    });
    let change = json!({
        "spec": {"conversion": {"webhook": {"clientConfig": {"url": null, "service": service}}}},
    });
    let (code, body) =
        request_as_admin(&handle, Method::PATCH, &format!("{CRDS}/foos.example.com"), change).await;
    assert_eq!(code, 200, "{body}");
    let (code, body) =
        request_as_admin(&handle, Method::GET, &format!("{BETAS}/a"), Value::Null).await;
    let message = body["message"].as_str().unwrap();
    assert!(
        code == 500 && message.ends_with("the server could not find the requested resource"),
        "{code} {message}"
    );
}

#[tokio::test]
async fn list_exceeding_webhook_response_limit_is_converted() {
    let webhook = |request: http::Request<Bytes>| async move {
        let review: Value = serde_json::from_slice(request.body()).unwrap();
        let mut objects = review["request"]["objects"].clone();
        objects
            .as_array_mut()
            .unwrap()
            .iter_mut()
            .for_each(|object| object["apiVersion"] = json!("example.com/v1beta1"));
        let response = json!({
            "uid": review["request"]["uid"],
            "result": {"status": "Success"},
            "convertedObjects": objects,
        });
        json_response(
            200,
            &json!({
                "apiVersion": review["apiVersion"],
                "kind": review["kind"],
                "response": response,
            }),
        )
    };
    let extension = Extension::start(&["localhost"], None, webhook).await;
    let handle = server_with_crd().await;
    let conversion = json!({"strategy": "Webhook", "webhook": {
        "clientConfig": extension.client_config("/"), "conversionReviewVersions": ["v1"]}});
    let (code, body) = request_as_admin(
        &handle,
        Method::PATCH,
        &format!("{CRDS}/foos.example.com"),
        json!({"spec": {"conversion": conversion}}),
    )
    .await;
    assert_eq!(code, 200, "{body}");
    for index in 0..14 {
        let mut object = foo(json!({"size": 1, "color": "x".repeat(500_000)}));
        object["metadata"]["name"] = json!(format!("a{index}"));
        assert_eq!(request_as_admin(&handle, Method::POST, FOOS, object).await.0, 201);
    }
    let (code, body) =
        request_as_admin(&handle, Method::GET, "/apis/example.com/v1beta1/foos", Value::Null).await;
    assert_eq!(
        (code, body["items"].as_array().map(Vec::len)),
        (200, Some(14)),
        "{}",
        body["message"]
    );
}
