//! Tests of how webhooks are called: timeouts, credentials and loopback.

use super::*;

#[tokio::test]
async fn webhook_timeout_is_capped_by_request_deadline() {
    let handle = testing::server().await;
    let server = Extension::start(&["localhost"], None, webhook).await;
    configure(
        &handle,
        "ValidatingWebhookConfiguration",
        &[hook("hurry.example.com", server.client_config("/hurry"), json!({}))],
    )
    .await;
    for (parameter, expected) in [("", 400), ("?timeout=9s", 201)] {
        let response = call_as_admin(
            &handle,
            Method::POST,
            &format!("{CONFIG_MAPS}{parameter}"),
            &config_map("a", json!({ "hook": "hurry" })),
        )
        .await;
        assert_eq!(response.0, expected, "{}", response.1);
    }
}

#[tokio::test]
async fn short_request_timeout_does_not_bypass_fail_open_webhook() {
    let server = Extension::start(&["localhost"], None, webhook).await;
    for kind in ["MutatingWebhookConfiguration", "ValidatingWebhookConfiguration"] {
        let handle = testing::server().await;
        let hooks = [hook(
            "silent.example.com",
            server.client_config("/silent"),
            json!({ "failurePolicy": "Ignore" }),
        )];
        configure(&handle, kind, &hooks).await;
        let short_timeout = format!("{CONFIG_MAPS}?timeout=50ms");
        let (code, body) = call_as_admin(
            &handle,
            Method::POST,
            &short_timeout,
            &config_map("a", json!({ "hook": "silent" })),
        )
        .await;
        assert_eq!(code, 504, "{kind}: {body}");
        assert_eq!(
            call_as_admin(&handle, Method::GET, &format!("{CONFIG_MAPS}/a"), &Value::Null).await.0,
            404,
            "{kind}"
        );
    }
}

#[tokio::test]
async fn webhook_calls_use_kubeconfig_credentials() {
    let server = Extension::start(&["localhost"], None, webhook).await;
    let webhooks = "{apiVersion: apiserver.config.k8s.io/v1, kind: WebhookAdmissionConfiguration, \
                    kubeConfigFile: /users}";
    let plugin = format!("{{name: ValidatingAdmissionWebhook, configuration: {webhooks}}}");
    let text = format!(
        "{{apiVersion: apiserver.k8s.io/v1alpha1, kind: AdmissionConfiguration, plugins: \
         [{plugin}]}}"
    );
    let users = format!(
        "{{users: [{{name: 'localhost:{}', user: {{token: mine}}}}, {{name: '*', user: {{token: \
         x}}}}]}}",
        server.port
    );
    let mut options = testing::options();
    options.settings.admission =
        crate::admission::Configuration::parse(text.as_bytes(), move |_| {
            Ok(users.clone().into_bytes())
        })
        .unwrap();
    let handle = testing::server_with(options).await;
    configure(
        &handle,
        "ValidatingWebhookConfiguration",
        &[hook("token.example.com", server.client_config("/token"), json!({}))],
    )
    .await;
    let (code, body) = call_as_admin(
        &handle,
        Method::POST,
        CONFIG_MAPS,
        &config_map("a", json!({ "hook": "token" })),
    )
    .await;
    assert_eq!(code, 201, "{body}");
}

#[tokio::test]
async fn webhook_behind_kubernetes_service_is_called_over_loopback() {
    let handle = testing::server().await;
    let client = json!({
        "service": {
            "namespace": "default",
            "name": "kubernetes",
            "path": "/apis/validators.example.com/v1/reviews",
        },
    });
    configure(
        &handle,
        "ValidatingWebhookConfiguration",
        &[hook("itself.example.com", client, json!({}))],
    )
    .await;
    let (code, body) = call_as_admin(
        &handle,
        Method::POST,
        CONFIG_MAPS,
        &config_map("a", json!({ "hook": "itself" })),
    )
    .await;
    let message = body["message"].as_str().unwrap();
    assert!(
        code == 500 && message.ends_with("the server could not find the requested resource"),
        "{code} {message}"
    );
}
