//! `kontiki up --foreground` as the image runs it, and a wait that cannot end for lack of a
//! registry.

use std::{
    fs::{self, File},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::checked_stdout,
    host::{Host, ip},
    process::ChildGuard,
    suites::Test,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{COUNTER, responds};
use crate::{
    safety::{contains, run},
    wait,
};

pub const TESTS: &[(&str, Test)] = &[
    ("foreground_cluster_serves_all_addresses_and_stops_in_order", foreground),
    ("rollout_status_names_a_failing_pull", failing_pull),
    ("root_without_capabilities_learns_what_is_missing", without_capabilities),
];

fn foreground(host: &Host) -> Result<()> {
    let log = host.directory().join("log");
    host.write("counter.yaml", COUNTER)?;
    for (number, address) in [(1, "192.0.2.1"), (2, "192.0.2.2")] {
        ip(&format!("address add {address}/32 dev lo"))?;
        let flags =
            "up --foreground --listen 0.0.0.0 --tls-san 192.0.2.1,192.0.2.2 --servers 1 --agents 0";
        let mut command = host.command(&flags.split(' ').collect::<Vec<_>>());
        let file = File::create(&log)?;
        let mut up = ChildGuard(command.stdout(file.try_clone()?).stderr(file).spawn()?);
        wait("the cluster is up", || contains(&fs::read_to_string(&log)?, "current context"))?;
        host.write("outside", run(host, "config view --raw")?.replace("127.0.0.1", address))?;
        run(host, "apply -f counter.yaml --kubeconfig outside")?;
        if number == 1 {
            run(host, "create ingress counter --rule /*=counter:80")?;
        }
        responds(&format!("{address}:80"), "Hello from counter")?;
        let count = Command::new("curl")
            .args(["-fsS", "--noproxy", "*", &format!("http://{address}/count")])
            .output()?;
        contains(&checked_stdout(&count)?, &format!("{number} from counter"))?;

        kill(Pid::from_raw(i32::try_from(up.0.id())?), Signal::SIGTERM)?;
        let status = wait("it exits", || up.0.try_wait()?.context("it runs"))?;
        ensure!(status.success(), "{}", fs::read_to_string(&log)?);
        contains(&fs::read_to_string(&log)?, "for default/counter to stop")?;
        contains(&run(host, "list")?, "stopped")?;
        ip(&format!("address delete {address}/32 dev lo"))?;
    }
    Ok(())
}

fn failing_pull(host: &Host) -> Result<()> {
    run(host, "up --servers 1 --agents 0")?;
    run(host, "create deployment web --image registry.invalid/web:1")?;
    let log = host.directory().join("log");
    let _status = ChildGuard(
        host.command(&["rollout", "status", "deployment/web"])
            .stderr(File::create(&log)?)
            .spawn()?,
    );
    wait("it names the cause", || contains(&fs::read_to_string(&log)?, "cannot pull image"))?;
    contains(&fs::read_to_string(&log)?, "registry.invalid/web:1")
}

fn without_capabilities(host: &Host) -> Result<()> {
    for command in ["doctor", "up"] {
        let kontiki = host.command(&[command]);
        let mut confined = Command::new("setpriv");
        confined.args(["--bounding-set", "-sys_admin"]).arg(kontiki.get_program()).arg(command);
        confined.envs(kontiki.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let error = checked_stdout(&confined.output()?)
            .err()
            .with_context(|| format!("{command} succeeded"))?;
        contains(&format!("{error:#}"), "CAP_SYS_ADMIN")?;
    }
    Ok(())
}
