//! `top`, `cordon`, `uncordon` and `drain`.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use kontiki_chaos_tests::{
    cluster::eventually,
    host::{Host, WAIT_TIMEOUT},
};

use super::{fails, kontiki_outcome, kubectl_outcome, same, streams::Background};

pub fn top(host: &Host) -> Result<()> {
    for line in [
        "top node --no-headers",
        "top nodes agent-1 --show-capacity --no-headers",
        "top pod",
        "top pod rich --containers",
        "top pods -A -l app=web --sum",
    ] {
        // Retry, because the server may scrape new metrics between the two commands.
        eventually(WAIT_TIMEOUT, line, || {
            Ok(Some(same(host, line)?).filter(|outcome| outcome.stdout.contains("Mi")))
        })?;
    }
    ensure!(
        kontiki_outcome(host, "top node")?
            .stdout
            .starts_with("NAME       CPU(cores)   CPU(%)   MEMORY(bytes)   MEMORY(%)")
    );
    ensure!(
        same(host, "top pod -n limited")?.stderr == "No resources found in limited namespace.\n"
    );
    fails(host, "top node absent", "nodes \"absent\" not found").map(drop)
}

pub fn drain(host: &Host) -> Result<()> {
    const ALL: &str = "drain agent-1 --ignore-daemonsets --delete-emptydir-data --force";
    let kubectl = host.kubectl()?;
    let is_cordoned =
        || anyhow::Ok(kubectl.get(&["node", "agent-1"])?["spec"]["unschedulable"] == true);
    let pods =
        || kubectl.run(&["get", "pods", "-o", "name", "--field-selector", "spec.nodeName=agent-1"]);
    let before = pods()?;

    for line in [
        "cordon agent-1 --dry-run=client",
        "cordon node/agent-1 --dry-run=server",
        "uncordon -l kubernetes.io/os=linux",
    ] {
        same(host, line)?;
    }
    fails(host, "cordon agent-1 absent", "nodes \"absent\" not found")?;
    for flags in ["--dry-run=client", "--dry-run=server --pod-selector app=rich"] {
        let line = format!("{ALL} {flags}");
        let kontiki_outcome = kontiki_outcome(host, &line)?;
        let kubectl_outcome = kubectl_outcome(host, &line)?;
        let [kontiki_sorted, kubectl_sorted] = [&kontiki_outcome, &kubectl_outcome]
            .map(|one| one.stdout.lines().collect::<BTreeSet<_>>());
        ensure!(
            kontiki_outcome.code == Some(0) && kontiki_sorted == kubectl_sorted,
            "{line}\n{kontiki_outcome:?}\n{kubectl_outcome:?}"
        );
    }
    ensure!(!is_cordoned()?);
    ensure!(
        kontiki_outcome(host, "cordon agent-1")?.stdout == "node/agent-1 cordoned\n"
            && is_cordoned()?
    );
    ensure!(
        kontiki_outcome(host, "uncordon agent-1")?.stdout == "node/agent-1 uncordoned\n"
            && !is_cordoned()?
    );

    let refused =
        fails(host, "drain agent-1", "(use --ignore-daemonsets to ignore): default/daemon-")?;
    ensure!(
        refused.stderr.contains("(use --delete-emptydir-data to override): default/rich")
            && is_cordoned()?,
        "{refused:?}"
    );
    fails(
        host,
        "drain agent-1 --ignore-daemonsets --delete-emptydir-data",
        "(use --force to override): default/rich",
    )?;
    fails(host, "drain agent-1 --pod-selector app=web --timeout 1s", "global timeout reached: 1s")?;
    ensure!(pods()? == before, "a pod was evicted");

    let mut drain = Background::start(host, &format!("{ALL} --grace-period 1"))?;
    drain.wait_for_output(
        "(will retry after 5s): Cannot evict pod as it would violate the pod's disruption budget.",
    )?;
    kubectl.run(&["delete", "pdb", "web"])?;
    let output = drain.wait_for_output("node/agent-1 drained\n")?;
    ensure!(
        output.starts_with("node/agent-1 already cordoned\nWarning: ")
            && output.contains("pod/rich evicted\n"),
        "{output}"
    );
    ensure!(drain.exit_code()? == Some(0));
    let left = pods()?;
    ensure!(left.starts_with("pod/daemon-") && left.lines().count() == 1, "{left}");
    Ok(())
}
