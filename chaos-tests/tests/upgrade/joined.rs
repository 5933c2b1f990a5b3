//! A cluster that a release formed with `--cluster-init` and `--join` is upgraded one machine at a
//! time, under writes.

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{cluster::binary, host::Host, machine::Machine, suites::Test};
use nix::sys::signal::Signal;
use serde_json::json;

use super::{released_binary, rolling::under_writes};
use crate::{
    machines::{init, wait_healthy},
    safety::{connect, database, has_data, import, start_database},
    wait,
};

pub const TESTS: &[(&str, Test)] = &[
    ("writes_pods_volumes_and_images_of_0_2_0_survive", |host| upgrade(host, "0.2.0")),
    ("writes_pods_volumes_and_images_of_0_3_0_survive", |host| upgrade(host, "0.3.0")),
];

fn upgrade(host: &Host, version: &str) -> Result<()> {
    let mut machines = (1..=4)
        .map(|number| Machine::new(host, &format!("m{number}"), number))
        .collect::<Result<Vec<_>>>()?;
    for machine in &mut machines {
        machine.binary = released_binary(version)?;
    }
    let (server, agent) = init(&mut machines[0], "--disable-agent")?;
    let server = server + " --disable-agent";
    let lines = ["server --cluster-init --disable-agent", &server, &server, &agent];
    machines.iter_mut().zip(lines).skip(1).try_for_each(|(machine, line)| machine.start(line))?;
    wait_healthy(&machines[0], 3, 1)?;
    import(host, &machines[3])?;
    connect(host, &machines[0])?;
    start_database(host, &database(&json!({})))?;

    let kubectls = [machines[0].kubectl()?, machines[1].kubectl()?, machines[2].kubectl()?];
    under_writes(host, &kubectls, |observer| {
        for (index, line) in lines.into_iter().enumerate() {
            machines[index].stop(Signal::SIGTERM)?;
            machines[index].binary = binary().context("no binary")?;
            machines[index].start(line)?;
            // Until the third server is upgraded, this runs `status` with both the new and the
            // released build.
            wait_healthy(&machines[0], 3, 1).and_then(|()| wait_healthy(&machines[2], 3, 1))?;
            for kubectl in &kubectls {
                wait("the kubelet responds", || {
                    kubectl.run(&["get", "--raw", "/api/v1/nodes/m4/proxy/healthz"])
                })?;
            }
            observer.check(&format!("step-{index}"))?;
        }
        Ok(())
    })?;
    for command in ["cert rotate", "secrets rotate-key", "backup create"] {
        machines[0].kontiki(command)?;
    }
    let images = machines[3].kontiki("image list --data-dir /var/lib/kontiki/agent")?;
    ensure!(images.ends_with("yes\n"), "{images}");
    has_data(host, "db-0")
}
