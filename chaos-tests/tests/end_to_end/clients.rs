//! Clients other than kubectl: Helm and the Python library.

use std::{fs, path::Path, process::Command};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::cluster::checked_stdout;

use super::Fixture;

const CHART: [(&str, &str); 3] = [
    ("Chart.yaml", "apiVersion: v2\nname: shop\nversion: 0.1.0\n"),
    ("values.yaml", "greeting: hello\nreplicas: 1\n"),
    (
        "templates/all.yaml",
        r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: {{ .Release.Name }}}
data: {greeting: {{ .Values.greeting }}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: {{ .Release.Name }}}
spec:
  replicas: {{ .Values.replicas }}
  selector: {matchLabels: {app: {{ .Release.Name }}}}
  template:
    metadata: {labels: {app: {{ .Release.Name }}}}
    spec: {containers: [{name: web, image: "nginx:1.21"}]}
"#,
    ),
];

const SCRIPT: &str = include_str!("python.py");

/// Runs a script that checks the API, including its errors, through the Python client.
pub fn python_client_works(fixture: &Fixture) -> Result<()> {
    let mut command = Command::new("timeout");
    command.args(["180", "python3", "-c", SCRIPT]).arg(&fixture.cluster.kubeconfig);
    checked_stdout(
        &command
            .env("PYTHONPATH", fixture.files.join("tools/python"))
            .output()
            .context("run python3")?,
    )
    .map(drop)
}

/// Helm installs, upgrades, rolls back and uninstalls a chart, each with `--wait`.
pub fn helm_installs_upgrades_and_uninstalls_a_chart(fixture: &Fixture) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let chart = directory.path().join("shop");
    for (name, content) in CHART {
        let file = chart.join(name);
        fs::create_dir_all(file.parent().context("no folder")?)?;
        fs::write(file, content)?;
    }
    let helm = |arguments: &[&str]| {
        let mut command = Command::new("timeout");
        command.arg("180").arg(fixture.files.join("tools/helm/helm")).args(arguments);
        command.env("KUBECONFIG", &fixture.cluster.kubeconfig).env("HOME", directory.path());
        checked_stdout(&command.output().context("run helm")?)
    };
    let chart = Path::to_str(&chart).context("a path without text")?;
    let kubectl = fixture.kubectl()?;
    let state = || {
        kubectl.run(&[
            "get",
            "configmap/shop",
            "deployment/shop",
            "-o",
            "jsonpath={.items[*].data.greeting} {.items[*].status.readyReplicas}",
        ])
    };

    let installed = helm(&["install", "shop", chart, "--wait"])?;
    ensure!(installed.contains("STATUS: deployed"), "{installed}");
    ensure!(state()? == "hello 1", "{}", state()?);
    helm(&["upgrade", "shop", chart, "--wait", "--set", "greeting=goodbye,replicas=2"])?;
    ensure!(state()? == "goodbye 2", "{}", state()?);
    helm(&["rollback", "shop", "1", "--wait"])?;
    ensure!(state()? == "hello 1", "{}", state()?);
    let history = helm(&["history", "shop"])?;
    ensure!(history.contains("Rollback to 1"), "{history}");
    helm(&["uninstall", "shop", "--wait"])?;
    let left = kubectl.run(&["get", "configmaps,deployments,secrets", "-o", "name"])?;
    ensure!(!left.contains("shop"), "{left}");
    Ok(())
}
