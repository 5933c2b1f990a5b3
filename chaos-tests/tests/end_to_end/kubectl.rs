//! Reads, writes and errors through kubectl.

use anyhow::{Context, Result, bail, ensure};
use kontiki_chaos_tests::kubectl::{Kubectl, versions};
use serde_json::Value;

use super::{DEPLOYMENT, Fixture};

pub fn read_commands_work_with_every_kubectl_version(fixture: &Fixture) -> Result<()> {
    for program in &versions()? {
        let kubectl = Kubectl::new(program, &fixture.cluster.kubeconfig);
        let checks: [(&[&str], &str); 8] = [
            (&["version"], "v1.36.2+kontiki"),
            (&["cluster-info"], "is running at"),
            (&["get", "nodes", "-o", "wide"], "agent-2    Ready    <none>          "),
            (&["describe", "node", "server-1"], "node-role.kubernetes.io/control-plane:NoSchedule"),
            (&["get", "namespaces"], "kube-system"),
            (&["get", "all", "-A"], "service/kubernetes"),
            (&["api-resources"], "deployments"),
            (&["get", "namespace", "default", "-o", "yaml"], "phase: Active"),
        ];
        for (arguments, expected) in checks {
            let text = kubectl
                .run(arguments)
                .with_context(|| format!("{} {arguments:?}", program.display()))?;
            ensure!(
                text.contains(expected),
                "{} {arguments:?} lacks {expected:?}:\n{text}",
                program.display()
            );
        }
    }
    let nodes = fixture.kubectl()?.run(&["get", "nodes", "--no-headers"])?;
    ensure!(nodes.lines().filter(|line| line.contains(" Ready ")).count() == 5, "{nodes}");
    explain(fixture)?;
    can_i(fixture)
}

/// kubectl before 1.29 reads OpenAPI v2 in protobuf; later versions read OpenAPI v3.
fn explain(fixture: &Fixture) -> Result<()> {
    for program in &versions()? {
        let output = Kubectl::new(program, &fixture.cluster.kubeconfig)
            .run(&["explain", "deployment.spec.strategy"])?;
        ensure!(output.contains("rollingUpdate"), "{}: {output}", program.display());
    }
    Ok(())
}

/// kubectl 1.32 and later sends access reviews and creates in protobuf; earlier versions use JSON.
fn can_i(fixture: &Fixture) -> Result<()> {
    for (number, program) in versions()?.iter().enumerate() {
        let kubectl = Kubectl::new(program, &fixture.cluster.kubeconfig);
        let output = kubectl.run(&["auth", "can-i", "create", "pods"])?;
        ensure!(output.trim() == "yes", "{}: {output}", program.display());
        let name = format!("made-{number}");
        kubectl.run(&["create", "configmap", &name, "--from-literal=color=blue"])?;
        let read = kubectl.run(&["get", "configmap", &name, "-o", "jsonpath={.data.color}"])?;
        ensure!(read == "blue", "{}: {read:?}", program.display());
        kubectl.run(&["delete", "configmap", &name])?;
    }
    Ok(())
}

pub fn objects_are_created_changed_and_deleted(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    let apply = |manifest: &str| kubectl.run_with(&["apply", "-f", "-"], manifest);
    let output = apply(DEPLOYMENT)?;
    ensure!(output.contains("deployment.apps/nginx created"), "{output}");
    let reapplied = apply(DEPLOYMENT)?;
    ensure!(reapplied.contains("deployment.apps/nginx unchanged"), "{reapplied}");
    let changed = apply(&DEPLOYMENT.replace("replicas: 3", "replicas: 4"))?;
    ensure!(changed.contains("deployment.apps/nginx configured"), "{changed}");
    let read = kubectl.run(&["get", "deployment", "nginx", "-o", "json"])?;
    let object: Value = serde_json::from_str(&read)?;
    ensure!(object["spec"]["replicas"] == 4 && object["metadata"]["generation"] == 2, "{read}");
    ensure!(object["spec"]["strategy"]["rollingUpdate"]["maxSurge"] == "25%", "{read}");
    let deleted = kubectl.run(&["delete", "deployment", "nginx"])?;
    ensure!(deleted.contains("deleted"), "{deleted}");
    Ok(())
}

pub fn invalid_requests_get_kubernetes_error_messages(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    let long = "a".repeat(300);
    let cases = [
        (
            DEPLOYMENT.replace("replicas: 3", "replicas: -1"),
            "spec.replicas: Invalid value: -1: must be greater than or equal to 0",
        ),
        (DEPLOYMENT.replace("replicas: 3", "replcas: 3"), "unknown field \"spec.replcas\""),
        (
            DEPLOYMENT.replacen("      app: nginx", "      app: other", 1),
            "`selector` does not match template `labels`",
        ),
        (
            DEPLOYMENT.replacen("name: nginx", &format!("name: {long}"), 1),
            "must be no more than 253 ",
        ),
        ("a: [".to_owned(), "error"),
    ];
    for (manifest, expected) in cases {
        match kubectl.run_with(&["apply", "-f", "-"], &manifest) {
            Ok(output) => bail!("accepted: {output}"),
            Err(error) => {
                ensure!(error.to_string().contains(expected), "lacks {expected:?}: {error}");
            }
        }
    }
    let large = format!(
        "{{apiVersion: v1, kind: ConfigMap, metadata: {{name: large}}, data: {{a: {}}}}}",
        "x".repeat(5 << 20)
    );
    let refused =
        kubectl.run_with(&["create", "-f", "-"], &large).err().context("5 MB were accepted")?;
    ensure!(refused.to_string().contains("equest entity too large"), "{refused}");
    let old = r#"{"apiVersion":"v1","kind":"Namespace","metadata":{"name":"default","resourceVersion":"1"}}"#;
    let refused = kubectl
        .run_with(&["replace", "-f", "-"], old)
        .err()
        .context("a stale version was accepted")?;
    ensure!(
        refused.to_string().contains(
            "the object has been modified; please apply your changes to the latest version"
        ),
        "{refused}"
    );
    let token = kubectl.run(&["create", "token", "default"])?;
    kubectl.run(&["config", "set-credentials", "nobody", &format!("--token={}", token.trim())])?;
    let refused = kubectl
        .run(&["--user=nobody", "get", "secrets"])
        .err()
        .context("an unauthorized user can read Secrets")?;
    let message = "secrets is forbidden: User \"system:serviceaccount:default:default\" cannot \
                   list resource \"secrets\" in API group \"\" in the namespace \"default\"";
    ensure!(refused.to_string().contains(message), "{refused}");
    let missing =
        kubectl.run(&["get", "pod", "nobody"]).err().context("found a pod that is not there")?;
    ensure!(missing.to_string().contains("pods \"nobody\" not found"), "{missing}");
    Ok(())
}
