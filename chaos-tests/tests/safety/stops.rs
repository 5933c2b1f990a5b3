//! Orderly stops give containers their hooks, their stop signals and their grace periods.

use std::{fs, path::PathBuf};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::checked_stdout, host::Host, suites::Test, tiny_image::TinyImage,
};
use serde_json::{Value, json};

use super::{apply, contains, object, run};
use crate::wait;

pub const TESTS: &[(&str, Test)] = &[
    ("containers_save_their_state_and_run_again", |host| {
        run(host, "up --servers 2 --agents 0")?;
        all_stops(host)
    }),
    ("abandoned_stop_restarts_the_drained_container", abandoned_stop),
];

const IMAGE: &str = "saves:1";
const NODE: &str = "server-1";
/// Saves on the image's stop signal, which takes a while, and then exits with code 0.
const SERVER: &str = "trap 'sleep 1; echo saved >>/log/$HOSTNAME; exit 0' USR1; echo started \
                      >>/log/$HOSTNAME; sleep 1d & wait";
/// The log of `server` from its start to its exit.
const ONE_RUN: &str = "started\nhook\nsaved\n";

fn log_path(host: &Host, pod: &str) -> PathBuf {
    host.state().join("nodes").join(NODE).join("log/stops").join(pod)
}

fn expect_log(host: &Host, pod: &str, expected: &str) -> Result<()> {
    let log = fs::read_to_string(log_path(host, pod))?;
    ensure!(log == expected, "{pod} logged {log:?}, not {expected:?}");
    Ok(())
}

fn pod(name: &str, restart_policy: &str, script: &str) -> Value {
    let container = json!({
        "name": "main",
        "image": IMAGE,
        "command": ["sh", "-c", script],
        "volumeMounts": [{ "name": "log", "mountPath": "/log" }],
    });
    let volume = json!({
        "name": "log",
        "hostPath": { "path": "/var/log/stops", "type": "DirectoryOrCreate" },
    });
    let spec = json!({
        "nodeName": NODE, "restartPolicy": restart_policy, "terminationGracePeriodSeconds": 3600,
        "containers": [container], "volumes": [volume],
    });
    object("v1", "Pod", name, json!({ "spec": spec }))
}

/// Starts the pods `server`, `retried` and `once` on `server-1`. `kontiki` runs a command of the
/// cluster's version.
pub fn start_pods(host: &Host, kontiki: impl Fn(&[&str]) -> Result<String>) -> Result<()> {
    host.write(
        "saves.tar",
        TinyImage::new(&json!({ "Env": ["PATH=/bin"], "StopSignal": "SIGUSR1" }))?
            .docker_archive(IMAGE)?,
    )?;
    kontiki(&["image", "import", "saves.tar"])?;
    let mut server = pod("server", "Always", SERVER);
    server["spec"]["containers"][0]["lifecycle"]["preStop"]["exec"]["command"] =
        json!(["sh", "-c", "echo hook >>/log/server"]);
    let pods = json!({
        "apiVersion": "v1",
        "kind": "List",
        "items": [server, pod("retried", "OnFailure", SERVER), pod("once", "Never", SERVER)],
    });
    let kubectl = host.kubectl()?;
    wait("the pods are accepted", || {
        kubectl.run_with(&["apply", "--validate=false", "-f", "-"], &pods.to_string())
    })?;
    kubectl.run(&[
        "wait",
        "--for=condition=Ready",
        "--timeout=120s",
        "pod/server",
        "pod/retried",
        "pod/once",
    ])?;
    ["server", "retried", "once"]
        .into_iter()
        .try_for_each(|name| wait("the pod starts", || expect_log(host, name, "started\n")))
}

/// Checks that the pods of [`start_pods`] have been stopped gracefully `stops` times, and that none
/// has succeeded.
pub fn pods_run_again(host: &Host, stops: usize) -> Result<()> {
    wait("the pods run again", || {
        expect_log(host, "server", &format!("{}started\n", ONE_RUN.repeat(stops)))?;
        expect_log(host, "retried", &format!("{}started\n", "started\nsaved\n".repeat(stops)))?;
        let phases =
            run(host, "get pods server retried once -o jsonpath={.items[*].status.phase}")?;
        ensure!(phases == "Running Running Failed", "{phases}");
        Ok(())
    })?;
    expect_log(host, "once", "started\nsaved\n")
}

/// Returns the progress messages of a command.
fn progress(host: &Host, line: &str) -> Result<String> {
    let output = host.command(&line.split(' ').collect::<Vec<_>>()).output()?;
    checked_stdout(&output).with_context(|| format!("kontiki {line}"))?;
    Ok(String::from_utf8_lossy(&output.stderr).into_owned())
}

fn all_stops(host: &Host) -> Result<()> {
    start_pods(host, |arguments| host.kontiki(arguments))?;
    let job = json!({
        "spec": { "backoffLimit": 0, "template": { "spec": pod("job", "Never", SERVER)["spec"] } },
    });
    apply(host, &[object("batch/v1", "Job", "job", job)])?;
    let job_pod = wait("the Job runs", || {
        let name = run(host, "get pods -l job-name=job -o jsonpath={.items[0].metadata.name}")?;
        expect_log(host, &name, "started\n").map(|()| name)
    })?;

    contains(&progress(host, "node stop server-1")?, " s for default/job-")?;
    expect_log(host, "server", ONE_RUN)?;
    expect_log(host, &job_pod, "started\nsaved\n")?;
    run(host, "up")?;
    pods_run_again(host, 1)?;
    run(host, "wait --for=condition=Failed job/job --timeout=2m")?;

    // Neither a server nor the restarted agent can supply the pods.
    run(host, "node kill server-2 --stay-down")?;
    run(host, "node crash server-1")?;
    run(host, "down --keep-data")?;
    expect_log(host, "server", &ONE_RUN.repeat(2))?;
    run(host, "up")?;
    pods_run_again(host, 2)?;

    run(host, "delete pods server retried")?;
    apply(host, &[pod("deaf", "Always", "echo started >/log/deaf; exec sleep 1d")])?;
    wait("the pod starts", || expect_log(host, "deaf", "started\n"))?;
    run(host, "node pause server-1")?;
    contains(
        &progress(host, "down --keep-data --stop-timeout 1s")?,
        "container main of default/deaf did not exit",
    )
}

fn abandoned_stop(host: &Host) -> Result<()> {
    run(host, "up --servers 1 --agents 0")?;
    host.write(
        "saves.tar",
        TinyImage::new(&json!({ "Env": ["PATH=/bin"], "StopSignal": "SIGUSR1" }))?
            .docker_archive(IMAGE)?,
    )?;
    run(host, "image import saves.tar")?;
    let mut server = pod("server", "Always", SERVER);
    // The first run of the hook does not end.
    let hook = "[ -e /drained ] || { : >/drained; echo hook >>/log/server; exec sleep 1d; }";
    server["spec"]["containers"][0]["lifecycle"]["preStop"]["exec"]["command"] =
        json!(["sh", "-c", hook]);
    wait("the pod is accepted", || apply(host, std::slice::from_ref(&server)))?;
    wait("the pod starts", || expect_log(host, "server", "started\n"))?;

    let mut down = host.command(&["down", "--keep-data"]).spawn()?;
    let hook_started = wait("the hook runs", || expect_log(host, "server", "started\nhook\n"));
    down.kill()?;
    down.wait()?;
    hook_started?;
    run(host, "up")?;
    wait("the container is stopped and runs again", || {
        expect_log(host, "server", &format!("{ONE_RUN}started\n"))
    })
}
