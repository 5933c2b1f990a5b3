//! Rotation of the CAs under load and through failures, after which a removed server's disk gives
//! no access.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::checked_stdout,
    host::{Host, WAIT_TIMEOUT},
    kubectl::{Kubectl, program},
    machine::Machine,
    registry::test_files,
};
use nix::sys::signal::Signal;
use serde_json::json;

use crate::{
    failover::{Fleet, WEB, get, without_failures},
    machines::wait_healthy,
    safety::{apply, contains, object},
    wait,
};

const ROTATE: &str = "cert rotate-ca";
const CONFIRM: &str = "cert rotate-ca --confirm";
/// Indexes into the fleet. The machines before [`REMOVED`] are the remaining servers.
const REMOVED: usize = 3;
const AGENT: usize = 4;
const ABSENT_AGENT: usize = 5;

pub fn rotation(host: &Host) -> Result<()> {
    let mut fleet = Fleet::start(host, (4, "--disable-agent"), (2, ""))?;
    fleet.serve(&[AGENT, ABSENT_AGENT])?;
    fleet.wait_for_backends(AGENT, WEB, &[AGENT, ABSENT_AGENT])?;
    let first = &fleet.machines[0];
    contains(&first.kontiki("member remove m3")?, "kontiki cert rotate-ca")?;
    wait_healthy(first, 3, 2)?;
    first.fails(CONFIRM, "no rotation of the CAs has begun")?;
    first.kontiki("kubeconfig create alice")?;
    let metadata = json!({ "annotations": { "kubernetes.io/service-account.name": "default" } });
    let secret = json!({ "metadata": metadata, "type": "kubernetes.io/service-account-token" });
    apply(host, &[object("v1", "Secret", "legacy", secret)])?;
    // This leaves a record that is sealed with the old CA's key.
    first.kontiki("secrets rotate-key")?;
    let encryption = fs::read(first.data("server/pki/encryption.yaml"))?;
    let old_backup = backup(first)?;
    let old_token = token(first)?;
    let old_pki = fleet.machines[REMOVED].data("server/pki");
    let spare = Machine::new(host, "spare", 20)?;

    let network = fleet.machines[AGENT].network()?;
    let rotate = || {
        let operator = interrupt(&mut fleet)?;
        under_writes(&fleet.machines[operator].kubectl()?, "strict", false, || {
            fleet.machines[ABSENT_AGENT].start(&fleet.commands[ABSENT_AGENT])?;
            let server = &fleet.machines[operator];
            let report = server.kontiki(ROTATE)?;
            ["default/m4", "default/legacy", "alice", CONFIRM]
                .into_iter()
                .try_for_each(|older| contains(&report, older))?;
            wait("status reports the stage", || {
                server.fails("status", "waits for a confirmation")
            })?;
            server.fails("token create", "a rotation of the CAs is in progress")?;
            server.fails("secrets rotate-key", "a rotation of the CAs is in progress")?;
            // The host's kubeconfig is a copy from before the rotation.
            let copy = host.directory().join("kubeconfig");
            server.fails(
                &format!("{CONFIRM} --kubeconfig {}", copy.display()),
                "this kubeconfig would stop working",
            )?;
            access(host, server, &old_pki, &old_token)?
                .into_iter()
                .try_for_each(|result| result.map(drop))?;
            contains(&server.kontiki(CONFIRM)?, "The CAs were replaced")
        })
    };
    without_failures(&network, || get(WEB, WAIT_TIMEOUT).map(drop), rotate)?;

    let first = &fleet.machines[0];
    let new_token = token(first)?;
    for server in &fleet.machines[..REMOVED] {
        access(host, server, &first.data("server/pki"), &new_token)?
            .into_iter()
            .try_for_each(|result| result.map(drop))?;
        let results = access(host, server, &old_pki, &old_token)?;
        ensure!(
            results.iter().all(Result::is_err),
            "{} accepts an old credential: {results:?}",
            server.name
        );
        ensure!(
            fs::read(server.data("server/pki/encryption.yaml"))? != encryption,
            "the encryption key is unchanged"
        );
    }
    for pod in ["m4", "m5"] {
        first.kubectl()?.run(&["exec", pod, "--", "echo"])?;
    }
    ensure!(first.kontiki("token list")?.lines().count() <= 1, "a join token remains");
    spare.fails(&fleet.commands[REMOVED], "is older than the last `kontiki cert rotate-ca`")?;
    first.kontiki("token create")?;

    let restore = |backup: &Path, secret: &Path| {
        format!("backup restore {} --secret-file {}", backup.display(), secret.display())
    };
    let new_backup = backup(first)?;
    let old_secret = fleet.machines[REMOVED].data("server/backup-secret");
    let new_backup = host.write("new.backup", new_backup)?;
    let old_backup = host.write("old.backup", old_backup)?;
    spare.fails(&restore(&new_backup, &old_secret), "the secret is wrong")?;
    spare.fails(
        &restore(&new_backup, &first.data("server/backup-secret")),
        "servers of this cluster are running",
    )?;
    let saved_secret =
        host.write("kept", first.shell("cat /var/lib/kontiki/server/backup-secret-until-*")?)?;
    spare.kontiki(&restore(&old_backup, &saved_secret))?;

    // Their commands have tokens that pin the old CA.
    for machine in [1, AGENT] {
        fleet.restart(machine, Signal::SIGTERM)?;
    }
    wait("both serve requests", || {
        fleet.machines[1].kubectl()?.run(&["exec", "m4", "--", "echo"])
    })?;
    wait_healthy(&fleet.machines[0], 3, 2)
}

/// Starts a rotation while an agent is off, and kills the leader. Returns a server that kept
/// running.
fn interrupt(fleet: &mut Fleet<'_>) -> Result<usize> {
    let leader = wait("a server leads", || {
        let members = fleet.machines[0].kontiki("member list")?;
        let row = members.lines().find(|row| row.contains(" leader ")).context("no leader")?;
        fleet
            .machines
            .iter()
            .position(|machine| row.contains(&machine.address))
            .context("no such machine")
    })?;
    let operator = (leader + 1) % REMOVED;
    fleet.machines[ABSENT_AGENT].stop(Signal::SIGKILL)?;
    under_writes(&fleet.machines[operator].kubectl()?, "retried", true, || {
        let impatient = format!("{ROTATE} --timeout 500ms");
        wait("the new keys exist", || {
            fleet.machines[operator].fails(&impatient, "m5: start or remove")
        })?;
        fleet.restart(leader, Signal::SIGKILL)?;
        wait("only the agent is pending", || {
            fleet.machines[leader].fails(&impatient, "the rotation waits for m5:")
        })?;
        fleet.machines[operator].fails(CONFIRM, "not ready to be confirmed")
    })?;
    Ok(operator)
}

/// Creates Secrets while `work` runs, and checks that the acknowledged ones exist afterwards.
fn under_writes(
    kubectl: &Kubectl,
    prefix: &str,
    may_fail: bool,
    work: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let is_done = AtomicBool::new(false);
    let write = || -> Result<Vec<String>> {
        let numbers = (0_u32..).take_while(|_| !is_done.load(Ordering::Relaxed));
        let results = numbers.map(|number| {
            kubectl.run(&["create", "secret", "generic", &format!("{prefix}-{number}"), "-o=name"])
        });
        results.filter(|result| result.is_ok() || !may_fail).collect()
    };
    let written = thread::scope(|scope| -> Result<Vec<String>> {
        let writer = scope.spawn(write);
        let work_result = work();
        is_done.store(true, Ordering::Relaxed);
        work_result
            .and(writer.join().ok().context("the writer panicked")?.context("a write failed"))
    })?;
    ensure!(!written.is_empty(), "no write succeeded");
    let listed = kubectl.run(&["get", "secrets", "-o=name"])?;
    written.iter().try_for_each(|name| contains(&listed, name))
}

/// Sends requests to a server's API and store with the certificates in `pki` and with a
/// ServiceAccount token. The clients trust the server's current CAs, so only the server can refuse.
fn access(
    host: &Host,
    server: &Machine<'_>,
    pki: &Path,
    token: &str,
) -> Result<Vec<Result<String>>> {
    let certificate = |path: PathBuf| json!({ "client-certificate": path, "client-key": path });
    let mut results = Vec::new();
    for user in
        [certificate(pki.join("apiserver-kubelet-client.pem")), json!({ "token": token.trim() })]
    {
        let cluster = json!({
            "server": server.url(),
            "certificate-authority": server.data("server/pki/ca.crt"),
        });
        let kubeconfig = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{ "name": "test", "cluster": cluster }],
            "users": [{ "name": "test", "user": user }],
            "contexts": [{ "name": "test", "context": { "cluster": "test", "user": "test" } }],
            "current-context": "test",
        });
        results.push(
            Kubectl::new(&program()?, &host.write("probe", kubeconfig.to_string())?)
                .run(&["get", "--raw", "/api"]),
        );
    }
    let mut etcdctl =
        Command::new(test_files().context("no test files")?.join("tools/usr/bin/etcdctl"));
    etcdctl.current_dir(pki).arg(format!("--endpoints=https://{}:2379", server.address));
    etcdctl.arg("--cacert").arg(server.data("server/pki/store-ca.crt"));
    results.push(checked_stdout(
        &etcdctl
            .args(["--cert=store.pem", "--key=store.pem", "--command-timeout=3s", "get", "key"])
            .output()?,
    ));
    Ok(results)
}

fn token(server: &Machine<'_>) -> Result<String> {
    server.kubectl()?.run(&["create", "token", "default"])
}

/// Takes a backup and returns its contents.
fn backup(server: &Machine<'_>) -> Result<Vec<u8>> {
    let output = server.kontiki("backup create")?;
    let path = output
        .split_whitespace()
        .find(|word| word.ends_with("-manual.backup"))
        .with_context(|| output.clone())?;
    Ok(fs::read(server.data(path.trim_start_matches("/var/lib/kontiki/")))?)
}
