//! Backward compatibility with the stored data and the flags of released versions.
//!
//! Fixtures in `released/`:
//! - `0.1.0/store.tar.xz`: the data directory of a killed `kontiki store`, and a snapshot of that
//!   store.
//! - `0.1.0/expected.json`: the keys under `/k/` at the latest revision and at revision 250.
//! - `0.1.0/flags.txt`: every flag of every subcommand.
//! - `0.2.0/server.tar.xz`: the directory of a killed server and a backup. The private keys belong
//!   to a throwaway cluster.
//! - `0.3.0/server.tar.xz`: the same after a CA rotation, with an Ingress, a ServiceAccount token
//!   and a revoked user's kubeconfig.

use std::{
    collections::BTreeMap,
    fs,
    io::{Read, Write},
    net::TcpStream,
    path::Path,
    process::Command,
};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::checked_stdout,
    host::Host,
    kubectl::{self, Kubectl},
    machine::Machine,
    process::ChildGuard,
};
use serde_json::{Value, json};

use crate::wait;

const RELEASE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/released/0.1.0");

pub fn data_and_flags(host: &Host) -> Result<()> {
    let release = Path::new(RELEASE);
    checked_stdout(
        &Command::new("tar")
            .arg("-xf")
            .arg(release.join("store.tar.xz"))
            .current_dir(host.directory())
            .output()?,
    )?;
    let expected: Value = serde_json::from_slice(&fs::read(release.join("expected.json"))?)?;
    host.kontiki(&[
        "snapshot",
        "restore",
        "snapshot.db",
        "--data-dir=restored",
        "--bump-revision=0",
    ])?;
    for directory in ["data", "restored"] {
        let _store = ChildGuard::start_quietly(&mut host.command(&[
            "store",
            "--name=released",
            "--data-dir",
            directory,
        ]))?;
        for (name, revision) in [("head", 0), ("revision_250", 250)] {
            // The key range from `/k/` to `/k0`, base64-encoded.
            let range = wait("the store responds", || {
                post(
                    "kv/range",
                    &json!({ "key": "L2sv", "range_end": "L2sw", "revision": revision }),
                )
            })?;
            ensure!(range["kvs"] == expected[name], "{directory} differs at {name}");
        }
        let lease = post("lease/timetolive", &json!({ "ID": 7, "keys": true }))?;
        ensure!(
            lease["keys"] == json!(["L2svbGVhc2Vk"]),
            "{directory}: lease 7 does not hold /k/leased: {lease}"
        );
    }
    check_flags(host, release)
}

pub fn server_and_backup_of_0_2_0(host: &Host) -> Result<()> {
    server_and_backup(host, "0.2.0", |_| Ok(()))
}

pub fn server_and_backup_of_0_3_0(host: &Host) -> Result<()> {
    server_and_backup(host, "0.3.0", |server| {
        server.kontiki("get -n kept ingress web")?;
        let revoked =
            Kubectl::new(&kubectl::program()?, &host.directory().join("revoked.kubeconfig"));
        let url = server.url();
        let error = revoked
            .run(&["--server", &url, "get", "--raw", "/api"])
            .err()
            .context("the revoked user is served")?;
        ensure!(format!("{error:#}").contains("logged in"), "{error:#}");

        // The server's certificate must be trusted, so only the user is replaced.
        let token = fs::read_to_string(host.directory().join("service-account-token"))?;
        let pod = host.directory().join("pod.kubeconfig");
        fs::copy(host.directory().join("revoked.kubeconfig"), &pod)?;
        let pod = Kubectl::new(&kubectl::program()?, &pod);
        pod.run(&["config", "set-credentials", "pod", "--token", token.trim()])?;
        pod.run(&["--server", &url, "--user", "pod", "get", "--raw", "/api"]).map(drop)
    })
}

/// Starts a server on a release's data, and another on its backup. Each must hold the recorded
/// objects and pass `check`.
fn server_and_backup(
    host: &Host,
    version: &str,
    check: impl Fn(&Machine<'_>) -> Result<()>,
) -> Result<()> {
    let release = Path::new(RELEASE).with_file_name(version);
    let files = host.directory().display();
    checked_stdout(
        &Command::new("tar")
            .arg("-xf")
            .arg(release.join("server.tar.xz"))
            .current_dir(host.directory())
            .output()?,
    )?;
    let expected: Value = serde_json::from_slice(&fs::read(release.join("expected.json"))?)?;
    for (number, part) in [(1, "data"), (2, "backup")] {
        let mut server = Machine::new(host, &format!("m{number}"), number)?;
        match part {
            "data" => server
                .shell(&format!("mkdir /var/lib/kontiki; cp -a {files}/server /var/lib/kontiki"))?,
            _ => server.kontiki(&format!(
                "backup restore {files}/cluster.backup --secret-file {files}/backup-secret"
            ))?,
        };
        server.start("server --cluster-init --disable-agent")?;
        for (name, fields) in expected[part].as_object().context("no objects")? {
            let found: Value = serde_json::from_str(&wait(name, || {
                server.kontiki(&format!("get -n kept {name} -o json"))
            })?)?;
            for (field, value) in fields.as_object().context("no fields")? {
                ensure!(
                    found.get(field).unwrap_or(&found["metadata"][field]) == value,
                    "{part}: {field} of {name} differs"
                );
            }
        }
        check(&server).context(part)?;
    }
    check_flags(host, &release)
}

fn check_flags(host: &Host, release: &Path) -> Result<()> {
    let flags = fs::read_to_string(release.join("flags.txt"))?;
    let mut help = BTreeMap::new();
    for line in flags.lines() {
        let (command, flag) = line.rsplit_once(' ').context("a line is a subcommand and a flag")?;
        if !help.contains_key(command) {
            help.insert(
                command,
                host.kontiki(&command.split(' ').chain(["--help"]).collect::<Vec<_>>())?,
            );
        }
        let is_listed = help[command]
            .split(|character: char| !character.is_alphanumeric() && character != '-')
            .any(|word| word == flag);
        ensure!(is_listed, "`kontiki {command} --help` lacks {flag}");
    }
    Ok(())
}

fn post(path: &str, request: &Value) -> Result<Value> {
    let mut stream = TcpStream::connect("127.0.0.1:2379")?;
    let body = request.to_string();
    let mut response = String::new();
    write!(
        stream,
        "POST /v3/{path} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )?;
    stream.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").context("no response")?;
    ensure!(head.contains(" 200 "), "{response}");
    Ok(serde_json::from_str(body)?)
}
