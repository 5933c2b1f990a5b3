//! Pod addresses on containerd while a CNI plugin fails, and after it recovers.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::{checked_stdout, eventually},
    host::{Host, WAIT_TIMEOUT},
};
use serde_json::json;

use super::containerd::{create, pod};

pub const TESTS: &[(&str, crate::Test)] =
    &[("failing_cni_plugin_leaks_no_address_on_containerd", failing_plugin)];

const NODE: &str = "agent-1";
const PODS: [&str; 5] = ["succeeded", "failed", "deleted", "forced", "pending"];
/// A wrapper that replaces the last CNI plugin of the chain. While `/run/failing` exists, it logs
/// each call and fails.
const PLUGIN: &str = r#"#!/bin/sh
[ -e /run/failing ] || exec /opt/cni/bin/portmap-real
echo "$CNI_COMMAND $CNI_ARGS" >>/run/failed-calls
exit 1
"#;

fn failing_plugin(host: &Host) -> Result<()> {
    let root = start(host)?;
    let kubectl = host.kubectl()?;
    let exit = |code: u8| format!("until [ -e /node/end ]; do sleep 0.1; done; exit {code}");
    let run =
        |name: &str, script: &str| create(&kubectl, &[pod(name, script, &json!({}), &json!({}))]);
    run("succeeded", &exit(0))?;
    run("failed", &exit(1))?;
    run("deleted", "exec sleep 9999")?;
    run("forced", "exec sleep 9999")?;
    kubectl.run(&["wait", "--for=condition=Ready", "--timeout=120s", "pods", "--all"])?;

    let plugin = root.join("opt/cni/bin/portmap");
    fs::rename(&plugin, plugin.with_file_name("portmap-real"))?;
    fs::write(&plugin, PLUGIN)?;
    fs::set_permissions(&plugin, Permissions::from_mode(0o755))?;
    fs::write(root.join("run/failing"), "")?;
    fs::write(root.join("srv/end"), "")?;
    run("pending", "exec sleep 9999")?;
    kubectl.run(&["delete", "pod", "deleted", "--wait=false"])?;
    kubectl.run(&["delete", "pod", "forced", "--force"])?;
    wait_for_teardowns(&root, 4)?;
    eventually(WAIT_TIMEOUT, "an event reports the failure", || {
        Ok(kubectl.run(&["events", "--for=pod/deleted"])?.contains("FailedKillPod").then_some(()))
    })?;

    // The force-deleted pod is gone from the API, so the restarted agent can discover its sandbox
    // only through the runtime.
    host.kontiki(&["node", "crash", NODE])?;
    fs::remove_file(root.join("run/failed-calls"))?;
    wait_for_teardowns(&root, 1)?;

    fs::remove_file(root.join("run/failing"))?;
    kubectl.run(&["wait", "--for=condition=Ready", "--timeout=120s", "pod/pending"])?;
    let address = kubectl.run(&["get", "pod", "pending", "-o=jsonpath={.status.podIP}"])?;
    eventually(WAIT_TIMEOUT, "only the running pod has an address", || {
        let phases = kubectl.run(&["get", "pods", "-o=jsonpath={.items[*].status.phase}"])?;
        let allocated = addresses(&root)?;
        ensure!(
            phases == "Failed Running Succeeded" && allocated == [address.as_str()],
            "{phases}: {allocated:?}"
        );
        Ok(Some(()))
    })
}

/// Starts the cluster and returns the node's root directory.
fn start(host: &Host) -> Result<PathBuf> {
    let tools = checked_stdout(
        &Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../tools/container-tools.sh"))
            .output()?,
    )?;
    let tools = tools.trim();
    let mut up =
        host.command(&["up", "--runtime=containerd", "--offline", "--servers=1", "--agents=1"]);
    up.env("CNI_PATH", format!("{tools}/usr/lib/cni"))
        .env("PATH", format!("{tools}/usr/bin:{}", std::env::var("PATH")?));
    checked_stdout(&up.output()?)?;
    host.import_tiny()?;
    let init = fs::read_to_string(host.state().join("nodes").join(NODE).join("init.pid"))?;
    Ok(format!("/proc/{}/root", init.split_whitespace().next().context("init.pid is empty")?)
        .into())
}

/// The addresses that `host-local` has allocated.
fn addresses(root: &Path) -> Result<Vec<String>> {
    let entries = fs::read_dir(root.join("run/cni-ipam/kontiki"))?.flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    Ok(names.filter(|name| name.parse::<std::net::Ipv4Addr>().is_ok()).collect())
}

/// Waits until the teardown of every pod has failed `count` times, and checks that no pod has taken
/// a second address.
fn wait_for_teardowns(root: &Path, count: usize) -> Result<()> {
    eventually(WAIT_TIMEOUT, "every teardown is retried", || {
        let calls = fs::read_to_string(root.join("run/failed-calls"))?;
        for name in PODS {
            let argument = format!("K8S_POD_NAME={name}");
            let attempts = calls
                .lines()
                .filter(|call| call.starts_with("DEL") && call.contains(&argument))
                .count();
            ensure!(attempts >= count, "{name}: {attempts} attempts");
        }
        Ok(Some(()))
    })?;
    let allocated = addresses(root)?;
    ensure!(allocated.len() == PODS.len(), "{allocated:?}");
    Ok(())
}
