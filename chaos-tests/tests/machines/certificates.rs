//! Certificates with a lifetime of seconds: renewal while running and after a long shutdown, and
//! rotation on request.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use jiff::Timestamp;
use kontiki_chaos_tests::{
    host::{Host, TINY_IMAGE},
    kubectl::{Kubectl, program},
    machine::Machine,
    tiny_image::TinyImage,
};
use nix::sys::signal::Signal;
use serde_json::json;

use super::{init, rows, wait_healthy};
use crate::wait;

const SHORT_LIFETIME: &str = "--certificate-lifetime 9s";

pub fn renewal(host: &Host) -> Result<()> {
    let [mut first, mut second, mut agent] =
        [Machine::new(host, "s1", 1)?, Machine::new(host, "s2", 2)?, Machine::new(host, "a", 3)?];
    let image = host.write(
        "tiny.tar",
        TinyImage::new(&json!({ "Env": ["PATH=/bin"] }))?.docker_archive(TINY_IMAGE)?,
    )?;
    agent
        .kontiki(&format!("image import --data-dir /var/lib/kontiki/agent {}", image.display()))?;
    let (join_server, join_agent) = init(&mut first, &format!("--disable-agent {SHORT_LIFETIME}"))?;
    second.start(&format!("{join_server} --disable-agent {SHORT_LIFETIME}"))?;
    agent.start(&join_agent)?;
    wait_healthy(&first, 2, 1)?;
    // Renewal must not depend on a token.
    for token in rows(&first, "token list")? {
        first.kontiki(&format!("token delete {}", token[0]))?;
    }

    let old = Kubectl::new(&program()?, &host.write("old", fs::read(first.kubeconfig())?)?);
    wait_past(last_expiry(&first)?)?;
    ensure!(old.run(&["get", "nodes"]).is_err(), "an expired kubeconfig works");
    runs_a_pod(&first, "renewed")?;

    let expiry = last_expiry(&first)?;
    for machine in [&mut first, &mut second, &mut agent] {
        machine.stop(Signal::SIGKILL)?;
    }
    // A machine may have renewed its certificate after `last_expiry` was read, so wait at least one
    // full lifetime.
    wait_past(expiry.max(Timestamp::now() + jiff::SignedDuration::from_secs(9)))?;
    agent.start(&join_agent)?;
    first.start("server --cluster-init --disable-agent")?;
    second.start(&format!("{join_server} --disable-agent"))?;
    wait_healthy(&first, 2, 1)?;
    runs_a_pod(&second, "restarted")?;
    let days = last_expiry(&first)?.duration_since(Timestamp::now()).as_hours() / 24;
    ensure!(days == 364, "a certificate with the default lifetime expires in {days} days");

    let files = [
        first.data("server/pki/store.pem"),
        second.kubeconfig(),
        agent.data("agent/pki/kubelet.pem"),
    ];
    let read = |path: &Path| fs::read(path).unwrap_or_default();
    let before = files.each_ref().map(|path| read(path));
    let report = first.kontiki("cert rotate")?;
    ensure!(report.matches("renewed until").count() == 3, "{report}");
    for (path, before) in files.iter().zip(before) {
        wait("the file is replaced", || {
            (read(path) != before).then_some(()).with_context(|| path.display().to_string())
        })?;
    }
    runs_a_pod(&first, "rotated")
}

fn last_expiry(server: &Machine<'_>) -> Result<Timestamp> {
    wait("every machine has a certificate", || {
        let listed = rows(server, "cert list")?;
        ensure!(listed.len() == 3, "{listed:?}");
        listed
            .iter()
            .map(|row| row[2].parse())
            .collect::<Result<Vec<Timestamp>, _>>()?
            .into_iter()
            .max()
            .context("no rows")
    })
}

/// A certificate stays valid until the end of its `notAfter` second.
fn wait_past(expiry: Timestamp) -> Result<()> {
    wait("the certificates expire", || {
        (Timestamp::now().as_second() > expiry.as_second() + 1).then_some(()).context("not yet")
    })
}

/// Runs a pod and reads its log. This exercises the admin, API server, store, kubelet client and
/// kubelet serving certificates.
fn runs_a_pod(server: &Machine<'_>, name: &str) -> Result<()> {
    let kubectl = server.kubectl()?;
    let create = [
        "run",
        name,
        &format!("--image={TINY_IMAGE}"),
        "--restart=Never",
        "--command",
        "--",
        "echo",
        "hello",
    ];
    wait("the pod is created", || {
        kubectl.get(&["pod", name]).map(drop).or_else(|_| kubectl.run(&create).map(drop))
    })?;
    wait("the pod's log is read", || {
        let log = kubectl.run(&["logs", name])?;
        ensure!(log == "hello\n", "{log}");
        Ok(())
    })
}
