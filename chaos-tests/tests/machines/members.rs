//! Server membership changes: replacement, removal, VIP failover, and recovery from quorum loss.

use std::{
    fs,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use anyhow::{Context, Result, anyhow, ensure};
use kontiki_chaos_tests::{host::Host, kubectl::Kubectl, machine::Machine};
use nix::sys::signal::Signal;

use super::{init, rows, wait_healthy};
use crate::wait;

const VIP: &str = "192.0.2.100";
/// Maximum number of writes that the background writer attempts.
const WRITES_MAX: usize = 5000;

/// Starts three servers without agents. Also returns the arguments for joining another server.
fn three_servers<'a>(host: &'a Host, flags: &str) -> Result<([Machine<'a>; 3], String)> {
    let mut servers =
        [Machine::new(host, "s1", 1)?, Machine::new(host, "s2", 2)?, Machine::new(host, "s3", 3)?];
    let join = init(&mut servers[0], &format!("--disable-agent {flags}"))?.0 + " --disable-agent";
    servers[1].start(&join)?;
    servers[2].start(&join)?;
    wait_healthy(&servers[0], 3, 0)?;
    Ok((servers, join))
}

/// A column of a server's row in `kontiki member list`.
fn column(machine: &Machine<'_>, name: &str, column: usize) -> Result<String> {
    let row = rows(machine, "member list")?.into_iter().find(|row| row[0] == name);
    Ok(row.with_context(|| format!("{name} is not listed"))?.swap_remove(column))
}

/// Creates ConfigMaps until `stop` is set, and returns the names of the acknowledged ones.
fn write(kubectl: &Kubectl, stop: &AtomicBool) -> Vec<String> {
    let names = (0..WRITES_MAX)
        .take_while(|_| !stop.load(Ordering::Relaxed))
        .map(|number| format!("write-{number}"));
    names
        .filter(|name| kubectl.run(&["create", "configmap", name, "--request-timeout=2s"]).is_ok())
        .collect()
}

pub fn replace_and_remove(host: &Host) -> Result<()> {
    let (mut servers, join) = three_servers(host, &format!("--control-plane-vip {VIP}"))?;
    ensure!(join.contains(VIP), "{join}");
    // Copy the kubeconfig, because the test wipes a server's disk. It points at the VIP.
    let kubeconfig = host.write("kubeconfig", std::fs::read(servers[0].kubeconfig())?)?;
    ensure!(std::fs::read_to_string(kubeconfig)?.contains(VIP));
    let kubectl = host.kubectl()?;
    let stop = AtomicBool::new(false);
    let acknowledged = thread::scope(|scope| {
        let writer = scope.spawn(|| write(&kubectl, &stop));
        let changed = change_members(&mut servers, &join, &kubectl);
        stop.store(true, Ordering::Relaxed);
        changed.and(writer.join().map_err(|_| anyhow!("the writer panicked")))
    })?;
    let stored = wait("the API responds", || kubectl.run(&["get", "configmaps", "-o", "name"]))?;
    let lost: Vec<_> = acknowledged
        .iter()
        .filter(|name| !stored.contains(&format!("configmap/{name}\n")))
        .collect();
    ensure!(
        !acknowledged.is_empty() && lost.is_empty(),
        "{} writes were acknowledged, and these are lost: {lost:?}",
        acknowledged.len()
    );
    Ok(())
}

fn change_members(servers: &mut [Machine<'_>; 3], join: &str, kubectl: &Kubectl) -> Result<()> {
    let leader = rows(&servers[0], "member list")?
        .into_iter()
        .find(|row| row[3] == "leader")
        .context("no leader")?;
    servers.sort_by_key(|server| server.name != leader[0]);
    let [replaced, removed, survivor] = servers;
    replaced.lose_disk()?;
    wait("the VIP moves", || kubectl.run(&["get", "--raw", "/readyz", "--request-timeout=1s"]))?;
    wait("the member is shown as down", || {
        survivor.fails("status", &format!("server {} is unreachable", replaced.name))
    })?;
    survivor
        .fails(&format!("member remove {}", removed.name), "the cluster would have no quorum")?;
    replaced.boot()?;
    replaced.start(join)?;
    wait_healthy(survivor, 3, 0)?;
    ensure!(column(survivor, &replaced.name, 1)? != leader[1], "the member has its old ID");

    removed.kontiki(&format!("member remove {}", removed.name))?;
    ensure!(
        !removed.wait_for_exit()?
            && removed.log().contains("this server was removed from its cluster"),
        "{}",
        removed.log()
    );
    wait_healthy(survivor, 2, 0)?;
    survivor.kontiki(&format!("member remove {}", replaced.name))?;
    wait_healthy(survivor, 1, 0)?;
    survivor.fails(&format!("member remove {}", survivor.name), "is the cluster's only server")
}

/// Mounts an empty file system over the data directory, like the mount point of a missing disk.
const HIDE_DATA: &str = "mount -t tmpfs tmpfs /var/lib/kontiki";

pub fn missing_data(host: &Host) -> Result<()> {
    const START: &str = "server --cluster-init --disable-agent";
    const MISSING_DATA_ERROR: &str = "/var/lib/kontiki holds none of its data";
    let mut server = Machine::new(host, "s1", 1)?;
    init(&mut server, "--disable-agent")?;
    let kubectl = server.kubectl()?;
    kubectl.run(&["create", "configmap", "ledger"])?;
    server.stop(Signal::SIGKILL)?;
    let kubeconfig = fs::read(server.kubeconfig())?;
    server.fails(
        &format!("{START} --data-dir /var/lib/mistyped"),
        "/var/lib/mistyped holds none of its data",
    )?;
    server.shell(HIDE_DATA)?;
    server.fails(START, MISSING_DATA_ERROR)?;
    server.fails(
        &format!("{START} --write-kubeconfig /var/lib/kontiki/config"),
        MISSING_DATA_ERROR,
    )?;
    // Version 0.3.0 leaves only its kubeconfig.
    server.shell("rm /etc/kontiki/member-*")?;
    server.fails(START, MISSING_DATA_ERROR)?;
    ensure!(
        server.shell("ls -A /var/lib/kontiki")?.is_empty()
            && fs::read(server.kubeconfig())? == kubeconfig
    );
    server.shell("umount /var/lib/kontiki")?;
    server.start(START)?;
    wait("the server has its data", || kubectl.get(&["configmap", "ledger"]))?;
    server.stop(Signal::SIGKILL)?;

    server.shell(HIDE_DATA)?;
    let rejection = format!("{:#}", server.kontiki(START).err().context("the server has started")?);
    server.shell(rejection.split_once("first run: ").context("no command")?.1)?;
    server.start(START)?;
    let listed = wait("a new cluster serves", || kubectl.run(&["get", "configmaps"]))?;
    ensure!(!listed.contains("ledger"), "{listed}");
    Ok(())
}

pub fn reset(host: &Host) -> Result<()> {
    let ([mut first, mut second, mut survivor], join) = three_servers(host, "")?;
    let kubectl = survivor.kubectl()?;
    kubectl.run(&["create", "secret", "generic", "kept", "--from-literal=key=value"])?;
    wait("s1 has recorded its name", || {
        kubectl.get(&["secret", "-n", "kube-system", "kontiki-node-s1"])
    })?;
    survivor.fails("server --cluster-reset", "another kontiki process is using")?;
    wait("the survivor has recorded the server that joined beside it", || {
        ensure!(fs::read_to_string(survivor.data("server/node.json"))?.contains("\"192.0.2.2\""));
        Ok(())
    })?;
    survivor.stop(Signal::SIGKILL)?;
    survivor.fails(
        "server --cluster-reset",
        "other servers of this cluster are running: 192.0.2.1, 192.0.2.2",
    )?;
    first.power_off()?;
    second.power_off()?;
    survivor.start(&join)?;
    wait("status names the lost quorum", || survivor.fails("status", "the store has no leader"))?;
    survivor.stop(Signal::SIGTERM)?;

    ensure!(survivor.kontiki("server --cluster-reset")?.contains("the cluster's only member"));
    survivor.start(&join)?;
    wait_healthy(&survivor, 1, 0)?;
    ensure!(kubectl.get(&["secret", "kept"])?["data"]["key"] == "dmFsdWU=");
    survivor.kontiki("member remove s1")?;

    // The two former members still form a quorum of the old cluster. Initially, block them from
    // reaching the survivor.
    survivor.shell("iptables -A INPUT -m iprange --src-range 192.0.2.1-192.0.2.2 -j DROP")?;
    first.boot()?;
    first.start("server --cluster-init --disable-agent")?;
    second.boot()?;
    second.start(&join)?;
    wait("the former members serve", || {
        first.kubectl()?.run(&["create", "configmap", "stray", "--request-timeout=5s"])
    })?;
    survivor.shell("iptables -F INPUT")?;
    const RESET_ERROR: &str = "the cluster was reset on 192.0.2.3, without this server";
    for former in [&mut first, &mut second] {
        ensure!(!former.wait_for_exit()? && former.log().contains(RESET_ERROR), "{}", former.log());
    }
    second.fails(&join, RESET_ERROR)?;
    second.shell("rm -r /var/lib/kontiki/server")?;
    second.start(&join.replace(&first.address, &survivor.address))?;
    wait_healthy(&survivor, 2, 0)?;
    let kubectl = second.kubectl()?;
    ensure!(
        wait("the API responds", || kubectl.get(&["secret", "kept"]))?["data"]["key"] == "dmFsdWU="
    );
    ensure!(
        !kubectl.run(&["get", "configmaps"])?.contains("stray"),
        "a former member wrote to the new cluster"
    );
    Ok(())
}
