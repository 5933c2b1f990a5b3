//! The failpoints at which etcd's robustness suite kills a member.

use std::{
    io::{Read, Write},
    net::TcpStream,
    os::unix::process::ExitStatusExt,
    path::Path,
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::{binary, checked_stdout, eventually},
    process::ChildGuard,
};

use super::Fixture;

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

fn store(directory: &Path, client: &str, peer: &str) -> Result<Command> {
    let mut command = Command::new(binary().context("no binary")?);
    command
        .args(["store", "--name", "m", "--initial-cluster", &format!("m={peer}"), "--data-dir"])
        .arg(directory);
    command.args(["--listen-client-urls", client, "--advertise-client-urls", client]);
    command.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
    Ok(command)
}

/// Sets a failpoint as etcd's suite does. Returns the HTTP status line.
fn set_failpoint(address: &str, point: &str, term: &str) -> Result<String> {
    let mut connection = TcpStream::connect(address)?;
    let length = term.len();
    write!(
        connection,
        "PUT /{point} HTTP/1.1\r\n\
         host: m\r\n\
         connection: close\r\n\
         content-length: {length}\r\n\
         \r\n\
         {term}"
    )?;
    let mut response = String::new();
    connection.read_to_string(&mut response)?;
    Ok(response.lines().next().unwrap_or_default().to_owned())
}

/// With `GOFAIL_HTTP` set, a member crashes at the requested failpoint and keeps its acknowledged
/// writes. The failpoint is between the log append and the state commit, where the risk of data
/// loss is highest.
pub fn member_crashes_at_failpoint_and_keeps_its_writes(fixture: &Fixture) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let port = fixture.cluster.port() + 120;
    let [client, peer] = [port, port + 1].map(|port| format!("http://127.0.0.1:{port}"));
    let points = format!("127.0.0.1:{}", port + 2);
    let etcdctl = |arguments: &[&str]| {
        let mut command = Command::new(fixture.files.join("tools/usr/bin/etcdctl"));
        command
            .env("ETCDCTL_API", "3")
            .args(["--endpoints", &client, "--command-timeout", "2s"])
            .args(arguments);
        checked_stdout(&command.output().context("run etcdctl")?)
    };
    let mut member = ChildGuard::start_quietly(
        store(directory.path(), &client, &peer)?.env("GOFAIL_HTTP", &points),
    )?;
    eventually(WAIT_TIMEOUT, "the member takes writes", || Ok(etcdctl(&["put", "a", "one"]).ok()))?;
    let response = set_failpoint(&points, "nowhere", "panic")?;
    ensure!(response.contains("400"), "{response}");
    let response = set_failpoint(&points, "beforeCommit", "panic")?;
    ensure!(response.contains("204"), "{response}");
    ensure!(
        etcdctl(&["put", "b", "two"]).is_err(),
        "the write was acknowledged although the member should have crashed"
    );
    let ended = eventually(WAIT_TIMEOUT, "the member ends", || Ok(member.0.try_wait()?))?;
    ensure!(ended.signal().is_some(), "{ended}");

    let _member = ChildGuard::start_quietly(&mut store(directory.path(), &client, &peer)?)?;
    let value = eventually(WAIT_TIMEOUT, "the member is back", || {
        Ok(etcdctl(&["get", "a", "--print-value-only"]).ok())
    })?;
    ensure!(value.trim() == "one", "{value}");
    ensure!(
        set_failpoint(&points, "beforeCommit", "panic").is_err(),
        "failpoints are served without being enabled"
    );
    Ok(())
}
