//! `member remove` completes whichever server handles it, also after an interruption, and can be
//! repeated.

use std::fs;

use anyhow::{Result, ensure};
use kontiki_chaos_tests::{host::Host, machine::Machine};
use nix::sys::signal::Signal;

use super::{init, rows, wait_healthy};
use crate::wait;

/// Fails every deletion of a Node, which interrupts a removal after the store has removed the
/// member.
const KEEP_NODES: &str = "
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: keep}
spec:
  matchConstraints: {resourceRules: [{apiGroups: [''], apiVersions: [v1], operations: [DELETE], resources: [nodes]}]}
  validations: [{expression: 'false', message: Nodes are kept}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: keep}
spec: {policyName: keep, validationActions: [Deny]}
";

/// Checks that `names` are the cluster's members and also its Nodes.
fn consists_of(server: &Machine<'_>, names: &[&str]) -> Result<()> {
    for command in ["member list", "get nodes"] {
        let listed = rows(server, command)?;
        ensure!(
            listed.iter().map(|row| row[0].as_str()).eq(names.iter().copied()),
            "{command}: {listed:?}"
        );
    }
    Ok(())
}

pub fn through_any_server(host: &Host) -> Result<()> {
    let mut first = Machine::new(host, "s1", 1)?;
    let mut second = Machine::new(host, "s2", 2)?;
    let mut third = Machine::new(host, "s3", 3)?;
    let client = Machine::new(host, "client", 4)?;
    let (join, _) = init(&mut first, "")?;
    second.start(&join)?;
    third.start(&join)?;
    wait_healthy(&first, 3, 3)?;
    let kubectl = third.kubectl()?;
    let certificate = host.write("kubelet.pem", fs::read(first.data("server/pki/kubelet.pem"))?)?;
    let as_first_node = |arguments: &str| {
        let identity = format!("--client-certificate={0} --client-key={0}", certificate.display());
        let line = format!(
            "{arguments} {identity} --kubeconfig=/dev/null --insecure-skip-tls-verify --server={}",
            third.url()
        );
        kubectl.run(&line.split(' ').collect::<Vec<_>>())
    };
    as_first_node("get node s1")?;

    // As behind a load balancer, the client reaches only the server to remove, which is also the
    // leader.
    client.shell("iptables -A OUTPUT -p tcp -d 192.0.2.2/31 -j REJECT --reject-with tcp-reset")?;
    client.kontiki(&format!("member remove s1 --kubeconfig {}", first.kubeconfig().display()))?;
    wait("s1 and its Node are gone", || consists_of(&third, &["s2", "s3"]))?;
    wait("its certificate is revoked", || {
        let response = as_first_node("get --raw /api");
        ensure!(
            response.as_ref().is_err_and(|error| format!("{error:#}").contains("logged in")),
            "{response:?}"
        );
        Ok(())
    })?;
    third.kontiki("member remove s1")?;
    third.fails("member remove s9", "the cluster has no member s9")?;

    // The handling server crashes between the two steps, and the client does not return.
    kubectl.run_with(&["create", "-f", "-"], KEEP_NODES)?;
    wait("the policy is in force", || {
        third.fails("delete node s2 --dry-run=server", "Nodes are kept")
    })?;
    let interrupted = kubectl.run(&["delete", "--raw", "/kontiki/v1/members/s2"]);
    ensure!(
        interrupted.as_ref().is_err_and(|error| format!("{error:#}").contains("Nodes are kept")),
        "{interrupted:?}"
    );
    third.stop(Signal::SIGKILL)?;
    third.start(&join)?;
    wait("status reports the removal", || {
        third.fails("status", "the server s2 was removed, but not yet its Node")
    })?;
    kubectl.run(&["delete", "validatingadmissionpolicybinding", "keep"])?;
    wait("the leader completes the removal", || consists_of(&third, &["s3"]))
}
