//! Container behaviour that images and manifests written for other runtimes rely on.

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{cluster::eventually, kubectl::Kubectl};
use serde_json::{Value, json};

use super::{Fixture, WAIT_TIMEOUT, features::USER_NAMESPACES};

const IMAGE: &str = "nginx:1.21";

fn run(kubectl: &Kubectl, name: &str, spec: &Value) -> Result<()> {
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
    kubectl.run_with(&["apply", "-f", "-"], &pod.to_string())?;
    kubectl
        .run(&["wait", "--for=condition=Ready", "--timeout=120s", &format!("pod/{name}")])
        .map(drop)
}

fn container(name: &str, script: &str) -> Value {
    json!({"name": name, "image": IMAGE, "command": ["sh", "-c", script]})
}

/// As on other runtimes, a non-root user can bind port 80 and start in a working directory that the
/// image lacks, with or without user namespaces. A command killed by a real-time signal reports the
/// right exit code.
pub fn container_defaults_match_other_runtimes(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    // Skip `hostUsers: false` if the runtime lacks user namespaces. A separate test checks the
    // event that reports this.
    for &host_users in
        if USER_NAMESPACES.is_missing(&kubectl)? { &[true][..] } else { &[true, false] }
    {
        let mut server = container("c", "pwd; exec busybox httpd -f -p 80 -h /etc");
        server["workingDir"] = json!("/volume/new/folder");
        server["volumeMounts"] = json!([{"name": "volume", "mountPath": "/volume"}]);
        let volumes = json!([{"name": "volume", "emptyDir": {}}]);
        let security = json!({"runAsUser": 1000});
        let spec = json!({
            "containers": [server],
            "volumes": volumes,
            "securityContext": security,
            "hostUsers": host_users,
            "terminationGracePeriodSeconds": 1,
        });
        run(&kubectl, "plain", &spec)?;
        eventually(WAIT_TIMEOUT, "a plain user serves port 80", || {
            let output =
                kubectl.run(&["exec", "plain", "--", "wget", "-qO-", "http://127.0.0.1/hostname"]);
            Ok(output.ok().filter(|name| name.trim() == "plain"))
        })?;
        ensure!(kubectl.run(&["logs", "plain"])?.trim() == "/volume/new/folder");
        let killed = kubectl
            .run(&["exec", "plain", "--", "sh", "-c", "kill -37 $$"])
            .err()
            .context("it goes on")?;
        ensure!(format!("{killed:#}").contains("165"), "{killed:#}");
        kubectl.run(&["delete", "pod", "plain"])?;
    }
    Ok(())
}

/// An image change restarts a container in place, even with `restartPolicy: Never`. Sidecars that
/// ignore SIGTERM share the pod's grace period.
pub fn image_changes_in_place_and_sidecars_share_grace_period(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    let ignores_sigterm = "trap '' TERM; while true; do sleep 1; done";
    let sidecars = ["first", "second", "third"].map(|name| {
        let mut sidecar = container(name, ignores_sigterm);
        sidecar["restartPolicy"] = json!("Always");
        sidecar
    });
    let spec = json!({
        "containers": [container("c", "sleep 600")],
        "initContainers": sidecars,
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 10,
    });
    run(&kubectl, "changed", &spec)?;
    let ready_since = || {
        let pod = kubectl.get(&["pod", "changed"])?;
        let conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
        let ready = conditions.into_iter().find(|condition| condition["type"] == "Ready").cloned();
        anyhow::Ok(ready.context("no such condition")?["lastTransitionTime"].clone())
    };
    let before = ready_since()?;
    let other = format!("docker.io/library/{IMAGE}");
    kubectl.run(&["set", "image", "pod/changed", &format!("c={other}")])?;
    eventually(WAIT_TIMEOUT, "another container runs", || {
        let pod = kubectl.get(&["pod", "changed"])?;
        let status = &pod["status"]["containerStatuses"][0];
        Ok((status["restartCount"] == 1 && status["ready"] == true).then_some(()))
    })?;
    ensure!(ready_since()? == before, "the pod's readiness changed during the restart");
    // A separate grace period per container would take forty seconds.
    kubectl.run(&["delete", "pod", "changed", "--timeout=35s"]).map(drop)
}
