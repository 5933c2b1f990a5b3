//! Joining, expulsion, readmission and renewal, in a cluster that accepts no anonymous requests.

use std::fs;

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{host::Host, machine::Machine};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::{
    machines::{init, wait_healthy},
    safety::{connect, contains, database, has_data, import, start_database},
    wait,
};

pub fn node_removal(host: &Host) -> Result<()> {
    let mut server = Machine::new(host, "server", 1)?;
    let mut agent = Machine::new(host, "agent", 2)?;
    import(host, &agent)?;
    agent.start(&init(&mut server, "--disable-agent --anonymous-auth=false")?.1)?;
    wait_healthy(&server, 1, 1)?;
    connect(host, &server)?;
    start_database(host, &database(&json!({})))?;

    let status = |flags: &str| {
        server.shell(&format!(
            "curl -sk --noproxy '*' -m 10 -o /dev/null -w '%{{http_code}}' {flags} {}/version",
            server.url()
        ))
    };
    fs::copy(agent.data("agent/pki/kubelet.pem"), server.data("copy.pem"))?;
    let with_copy = "--cert /var/lib/kontiki/copy.pem";
    contains(&status("")?, "401")?;
    contains(&status(with_copy)?, "200")?;
    only_a_node_with_current_information_is_held(&server, with_copy)?;

    // The agent keeps running, and still has a valid token.
    server.kontiki("delete node agent")?;
    wait("the certificate is refused", || contains(&status(with_copy)?, "401"))?;
    wait("the old token is refused", || {
        contains(&agent.log(), "the token is older than the deletion")
    })?;
    contains(&agent.log(), "restart the agent with a new token")?;
    ensure!(
        server.kubectl()?.run(&["get", "nodes", "-o", "name"])?.is_empty(),
        "the agent has registered again"
    );

    agent.stop(Signal::SIGTERM)?;
    agent.start(&format!(
        "agent --join {} --token {}",
        server.url(),
        server.kontiki("token create")?.trim()
    ))?;
    wait_healthy(&server, 1, 1)?;
    has_data(host, "db-0")?;
    contains(&status(with_copy)?, "401")?;
    let report = server.kontiki("cert rotate")?;
    ensure!(report.matches("renewed until").count() == 2, "{report}");
    Ok(())
}

fn only_a_node_with_current_information_is_held(server: &Machine<'_>, as_node: &str) -> Result<()> {
    // A held poll has headers, and no body until curl gives up.
    let poll = |flags: &str, known: &str| {
        server.shell(&format!(
            "curl -sk --noproxy '*' -m 2 {flags} '{}/kontiki/v1/info?known={known}' || true",
            server.url()
        ))
    };
    wait("the poll is held", || {
        let info: Value = serde_json::from_str(&poll(as_node, "outdated")?)?;
        let digest = info["digest"].as_str().context("no digest")?;
        contains(&poll("", digest)?, "servers")?;
        let long_poll = poll(&format!("{as_node} -w '%{{http_code}}'"), digest)?;
        ensure!(long_poll == "200", "{long_poll}");
        Ok(())
    })
}
