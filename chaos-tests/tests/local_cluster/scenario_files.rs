//! `kontiki chaos run -f`: disk faults, probes that keep their connections, and write probes.

use std::{
    fs,
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::checked_stdout,
    host::{Host, TINY_IMAGE},
    node::signal,
    suites::Test,
};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::{
    safety::{apply, contains, object, run},
    wait,
};

pub const TESTS: &[(&str, Test)] = &[
    ("disk_faults_affect_one_node_and_always_end", disk_faults),
    ("probes_keep_their_connections_and_find_lost_writes", probes),
];

/// Port 80 stores the query of `/cgi-bin/disk` and of `/cgi-bin/memory`, and lists the stored
/// values at `/disk/ids` and `/memory/ids`. Ports 81 (HTTP) and 82 (lines) keep their connections.
const SERVE: &str = r#"
    mkdir -p /www/cgi-bin; ln -s /disk /memory /www/
    for store in disk memory; do
        printf '#!/bin/sh -e\necho $QUERY_STRING >>/%s/ids\necho\n' $store >/www/cgi-bin/$store
        chmod +x /www/cgi-bin/$store
    done
    httpd -h /www
    nc -ll -p 81 -e sh -c 'while read -r line; do [ ${#line} -gt 1 ] || printf "HTTP/1.1 204 \r\n\r\n"; done' &
    nc -ll -p 82 -e sh -c 'while read -r line; do echo pong; done' &
    trap exit TERM; sleep 86400 & wait"#;
const APPEND: &str = "echo row >>/disk/table";

/// Starts a pod on each node, named after it, and the Service `store` for the one on the agent.
fn start(host: &Host) -> Result<()> {
    host.up(&[])?;
    let pod = |node: &str| {
        let container = json!({
            "name": "main",
            "image": TINY_IMAGE,
            "command": ["sh", "-c", SERVE],
            "readinessProbe": { "tcpSocket": { "port": 82 }, "periodSeconds": 1 },
            // A replaced system call must pass the seccomp filter.
            "securityContext": { "seccompProfile": { "type": "RuntimeDefault" } },
            "volumeMounts": [
                { "name": "disk", "mountPath": "/disk" },
                { "name": "memory", "mountPath": "/memory" },
            ],
        });
        let volumes = json!([
            { "name": "disk", "hostPath": { "path": "/srv" } },
            { "name": "memory", "emptyDir": { "medium": "Memory" } },
        ]);
        let spec = json!({ "nodeName": node, "containers": [container], "volumes": volumes });
        object("v1", "Pod", node, json!({ "metadata": { "labels": { "on": node } }, "spec": spec }))
    };
    let ports = [80, 81, 82].map(|port| json!({ "name": format!("p{port}"), "port": port }));
    let service = json!({ "spec": { "selector": { "on": "agent-1" }, "ports": ports } });
    apply(host, &[pod("server-1"), pod("agent-1"), object("v1", "Service", "store", service)])?;
    run(host, "wait --for=condition=Ready pods --all --timeout=2m").map(drop)
}

fn scenario_command(host: &Host, scenario: &Value) -> Result<Command> {
    host.write("scenario.yaml", scenario.to_string())?;
    Ok(host.command(&["chaos", "run", "-f", "scenario.yaml"]))
}

/// The output of a scenario that must fail.
fn failure(command: &mut Command) -> Result<String> {
    Ok(checked_stdout(&command.output()?).err().context("the scenario passed")?.to_string())
}

fn fault(kind: &str, duration: &str) -> Value {
    json!({ "kind": kind, "target": { "node": "agent-1" }, "duration": duration })
}

fn shell(host: &Host, pod: &str, script: &str) -> Result<String> {
    host.kontiki(&["exec", pod, "--", "sh", "-ec", script])
}

/// The error of a script that must fail on the agent.
fn refusal(host: &Host, script: &str) -> Result<String> {
    let error = shell(host, "agent-1", script).err();
    Ok(error.with_context(|| format!("`{script}` succeeded"))?.to_string())
}

/// A run whose only fault lasts until the test ends it.
struct Runner(Child);

impl Runner {
    fn start(host: &Host, kind: &str) -> Result<Self> {
        let mut command = scenario_command(host, &json!({ "faults": [fault(kind, "1h")] }))?;
        let log = host.write("runner.log", "")?;
        let runner = Self(command.stdout(fs::File::create(&log)?).stderr(Stdio::piped()).spawn()?);
        wait("the fault starts", || contains(&fs::read_to_string(&log)?, "of agent-1"))?;
        Ok(runner)
    }

    /// Waits for the run to fail, and returns its error.
    fn error(mut self) -> Result<String> {
        let error = std::io::read_to_string(self.0.stderr.take().context("no standard error")?)?;
        ensure!(!self.0.wait()?.success(), "the run passed");
        Ok(error)
    }
}

impl Drop for Runner {
    fn drop(&mut self) {
        drop(self.0.kill().and_then(|()| self.0.wait()));
    }
}

fn disk_faults(host: &Host) -> Result<()> {
    start(host)?;
    shell(host, "agent-1", APPEND)?;
    impossible_fault_is_refused_before_any_other(host)?;
    let volume = host.state().join("nodes/agent-1/fs/root/srv");
    let check_isolation = || {
        shell(host, "server-1", APPEND)?;
        shell(host, "agent-1", "echo row >/memory/table; grep -q row /disk/table")?;
        Ok::<_, anyhow::Error>(fs::write(volume.join("from-host"), "row")?)
    };

    let runner = Runner::start(host, "disk-full")?;
    for script in [APPEND, "echo new >/disk/table", "mkdir /tmp/new"] {
        contains(&refusal(host, script)?, "No space left on device")?;
    }
    contains(&shell(host, "agent-1", "df /disk")?, " 0 100% ")?;
    check_isolation()?;
    shell(host, "agent-1", "rm /disk/from-host")?;
    signal(runner.0.id().try_into()?, Signal::SIGINT)?;
    contains(&runner.error()?, "interrupted")?;
    shell(host, "agent-1", APPEND)?;

    let runner = Runner::start(host, "disk-read-only")?;
    for script in [APPEND, "rm /disk/table", "cd /disk; mv table other", "touch /tmp/new"] {
        contains(&refusal(host, script)?, "Read-only file system")?;
    }
    check_isolation()?;
    drop(runner);
    wait("the fault ends with its killed runner", || shell(host, "agent-1", APPEND))?;

    let runner = Runner::start(host, "disk-hang")?;
    let writer = shell(host, "agent-1", &format!("({APPEND}) >/dev/null 2>&1 & echo $!"))?;
    // The shell has opened the file, and is stopped in its `write`.
    let is_held = format!("cd /proc/{}; ls -l fd/1 | grep table; grep ') t' stat", writer.trim());
    wait("the write hangs", || shell(host, "agent-1", &is_held))?;
    check_isolation()?;
    let rows = || Ok::<_, anyhow::Error>(fs::read_to_string(volume.join("table"))?.lines().count());
    ensure!(rows()? == 3, "the table has {} rows during the hang", rows()?);
    run(host, "down --keep-data")?;
    ensure!(rows()? == 4, "the table has {} rows after the hang", rows()?);
    contains(&runner.error()?, "the disk fault ended early")
}

fn impossible_fault_is_refused_before_any_other(host: &Host) -> Result<()> {
    let scenario = json!({ "faults": [fault("pause", "1s"), fault("disk-full", "1s")] });
    let allowed = scenario_command(host, &scenario)?;
    let mut command = Command::new("setpriv");
    command.args(["--bounding-set", "-sys_ptrace"]).arg(allowed.get_program());
    command.args(allowed.get_args()).current_dir(host.directory());
    command.envs(allowed.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let output = failure(&mut command)?;
    contains(&output, "faults[1]: disk-full is not possible")?;
    contains(&output, "CAP_SYS_PTRACE")?;
    ensure!(!output.contains("pause of"), "{output}");
    Ok(())
}

fn probes(host: &Host) -> Result<()> {
    start(host)?;
    let results = || -> Result<Value> {
        let text = fs::read(host.directory().join("chaos-report/results.json"))?;
        Ok(serde_json::from_slice::<Value>(&text)?["faults"].take())
    };

    // The Service has no other endpoint, so nothing resets the connections of the isolated node.
    let kept = json!([
        { "http": "http://store:81/", "keepConnection": true },
        { "tcp": "store:82", "keepConnection": true, "send": "ping\n", "expect": "pong" },
    ]);
    let scenario = json!({ "settle": "0s", "probes": kept, "faults": [fault("isolate", "3s")] });
    checked_stdout(&scenario_command(host, &scenario)?.output()?)?;
    for index in 0..2 {
        let probe = &results()?[0]["probes"][index];
        ensure!(probe["failed"].as_u64() > Some(0) && probe["reconnects"] == 0, "{probe}");
    }
    wait("the probes' pod is deleted", || {
        let pods = run(host, "get pods -o name")?;
        ensure!(!pods.contains("chaos"), "{pods}");
        Ok(())
    })?;

    let closing = json!([{ "http": "http://store/cgi-bin/memory", "keepConnection": true }]);
    let scenario = json!({ "probes": closing, "faults": [fault("isolate", "3s")] });
    contains(&failure(&mut scenario_command(host, &scenario)?)?, "cannot keep a connection")?;

    let writes = json!([
        {
            "from": "on",
            "timeout": "5s",
            "rate": 10,
            "write": { "exec": ["wget", "-qO-", "http://store/cgi-bin/disk?{id}"] },
            "verify": {
                "exec": ["sh", "-c", "wget -qO- store/disk/ids | grep -E $(echo {ids} | tr , '|')"],
            },
        },
        {
            "timeout": "5s",
            "write": { "http": "http://store/cgi-bin/memory?{id}" },
            "verify": { "http": "http://store/memory/ids" },
        },
    ]);
    let faults = [fault("disk-hang", "1s"), fault("power-cut", "1s")];
    let scenario = json!({ "settle": "0s", "probes": writes, "faults": faults });
    let output = failure(&mut scenario_command(host, &scenario)?)?;
    contains(&output, "FAILED fault 2: lostWrites of writes with http://store/cgi-bin/memory")?;
    contains(&output, "1 of 13 checks failed")?;
    let results = results()?;
    let durable = &results[1]["probes"][0];
    ensure!(durable["verifiedWrites"].as_u64() >= Some(120), "{durable}");
    ensure!(results[0]["affectedCalls"].as_u64() > Some(0), "{}", results[0]);
    Ok(())
}
