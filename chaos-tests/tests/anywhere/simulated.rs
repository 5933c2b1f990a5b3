//! Clusters with simulated nodes, run by a user without any privileges.

use std::{fs, net::TcpListener, os::unix::fs::symlink};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{host::Host, suites::Test};

use super::{
    COUNTER, DEMO,
    user::{PROGRAM, User},
};
use crate::{safety::contains, wait};

pub const TESTS: &[(&str, Test)] = &[
    ("make_up_falls_back_to_real_servers_that_survive_faults", servers_are_real),
    ("eight_clusters_run_at_once", eight_clusters),
    ("links_serve_as_the_assets_of_envtest", envtest),
];

fn servers_are_real(host: &Host) -> Result<()> {
    let user = User::new(host)?;
    // The ports of another cluster's servers.
    let _taken = [6443, 2379, 2380, 10250].map(|port| TcpListener::bind(("0.0.0.0", port)));
    host.write("examples/demo.yaml", DEMO)?;
    host.write("local-cluster.sh", include_str!("../../../tools/local-cluster.sh"))?;
    let output = user.shell(&format!("bash local-cluster.sh {PROGRAM} up"))?;
    contains(&output, "mode: simulated, because real nodes need")?;
    let steps: Vec<&str> = output
        .lines()
        .skip_while(|line| !line.starts_with("Deploy an application"))
        .skip(1)
        .collect();
    let [deploy, kill, result] = steps[..] else { anyhow::bail!("{output}") };
    user.shell(deploy)?;
    contains(&user.shell("kontiki logs deployment/demo")?, "is simulated")?;
    contains(&user.shell("kontiki get nodes")?, "+simulated")?;
    user.shell(
        "kontiki create job once --image absent:1; kontiki wait job/once --for condition=Complete \
         --timeout 2m",
    )?;
    host.write("counter.yaml", COUNTER)?;
    user.shell("kontiki apply -f counter.yaml --wait")?;
    contains(&user.expect_failure("kontiki exec counter -- true")?, "is simulated")?;
    user.shell("kontiki delete -f counter.yaml")?;
    wait("the volume is deleted", || contains(&user.shell("kontiki get pv")?, "No resources"))?;
    user.shell(kill)?;
    let status = user.expect_failure(result)?;
    contains(&status, "simulated nodes")?;
    contains(&status, "agent-1")?;
    user.shell("kontiki node start agent-1")?;
    wait("the cluster recovers", || user.shell("kontiki status"))?;

    contains(&user.expect_failure("kontiki node isolate server-1")?, "simulated")?;
    contains(
        &user.expect_failure("kontiki up --failover-after 5s")?,
        "--failover-after needs real nodes",
    )?;
    let timeline = user.shell("kontiki chaos run blackout --seed 1")?;
    contains(&timeline, "power cut")?;
    user.shell("kontiki delete deployment demo --cascade=foreground")?;
    user.shell(&format!("bash local-cluster.sh {PROGRAM} down"))?;
    ensure!(user.shell("ls -A home/.local/share/kontiki/clusters")?.is_empty(), "files are left");
    user.expect_failure(&format!("pgrep -f -- '[-]-cluster {}'", host.name)).map(drop)
}

fn eight_clusters(host: &Host) -> Result<()> {
    let mut user = User::new(host)?;
    user.clusters = (1..=8).map(|number| format!("{}-{number}", host.name)).collect();
    let start = |name: &String| {
        user.shell(&format!("kontiki up --simulate-nodes --servers 1 --agents 1 --name {name}"))
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> =
            user.clusters.iter().map(|name| scope.spawn(move || start(name))).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().ok().context("a start panicked")?.map(drop))
    })?;
    for name in &user.clusters {
        user.shell(&format!("kontiki create configmap own --context kontiki-{name}"))?;
        wait("the cluster is healthy", || user.shell(&format!("kontiki status --name {name}")))?;
    }
    Ok(())
}

/// The flags are those that controller-runtime's envtest passes.
fn envtest(host: &Host) -> Result<()> {
    const STORE: &str = "http://127.0.0.1:4001";
    let user = User::new(host)?;
    ["/mnt/etcd", "/mnt/kube-apiserver"].into_iter().try_for_each(|link| symlink(PROGRAM, link))?;
    user.shell(
        "cd home; openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj \
         /CN=envtest -keyout apiserver.key -out apiserver.crt",
    )?;
    let store = format!(
        "exec etcd --data-dir=home/store --listen-client-urls={STORE} \
         --advertise-client-urls={STORE} --listen-peer-urls=http://127.0.0.1:4002 \
         --unsafe-no-fsync=true"
    );
    let api_server = format!(
        "exec kube-apiserver --allow-privileged=true --authorization-mode=RBAC \
         --bind-address=127.0.0.1 --cert-dir=home --client-ca-file=home/apiserver.crt \
         --disable-admission-plugins=ServiceAccount --etcd-servers={STORE} --secure-port=4003 \
         --service-account-issuer=https://127.0.0.1:4003/ \
         --service-account-key-file=home/apiserver.crt \
         --service-account-signing-key-file=home/apiserver.key \
         --service-cluster-ip-range=10.0.0.0/24"
    );
    let log = || fs::File::create(host.directory().join("log"));
    let _store =
        kontiki_chaos_tests::process::ChildGuard::start(user.command(&store).stderr(log()?))?;
    wait("the store is healthy", || user.shell(&format!("curl -fsS {STORE}/health")))?;
    let _api_server =
        kontiki_chaos_tests::process::ChildGuard::start(user.command(&api_server).stderr(log()?))?;
    wait("the API server is healthy", || user.shell("curl -fksS https://127.0.0.1:4003/healthz"))
        .map(drop)
}
