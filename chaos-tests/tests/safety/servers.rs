//! Removal, reset, restore, backup retention and VIP ownership on separate machines.

use std::fs;

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{host::Host, machine::Machine, suites::Test};
use nix::sys::signal::Signal;
use serde_json::json;

use super::{connect, contains, database, has_data, import, run, start_database, volume};
use crate::{
    machines::{init, wait_healthy},
    wait,
};

pub const TESTS: &[(&str, Test)] = &[
    ("volume_survives_member_remove_retention_reset_and_restore", volume_survives),
    ("former_servers_get_no_agent_and_never_serve_again", former_servers),
    ("vip_of_another_cluster_is_not_taken", foreign_vip),
    ("leader_that_cannot_decrypt_gives_up_the_vip", undecryptable_leader),
];

const VIP: &str = "192.0.2.100";
const WITH_VIP: &str = "--disable-agent --control-plane-vip 192.0.2.100";

fn holds_vip(server: &Machine<'_>) -> Result<bool> {
    Ok(server.shell("ip address")?.contains(VIP))
}

fn volume_survives(host: &Host) -> Result<()> {
    let mut first = Machine::new(host, "s1", 1)?;
    let mut second = Machine::new(host, "s2", 2)?;
    let join = init(&mut first, "--disable-agent")?.0;
    second.start(&join)?;
    wait_healthy(&first, 2, 1)?;
    import(host, &second)?;
    connect(host, &first)?;
    start_database(host, &database(&json!({})))?;
    let file = second.data(&format!("agent/kubelet/local-volumes/{}/table", volume(host)?));

    contains(&run(host, "member remove s2")?, "of claim default/data-db-0")?;
    second.wait_for_exit()?;
    first.stop(Signal::SIGTERM)?;
    second.fails(&join, "this server was removed from its cluster")?;
    ensure!(file.exists());
    first.start("server --cluster-init --disable-agent")?;
    wait("status names the claim", || {
        first.fails("status", "claim default/data-db-0 has lost its data")
    })?;
    second.shell("rm -r /var/lib/kontiki/server")?;
    second.start(&join)?;
    wait_healthy(&first, 2, 1)?;
    has_data(host, "db-0")?;

    first.power_off()?;
    second.stop(Signal::SIGKILL)?;
    second.kontiki("server --cluster-reset")?;
    second.start(&format!("{join} --backup-interval 1s --backup-retention 1"))?;
    connect(host, &second)?;
    has_data(host, "db-0")?;

    let created = run(host, "backup create")?;
    let scheduled = wait("a scheduled backup follows", || {
        let newest = run(host, "backup list")?.lines().last().map(str::to_owned);
        newest.filter(|line| line.ends_with("scheduled.backup")).context("none yet")
    })?;
    wait("retention deletes it", || {
        (!run(host, "backup list")?.contains(&scheduled)).then_some(()).context("it exists")
    })?;
    second.stop(Signal::SIGKILL)?;
    second.shell("cp /var/lib/kontiki/server/backup-secret /run")?;
    let restore = format!(
        "backup restore {} --secret-file /run/backup-secret",
        created.split(' ').nth(2).context("no path")?
    );
    second.fails(&restore, "is not empty")?;
    second.shell("rm -r /var/lib/kontiki/server")?;
    second.kontiki(&restore)?;
    second.start("server --cluster-init")?;
    has_data(host, "db-0")
}

fn former_servers(host: &Host) -> Result<()> {
    let mut survivor = Machine::new(host, "s1", 1)?;
    let mut agent = Machine::new(host, "agent", 4)?;
    let mut former_servers = [Machine::new(host, "s2", 2)?, Machine::new(host, "s3", 3)?];
    let (join, join_agent) = init(&mut survivor, WITH_VIP)?;
    let join = join + " --disable-agent";
    let restart = "server --cluster-init --disable-agent";
    former_servers.iter_mut().try_for_each(|server| server.start(&join))?;
    agent.start(&join_agent)?;
    wait_healthy(&survivor, 3, 1)?;
    former_servers.iter_mut().try_for_each(Machine::power_off)?;
    survivor.stop(Signal::SIGKILL)?;
    survivor.kontiki("server --cluster-reset")?;
    survivor.start(restart)?;
    wait("the agent learns of the reset", || {
        contains(&fs::read_to_string(agent.data("agent/node.json"))?, "\"epoch\": 1")
    })?;

    // The former servers have not detected the reset, so they take the VIP, which is the agent's
    // --join URL.
    survivor.stop(Signal::SIGTERM)?;
    agent.stop(Signal::SIGTERM)?;
    former_servers
        .iter_mut()
        .try_for_each(|server| server.boot().and_then(|()| server.start(&join)))?;
    let kubectl = former_servers[0].kubectl()?;
    wait("the former servers serve", || {
        kubectl.run(&["delete", "node", "agent", "--ignore-not-found", "--request-timeout=2s"])
    })?;
    agent.start(&join_agent)?;
    wait("the agent refuses them", || {
        contains(&agent.log(), "belongs to the cluster from before a reset or restore")
    })?;
    ensure!(
        kubectl.run(&["get", "nodes", "-o", "name"])?.is_empty(),
        "the agent has registered with the former servers"
    );

    survivor.start(restart)?;
    former_servers.iter_mut().try_for_each(|server| server.wait_for_exit().map(drop))?;
    wait_healthy(&survivor, 1, 1)?;
    survivor.power_off()?;
    former_servers.iter().try_for_each(|server| server.fails(&join, "the cluster was reset on"))?;
    former_servers[0].fails("server --cluster-reset", "the cluster was reset on")
}

fn foreign_vip(host: &Host) -> Result<()> {
    let mut owner = Machine::new(host, "s1", 1)?;
    let mut other = Machine::new(host, "s2", 2)?;
    init(&mut owner, WITH_VIP)?;
    wait_healthy(&owner, 1, 0)?;
    let with_vip = format!("server --cluster-init {WITH_VIP}");
    other.fails(&with_vip, "is in use by another machine")?;
    init(&mut other, "--disable-agent")?;
    other.stop(Signal::SIGTERM)?;
    other.start(&with_vip)?;
    wait("status names the conflict", || {
        other.fails("status", "a machine outside this cluster holds the VIP")
    })?;
    ensure!(holds_vip(&owner)? && !holds_vip(&other)?);
    owner.power_off()?;
    wait_healthy(&other, 1, 0)
}

fn undecryptable_leader(host: &Host) -> Result<()> {
    let mut broken = Machine::new(host, "s1", 1)?;
    let mut intact = Machine::new(host, "s2", 2)?;
    let join = init(&mut broken, WITH_VIP)?.0;
    // The long election timeout ensures that the `broken` server wins the election after it
    // restarts.
    intact.start(&format!("{join} --disable-agent --election-timeout 20000"))?;
    wait_healthy(&broken, 2, 0)?;
    broken.stop(Signal::SIGKILL)?;
    broken.shell("sed -i s/key1/other/ /var/lib/kontiki/server/pki/encryption.yaml")?;
    broken.start("server --cluster-init --disable-agent")?;
    wait("the leader steps down", || {
        contains(&broken.log(), "because this server cannot decrypt its Secrets")
    })?;
    wait("Secrets are readable at the VIP", || {
        intact.kontiki("get secrets -A --request-timeout=2s")
    })?;
    ensure!(holds_vip(&intact)? && !holds_vip(&broken)?);
    Ok(())
}
