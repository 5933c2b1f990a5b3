//! Backups to a directory and to S3, and the restore of a whole cluster from them.

mod s3_proxy;

use std::{fs, os::unix::fs::PermissionsExt, path::Path};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{host::Host, kubectl::Kubectl, machine::Machine, s3::S3};
use nix::sys::signal::Signal;
use rand::RngCore;
use serde_json::Value;

use super::{init, rows, wait_healthy};
use crate::wait;

const VIP: &str = "192.0.2.100";
const DIRECTORY: &str = "/var/lib/kontiki/backups";
const BUCKET: &str = "s3://bucket/prod";
/// Name of a backup from another cluster whose server has the same name. It is the oldest backup,
/// but retention must not delete it.
const OTHER_CLUSTER: &str = "kontiki-00000000-s2-20200101T000000Z-scheduled.backup";
const ENCRYPTION: &str = "\
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources: [{resources: [secrets], providers: [{aescbc: {keys: [{name: own, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}}]}]
";

/// The paths that `kontiki backup list` shows for a server, oldest first.
fn listed(machine: &Machine<'_>, flags: &str, server: &str) -> Result<Vec<String>> {
    let rows = rows(machine, &format!("backup list {flags}"))?;
    Ok(rows
        .into_iter()
        .filter(|row| row[1] == server && !row[3].ends_with(OTHER_CLUSTER))
        .map(|row| row[3].clone())
        .collect())
}

/// Takes a backup and returns its path.
fn create(machine: &Machine<'_>) -> Result<String> {
    let output = machine.kontiki("backup create")?;
    output
        .split_whitespace()
        .find(|word| word.ends_with("-manual.backup"))
        .map(str::to_owned)
        .with_context(|| output.clone())
}

/// Waits until retention has deleted the first scheduled backup of server s2 and exactly
/// `retention` newer backups remain.
fn wait_for_retention(machine: &Machine<'_>, retention: usize) -> Result<()> {
    let scheduled = || {
        anyhow::Ok(
            listed(machine, "", "s2")?
                .into_iter()
                .filter(|path| path.contains("-scheduled"))
                .collect(),
        )
    };
    let first = wait("a backup is taken", || {
        scheduled().and_then(|all: Vec<String>| all.into_iter().next().context("none"))
    })?;
    wait("retention deletes it", || {
        let all: Vec<String> = scheduled()?;
        ensure!(all.len() == retention && !all.contains(&first), "{all:?}");
        Ok(())
    })
}

/// Creates a ConfigMap and returns its resourceVersion.
fn write(kubectl: &Kubectl, name: &str) -> Result<u64> {
    Ok(kubectl
        .run(&["create", "configmap", name, "-o=jsonpath={.metadata.resourceVersion}"])?
        .parse()?)
}

fn has_the_secret(kubectl: &Kubectl) -> Result<()> {
    ensure!(
        wait("the API responds", || kubectl.get(&["secret", "kept", "--request-timeout=2s"]))?["data"]
            ["key"]
            == "dmFsdWU="
    );
    Ok(())
}

pub fn restore_from_directory(host: &Host) -> Result<()> {
    let mut first = Machine::new(host, "s1", 1)?;
    let mut second = Machine::new(host, "s2", 2)?;
    let mut agent = Machine::new(host, "agent", 3)?;
    let mut new = Machine::new(host, "new", 4)?;
    let (join_server, join_agent) =
        init(&mut first, &format!("--disable-agent --control-plane-vip {VIP}"))?;
    second
        .shell(&format!("mkdir -p {DIRECTORY}; cd {DIRECTORY}; touch notes.txt {OTHER_CLUSTER}"))?;
    second.start(&format!(
        "{join_server} --disable-agent --backup-interval 1s --backup-retention 1"
    ))?;
    agent.start(&join_agent)?;
    wait_healthy(&first, 2, 1)?;
    ensure!(
        first.log().contains("Copy /var/lib/kontiki/server/backup-secret to a safe place"),
        "{}",
        first.log()
    );
    wait("a backup is taken by default", || listed(&second, "", "s1")?.pop().context("none"))?;
    ensure!(first.kontiki("status")?.contains(&format!(", in {DIRECTORY}\n")));
    wait_for_retention(&first, 1)?;
    second.shell(&format!("cd {DIRECTORY}; ls notes.txt {OTHER_CLUSTER}"))?;

    let kubeconfig = host.write("kubeconfig", fs::read(first.kubeconfig())?)?;
    let kubectl = host.kubectl()?;
    kubectl.run(&["create", "secret", "generic", "kept", "--from-literal=key=value"])?;
    let path = create(&first)?;
    let file = [&first, &second]
        .map(|server| server.data(&path.replace(DIRECTORY, "backups")))
        .into_iter()
        .find(|file| file.exists());
    let file = file.with_context(|| format!("no server has {path}"))?;
    ensure!(fs::metadata(&file)?.permissions().mode() & 0o777 == 0o600);
    let backup = host.write("saved.backup", fs::read(file)?)?;
    let secret = host.write("secret", fs::read(first.data("server/backup-secret"))?)?;
    ensure!(
        fs::read(&secret)? == fs::read(second.data("server/backup-secret"))?,
        "the servers' secrets differ"
    );
    let lost_revision = write(&kubectl, "lost")?;

    let restore = format!("backup restore {} --secret-file {}", backup.display(), secret.display());
    first.fails(&restore, "another kontiki process is using")?;
    new.fails(&restore, "servers of this cluster are running: 192.0.2.1, 192.0.2.2")?;
    first.power_off()?;
    second.lose_disk()?;
    bad_input_is_refused(host, &new, &backup, &secret)?;
    ensure!(new.kontiki(&restore)?.contains("with new as its only server"));
    new.fails(&restore, "/var/lib/kontiki/server is not empty")?;
    new.start("server --cluster-init --disable-agent")?;

    // The old kubeconfig and the agent find the new server at the VIP.
    has_the_secret(&kubectl)?;
    ensure!(!kubectl.run(&["get", "configmaps"])?.contains("lost"));
    ensure!(
        write(&kubectl, "after")? > lost_revision,
        "the resourceVersion decreased after the restore"
    );
    let watch =
        format!("/api/v1/configmaps?watch=1&timeoutSeconds=5&resourceVersion={lost_revision}");
    let events = kubectl.run(&["get", "--raw", &watch]).unwrap_or_else(|error| error.to_string());
    ensure!(
        events.contains("Expired"),
        "a watch from before the restore did not get an Expired error: {events}"
    );
    ensure!(
        fs::read(new.data("server/backup-secret"))? == fs::read(&secret)?,
        "the secret has changed"
    );

    first.boot()?;
    first.fails("server --cluster-init --disable-agent", "without this server")?;
    second.boot()?;
    second.start(&format!("{join_server} --disable-agent"))?;
    wait_healthy(&new, 2, 1)?;
    new.kontiki(&format!("member list --kubeconfig {}", kubeconfig.display()))?;
    wait("the agent learns the new server", || {
        let state: Value = serde_json::from_slice(&fs::read(agent.data("agent/node.json"))?)?;
        ensure!(
            state["servers"]
                .as_array()
                .is_some_and(|servers| servers.contains(&new.address.as_str().into())),
            "{state}"
        );
        Ok(())
    })
}

fn bad_input_is_refused(
    host: &Host,
    machine: &Machine<'_>,
    backup: &Path,
    secret: &Path,
) -> Result<()> {
    let intact = fs::read(backup)?;
    let mut damaged = intact.clone();
    damaged[intact.len() / 2] ^= 1;
    let wrong_secret = host.write("wrong", "not the secret of this backup")?;
    let cases = [
        (backup.to_owned(), &*wrong_secret, "the secret is wrong"),
        (host.write("truncated", &intact[..intact.len() - 1])?, secret, "truncated"),
        (host.write("damaged", damaged)?, secret, "damaged"),
        (secret.to_owned(), secret, "not a Kontiki backup"),
        (secret.with_file_name("missing"), secret, "No such file"),
    ];
    for (backup, secret, expected) in cases {
        machine.fails(
            &format!("backup restore {} --secret-file {}", backup.display(), secret.display()),
            expected,
        )?;
        ensure!(
            machine.shell("ls /var/lib/kontiki/server")? == "node.lock\n",
            "{expected}: files were left behind"
        );
    }
    Ok(())
}

pub fn s3(host: &Host) -> Result<()> {
    let mut server = Machine::new(host, "s2", 1)?;
    let s3 = S3::start(host)?;
    server.environment = s3.environment();
    let secret = host.write("secret", "a passphrase of the operator\n")?;
    let flags = format!(
        "--disable-agent --backup-location {BUCKET} --backup-secret-file {}",
        secret.display()
    );
    for (flag, expected) in [
        ("--backup-retention 0", "at least 1"),
        ("--backup-location https://bucket", "expected a path or s3://"),
        ("--backup-secret-file /dev/null", "is not a backup secret"),
    ] {
        server.fails(&format!("server --cluster-init {flags} {flag}"), expected)?;
    }

    // The backup must contain this custom encryption configuration instead of the generated
    // default, because the restored server starts without the flag.
    let encryption = host.write("encryption.yaml", ENCRYPTION)?;
    let restored_flags = flags.clone();
    let flags = format!("{flags} --encryption-provider-config {}", encryption.display());

    // The server starts although S3 rejects its credentials, and reports the failure.
    server.environment.push(("AWS_SECRET_ACCESS_KEY", "wrong".to_owned()));
    init(&mut server, &flags)?;
    wait("status reports the failure", || {
        server.fails("status", "server s2: scheduled backups are failing")
    })?;
    server.fails("backup create", "SignatureDoesNotMatch")?;
    server.stop(Signal::SIGTERM)?;
    server.environment.pop();
    s3.request("PUT", "bucket", "")?;
    let foreign = ["bucket/prod/notes.txt".to_owned(), format!("bucket/prod/{OTHER_CLUSTER}")];
    foreign.iter().try_for_each(|path| s3.request("PUT", path, "foreign").map(drop))?;
    let in_bucket = format!("--location {BUCKET}");
    server.environment.push(("AWS_CHECKSUM_ALGORITHM", "none".to_owned()));
    ensure!(server.kontiki(&format!("backup list {in_bucket}"))?.contains(OTHER_CLUSTER));
    server.environment.pop();

    // The remaining steps use HTTPS, through a proxy that requires checksums and rejects bulk
    // deletion.
    let (url, certificate) = s3_proxy::start()?;
    server.environment.push(("AWS_ENDPOINT_URL", url));
    server.fails(&format!("backup list {in_bucket}"), "certificate")?;
    let ca_file = host.write("s3-ca.pem", certificate)?.display().to_string();
    server.kontiki(&format!("backup list {in_bucket} --backup-s3-ca-file {ca_file}"))?;
    server.environment.push(("SSL_CERT_FILE", ca_file));
    server.start(&format!(
        "server --cluster-init {flags} --backup-interval 1s --backup-retention 2"
    ))?;
    wait_healthy(&server, 1, 0)?;
    let manual = create(&server)?;
    wait_for_retention(&server, 2)?;
    foreign.iter().try_for_each(|path| s3.request("GET", path, "").map(drop))?;
    server.stop(Signal::SIGKILL)?;

    // The schedule persists across restarts, so restarting the server must not trigger another
    // backup.
    let before = listed(&server, &in_bucket, "s2")?;
    ensure!(before.contains(&manual), "{before:?}");
    server.start(&format!("server --cluster-init {flags}"))?;
    wait_healthy(&server, 1, 0)?;
    let kubectl = server.kubectl()?;
    kubectl.run(&["create", "secret", "generic", "kept", "--from-literal=key=value"])?;
    // Enough data for a multipart upload.
    let mut random_bytes = vec![0; 1_000_000];
    for number in 0..6 {
        rand::rng().fill_bytes(&mut random_bytes);
        let from_file = format!("--from-file={}", host.write("noise", &random_bytes)?.display());
        kubectl.run(&["create", "secret", "generic", &format!("large-{number}"), &from_file])?;
    }
    let backup = create(&server)?;
    let kubeconfig = fs::read(server.kubeconfig())?;
    server.lose_disk()?;
    server.boot()?;
    let after = listed(&server, &in_bucket, "s2")?;
    ensure!(after.len() == before.len() + 1 && after.contains(&backup), "{before:?} {after:?}");

    let restore =
        |backup: &str| format!("backup restore {backup} --secret-file {}", secret.display());
    server.fails(&restore(&format!("{BUCKET}/missing")), "there is no such object")?;
    server.shell("mkdir /var/lib/disk; mount -t tmpfs tmpfs /var/lib/disk")?;
    server.kontiki(&format!("{} --store-dir /var/lib/disk", restore(&backup)))?;
    server.start(&format!(
        "server --cluster-init {restored_flags} --store-dir /var/lib/disk --backup-interval off"
    ))?;
    host.write("kubeconfig", kubeconfig)?;
    has_the_secret(&host.kubectl()?)?;
    wait_healthy(&server, 1, 0)?;
    ensure!(server.kontiki("status")?.contains("last backup: none (the schedule is off)"));
    Ok(())
}
