//! Preflight checks of a machine before it becomes a node.

use anyhow::{Result, ensure};
use kontiki_chaos_tests::{host::Host, machine::Machine};

use super::{init, wait_healthy};
use crate::wait;

/// Hides a cgroup controller in the machine's mount namespace only.
fn hide_controller(machine: &Machine<'_>, name: &str) -> Result<()> {
    let script = format!(
        "if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
           sed 's/\\b{name}\\b//' /sys/fs/cgroup/cgroup.controllers > /run/without-{name}
           mount --bind /run/without-{name} /sys/fs/cgroup/cgroup.controllers
         else
           umount --all --types cgroup --test-opts {name}
         fi"
    );
    machine.shell(&script).map(drop)
}

pub fn missing_controllers(host: &Host) -> Result<()> {
    let machine = Machine::new(host, "server", 1)?;
    for name in ["memory", "cpu", "pids"] {
        hide_controller(&machine, name)?;
        machine.fails(
            "server --cluster-init",
            &format!("the {name} cgroup controller (remove cgroup_disable={name}"),
        )?;
        machine.fails("doctor --role agent", &format!("fix: remove cgroup_disable={name}"))?;
    }
    machine.fails(&format!("up --name {}", host.name), "cgroup_enable=memory")?;
    machine.kontiki(&format!("down --name {}", host.name)).map(drop)
}

pub fn doctor(host: &Host) -> Result<()> {
    let mut machine = Machine::new(host, "server", 1)?;
    let report = machine.kontiki("doctor")?;
    for line in [
        "kernel: Linux",
        "cgroups: the cpu",
        "ports: free\n",
        "firewalld: ",
        "SELinux: ",
        "clock: ",
        "fsync: p99",
    ] {
        ensure!(report.contains(line), "{report}");
    }
    ensure!(!machine.data("").exists(), "doctor created the data directory");

    machine.shell("ip link add other up type vxlan id 7 dstport 4790")?;
    machine.fails("doctor", "4790/udp (vxlan) is in use")?;
    machine.shell("ip link delete other")?;

    let listen =
        "import signal, socket; listener = socket.create_server(('', 2380)); signal.pause()";
    let pid =
        machine.shell(&format!("/usr/bin/python3 -c \"{listen}\" > /dev/null 2>&1 & printf $!"))?;
    wait("doctor names the port's owner", || machine.fails("doctor", &format!("(PID {pid})")))?;
    machine.kontiki("doctor --role agent")?;
    machine.shell(&format!("kill {pid}"))?;
    wait("the port is free", || machine.kontiki("doctor"))?;

    init(&mut machine, "")?;
    wait_healthy(&machine, 1, 1)?;
    let report = machine.kontiki("doctor")?;
    ensure!(report.contains("ports: free or used by Kontiki"), "{report}");
    Ok(())
}
