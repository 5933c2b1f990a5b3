//! Encryption at rest: rotation of the key through every kind of interruption, and servers that
//! cannot decrypt.

use std::{
    fs,
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use anyhow::{Context, Result, anyhow, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use kontiki_chaos_tests::{
    cluster::checked_stdout, host::Host, machine::Machine, registry::test_files,
};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::{init, rows, wait_healthy};
use crate::wait;

const FILE: &str = "server/pki/encryption.yaml";
const ROTATE: &str = "secrets rotate-key";
/// Number of test Secrets: more than the leader re-encrypts in one batch.
const SECRETS: usize = 40;
const DAMAGED: &str = "/registry/secrets/default/damaged";

pub fn rotation(host: &Host) -> Result<()> {
    let mut servers =
        [Machine::new(host, "s1", 1)?, Machine::new(host, "s2", 2)?, Machine::new(host, "s3", 3)?];
    let join = init(&mut servers[0], "--disable-agent")?.0 + " --disable-agent";
    servers[1].start(&join)?;
    servers[2].start(&join)?;
    wait_healthy(&servers[0], 3, 0)?;
    let secret = |number| {
        let metadata = json!({ "name": format!("kept-{number}"), "labels": { "kept": "true" } });
        json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": metadata,
            "immutable": true,
            "stringData": { "key": "value" },
        })
    };
    let list = json!({
        "apiVersion": "v1",
        "kind": "List",
        "items": (0..SECRETS).map(secret).collect::<Vec<_>>(),
    });
    servers[0]
        .kubectl()?
        .run_with(&["create", "--validate=false", "-f", "-"], &list.to_string())?;
    status_shows_lag_and_expiry(&servers[0])?;

    // This machine receives the initial encryption key, but fails to start before it becomes a
    // member.
    let mut late = Machine::new(host, "late", 4)?;
    late.fails(&format!("{join} --service-account-key-file /run/none"), "/run/none")?;
    ensure!(key_names(&late)? == ["key1"]);

    a_rotation_repairs_a_server_with_the_wrong_key(&mut servers, &join)?;
    two_operators_rotate_under_writes(&servers)?;
    a_rotation_waits_for_a_server_and_for_a_damaged_secret(&mut servers, &join)?;
    late.start(&join)?;
    wait_healthy(&servers[0], 4, 0)?;
    wait("the new server writes", || {
        late.kubectl()?.run(&["create", "secret", "generic", "late"])
    })?;
    has_one_key(&[&servers[0], &late])?;

    // The cluster loses its quorum in the middle of a rotation.
    let [first, second, survivor] = &mut servers;
    late.stop(Signal::SIGTERM)?;
    let before = key_names(survivor)?;
    wait("the rotation starts", || {
        survivor.fails(&format!("{ROTATE} --timeout 500ms"), "waits for late:")
    })?;
    for server in [first, second, &mut *survivor] {
        server.stop(Signal::SIGKILL)?;
    }
    survivor.kontiki("server --cluster-reset")?;
    survivor.start(&join)?;
    wait_healthy(survivor, 1, 0)?;
    wait("the rotation finishes", || {
        ensure!(has_one_key(&[survivor])? != before[0]);
        Ok(())
    })
}

fn status_shows_lag_and_expiry(server: &Machine<'_>) -> Result<()> {
    wait("status is complete", || {
        let status = server.kontiki("status")?;
        let certificates = rows(server, "cert list")?;
        let first =
            certificates.iter().map(|row| row[2].as_str()).min().context("no certificates")?;
        ensure!(
            status.contains(&format!("certificates: the first expires at {first}, on s")),
            "{status}"
        );
        let lags = status
            .lines()
            .filter(|line| line.contains(" 192.0.2."))
            .filter_map(|line| line.rsplit(' ').next());
        ensure!(
            status.contains(" LAG\n") && lags.filter(|lag| *lag == "0").count() == 3,
            "{status}"
        );
        Ok(())
    })
}

fn a_rotation_repairs_a_server_with_the_wrong_key(
    servers: &mut [Machine<'_>; 3],
    join: &str,
) -> Result<()> {
    let [first, broken, third] = servers;
    let original = fs::read_to_string(first.data(FILE))?;
    let (_, old_secret) = keys(first)?.swap_remove(0);
    fs::write(first.data(FILE), original.replace("- secrets", "- secrets\n  - configmaps"))?;
    first.fails(ROTATE, "encryption.yaml was edited")?;
    fs::write(first.data(FILE), &original)?;

    broken.stop(Signal::SIGTERM)?;
    broken.shell(&format!("cp /var/lib/kontiki/{FILE} /run/own.yaml"))?;
    broken.start(&format!("{join} --encryption-provider-config /run/own.yaml"))?;
    wait("the server is ready", || broken.kubectl()?.run(&["get", "--raw", "/readyz"]))?;
    broken.fails(ROTATE, "the cluster has its own --encryption-provider-config")?;

    broken.stop(Signal::SIGTERM)?;
    fs::write(broken.data(FILE), original.replace(&old_secret, &BASE64_STANDARD.encode([7; 32])))?;
    broken.start(join)?;
    let kubectl = broken.kubectl()?;
    wait("only this check fails", || {
        let error = kubectl
            .run(&["get", "--raw", "/readyz"])
            .err()
            .context("the server is ready")?
            .to_string();
        ensure!(error.contains("[-]secrets-decryption failed"), "{error}");
        kubectl.run(&["get", "--raw", "/readyz?exclude=secrets-decryption"])
    })?;
    kubectl.run(&["get", "--raw", "/livez"])?;
    for machine in [&*first, &*broken] {
        machine.fails("status", "server s2: cannot decrypt")?;
    }
    broken.fails(ROTATE, "restore this server's encryption configuration")?;
    ensure!(key_names(broken)? == ["key1"]);

    let report = first.kontiki(ROTATE)?;
    let key = has_one_key(&[first, broken, third])?;
    let steps: Vec<&str> = report.lines().filter(|line| !line.starts_with(' ')).collect();
    let expected = [
        &format!("[1/4] adding {key} to every server"),
        &format!("[2/4] switching every server to {key}"),
        "[3/4] re-encrypting the Secrets",
        "[4/4] removing the old key from every server",
        &format!("all Secrets are encrypted with {key}"),
    ];
    ensure!(key != "key1" && steps == expected, "{report}");
    kubectl.run(&["get", "--raw", "/readyz"])?;
    wait_healthy(first, 3, 0)?;
    let new_secret = keys(first)?.swap_remove(0).1;
    let everything = etcdctl(first, &["get", "", "--prefix", "--print-value-only"])?;
    ensure!(
        everything.contains(&key) && !everything.contains(&new_secret),
        "the store has the new key in the clear"
    );
    Ok(())
}

fn two_operators_rotate_under_writes(servers: &[Machine<'_>; 3]) -> Result<()> {
    let before = key_names(&servers[0])?;
    let stop = AtomicBool::new(false);
    let kubectls = servers.iter().map(Machine::kubectl).collect::<Result<Vec<_>>>()?;
    // A Secret written through one server must be readable immediately through the next.
    let write = || {
        for number in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
            let name = format!("written-{number}");
            kubectls[number % 3].run(&["create", "secret", "generic", &name])?;
            kubectls[(number + 1) % 3].get(&["secret", &name])?;
        }
        anyhow::Ok(())
    };
    thread::scope(|scope| {
        let writer = scope.spawn(write);
        let operators = [&servers[0], &servers[1]]
            .map(|server| scope.spawn(move || server.kontiki(ROTATE).map(drop)));
        let rotated = operators.map(|operator| operator.join());
        stop.store(true, Ordering::Relaxed);
        rotated
            .into_iter()
            .chain([writer.join()])
            .try_for_each(|result| result.map_err(|_| anyhow!("a thread panicked"))?)
    })?;
    ensure!(has_one_key(&servers.each_ref())? != before[0]);
    Ok(())
}

fn a_rotation_waits_for_a_server_and_for_a_damaged_secret(
    servers: &mut [Machine<'_>; 3],
    join: &str,
) -> Result<()> {
    let [first, second, absent] = servers;
    let old = key_names(first)?.swap_remove(0);
    let impatient = format!("{ROTATE} --timeout 500ms");
    absent.stop(Signal::SIGKILL)?;
    wait("the rotation waits", || first.fails(&impatient, "the rotation waits for s3:"))?;
    second.fails(&impatient, "following the rotation that began at")?;
    wait("status names the server", || {
        first.fails("status", "the rotation of the encryption key waits for s3")
    })?;
    second.stop(Signal::SIGKILL)?;
    second.start(join)?;
    wait("the quorum is back", || second.kubectl()?.get(&["secret", "kept-0"]))?;
    second.kubectl()?.run(&["create", "secret", "generic", "meanwhile"])?;
    let names = key_names(second)?;
    ensure!(names.len() == 2 && names[0] == old, "{names:?}");
    ensure!(
        stored_key_names(first)?.iter().all(|name| *name == old),
        "a Secret is encrypted with a key that one server does not have yet"
    );

    etcdctl(
        first,
        &["put", DAMAGED, &format!("k8s:enc:aesgcm:v1:{old}:this is not a valid ciphertext")],
    )?;
    absent.start(join)?;
    first.fails(ROTATE, "the old key stays, because the server cannot decrypt 1 of")?;
    first.fails("status", "such as default/damaged")?;
    for server in [&*first, &*second, &*absent] {
        wait("the server is ready", || server.kubectl()?.run(&["get", "--raw", "/readyz"]))?;
        ensure!(key_names(server)? == [names[1].as_str(), old.as_str()]);
    }
    etcdctl(first, &["del", DAMAGED])?;
    wait("the rotation finishes", || first.kontiki(ROTATE))?;
    ensure!(has_one_key(&[first, second, absent])? != old);
    Ok(())
}

/// Checks that all servers have the same single encryption key, that every stored Secret uses it,
/// and that each server can read the Secrets. Returns the key's name.
fn has_one_key(servers: &[&Machine<'_>]) -> Result<String> {
    let first = keys(servers[0])?;
    let [(name, _)] = first.as_slice() else {
        anyhow::bail!("{} has {:?}", servers[0].name, key_names(servers[0])?)
    };
    let stored = stored_key_names(servers[0])?;
    ensure!(
        stored.len() > SECRETS && stored.iter().all(|stored| stored == name),
        "{name}: {stored:?}"
    );
    for server in servers {
        ensure!(keys(server)? == first, "{} has {:?}", server.name, key_names(server)?);
        let values = server.kubectl()?.run(&[
            "get",
            "secrets",
            "-A",
            "-l",
            "kept",
            "-o=jsonpath={.items[*].data.key}",
        ])?;
        ensure!(values == ["dmFsdWU="; SECRETS].join(" "), "{}: {values}", server.name);
    }
    Ok(name.clone())
}

/// Returns the name and secret of each key in a server's encryption configuration.
fn keys(server: &Machine<'_>) -> Result<Vec<(String, String)>> {
    let file: Value = serde_norway::from_slice(&fs::read(server.data(FILE))?)?;
    let keys =
        file["resources"][0]["providers"][0]["aesgcm"]["keys"].as_array().context("no keys")?;
    let field = |key: &Value, field: &str| key[field].as_str().unwrap_or_default().to_owned();
    Ok(keys.iter().map(|key| (field(key, "name"), field(key, "secret"))).collect())
}

fn key_names(server: &Machine<'_>) -> Result<Vec<String>> {
    Ok(keys(server)?.into_iter().map(|(name, _)| name).collect())
}

/// Returns the name of the encryption key used for each stored Secret.
fn stored_key_names(server: &Machine<'_>) -> Result<Vec<String>> {
    let range: Value = serde_json::from_str(&etcdctl(
        server,
        &["get", "/registry/secrets/", "--prefix", "-w", "json"],
    )?)?;
    let name = |pair: &Value| {
        let value = BASE64_STANDARD.decode(pair["value"].as_str().unwrap_or_default())?;
        let value = String::from_utf8_lossy(
            value.strip_prefix(b"k8s:enc:aesgcm:v1:").context("a Secret is not encrypted")?,
        );
        Ok(value.split(':').next().unwrap_or_default().to_owned())
    };
    range["kvs"].as_array().context("no Secrets")?.iter().map(name).collect()
}

fn etcdctl(server: &Machine<'_>, arguments: &[&str]) -> Result<String> {
    let mut command =
        Command::new(test_files().context("no test files")?.join("tools/usr/bin/etcdctl"));
    command
        .current_dir(server.data("server/pki"))
        .arg(format!("--endpoints=https://{}:2379", server.address));
    checked_stdout(
        &command
            .args(["--cacert=store-ca.crt", "--cert=store.pem", "--key=store.pem"])
            .args(arguments)
            .output()?,
    )
}
