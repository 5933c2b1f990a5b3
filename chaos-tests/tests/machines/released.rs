//! Backward compatibility with the stored data and the flags of released versions.
//!
//! Fixtures in `released/`:
//! - `0.1.0/store.tar.xz`: the data directory of a killed `kontiki store`, and a snapshot of that store.
//! - `0.1.0/expected.json`: the keys under `/k/` at the latest revision and at revision 250.
//! - `0.1.0/flags.txt`: every flag of every subcommand.
//! - `0.2.0/server.tar.xz`: the directory of a killed server and a backup. The private keys belong to a throwaway cluster.

use std::{
    collections::BTreeMap,
    fs,
    io::{Read, Write},
    net::TcpStream,
    path::Path,
    process::Command,
};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{cluster::text, host::Host, machine::Machine, process::Running};
use serde_json::{Value, json};

use crate::wait;

const RELEASE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/released/0.1.0");

pub fn data_and_flags(host: &Host) -> Result<()> {
    let release = Path::new(RELEASE);
    text(&Command::new("tar").arg("-xf").arg(release.join("store.tar.xz")).current_dir(host.directory()).output()?)?;
    let expected: Value = serde_json::from_slice(&fs::read(release.join("expected.json"))?)?;
    host.kontiki(&["snapshot", "restore", "snapshot.db", "--data-dir=restored", "--bump-revision=0"])?;
    for directory in ["data", "restored"] {
        let _store = Running::start_quietly(&mut host.command(&["store", "--name=released", "--data-dir", directory]))?;
        for (name, revision) in [("head", 0), ("revision_250", 250)] {
            // The key range from `/k/` to `/k0`, base64-encoded.
            let range = wait("the store responds", || {
                post("kv/range", &json!({ "key": "L2sv", "range_end": "L2sw", "revision": revision }))
            })?;
            ensure!(range["kvs"] == expected[name], "{directory} differs at {name}");
        }
        let lease = post("lease/timetolive", &json!({ "ID": 7, "keys": true }))?;
        ensure!(lease["keys"] == json!(["L2svbGVhc2Vk"]), "{directory}: lease 7 does not hold /k/leased: {lease}");
    }
    check_flags(host, release)
}

pub fn server_and_backup(host: &Host) -> Result<()> {
    let (release, files) = (Path::new(RELEASE).with_file_name("0.2.0"), host.directory().display());
    text(&Command::new("tar").arg("-xf").arg(release.join("server.tar.xz")).current_dir(host.directory()).output()?)?;
    let expected: Value = serde_json::from_slice(&fs::read(release.join("expected.json"))?)?;
    for (number, part) in [(1, "data"), (2, "backup")] {
        let mut server = Machine::new(host, &format!("m{number}"), number)?;
        match part {
            "data" => server.shell(&format!("mkdir /var/lib/kontiki; cp -a {files}/server /var/lib/kontiki"))?,
            _ => server.kontiki(&format!("backup restore {files}/cluster.backup --secret-file {files}/backup-secret"))?,
        };
        server.start("server --cluster-init --disable-agent")?;
        for (name, fields) in expected[part].as_object().context("no objects")? {
            let found: Value = serde_json::from_str(&wait(name, || server.kontiki(&format!("get -n kept {name} -o json")))?)?;
            for (field, value) in fields.as_object().context("no fields")? {
                ensure!(found.get(field).unwrap_or(&found["metadata"][field]) == value, "{part}: {field} of {name} differs");
            }
        }
    }
    check_flags(host, &release)
}

fn check_flags(host: &Host, release: &Path) -> Result<()> {
    let (flags, mut help) = (fs::read_to_string(release.join("flags.txt"))?, BTreeMap::new());
    for line in flags.lines() {
        let (command, flag) = line.rsplit_once(' ').context("a line is a subcommand and a flag")?;
        if !help.contains_key(command) {
            help.insert(command, host.kontiki(&command.split(' ').chain(["--help"]).collect::<Vec<_>>())?);
        }
        let is_listed =
            help[command].split(|character: char| !character.is_alphanumeric() && character != '-').any(|word| word == flag);
        ensure!(is_listed, "`kontiki {command} --help` lacks {flag}");
    }
    Ok(())
}

fn post(path: &str, request: &Value) -> Result<Value> {
    let (mut stream, body, mut response) = (TcpStream::connect("127.0.0.1:2379")?, request.to_string(), String::new());
    write!(stream, "POST /v3/{path} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
    stream.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").context("no response")?;
    ensure!(head.contains(" 200 "), "{response}");
    Ok(serde_json::from_str(body)?)
}
