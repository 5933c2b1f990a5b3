//! Tests of automatic rollback, request body decoding and deeply nested CEL rules.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::{checked_stdout, eventually},
    host::{Host, TINY_IMAGE, WAIT_TIMEOUT},
    kubectl::Kubectl,
};
use serde_json::{Value, json};

pub const TESTS: &[(&str, crate::Test)] = &[
    ("failed_revisions_are_rolled_back_and_bodies_are_read", rollback_and_bodies),
    ("nested_cel_rules_do_not_overflow_the_stack", nested_cel_rules),
];

const STABILIZATION: &str = "kontiki.io/rollback-stabilization-seconds";
const CONTAINER: &str = "/spec/template/spec/containers/0";

/// Both checks share a cluster: the request bodies are tested during the kubelet's restart backoff.
fn rollback_and_bodies(host: &Host) -> Result<()> {
    host.up(&[])?;
    let kubectl = host.kubectl()?;
    let crash = json!({ "command": ["sh", "-c", "sleep 1; exit 1"] });
    let failures = [
        ("crash", "RollingUpdate", &crash, "CrashLoopBackOff"),
        ("recreate", "Recreate", &crash, "CrashLoopBackOff"),
        ("image", "RollingUpdate", &json!({ "image": "Not An Image" }), "InvalidImageName"),
        (
            "secret",
            "RollingUpdate",
            &json!({ "envFrom": [{ "secretRef": { "name": "absent" } }] }),
            "CreateContainerConfigError",
        ),
    ];
    for (name, strategy, ..) in failures {
        create(&kubectl, name, strategy, "600")?;
    }
    create(&kubectl, "stable", "RollingUpdate", "1")?;
    create(&kubectl, "invalid", "RollingUpdate", "1m")?;
    for (name, _, change, _) in failures {
        kubectl.run(&["rollout", "status", "deployment", name, "--timeout=120s"])?;
        edit(&kubectl, name, change)?;
    }

    bodies_are_read_as_by_kube_apiserver(host, &kubectl)?;
    eventually(WAIT_TIMEOUT, "a healthy revision is marked as good", || {
        let sets = kubectl.get(&["replicasets", "--selector=app=stable"])?;
        Ok((sets["items"][0]["metadata"]["annotations"]["kontiki.io/good-revision"] == "true")
            .then_some(()))
    })?;
    eventually(WAIT_TIMEOUT, "the invalid annotation is reported", || {
        let events = kubectl.run(&[
            "get",
            "events",
            "--field-selector=reason=InvalidAnnotation,involvedObject.name=invalid",
        ])?;
        Ok(events.contains(STABILIZATION).then_some(()))
    })?;

    // Reapply the failed template. The result is checked after the slower rollbacks.
    wait_for_rollback(&kubectl, "image", "InvalidImageName")?;
    edit(&kubectl, "image", failures[2].2)?;
    for (name, _, _, reason) in failures.into_iter().filter(|(name, ..)| *name != "image") {
        wait_for_rollback(&kubectl, name, reason)?;
    }
    eventually(WAIT_TIMEOUT, "the template that was applied again fails again", || {
        Ok(kubectl
            .run(&["get", "pods", "--selector=app=image"])?
            .contains("InvalidImageName")
            .then_some(()))
    })?;
    let reapplied = kubectl.get(&["deployment", "image"])?;
    ensure!(
        reapplied.pointer(CONTAINER).is_some_and(|container| container["image"] == "Not An Image"),
        "{reapplied}"
    );
    ensure!(rollback_reason(&reapplied).is_none(), "{reapplied}");
    Ok(())
}

/// Creates a Deployment with automatic rollback and without a revision history.
fn create(kubectl: &Kubectl, name: &str, strategy: &str, stabilization: &str) -> Result<()> {
    let labels = json!({ "app": name });
    let container = json!({ "name": "main", "image": TINY_IMAGE, "command": ["sleep", "9999"] });
    let manifest = json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {
            "name": name,
            "annotations": {
                "kontiki.io/rollback-on-failure": "true",
                STABILIZATION: stabilization,
            },
        },
        "spec": {
            "revisionHistoryLimit": 0,
            "strategy": { "type": strategy },
            "selector": { "matchLabels": labels },
            "template": {
                "metadata": { "labels": labels },
                "spec": { "terminationGracePeriodSeconds": 0, "containers": [container] },
            },
        },
    });
    kubectl.run_with(&["create", "--validate=false", "-f", "-"], &manifest.to_string()).map(drop)
}

fn edit(kubectl: &Kubectl, name: &str, fields: &Value) -> Result<()> {
    let mut container = fields.clone();
    container["name"] = json!("main");
    let patch = json!({ "spec": { "template": { "spec": { "containers": [container] } } } });
    kubectl.run(&["patch", "deployment", name, "--patch", &patch.to_string()]).map(drop)
}

fn rollback_reason(deployment: &Value) -> Option<&str> {
    deployment["status"]["conditions"]
        .as_array()?
        .iter()
        .find(|condition| condition["type"] == "RolledBack")?["reason"]
        .as_str()
}

fn wait_for_rollback(kubectl: &Kubectl, name: &str, reason: &str) -> Result<()> {
    eventually(WAIT_TIMEOUT, &format!("{name} is rolled back"), || {
        Ok(rollback_reason(&kubectl.get(&["deployment", name])?).map(drop))
    })?;
    kubectl.run(&["rollout", "status", "deployment", name, "--timeout=120s"])?;
    let deployment = kubectl.get(&["deployment", name])?;
    let container = deployment.pointer(CONTAINER).context("no container")?;
    ensure!(
        container["image"] == TINY_IMAGE
            && container["command"][0] == "sleep"
            && container["envFrom"].is_null(),
        "{container}"
    );
    ensure!(rollback_reason(&deployment) == Some(reason), "{deployment}");
    Ok(())
}

/// The expected responses match kube-apiserver v1.34.
fn bodies_are_read_as_by_kube_apiserver(host: &Host, kubectl: &Kubectl) -> Result<()> {
    let server = kubectl.run(&[
        "config",
        "view",
        "--minify",
        "--output=jsonpath={.clusters[0].cluster.server}",
    ])?;
    let closed =
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\ndata: {key: !!binary aGk=}\n---\n";
    let utf16: Vec<u8> = format!("\u{feff}{closed}")
        .replace('\n', "\r\n")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    let oversized = vec![b' '; 12 << 20];
    let requests: [(&str, &str, &[u8], &str, &str); 10] = [
        ("POST", "yaml", closed.as_bytes(), "201", r#""key":"hi""#),
        ("PUT", "yaml", &utf16, "200", r#""key":"hi""#),
        ("PATCH", "apply-patch+yaml", &utf16, "200", r#""key":"hi""#),
        ("POST", "yaml", b"", "422", "name or generateName is required"),
        ("POST", "json", b"", "400", "unexpected end of JSON input"),
        ("POST", "vnd.kubernetes.protobuf", b"", "400", "(must be of type ConfigMap): empty data"),
        ("PUT", "yaml", b"# comment\n", "400", "name must be provided"),
        ("PATCH", "apply-patch+yaml", b"", "400", "invalid object type"),
        ("POST", "json", &oversized, "413", "limit is 3145728"),
        ("DELETE", "yaml", b"", "200", "Success"),
    ];
    for (method, media_type, body, code, expected) in requests {
        let name = if method == "POST" { "" } else { "/a" };
        let mut curl = Command::new("curl");
        curl.current_dir(host.state().join("pki")).args([
            "--cacert",
            "ca.crt",
            "--cert",
            "admin.crt",
            "--key",
            "admin.key",
        ]);
        curl.args([
            "-sS",
            "--http2",
            "--noproxy",
            "*",
            "--max-time",
            "60",
            "--write-out",
            "HTTP/%{http_version} %{http_code}",
        ]);
        curl.args([
            "--request",
            method,
            "--header",
            &format!("Content-Type: application/{media_type}"),
        ]);
        curl.args(["--data-binary", &format!("@{}", host.write("body", body)?.display())]);
        curl.arg(format!(
            "{}/api/v1/namespaces/default/configmaps{name}?fieldManager=test&pretty=false",
            server.trim()
        ));
        let request = format!("{method} of {} bytes of {media_type}", body.len());
        let response =
            checked_stdout(&curl.output().context("run curl")?).context(request.clone())?;
        ensure!(
            response.ends_with(&format!("HTTP/2 {code}")) && response.contains(expected),
            "{request}: {response}"
        );
    }
    Ok(())
}

fn nested_cel_rules(host: &Host) -> Result<()> {
    host.kontiki(&["up", "--servers", "1", "--agents", "0"])?;
    let create = |depth: usize| {
        let rule = format!("{}true{}", "[1].all(x,".repeat(depth), ")".repeat(depth));
        let schema = json!({
            "openAPIV3Schema": { "type": "object", "x-kubernetes-validations": [{ "rule": rule }] },
        });
        let crd = json!({
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": { "name": "nests.example.com" },
            "spec": {
                "group": "example.com",
                "scope": "Cluster",
                "names": { "plural": "nests", "kind": "Nest" },
                "versions": [{ "name": "v1", "served": true, "storage": true, "schema": schema }],
            },
        });
        host.kubectl()?.run_with(&["create", "--validate=false", "-f", "-"], &crd.to_string())
    };
    let rejection =
        create(300).err().context("a rule beyond the depth limit was accepted")?.to_string();
    ensure!(rejection.contains("recursion limit exceeded"), "{rejection}");
    create(240).map(drop)
}
