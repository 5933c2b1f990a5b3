//! Destructive operations with real data in a volume, and the problems that `kontiki status` must
//! report.
//!
//! The table in docs/operations.md describes what these tests check.

mod atomic;
mod atomic_property;
mod client_commands;
mod local;
mod servers;
mod status;
mod status_causes;
pub mod stops;
mod volumes;

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    host::{Host, TINY_IMAGE},
    machine::Machine,
    suites::{self, Case},
    tiny_image::TinyImage,
};
use serde_json::{Value, json};

use crate::wait;

pub fn cases() -> Vec<Case> {
    let modules = [
        ("atomic", atomic::TESTS),
        ("atomic", atomic_property::TESTS),
        ("client_commands", client_commands::TESTS),
        ("local", local::TESTS),
        ("servers", servers::TESTS),
        ("status_causes", status_causes::TESTS),
        ("stops", stops::TESTS),
        ("volumes", volumes::TESTS),
    ];
    suites::from_modules(&modules).into_iter().chain(status::cases()).collect()
}

/// Runs `kontiki` with space-separated arguments.
pub fn run(host: &Host, line: &str) -> Result<String> {
    host.kontiki(&line.split(' ').collect::<Vec<_>>()).with_context(|| format!("kontiki {line}"))
}

/// Returns all output of a command that must fail.
fn expect_failure(host: &Host, line: &str) -> Result<String> {
    Ok(format!("{:#}", run(host, line).err().with_context(|| format!("kontiki {line} succeeded"))?))
}

pub fn contains(text: &str, expected: &str) -> Result<()> {
    ensure!(text.contains(expected), "{expected:?} is not in:\n{text}");
    Ok(())
}

fn one_node(host: &Host) -> Result<()> {
    run(host, "up --servers 1 --agents 0")?;
    host.import_tiny()
}

/// Imports [`TINY_IMAGE`] into a machine's agent.
pub fn import(host: &Host, machine: &Machine<'_>) -> Result<()> {
    let image = host.write(
        "tiny.tar",
        TinyImage::new(&json!({ "Env": ["PATH=/bin"] }))?.docker_archive(TINY_IMAGE)?,
    )?;
    machine
        .kontiki(&format!("image import --data-dir /var/lib/kontiki/agent {}", image.display()))
        .map(drop)
}

/// Points the host's commands at a server's cluster.
pub fn connect(host: &Host, server: &Machine<'_>) -> Result<()> {
    host.write("kubeconfig", std::fs::read(server.kubeconfig())?).map(drop)
}

pub fn object(api_version: &str, kind: &str, name: &str, mut fields: Value) -> Value {
    (fields["apiVersion"], fields["kind"], fields["metadata"]["name"]) =
        (api_version.into(), kind.into(), name.into());
    fields
}

/// Writes a new manifest file and returns its name.
fn manifest(host: &Host, objects: &[Value]) -> Result<String> {
    let name = format!("{:08x}.json", rand::random::<u32>());
    host.write(&name, json!({ "apiVersion": "v1", "kind": "List", "items": objects }).to_string())
        .map(|_| name)
}

pub fn apply(host: &Host, objects: &[Value]) -> Result<()> {
    run(host, &format!("apply -f {}", manifest(host, objects)?)).map(drop)
}

pub fn claim(name: &str) -> Value {
    let spec = json!({
        "accessModes": ["ReadWriteOnce"],
        "resources": { "requests": { "storage": "1Mi" } },
    });
    object("v1", "PersistentVolumeClaim", name, json!({ "spec": spec }))
}

/// A workload whose pods sleep.
pub fn workload(kind: &str, name: &str, node_selector: &Value) -> Value {
    let labels = json!({ "app": name });
    let container = json!({ "name": "main", "image": TINY_IMAGE, "command": ["sleep", "86400"] });
    let pod = json!({
        "terminationGracePeriodSeconds": 1,
        "nodeSelector": node_selector,
        "containers": [container],
    });
    let template = json!({ "metadata": { "labels": labels }, "spec": pod });
    object(
        "apps/v1",
        kind,
        name,
        json!({
            "spec": { "replicas": 1, "selector": { "matchLabels": labels }, "template": template },
        }),
    )
}

/// The StatefulSet `db`, with a volume at `/data`.
pub fn database(node_selector: &Value) -> Value {
    let mut set = workload("StatefulSet", "db", node_selector);
    set["spec"]["volumeClaimTemplates"] = json!([claim("data")]);
    set["spec"]["template"]["spec"]["containers"][0]["volumeMounts"] =
        json!([{ "name": "data", "mountPath": "/data" }]);
    set
}

/// Applies a [`database`] and writes a file into the volume of each of its pods.
pub fn start_database(host: &Host, set: &Value) -> Result<()> {
    wait("the API accepts the database", || apply(host, std::slice::from_ref(set)))?;
    for ordinal in 0..set["spec"]["replicas"].as_u64().context("no replicas")? {
        wait("the volume is written", || {
            host.kontiki(&[
                "exec",
                &format!("db-{ordinal}"),
                "--",
                "sh",
                "-c",
                "echo rows >/data/table",
            ])
        })?;
    }
    Ok(())
}

/// Checks that a pod can read the file that [`start_database`] wrote.
pub fn has_data(host: &Host, pod: &str) -> Result<()> {
    contains(
        &wait("the pod runs", || {
            host.kontiki(&["exec", pod, "--", "sh", "-c", "cat /data/table || true"])
        })?,
        "rows",
    )
}

/// The name of the volume of `db-0`.
fn volume(host: &Host) -> Result<String> {
    run(host, "get pvc data-db-0 -o jsonpath={.spec.volumeName}")
}
