//! A bare server in the conditions of a container: a changing address, and an overlay root.

use anyhow::Result;
use kontiki_chaos_tests::{host::Host, machine::Machine, suites::Test};
use nix::sys::signal::Signal;

use crate::{
    machines::{init, wait_healthy},
    safety::contains,
    wait,
};

pub const TESTS: &[(&str, Test)] = &[
    ("only_server_moves_to_its_machines_new_address", new_address),
    ("node_refuses_a_data_directory_on_overlayfs", on_overlay),
];

fn new_address(host: &Host) -> Result<()> {
    let mut machine = Machine::new(host, "m1", 1)?;
    init(&mut machine, "")?;
    machine.kontiki("create configmap kept")?;
    machine.stop(Signal::SIGKILL)?;
    machine.shell(
        "ip address flush dev eth0; ip address add 192.0.2.77/24 dev eth0; ip route add default \
         via 192.0.2.254",
    )?;
    machine.start("server --cluster-init")?;
    wait("the server has moved", || contains(&machine.kontiki("member list")?, "192.0.2.77"))?;
    machine.kontiki("get configmap kept")?;
    wait("its node has moved", || contains(&machine.kontiki("get nodes -o wide")?, "192.0.2.77"))?;

    // A second member needs the new peer URL.
    let token = machine.kontiki("token create --role server")?;
    let mut second = Machine::new(host, "m2", 2)?;
    second.start(&format!("server --join https://192.0.2.77:6443 --token {}", token.trim()))?;
    wait_healthy(&machine, 2, 2)
}

fn on_overlay(host: &Host) -> Result<()> {
    let machine = Machine::new(host, "m1", 1)?;
    machine.shell(
        "cd /var/lib; mkdir -p lower upper work kontiki; mount -t overlay overlay -o \
         lowerdir=lower,upperdir=upper,workdir=work kontiki",
    )?;
    for command in [
        "doctor".to_owned(),
        "server --cluster-init".to_owned(),
        format!("up --name {}", host.name),
    ] {
        machine.fails(&command, "a file system other than overlayfs")?;
    }
    Ok(())
}
