//! The checks of a machine before it becomes a node.

use anyhow::Result;
use kontiki_chaos_tests::{host::Host, machine::Machine};

/// Hides a controller in the machine's mount namespace only.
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
        machine.fails("server --cluster-init", &format!("the {name} cgroup controller (remove cgroup_disable={name}"))?;
    }
    machine.fails(&format!("up --name {}", host.name), "cgroup_enable=memory")?;
    machine.kontiki(&format!("down --name {}", host.name)).map(drop)
}
