//! Checks that firewalld allows the cluster's ports and pod traffic.
//!
//! firewalld services, rich rules and policies may also allow this traffic but are not evaluated,
//! so a finding is at most a warning.

use super::{
    Finding, Options,
    observe::command_output,
    ports::{self, Port},
};

/// The runtime configuration, as `firewall-cmd` prints it.
pub(super) struct Firewalld {
    /// The zone of the default route's interface.
    pub zone: String,
    /// The output of `--list-all` for `zone`.
    pub settings: String,
    /// `--list-sources` of the zone `trusted`.
    pub trusted_sources: String,
}

pub(super) async fn observe() -> Option<Firewalld> {
    command_output("firewall-cmd", &["--state"]).await?;
    let zone = match default_route_zone().await {
        Some(zone) => zone,
        None => command_output("firewall-cmd", &["--get-default-zone"]).await.unwrap_or_default(),
    };
    let settings = command_output("firewall-cmd", &[&format!("--zone={zone}"), "--list-all"])
        .await
        .unwrap_or_default();
    let trusted_sources = command_output("firewall-cmd", &["--zone=trusted", "--list-sources"])
        .await
        .unwrap_or_default();
    Some(Firewalld { zone, settings, trusted_sources })
}

async fn default_route_zone() -> Option<String> {
    let route = command_output("ip", &["route", "show", "default"]).await?;
    let interface = route.split_once(" dev ")?.1.split_whitespace().next()?;
    command_output("firewall-cmd", &[&format!("--get-zone-of-interface={interface}")]).await
}

impl Firewalld {
    pub(super) fn check(&self, options: &Options) -> Vec<Finding> {
        let closed = ports::required_ports(options)
            .into_iter()
            .filter(|port| port.is_remote && !self.is_open(port));
        let closed: Vec<String> =
            closed.map(|port| format!("{}/{}", port.number, port.protocol)).collect();
        let mut untrusted = options.pod_cidrs.clone();
        untrusted
            .retain(|cidr| !self.trusted_sources.split_whitespace().any(|source| source == cidr));
        [(self.zone.as_str(), "--add-port", closed), ("trusted", "--add-source", untrusted)]
            .into_iter()
            .filter(|(.., values)| !values.is_empty())
            .map(|(zone, flag, values)| {
                let flags: Vec<String> =
                    values.iter().map(|value| format!("{flag}={value}")).collect();
                let remedy = format!(
                    "firewall-cmd --permanent --zone={zone} {} && firewall-cmd --reload",
                    flags.join(" ")
                );
                Finding::warning(
                    "firewalld",
                    format!("the zone {zone} does not list {}", values.join(", ")),
                    remedy,
                )
            })
            .collect()
    }

    fn setting(&self, key: &str) -> &str {
        self.settings
            .lines()
            .find_map(|line| line.trim().strip_prefix(key))
            .unwrap_or_default()
            .trim()
    }

    fn is_open(&self, port: &Port) -> bool {
        let covers = |entry: &str| -> Option<bool> {
            let (range, protocol) = entry.split_once('/')?;
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            Some(
                protocol == port.protocol
                    && (first.parse::<u16>().ok()?..=last.parse().ok()?).contains(&port.number),
            )
        };
        self.setting("target:") == "ACCEPT"
            || self.setting("ports:").split_whitespace().any(|entry| covers(entry) == Some(true))
    }
}
