//! Allows pod traffic in the host's iptables, where Docker and ufw set the FORWARD policy to DROP.
//!
//! A packet must be accepted by every table, so Kontiki's own nftables tables cannot override that
//! policy. For the same reason, these iptables rules do not bypass NetworkPolicies. The rules are
//! appended, so they override a chain's policy but none of the operator's rules. They are checked
//! periodically, because a firewall reload removes them.

use std::{process::Stdio, time::Duration};

use anyhow::{Context, Result, ensure};
use kontiki_host::environment;
use kontiki_node::sleep_with_jitter;

use crate::settings;

const INTERVAL: Duration = Duration::from_secs(10);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(15);
const COMMENT: &str = "kontiki-pods";

/// Keeps the rules for the comma-separated pod CIDRs in place. Does nothing on a host without
/// iptables.
pub async fn run(pod_cidrs: String) {
    let mut last_logged = String::new();
    loop {
        for cidr in settings::cidrs(&pod_cidrs) {
            let program = if cidr.is_v6() { "ip6tables" } else { "iptables" };
            let Err(error) =
                allow(program, &format!("{}/{}", cidr.network(), cidr.prefix_len())).await
            else {
                continue;
            };
            let is_absent = error
                .downcast_ref::<std::io::Error>()
                .is_some_and(|error| error.kind() == std::io::ErrorKind::NotFound);
            if !is_absent && format!("{error:#}") != last_logged {
                last_logged = format!("{error:#}");
                tracing::warn!("the host's firewall may block pods: {last_logged}");
            }
        }
        sleep_with_jitter(INTERVAL).await;
    }
}

async fn allow(program: &str, cidr: &str) -> Result<()> {
    // INPUT carries a pod's requests to its own node: to the cluster DNS and, on a server, to the
    // API.
    for (chain, directions) in [("FORWARD", &["-s", "-d"][..]), ("INPUT", &["-s"])] {
        let listing = iptables(program, &["-S", chain]).await?;
        for direction in
            directions.iter().filter(|direction| needs_rule(&listing, chain, direction, cidr))
        {
            iptables(
                program,
                &[
                    "-A",
                    chain,
                    direction,
                    cidr,
                    "-m",
                    "comment",
                    "--comment",
                    COMMENT,
                    "-j",
                    "ACCEPT",
                ],
            )
            .await?;
            tracing::info!("added a rule for pods to {program}: {chain} {direction} {cidr}");
        }
    }
    Ok(())
}

/// Whether a chain, as `iptables -S` lists it, has the policy DROP and lacks the rule.
fn needs_rule(listing: &str, chain: &str, direction: &str, cidr: &str) -> bool {
    let rule = format!("-A {chain} {direction} {cidr} ");
    listing.starts_with(&format!("-P {chain} DROP"))
        && !listing.lines().any(|line| line.starts_with(&rule) && line.contains(COMMENT))
}

async fn iptables(program: &str, arguments: &[&str]) -> Result<String> {
    let mut command = environment::async_command(program);
    command.arg("-w").args(arguments).env("PATH", environment::search_path());
    let output = tokio::time::timeout(
        COMMAND_TIMEOUT,
        command.stdin(Stdio::null()).kill_on_drop(true).output(),
    )
    .await;
    let output = output
        .with_context(|| format!("{program} did not finish"))?
        .with_context(|| format!("run {program}"))?;
    ensure!(
        output.status.success(),
        "{program} {}: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_is_needed_only_if_chain_policy_is_drop_and_rule_is_missing() {
        let needs = |listing: &str| needs_rule(listing, "FORWARD", "-s", "10.244.0.0/16");
        assert!(!needs("-P FORWARD ACCEPT\n"));
        assert!(needs("-P FORWARD DROP\n"));
        assert!(!needs(
            "-P FORWARD DROP\n\
             -A FORWARD -s 10.244.0.0/16 -m comment --comment kontiki-pods -j ACCEPT\n"
        ));
    }
}
