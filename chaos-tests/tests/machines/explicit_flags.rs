//! Errors and warnings of a cluster with operator-provided certificates and keys.

use anyhow::{Result, ensure};
use kontiki_chaos_tests::host::Host;
use nix::sys::signal::Signal;

use crate::{explicit::ExplicitCluster, wait};

pub fn limits(host: &Host) -> Result<()> {
    let mut cluster = ExplicitCluster::new(host, "rotateCertificates: true\n")?;
    (0..3).try_for_each(|index| cluster.start_server(index))?;
    (0..3).try_for_each(|index| cluster.wait_ready(index))?;
    cluster.start_agent()?;
    let kubectl = cluster.kubectl(0)?;
    wait("the agent registers", || kubectl.get(&["node", "agent"]))?;
    ensure!(
        cluster.agent.log().contains("rotateCertificates: true has no effect"),
        "{}",
        cluster.agent.log()
    );

    let rotate =
        format!("secrets rotate-key --kubeconfig {}/s1.kubeconfig", host.directory().display());
    cluster.servers[0].fails(
        &rotate,
        "rotate the key by editing the file that --encryption-provider-config names",
    )?;

    // A member that has lost its persisted Raft vote must not rejoin with its old ID.
    let rejoin = format!("{} --initial-cluster-state existing", cluster.server_line(2));
    let restart = cluster.server_line(2);
    let wiped = &mut cluster.servers[2];
    wiped.stop(Signal::SIGKILL)?;
    wiped.shell("mount -t tmpfs tmpfs /var/lib/kontiki")?;
    wiped.fails(&restart, "/var/lib/kontiki/store holds none of its data")?;
    wiped.lose_disk()?;
    wiped.boot()?;
    wiped.fails(&rejoin, "has already been bootstrapped, but its data is missing")
}
