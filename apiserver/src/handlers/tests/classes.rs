//! Tests that claims and Ingresses without a class get the default class.

use super::*;

/// Creates `class` as the default class. Checks that objects created afterwards from `spec` have
/// `field` set to its name, unless they specify another class.
async fn check_default(classes: &str, class: &Value, objects: &str, spec: &Value, field: &str) {
    let handle = testing::server().await;
    let class_of = async |name: &str, explicit_class: Option<&str>| {
        let mut object = json!({"metadata": {"name": name}, "spec": spec});
        if let Some(explicit_class) = explicit_class {
            object["spec"][field] = json!(explicit_class);
        }
        let created = post(&handle, objects, &object).await;
        assert_eq!(created.code, StatusCode::CREATED, "{}", created.json());
        created.json()["spec"][field].take()
    };
    assert_eq!(class_of("early", None).await, Value::Null);
    let created = post(&handle, classes, class).await;
    assert_eq!(created.code, StatusCode::CREATED, "{}", created.json());
    handle.server().storage.wait_for(version(&created.json())).await.unwrap();
    assert_eq!(class_of("late", None).await, class["metadata"]["name"]);
    assert_eq!(class_of("choosy", Some("other")).await, "other");
}

#[tokio::test]
async fn pvc_without_class_gets_default_storage_class() {
    let metadata = json!({
        "name": "usual",
        "annotations": {"storageclass.kubernetes.io/is-default-class": "true"},
    });
    let class = json!({"metadata": metadata, "provisioner": "example.com/disks"});
    let spec =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let claims = "/api/v1/namespaces/default/persistentvolumeclaims";
    check_default(
        "/apis/storage.k8s.io/v1/storageclasses",
        &class,
        claims,
        &spec,
        "storageClassName",
    )
    .await;
}

#[tokio::test]
async fn ingress_without_class_gets_default_ingress_class() {
    let metadata = json!({
        "name": "usual",
        "annotations": {"ingressclass.kubernetes.io/is-default-class": "true"},
    });
    let class = json!({"metadata": metadata, "spec": {"controller": "example.com/doors"}});
    let spec = json!({"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}});
    let ingresses = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";
    check_default(
        "/apis/networking.k8s.io/v1/ingressclasses",
        &class,
        ingresses,
        &spec,
        "ingressClassName",
    )
    .await;
}
