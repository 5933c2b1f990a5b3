//! `kontiki scheduler` and `kontiki controllers` on machines of their own. The workload is a plain
//! process.

use std::{fs, process::Command};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::checked_stdout, host::Host, kubectl::Kubectl, machine::Machine,
};
use nix::sys::signal::Signal;

use super::init;
use crate::wait;

const EXAMPLE: &str = include_str!("../../../examples/process.yaml");
const SERVER: &str = "--disable-scheduler --disable-controllers --enable-process-runtime \
                      --process-hidden-paths /etc/private";
/// Makes the server resemble a systemd machine, with a symlinked resolv.conf and a separate /opt
/// mount.
const PREPARE: &str = "mkdir -p /run/resolve /etc/private; mv /etc/resolv.conf /run/resolve; ln -s ../run/resolve/resolv.conf /etc
    mount -t tmpfs tmpfs /opt; echo mounted > /opt/note";
const INSPECT: &str = "cat /opt/note; grep -q svc /etc/resolv.conf
    for hidden in /etc/kontiki /etc/private /var/lib/kontiki /var/lib/kubelet /run/kontiki; do test ! -e $hidden; done";

pub fn scheduler_and_controllers(host: &Host) -> Result<()> {
    let mut server = Machine::new(host, "server", 11)?;
    let mut controllers = Machine::new(host, "controllers", 12)?;
    let mut scheduler = Machine::new(host, "scheduler", 13)?;
    server.shell(PREPARE)?;
    server.fails(
        "server --cluster-init --disable-controllers --node-eviction-rate 1",
        "give it to `kontiki controllers`",
    )?;
    server.fails(
        "server --cluster-init --process-hidden-paths /srv",
        "requires --enable-process-runtime",
    )?;
    scheduler.fails("scheduler --kubeconfig /missing", "/missing")?;
    init(&mut server, SERVER)?;
    let kubectl = server.kubectl()?;
    kubectl.run_with(&["apply", "-f", "-"], EXAMPLE)?;

    // Start the controllers with the admin kubeconfig, because their own client certificate can
    // only be signed once they are running.
    let kubeconfig = host.write("controllers.kubeconfig", fs::read(server.kubeconfig())?)?;
    let pki = server.data("server/pki").display().to_string();
    let signing =
        format!("--cluster-signing-cert-file {pki}/ca.crt --cluster-signing-key-file {pki}/ca.key");
    let controllers_line = format!("controllers --kubeconfig {} {signing}", kubeconfig.display());
    controllers.start(&controllers_line)?;
    wait_for_holder(&kubectl, "kube-controller-manager", "controllers")?;
    let user = |name: &str| {
        host.write(
            &format!("{name}.kubeconfig"),
            server.kontiki(&format!("kubeconfig create {name}"))?,
        )
    };
    fs::copy(user("system:kube-controller-manager")?, &kubeconfig)?;
    controllers.stop(Signal::SIGTERM)?;
    ensure!(holder(&kubectl, "kube-controller-manager")?.is_empty(), "the Lease was not released");
    controllers.start(&controllers_line)?;
    scheduler.fails(
        &format!("scheduler --kubeconfig {}", user("nobody")?.display()),
        "cannot read the Lease",
    )?;
    ensure!(
        kubectl.get(&["lease", "-n", "kube-system", "kube-scheduler"]).is_err(),
        "the server runs a scheduler"
    );

    let kubeconfig = user("system:kube-scheduler")?;
    scheduler.start(&format!(
        "scheduler --kubeconfig {} --client-ca-file {pki}/ca.crt",
        kubeconfig.display()
    ))?;
    kubectl
        .run(&["rollout", "status", "deployment/site", "--timeout=120s"])
        .with_context(|| controllers.log() + &scheduler.log())?;
    let output = kubectl.run(&["exec", "deployment/site", "--", "sh", "-ec", INSPECT])?;
    ensure!(output == "mounted\n", "{output}");
    endpoints(&kubectl, &controllers, &scheduler, &pki)?;

    // A server with its own scheduler competes for the same Lease, and takes it over.
    server.stop(Signal::SIGTERM)?;
    server
        .start(&format!("server --cluster-init {}", SERVER.replace("--disable-scheduler", "")))?;
    scheduler.stop(Signal::SIGTERM)?;
    wait_for_holder(&kubectl, "kube-scheduler", "server")?;
    kubectl.run(&["scale", "deployment/site", "--replicas=1"])?;
    wait("the controllers work with the restarted server", || {
        let pods = kubectl.run(&["get", "pods", "-o", "name"])?;
        ensure!(pods.lines().count() == 1, "{pods}");
        Ok(())
    })
}

fn endpoints(
    kubectl: &Kubectl,
    controllers: &Machine<'_>,
    scheduler: &Machine<'_>,
    pki: &str,
) -> Result<()> {
    let expect = |server: &str, path: &str, credentials: &str, expected: &str| {
        let mut command = Command::new(&kubectl.program);
        command.args([
            "--kubeconfig=/dev/null",
            "--insecure-skip-tls-verify",
            "--server",
            server,
            "get",
            "--raw",
            path,
        ]);
        let output = checked_stdout(&command.args(credentials.split(' ')).output()?)
            .unwrap_or_else(|error| error.to_string());
        ensure!(output.contains(expected), "{server}{path}: {output}");
        Ok(())
    };
    let controllers = format!("https://{}:10257", controllers.address);
    let scheduler = format!("https://{}:10259", scheduler.address);
    let token = format!("--token={}", kubectl.run(&["create", "token", "default"])?.trim());
    for server in [&controllers, &scheduler] {
        expect(server, "/readyz", "--token=wrong", "ok")?;
        expect(server, "/metrics", "--token=wrong", "You must be logged in")?;
        expect(server, "/metrics", &token, "cannot get path")?;
    }
    kubectl.run(&[
        "create",
        "clusterrolebinding",
        "metrics",
        "--clusterrole=system:monitoring",
        "--serviceaccount=default:default",
    ])?;
    expect(&controllers, "/metrics", &token, "workqueue_adds_total")?;
    let certificate = format!(
        "--client-certificate={pki}/apiserver-kubelet-client.pem \
         --client-key={pki}/apiserver-kubelet-client.pem"
    );
    expect(&scheduler, "/metrics", &certificate, "scheduler_schedule_attempts_total")
}

fn holder(kubectl: &Kubectl, lease: &str) -> Result<String> {
    kubectl.run(&[
        "get",
        "lease",
        "-n",
        "kube-system",
        lease,
        "-o",
        "jsonpath={.spec.holderIdentity}",
    ])
}

fn wait_for_holder(kubectl: &Kubectl, lease: &str, machine: &str) -> Result<()> {
    wait(&format!("{machine} holds the Lease {lease}"), || {
        let holder = holder(kubectl, lease)?;
        ensure!(holder.starts_with(&format!("{machine}_")), "the Lease is held by {holder:?}");
        Ok(())
    })
}
