//! Three servers and an agent are upgraded one at a time, under writes, as docs/upgrades.md
//! describes.

use std::{
    process::Command,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread,
};

use anyhow::{Context, Result, anyhow, ensure};
use kontiki_chaos_tests::{
    cluster::{binary, checked_stdout},
    host::{Host, TINY_IMAGE},
    kubectl::Kubectl,
    machine::Machine,
    registry::test_files,
    suites::Test,
    tiny_image::TinyImage,
};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::released_binary;
use crate::{explicit::ExplicitCluster, wait};

pub const TESTS: &[(&str, Test)] =
    &[("no_write_is_lost_and_no_pod_restarts", no_write_is_lost_and_no_pod_restarts)];

fn no_write_is_lost_and_no_pod_restarts(host: &Host) -> Result<()> {
    let mut cluster = ExplicitCluster::new(host, "rotateCertificates: true\n")?;
    for machine in cluster.servers.iter_mut().chain([&mut cluster.agent]) {
        machine.binary = released_binary("0.1.0")?;
    }
    let image = host.write(
        "tiny.tar",
        TinyImage::new(&json!({ "Env": ["PATH=/bin"] }))?.docker_archive(TINY_IMAGE)?,
    )?;
    cluster
        .agent
        .kontiki(&format!("image import --data-dir /var/lib/kontiki/agent {}", image.display()))?;
    (0..3).try_for_each(|index| cluster.start_server(index))?;
    (0..3).try_for_each(|index| cluster.wait_ready(index))?;
    cluster.start_agent()?;
    let kubectls = [cluster.kubectl(0)?, cluster.kubectl(1)?, cluster.kubectl(2)?];
    under_writes(host, &kubectls, |observer| upgrade(&mut cluster, observer))
        .with_context(|| cluster.agent.log())?;
    let processes = cluster.agent.shell("cat /proc/[0-9]*/comm || true")?;
    ensure!(!processes.contains("httpd"), "{processes}");
    Ok(())
}

/// Starts a workload, calls `upgrade` while Secrets are being written, checks that no acknowledged
/// write is lost, and deletes the workload.
pub fn under_writes(
    host: &Host,
    kubectls: &[Kubectl; 3],
    upgrade: impl FnOnce(&Observer<'_>) -> Result<()>,
) -> Result<()> {
    kubectls[0]
        .run_with(&["create", "--validate=false", "-f", "-"], include_str!("workload.yaml"))?;
    kubectls[0].run(&["rollout", "status", "deployment/web", "--timeout=120s"])?;

    let observer =
        Observer { host, kubectls, pods: pods(&kubectls[0])?, writes: AtomicUsize::new(0) };
    let stop = AtomicBool::new(false);
    let acknowledged = thread::scope(|scope| {
        let writer = scope.spawn(|| observer.write(&stop));
        let upgraded = upgrade(&observer);
        stop.store(true, Ordering::Relaxed);
        upgraded.and(writer.join().map_err(|_| anyhow!("the writer panicked")))
    })?;
    for kubectl in kubectls {
        let stored = kubectl.run(&["get", "secrets", "-o", "name"])?;
        let lost: Vec<_> = acknowledged
            .iter()
            .filter(|name| !stored.contains(&format!("secret/{name}\n")))
            .collect();
        ensure!(
            lost.is_empty(),
            "of {} acknowledged writes, these are lost: {lost:?}",
            acknowledged.len()
        );
    }
    // The upgraded agent must be able to stop containers that still run under the released build's
    // shim.
    kubectls[0].run(&["delete", "deployment", "web", "--cascade=foreground", "--timeout=120s"])?;
    Ok(())
}

fn upgrade(cluster: &mut ExplicitCluster<'_>, observer: &Observer<'_>) -> Result<()> {
    let current = binary().context("no binary")?;
    observer.check("released").context("before the upgrade")?;
    for index in 0..3 {
        cluster.servers[index].stop(Signal::SIGTERM)?;
        observer.wait_for_writes()?;
        cluster.servers[index].binary.clone_from(&current);
        cluster.start_server(index)?;
        cluster.wait_ready(index)?;
        // The first server runs the new build, and the last server runs the released build until
        // the final step, so both builds are tested as leader.
        for leader in [&cluster.servers[2], &cluster.servers[0]] {
            observer.move_leadership(&cluster.servers, leader)?;
            let step = format!("{}-upgraded-{}-leads", cluster.servers[index].name, leader.name);
            observer.check(&step).context(step)?;
        }
    }
    cluster.agent.stop(Signal::SIGTERM)?;
    cluster.agent.binary = current;
    cluster.start_agent()?;
    wait("the new kubelet serves", || {
        observer.kubectls[0].run(&["get", "--raw", "/api/v1/nodes/agent/proxy/healthz"])
    })?;
    observer.check("agent-upgraded").context("after the agent's upgrade")
}

pub struct Observer<'a> {
    host: &'a Host,
    /// One kubectl per server.
    kubectls: &'a [Kubectl; 3],
    /// The result of [`pods`] before the upgrade.
    pods: String,
    /// The number of acknowledged writes.
    writes: AtomicUsize,
}

impl Observer<'_> {
    /// Creates Secrets through each server in turn until `stop` is set, and returns the names of
    /// the acknowledged Secrets.
    fn write(&self, stop: &AtomicBool) -> Vec<String> {
        let create = |number: usize| {
            let name = format!("write-{number}");
            self.kubectls[number % 3]
                .run(&["create", "secret", "generic", &name, "--request-timeout=5s"])
                .ok()?;
            self.writes.fetch_add(1, Ordering::Relaxed);
            Some(name)
        };
        (0..).take_while(|_| !stop.load(Ordering::Relaxed)).filter_map(create).collect()
    }

    fn wait_for_writes(&self) -> Result<()> {
        let target = self.writes.load(Ordering::Relaxed) + 5;
        wait("writes are acknowledged", || {
            (self.writes.load(Ordering::Relaxed) >= target).then_some(()).context("too few")
        })
    }

    /// Checks that the servers agree, that the controllers, the scheduler and the node work, and
    /// that no pod has restarted.
    pub fn check(&self, step: &str) -> Result<()> {
        for (index, kubectl) in self.kubectls.iter().enumerate() {
            let name = format!("{step}-{index}");
            kubectl.run(&["create", "secret", "generic", &name, "--from-literal=key=value"])?;
            ensure!(
                self.kubectls[(index + 1) % 3].get(&["secret", &name])?["data"]["key"]
                    == "dmFsdWU="
            );
            let log = kubectl.run(&["logs", "deployment/web"])?;
            ensure!(log == "started\n", "{log}");
        }
        let kubectl = &self.kubectls[0];
        let fetch = "until wget -qO- http://web | grep hello; do sleep 0.2; done";
        kubectl.run(&[
            "create",
            "job",
            step,
            &format!("--image={TINY_IMAGE}"),
            "--",
            "sh",
            "-c",
            fetch,
        ])?;
        kubectl.run(&["wait", "--for=condition=Complete", "--timeout=120s", "job", step])?;
        ensure!(
            kubectl.run(&["exec", "deployment/web", "--", "cat", "/page/index.html"])? == "hello"
        );
        let now = pods(kubectl)?;
        ensure!(now == self.pods, "the pods were\n{}and are\n{now}", self.pods);
        self.wait_for_writes()
    }

    fn move_leadership(&self, servers: &[Machine<'_>], to: &Machine<'_>) -> Result<()> {
        let etcdctl = |server: &Machine<'_>, arguments: &[&str]| {
            let mut command =
                Command::new(test_files().context("no test files")?.join("tools/usr/bin/etcdctl"));
            command
                .current_dir(self.host.directory())
                .arg(format!("--endpoints=https://{}:2379", server.address));
            checked_stdout(
                &command
                    .args(["--cacert=store-ca.crt", "--cert=s1-store.crt", "--key=s1-store.key"])
                    .args(arguments)
                    .output()?,
            )
        };
        let own_id_and_leader = |server: &Machine<'_>| {
            let status: Value =
                serde_json::from_str(&etcdctl(server, &["endpoint", "status", "-w", "json"])?)?;
            let status = &status[0]["Status"];
            status["header"]["member_id"]
                .as_u64()
                .zip(status["leader"].as_u64())
                .context("no leader")
        };
        wait(&format!("{} leads", to.name), || {
            let target = own_id_and_leader(to)?.0;
            for server in servers {
                let (id, leader) = own_id_and_leader(server)?;
                if id == leader && id != target {
                    etcdctl(server, &["move-leader", &format!("{target:x}")])?;
                }
            }
            servers.iter().try_for_each(|server| {
                (own_id_and_leader(server)?.1 == target).then_some(()).context("not yet")
            })
        })
    }
}

/// Returns one status line per pod of the Deployment. A line changes if the pod or its container
/// restarts or becomes unready.
fn pods(kubectl: &Kubectl) -> Result<String> {
    let fields = "{.metadata.uid} {.status.podIP} \
                  {.status.containerStatuses[0]['containerID','restartCount','state']}";
    let ready =
        r#"{.status.conditions[?(@.type=="ContainersReady")]['status','lastTransitionTime']}"#;
    let pods = kubectl.run(&[
        "get",
        "pods",
        "-l",
        "app=web",
        &format!(r#"-o=jsonpath={{range .items[*]}}{fields} {ready}{{"\n"}}{{end}}"#),
    ])?;
    ensure!(pods.matches("running").count() == 2, "{pods}");
    Ok(pods)
}
