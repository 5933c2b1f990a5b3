//! `apply --wait` and `apply --atomic` with real pods.

use std::{
    io::{BufRead, BufReader},
    process::Stdio,
};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    host::{Host, TINY_IMAGE},
    process::ChildGuard,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::{Value, json};

use super::{kontiki, split_arguments};

/// Builds a single-pod workload whose container sleeps. Fields in `container` override the
/// container's defaults.
fn workload(kind: &str, name: &str, container: &Value) -> Value {
    let mut main =
        json!({"name": "main", "image": TINY_IMAGE, "command": ["sh", "-c", "sleep 1000"]});
    container
        .as_object()
        .into_iter()
        .flatten()
        .for_each(|(field, value)| main[field] = value.clone());
    let labels = json!({"app": name});
    let spec = json!({"terminationGracePeriodSeconds": 0, "containers": [main]});
    let spec = json!({
        "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": spec},
    });
    json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
}

fn job(name: &str, script: &str) -> Value {
    let spec = json!({
        "restartPolicy": "Never",
        "containers": [{"name": "main", "image": TINY_IMAGE, "command": ["sh", "-c", script]}],
    });
    json!({
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {"name": name},
        "spec": {"backoffLimit": 0, "template": {"spec": spec}},
    })
}

fn config_map(name: &str, data: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data})
}

fn write(host: &Host, objects: &[Value]) -> Result<()> {
    host.write(
        "app.json",
        json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string(),
    )
    .map(drop)
}

/// The state that a failed atomic apply must leave unchanged.
fn state(host: &Host) -> Result<String> {
    let recorded = r"{.metadata.annotations.kubectl\.kubernetes\.io/last-applied-configuration}";
    let template = format!(
        "{{range .items[*]}}{{.metadata.name}}{{.metadata.uid}}{{.spec}}{{.data}}{recorded}{{end}}"
    );
    host.kontiki(&[
        "get",
        "deployments,statefulsets,daemonsets,configmaps,jobs,pvc",
        "-o",
        &format!("jsonpath={template}"),
    ])
}

pub fn wait_and_atomic(host: &Host) -> Result<()> {
    host.up(&[])?;
    let healthy = json!({});
    let mut web = workload("Deployment", "web", &healthy);
    web["metadata"]["annotations"] = json!({
        "kontiki.io/rollback-on-failure": "true",
        "kontiki.io/rollback-stabilization-seconds": "1",
    });
    let mut short_lived = job("short-lived", "sleep 1");
    short_lived["spec"]["ttlSecondsAfterFinished"] = 0.into();
    let settings = config_map("settings", &json!({"a": "1", "b": "1"}));
    let sets = [workload("StatefulSet", "db", &healthy), workload("DaemonSet", "agent", &healthy)];
    write(host, &[&[settings, web.clone(), short_lived][..], &sets].concat())?;
    let ready = [
        "deployment.apps/web: ready (1/1 available)",
        "statefulset.apps/db: ready",
        "job.batch/short-lived: ready (complete)",
    ];
    kontiki(host, "apply -f app.json --atomic --timeout=2m")?.expect(0, &ready)?;
    kontiki(host, "wait job/short-lived --for=delete --timeout=2m")?.expect(0, &[])?;
    kontiki(host, "rollout status daemonset/agent statefulset/db")?
        .expect(0, &["daemon set \"agent\" successfully", "roll"])?;
    kontiki(host, "rollout history statefulset/db")?.expect(0, &["1         <none>"])?;
    let before = state(host)?;

    let changed = config_map("settings", &json!({"a": "2", "c": "2"}));
    write(
        host,
        &[
            changed.clone(),
            config_map("new", &json!({})),
            config_map("Invalid", &json!({})),
            job("later", "true"),
        ],
    )?;
    let undone =
        ["configmap/settings restored", "configmap/new deleted", "All changes were undone"];
    kontiki(host, "apply -f app.json --atomic")?
        .expect(1, &undone)?
        .expect(1, &["metadata.name"])?;
    ensure!(state(host)? == before, "after a rejected object:\n{}\n{before}", state(host)?);

    write(host, &[changed.clone(), config_map("new", &json!({})), job("migrate", "exit 3")])?;
    kontiki(host, "apply -f app.json --atomic")?
        .expect(1, &undone)?
        .expect(1, &["BackoffLimitExceeded", "exited with code 3"])?;
    ensure!(state(host)? == before, "after a failed Job:\n{}\n{before}", state(host)?);

    interrupt_when_stuck(host, changed)?;
    ensure!(state(host)? == before, "after Ctrl-C:\n{}\n{before}", state(host)?);
    kontiki(host, "rollout status statefulset/db --timeout=2m")?.expect(0, &[])?;

    web["spec"]["template"]["spec"]["containers"][0]["image"] = "NOT AN IMAGE".into();
    write(host, &[web])?;
    kontiki(host, "apply -f app.json --wait --timeout=2m")?
        .expect(1, &["deployment.apps/web failed: Rolled back from revision 2"])?;
    kontiki(host, "rollout status deployment/web")?
        .expect(1, &["Rolled back from revision 2 to revision 1"])?;

    write(
        host,
        &[workload(
            "Deployment",
            "slow",
            &json!({"readinessProbe": {"exec": {"command": ["false"]}}}),
        )],
    )?;
    kontiki(host, "apply -f app.json --wait --timeout=100ms")?
        .expect(1, &["deployment.apps/slow is not ready after 100ms"])?;
    kontiki(host, "delete -f app.json --cascade=foreground")?.expect(0, &[])?;
    ensure!(
        host.kontiki(&split_arguments("get pods -l app=slow -o name"))?.is_empty(),
        "delete did not wait"
    );
    Ok(())
}

/// Applies workloads that are each stuck for a different reason, and sends SIGINT once every reason
/// has been reported.
fn interrupt_when_stuck(host: &Host, changed: Value) -> Result<()> {
    let deployment = |name: &str, container: Value| workload("Deployment", name, &container);
    let mut with_claim = deployment("claim", json!({}));
    with_claim["spec"]["template"]["spec"]["volumes"] =
        json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    let claim = json!({
        "storageClassName": "",
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Mi"}},
    });
    let mut over_quota = deployment("quota", json!({}));
    over_quota["metadata"]["namespace"] = "limited".into();
    let quota = json!({
        "apiVersion": "v1",
        "kind": "ResourceQuota",
        "metadata": {"name": "none", "namespace": "limited"},
        "spec": {"hard": {"pods": "0"}},
    });
    write(
        host,
        &[json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "limited"}}), quota],
    )?;
    kontiki(host, "apply -f app.json")?.expect(0, &[])?;
    kontiki(host, "wait -n limited quota/none --for=jsonpath={.status.used.pods}=0 --timeout=2m")?
        .expect(0, &[])?;
    let objects = [
        changed,
        json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": "data"},
            "spec": claim,
        }),
        workload("StatefulSet", "db", &json!({"image": "absent:1", "imagePullPolicy": "Never"})),
        deployment("large", json!({"resources": {"requests": {"cpu": "1000"}}})),
        deployment("crash", json!({"command": ["sh", "-c", "exit 7"]})),
        deployment(
            "probe",
            json!({
                "readinessProbe": {"exec": {"command": ["sh", "-c", "exit 1"]}, "periodSeconds": 1},
            }),
        ),
        with_claim,
        over_quota,
    ];
    write(host, &objects)?;
    let mut missing = vec![
        ("statefulset.apps/db:", "cannot pull image"),
        ("deployment.apps/large:", "Insufficient cpu"),
        ("deployment.apps/crash:", "crash loop: container main exited with code 7"),
        ("deployment.apps/probe:", "Readiness probe failed"),
        ("deployment.apps/claim:", "unbound claim (data)"),
        ("deployment.apps/quota in limited:", "exceeded quota: none"),
    ];
    let mut command = host.command(&split_arguments("apply -f app.json --atomic --timeout=2m"));
    let mut apply = ChildGuard::start(command.stdout(Stdio::null()).stderr(Stdio::piped()))?;
    let mut printed = String::new();
    for line in BufReader::new(apply.0.stderr.take().context("no stderr")?).lines() {
        let line = line?;
        let was_waiting = !missing.is_empty();
        missing.retain(|(workload, cause)| !(line.starts_with(workload) && line.contains(cause)));
        if was_waiting && missing.is_empty() {
            kill(Pid::from_raw(apply.0.id().try_into()?), Signal::SIGINT)?;
        }
        printed += &format!("{line}\n");
    }
    ensure!(missing.is_empty(), "{missing:?} were not shown:\n{printed}");
    ensure!(
        apply.0.wait()?.code() == Some(130) && printed.ends_with("All changes were undone.\n"),
        "{printed}"
    );
    Ok(())
}
