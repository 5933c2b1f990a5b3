//! `etcd gateway start`: a TCP proxy that forwards connections from one address to the members of a
//! cluster.

use std::process::ExitCode;

use anyhow::Result;
use kontiki_store::standalone::Gateway;

use crate::flags::{
    Kind::{Bool, Duration, List, Text},
    Settings,
    Support::{Accepted, Honoured, Refused},
    Table, flag,
};

const NO_DNS_DISCOVERY: &str = "DNS discovery is not supported; list the members in --endpoints";

pub static TABLE: Table = Table {
    groups: &[(
        "",
        &[
            flag("listen-addr", Text, "127.0.0.1:23790", Honoured, "Address to listen on"),
            flag(
                "endpoints",
                List,
                "127.0.0.1:2379",
                Honoured,
                "Comma-separated addresses of the cluster's members",
            ),
            flag(
                "retry-delay",
                Duration,
                "1m0s",
                Honoured,
                "How long a member is tried last after a failed connection",
            ),
            flag(
                "discovery-srv",
                Text,
                "",
                Refused(NO_DNS_DISCOVERY),
                "DNS SRV domain used to discover the cluster",
            ),
            flag(
                "discovery-srv-name",
                Text,
                "",
                Refused(NO_DNS_DISCOVERY),
                "Suffix of the DNS SRV name used for discovery",
            ),
            flag(
                "insecure-discovery",
                Bool,
                "false",
                Accepted(NO_DNS_DISCOVERY),
                "Accept insecure SRV records",
            ),
            flag(
                "trusted-ca-file",
                Text,
                "",
                Accepted(NO_DNS_DISCOVERY),
                "Path to the CA bundle for discovered members",
            ),
        ],
    )],
    resolve_deprecated: |_| None,
    // Unused: etcd's gateway reads no environment variables.
    env_prefix: "ETCD_GATEWAY_",
    unknown_flag_message: "unknown flag: --",
};

/// Runs the gateway until SIGTERM or SIGINT.
pub fn run(arguments: &[String]) -> Result<ExitCode> {
    let configure = |settings: &Settings| {
        Ok(Gateway {
            listen: settings.text("listen-addr").to_owned(),
            members: settings.list("endpoints"),
            retry_delay: settings.duration("retry-delay"),
        })
    };
    super::run_proxy("gateway", &TABLE, arguments, configure, Gateway::serve)
}
