//! Rejected joins and their error messages.

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{host::Host, machine::Machine};
use nix::sys::signal::Signal;

use super::{init, rows, wait_healthy};
use crate::wait;

pub fn refused_joins(host: &Host) -> Result<()> {
    let mut server = Machine::new(host, "server", 1)?;
    let mut agent = Machine::new(host, "agent", 2)?;
    let mut joining = Machine::new(host, "newcomer", 3)?;
    let (join_server, join_agent) = init(&mut server, "--tls-san listed.test")?;
    agent.shell(&format!("echo {} listed.test > /etc/hosts", server.address))?;
    agent.start(&join_agent.replace(&server.address, "listed.test"))?;
    wait_healthy(&server, 1, 2)?;
    let token_of = |command: &str| command.rsplit(' ').next().unwrap_or_default().to_owned();
    let agent_token = token_of(&join_agent);
    let url = server.url();
    let with_token = |role: &str, token: &str| format!("{role} --join {url} --token {token}");
    let mut parts: Vec<&str> = agent_token.split('.').collect();
    let zeros = "0".repeat(64);
    parts[3] = &zeros[..32];
    let wrong_secret = parts.join(".");
    parts[1] = &zeros;
    let other_ca = parts.join(".");
    let expired = server.kontiki("token create --ttl 1ns")?;
    let deleted = server.kontiki("token create")?;
    server.kontiki(&format!("token delete {deleted}"))?;
    let listed = server.kontiki("token list")?;
    ensure!(listed.lines().count() == 4 && listed.matches("(expired)").count() == 1, "{listed}");
    ensure!(!listed.contains(agent_token.rsplit('.').next().context("no secret")?), "{listed}");
    joining.shell(&format!("echo {} unlisted.test > /etc/hosts", server.address))?;

    for (command, cause) in [
        (
            format!("agent --join {url} --token-file /run/none"),
            "--token-file /run/none: No such file",
        ),
        (with_token("agent", "secret"), "not a join token"),
        (with_token("agent", &other_ca), "the token is for another cluster"),
        (with_token("agent", &wrong_secret), "the token is wrong or was deleted"),
        (with_token("agent", &deleted), "the token is wrong or was deleted"),
        (with_token("agent", &expired), "the token expired at"),
        (with_token("server", &agent_token), "the token is for agents, not for servers"),
        (format!("{join_agent} --node-name agent"), "the name agent belongs to another machine"),
        (format!("{join_agent} --node-name server"), "the name server belongs to another machine"),
        (format!("{join_agent} --node-ip {}", server.address), "belongs to the cluster's servers"),
        (
            format!("{join_server} --node-name server"),
            "the name server belongs to the server at 192.0.2.1",
        ),
        (
            format!("{join_server} --cluster-domain corp"),
            "--cluster-domain is corp, but the cluster was created with",
        ),
        (format!("{join_server} --node-labels a"), "--node-labels \"a\": expected KEY=VALUE"),
        (
            format!("{join_server} --disable-agent --node-labels a=b"),
            "--node-labels has no effect with --disable-agent",
        ),
        (
            join_agent.replace(&server.address, "unlisted.test"),
            "start it with --tls-san unlisted.test",
        ),
        (join_agent.replace(":6443", ":6444"), "cannot reach the server: Connection refused"),
    ] {
        joining.fails(&command, cause)?;
    }
    ensure!(
        !joining.data("server/pki").exists() && !joining.data("agent/pki").exists(),
        "a rejected machine received keys"
    );
    server.fails(
        "server --cluster-init",
        "another kontiki process is using /var/lib/kontiki/server",
    )?;
    server.fails(
        "server --cluster-init --data-dir /run/other --write-kubeconfig /run/other.kubeconfig",
        "cannot listen on:\n  - 0.0.0.0:6443 (API)",
    )?;

    // A firewall keeps the leader from reaching the new member.
    joining.shell("iptables -A INPUT -p tcp --dport 2380 -j REJECT")?;
    joining.fails(
        &format!("{join_server} --disable-agent"),
        "the cluster's leader cannot reach this server at 192.0.2.3:2380",
    )?;
    let members = rows(&server, "member list")?;
    ensure!(members.len() == 1, "{members:?}");
    joining.shell("iptables -F INPUT")?;
    joining.start(&format!("{join_server} --disable-agent"))?;
    wait_healthy(&server, 2, 2)?;

    // A client that trusts the cluster's CA must not accept a node's certificate as an API server
    // certificate.
    let as_server = format!("--server=https://{}:10250", agent.address);
    let error = server
        .kubectl()?
        .run(&["get", "--raw", "/healthz", &as_server])
        .err()
        .context("a node's certificate is trusted")?;
    ensure!(error.to_string().contains("signed by unknown authority"), "{error}");

    agent.stop(Signal::SIGTERM)?;
    agent.fails(&with_token("agent", &other_ca), "this machine belongs to another cluster")?;
    let mut guesser = Machine::new(host, "guesser", 4)?;
    for _ in 0..10 {
        guesser.fails(&with_token("agent", &wrong_secret), "the token is wrong")?;
    }
    // The rate limiter refills over time, so exhausting it may take more attempts.
    wait("guessing is rate-limited", || {
        guesser
            .fails(&with_token("agent", &wrong_secret), "too many failed attempts from 192.0.2.4")
    })?;
    guesser.power_off()
}
