//! A server whose data differs from the majority's, because the other servers' disks were reverted.

use std::fs;

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{host::Host, machine::Machine};
use nix::sys::signal::Signal;

use super::{init, wait_healthy};
use crate::wait;

const STORE: &str = "/var/lib/kontiki/server/store";
const INIT: &str = "server --cluster-init --disable-agent";

fn create(server: &Machine<'_>, name: &str) -> Result<()> {
    let manifest =
        format!(r#"{{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {{"name": "{name}"}}}}"#);
    wait("a write succeeds", || {
        server.kubectl()?.run_with(&["apply", "-f", "-", "--request-timeout=5s"], &manifest)
    })
    .map(drop)
}

fn config_maps(server: &Machine<'_>) -> Result<String> {
    server.kubectl()?.run(&["get", "configmaps", "-o", "name", "--request-timeout=5s"])
}

/// The diverged server is the one with `--cluster-init`, which must not create a cluster from its
/// emptied store.
pub fn quarantine_and_resync(host: &Host) -> Result<()> {
    let mut first = Machine::new(host, "first", 1)?;
    let mut others = [Machine::new(host, "second", 2)?, Machine::new(host, "third", 3)?];
    let join = format!("{} --disable-agent", init(&mut first, "--disable-agent")?.0);
    others.iter_mut().try_for_each(|server| server.start(&join))?;
    wait_healthy(&first, 3, 0)?;
    first.fails("member resync second", "second is not known to differ")?;

    for server in &mut others {
        server.stop(Signal::SIGTERM)?;
        server.shell(&format!("cp -a {STORE} /var/lib/snapshot"))?;
    }
    others.iter_mut().try_for_each(|server| server.start(&join))?;
    // A member learns from a later entry that an entry is committed.
    create(&first, "lost")?;
    create(&first, "lost-too")?;
    first.stop(Signal::SIGTERM)?;
    for server in &mut others {
        server.stop(Signal::SIGTERM)?;
        server.shell(&format!("rm -r {STORE}; mv /var/lib/snapshot {STORE}"))?;
    }
    others.iter_mut().try_for_each(|server| server.start(&join))?;
    others.iter().try_for_each(|server| create(server, "new"))?;

    const PROBLEM: &str = "server first holds other data than the majority and has stopped \
                           serving: `kontiki member resync first`";
    first.start(INIT)?;
    wait("status names the server", || others[0].fails("status", PROBLEM))?;
    wait("the server waits for the operator", || {
        first.log().find("so it serves nothing").context("not logged")
    })?;
    ensure!(config_maps(&first).is_err(), "the diverged server serves");

    // The quarantine survives a restart of the server, and of those that have found it.
    first.stop(Signal::SIGTERM)?;
    others.iter_mut().try_for_each(|server| server.stop(Signal::SIGTERM))?;
    first.start(INIT)?;
    others.iter_mut().try_for_each(|server| server.start(&join))?;
    wait("status names the server again", || others[0].fails("status", PROBLEM))?;
    ensure!(config_maps(&first).is_err(), "the diverged server serves after its restart");

    // The server's own kubeconfig leads to the others.
    wait("the server copies the state", || first.kontiki("member resync first"))?;
    wait_healthy(&first, 3, 0)?;
    let listed = wait("the server serves", || config_maps(&first))?;
    ensure!(listed.contains("configmap/new") && !listed.contains("lost"), "{listed}");
    let entries = fs::read_dir(first.data("server/store"))?.flatten();
    let quarantined =
        entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("diverged-"));
    ensure!(
        quarantined.map(|entry| entry.path().join("state/CURRENT").exists()).eq([true]),
        "the diverged data was not kept"
    );
    Ok(())
}
