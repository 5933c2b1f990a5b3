//! Withdrawal of access while the store is over its quota, from a node whose Node has a finalizer.

use std::fs;

use anyhow::{Context, Result};
use kontiki_chaos_tests::{
    host::Host,
    kubectl::{Kubectl, program},
    machine::Machine,
};
use nix::sys::signal::Signal;

use crate::{
    machines::{init, wait_healthy},
    safety::contains,
    wait,
};

const FULL: &str = "database space exceeded";
const BOUND: &str = r#"{"spec":{"nodeName":"agent"}}"#;
const FINALIZER: &str = r#"{"metadata":{"finalizers":["example.com/inventory"]}}"#;

pub fn revoke_access(host: &Host) -> Result<()> {
    let mut server = Machine::new(host, "server", 1)?;
    let mut agent = Machine::new(host, "agent", 2)?;
    agent.start(
        &init(&mut server, "--disable-agent --backup-interval off --quota-backend-bytes 4000000")?
            .1,
    )?;
    wait_healthy(&server, 1, 1)?;
    let admin = server.kubectl()?;
    let carol = Kubectl::new(
        &program()?,
        &host.write("carol", server.kontiki("kubeconfig create carol")?)?,
    );
    let token = server.kontiki("token create")?;
    admin.run(&["create", "rolebinding", "carol", "--clusterrole=edit", "--user=carol"])?;
    admin.run(&["create", "serviceaccount", "robot"])?;
    wait("a pod is bound", || {
        admin.run(&[
            "run",
            "bound",
            "--image=absent:1",
            "--image-pull-policy=Never",
            "--overrides",
            BOUND,
        ])
    })?;
    for object in ["node/agent", "serviceaccount/robot"] {
        admin.run(&["patch", object, "-p", FINALIZER])?;
    }
    fs::copy(agent.data("agent/pki/kubelet.pem"), server.data("copy.pem"))?;
    let as_node = || {
        let flags = "-sk --noproxy '*' -m 10 -o /dev/null -w '%{http_code}' --cert \
                     /var/lib/kontiki/copy.pem";
        server.shell(&format!("curl {flags} {}/version", server.url()))
    };
    contains(&as_node()?, "200")?;

    // Less than a tenth of the quota, or the store would clear its alarm again.
    let blob = format!("--from-file={}", host.write("blob", "x".repeat(250_000))?.display());
    let filled = (0..20).try_for_each(|number| {
        carol.run(&["create", "configmap", &format!("large-{number}"), &blob]).map(drop)
    });
    fails(filled, FULL)?;
    fails(carol.run(&["delete", "serviceaccount", "robot", "--wait=false"]), FULL)?;
    admin.run(&["delete", "serviceaccount", "robot", "--wait=false"])?;
    server.kontiki(&format!("token delete {}", token.trim()))?;
    server.kontiki("delete node agent --wait=false")?;
    wait("the node's certificate is refused", || contains(&as_node()?, "401"))?;
    fails(admin.run(&["logs", "bound"]), "node agent is being deleted")?;
    fails(carol.run(&["create", "configmap", "small"]), FULL)?;
    admin.run(&["delete", "rolebinding", "carol"])?;
    server.kontiki("kubeconfig revoke carol")?;
    wait("the user's certificate is refused", || {
        fails(carol.run(&["get", "--raw", "/version"]), "You must be logged in")
    })?;
    server.fails("status", "waits for example.com/inventory")?;

    // Even a new token does not admit a machine under the name of a terminating Node.
    server.stop(Signal::SIGTERM)?;
    server.start("server --cluster-init --disable-agent --backup-interval off")?;
    let token = wait("the store accepts writes", || server.kontiki("token create"))?;
    agent.stop(Signal::SIGTERM)?;
    agent.start(&format!("agent --join {} --token {}", server.url(), token.trim()))?;
    wait("the agent is refused", || contains(&agent.log(), "is still being deleted"))?;
    admin.run(&["delete", "pod", "bound", "--force", "--ignore-not-found"])?;
    admin.run(&["patch", "node/agent", "-p", r#"{"metadata":{"finalizers":null}}"#])?;
    wait_healthy(&server, 1, 1)
}

fn fails<T>(result: Result<T>, expected: &str) -> Result<()> {
    contains(
        &format!(
            "{:#}",
            result
                .err()
                .with_context(|| format!("succeeded instead of failing with {expected:?}"))?
        ),
        expected,
    )
}
