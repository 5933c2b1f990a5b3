//! The objects that the administrator creates. `run` is the unique name of a test run, and the
//! prefix of its objects' names.

use serde_json::{Value, json};

use crate::options::App;

/// The label of a run's objects, and the taint that keeps other pods off its nodes.
pub const RUN_LABEL: &str = "scale-test";
/// A placeholder image that is never pulled.
pub const IMAGE: &str = "registry.example/app:1";

pub fn namespace_name(run: &str, index: u32) -> String {
    format!("{run}-{index}")
}

pub fn app_name(app: &App) -> String {
    format!("app-{}", app.index)
}

pub fn namespace(run: &str, index: u32) -> Value {
    let name = namespace_name(run, index);
    json!({
        "apiVersion": "v1",
        "kind": "Namespace",
        "metadata": {"name": name, "labels": {RUN_LABEL: run}},
    })
}

/// A ClusterRoleBinding that lets nodes watch EndpointSlices. Normally kube-proxy has this
/// permission and the kubelet does not, but a simulated node uses one identity for both.
pub fn proxy_binding(run: &str) -> Value {
    json!({
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": "ClusterRoleBinding",
        "metadata": {"name": run, "labels": {RUN_LABEL: run}},
        "roleRef": {
            "apiGroup": "rbac.authorization.k8s.io",
            "kind": "ClusterRole",
            "name": "system:node-proxier",
        },
        "subjects": [{
            "apiGroup": "rbac.authorization.k8s.io",
            "kind": "Group",
            "name": "system:nodes",
        }],
    })
}

fn labels(run: &str, app: &App) -> Value {
    json!({RUN_LABEL: run, "app": app.index.to_string()})
}

/// The resource requests of every pod.
pub fn requests() -> Value {
    json!({"cpu": "100m", "memory": "128Mi"})
}

/// The Deployment at revision 1.
pub fn deployment(run: &str, app: &App) -> Value {
    let mut pod_labels = labels(run, app);
    pod_labels["revision"] = "1".into();
    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": app_name(app), "labels": labels(run, app)},
        "spec": {
            "replicas": app.replicas,
            "selector": {"matchLabels": labels(run, app)},
            "template": {
                "metadata": {"labels": pod_labels},
                "spec": {
                    "nodeSelector": {RUN_LABEL: run},
                    "tolerations": [{"key": RUN_LABEL, "value": run, "effect": "NoSchedule"}],
                    "containers": [{
                        "name": "main",
                        "image": IMAGE,
                        "ports": [{"containerPort": 8080}],
                        "resources": {"requests": requests()},
                    }],
                },
            },
        },
    })
}

/// The patch that rolls a Deployment to revision 2.
pub fn rollout() -> Value {
    json!({"spec": {"template": {"metadata": {"labels": {"revision": "2"}}}}})
}

/// The Deployment's Service. Its EndpointSlices inherit the Service's labels.
pub fn service(run: &str, app: &App) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": app_name(app), "labels": labels(run, app)},
        "spec": {"selector": labels(run, app), "ports": [{"port": 80, "targetPort": 8080}]},
    })
}
