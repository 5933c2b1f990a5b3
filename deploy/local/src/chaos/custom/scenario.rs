//! The format of a scenario file. Parsing performs all validation that needs no cluster, and each
//! error names the offending key.

use std::{fmt, path::Path, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use hickory_proto::rr::Name;
use http::Uri;
use jiff::SignedDuration;
use kontiki_api::{names, selector::LabelSelector};
use serde::{Deserialize, Deserializer, de};

use crate::{
    chaos::load::parse_probe_url,
    faults::{Action, Direction, Percent},
};

/// A scenario file; docs/chaos.md describes its keys.
#[derive(Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Scenario {
    /// The file's path.
    #[serde(skip)]
    pub(super) name: String,
    pub(super) namespace: String,
    #[serde(deserialize_with = "deserialize_duration")]
    pub(super) settle: Duration,
    pub(super) probes: Vec<Probe>,
    pub(super) faults: Vec<Fault>,
    /// Default limits, which parsing merges into each fault's limits.
    limits: Limits,
}

impl Default for Scenario {
    fn default() -> Self {
        let namespace = "default".to_owned();
        let settle = Duration::from_secs(3);
        Self {
            name: String::new(),
            namespace,
            settle,
            probes: Vec::new(),
            faults: Vec::new(),
            limits: Limits::default(),
        }
    }
}

#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Probe {
    http: Option<String>,
    tcp: Option<String>,
    dns: Option<String>,
    rate: u32,
    #[serde(deserialize_with = "deserialize_duration")]
    pub timeout: Duration,
    pub distinct_responses: usize,
}

impl Default for Probe {
    fn default() -> Self {
        Self {
            http: None,
            tcp: None,
            dns: None,
            rate: 20,
            timeout: Duration::from_secs(1),
            distinct_responses: 1,
        }
    }
}

/// The request that a probe sends. The host in a URI is a Service name.
#[derive(Clone)]
pub enum Protocol {
    Http(Uri),
    Tcp(Uri),
    Dns(Name),
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Fault {
    pub kind: String,
    pub target: Target,
    direction: Option<Direction>,
    #[serde(default, deserialize_with = "deserialize_percent")]
    share: Option<Percent>,
    #[serde(default, deserialize_with = "deserialize_duration")]
    pub duration: Duration,
    #[serde(default)]
    pub until_recovered: bool,
    pub repeat: Option<usize>,
    #[serde(default)]
    pub limits: Limits,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Target {
    Node(String),
    Leader,
    /// The node of a Ready pod that matches the label selector.
    Pod(#[serde(deserialize_with = "deserialize_selector")] String),
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Limits {
    #[serde(deserialize_with = "deserialize_duration")]
    pub longest_outage: Option<Duration>,
    #[serde(deserialize_with = "deserialize_percent")]
    pub failed_share: Option<Percent>,
    pub pods_ready: Option<PodsReady>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PodsReady {
    #[serde(deserialize_with = "deserialize_selector")]
    pub selector: String,
    #[serde(deserialize_with = "deserialize_duration")]
    pub within: Duration,
}

impl Scenario {
    /// Reads and validates a file. An error names the file and the key.
    pub fn read(path: &Path) -> Result<Self> {
        let name = path.display().to_string();
        let text = std::fs::read(path).with_context(|| format!("read {name}"))?;
        let scenario = Self::parse(&text).with_context(|| name.clone())?;
        Ok(Self { name, ..scenario })
    }

    pub(super) fn parse(text: &[u8]) -> Result<Self> {
        let mut scenario: Self = kontiki_yaml::from_slice_strict(text)?;
        ensure!(
            names::dns_label(&scenario.namespace).is_empty(),
            "namespace: {:?} is not a valid name",
            scenario.namespace
        );
        ensure!(!scenario.faults.is_empty(), "faults: at least one is required");
        for (index, probe) in scenario.probes.iter().enumerate() {
            probe.validate().with_context(|| format!("probes[{index}]"))?;
        }
        for (index, fault) in scenario.faults.iter_mut().enumerate() {
            fault.validate().with_context(|| format!("faults[{index}]"))?;
            let limits = &mut fault.limits;
            let defaults = scenario.limits.clone();
            limits.longest_outage = limits.longest_outage.or(defaults.longest_outage);
            limits.failed_share = limits.failed_share.or(defaults.failed_share);
            limits.pods_ready = limits.pods_ready.take().or(defaults.pods_ready);
            let needs_probe = limits.longest_outage.is_some()
                || limits.failed_share.is_some()
                || (fault.until_recovered && limits.pods_ready.is_none());
            ensure!(
                !needs_probe || !scenario.probes.is_empty(),
                "probes: faults[{index}] needs one for its limits or untilRecovered"
            );
        }
        Ok(scenario)
    }
}

impl Probe {
    pub fn name(&self) -> &str {
        self.http.as_deref().or(self.tcp.as_deref()).or(self.dns.as_deref()).unwrap_or_default()
    }

    pub fn interval(&self) -> Duration {
        Duration::from_secs(1) / self.rate
    }

    pub fn protocol(&self) -> Result<Protocol> {
        match (&self.http, &self.tcp, &self.dns) {
            (Some(url), None, None) => {
                let uri = parse_probe_url(url).context("http")?;
                let is_bare_host =
                    uri.authority().map(|authority| authority.as_str()) == uri.host();
                ensure!(
                    is_bare_host || uri.port_u16().is_some(),
                    "http: {url:?} has an invalid port"
                );
                Ok(Protocol::Http(uri))
            }
            (None, Some(address), None) => {
                let uri = address
                    .parse::<Uri>()
                    .ok()
                    .filter(|uri| uri.scheme().is_none() && uri.port_u16().is_some());
                uri.map(Protocol::Tcp)
                    .with_context(|| format!("tcp: {address:?} is not SERVICE:PORT"))
            }
            (None, None, Some(name)) => {
                ensure!(
                    name.contains('.'),
                    "dns: {name:?} is not a full name such as web.default.svc.cluster.local"
                );
                Ok(Protocol::Dns(
                    Name::from_ascii(format!("{}.", name.trim_end_matches('.'))).context("dns")?,
                ))
            }
            _ => bail!("exactly one of http, tcp and dns is required"),
        }
    }

    fn validate(&self) -> Result<()> {
        ensure!((1..=200).contains(&self.rate), "rate: must be from 1 to 200");
        ensure!(
            !self.timeout.is_zero() && self.timeout <= Duration::from_secs(10),
            "timeout: must be above 0s and at most 10s"
        );
        ensure!(self.distinct_responses > 0, "distinctResponses: must be at least 1");
        ensure!(
            self.distinct_responses == 1 || self.http.is_some(),
            "distinctResponses: applies only to http"
        );
        self.protocol().map(drop)
    }
}

pub struct FaultActions {
    pub inject: Action,
    /// `None` if the node recovers by itself.
    pub undo: Option<Action>,
}

impl Fault {
    pub fn actions(&self) -> Result<FaultActions> {
        let (inject, undo) = match self.kind.as_str() {
            "power-cut" => (Action::PowerCut, Some(Action::Start)),
            "pause" => (Action::Pause, Some(Action::Resume)),
            "isolate" => (Action::Isolate, Some(Action::Rejoin)),
            "one-way" => (
                Action::OneWay(self.direction.context("direction: required for one-way")?),
                Some(Action::Rejoin),
            ),
            "loss" => (
                Action::Loss(self.share.context("share: required for loss")?),
                Some(Action::Rejoin),
            ),
            "kill" => (Action::Kill, None),
            "crash" => (Action::Crash, None),
            "agent-restart" => (Action::RestartAgent, None),
            other => bail!(
                "kind: {other:?} is not power-cut, pause, isolate, one-way, loss, kill, crash or \
                 agent-restart"
            ),
        };
        Ok(FaultActions { inject, undo })
    }

    fn validate(&self) -> Result<()> {
        let FaultActions { inject, undo } = self.actions()?;
        ensure!(
            self.direction.is_none() || matches!(inject, Action::OneWay(_)),
            "direction: applies only to one-way"
        );
        ensure!(
            self.share.is_none() || matches!(inject, Action::Loss(_)),
            "share: applies only to loss"
        );
        ensure!(
            self.repeat.is_none_or(|count| (1..=1000).contains(&count)),
            "repeat: must be from 1 to 1000"
        );
        if undo.is_some() {
            ensure!(!self.duration.is_zero(), "duration: {} needs one above 0s", self.kind);
        } else {
            ensure!(
                self.duration.is_zero() && !self.until_recovered,
                "duration and untilRecovered do not apply to {}",
                self.kind
            );
        }
        Ok(())
    }
}

/// A visitor that parses a string during deserialization, so that the deserializer adds the key to
/// any parse error.
struct Parser<T>(fn(&str) -> Result<T>);

impl<T> de::Visitor<'_> for Parser<T> {
    type Value = T;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a string")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
        (self.0)(text).map_err(|error| E::custom(format_args!("{error:#}")))
    }
}

fn deserialize_duration<'de, D: Deserializer<'de>, T: From<Duration>>(
    deserializer: D,
) -> Result<T, D::Error> {
    let parser = Parser::<Duration>(|text| {
        let duration =
            text.parse::<SignedDuration>().ok().and_then(|signed| Duration::try_from(signed).ok());
        duration.filter(|duration| *duration <= Duration::from_hours(1)).with_context(|| {
            format!("{text:?} is not a duration with a unit, such as 10s, of at most 1h")
        })
    });
    deserializer.deserialize_str(parser).map(T::from)
}

fn deserialize_percent<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Percent>, D::Error> {
    deserializer.deserialize_str(Parser(str::parse::<Percent>)).map(Some)
}

fn deserialize_selector<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    deserializer.deserialize_str(Parser::<String>(|text| match text.trim() {
        "" => bail!("the selector must not be blank"),
        text => LabelSelector::parse(text).map(|_| text.to_owned()).map_err(anyhow::Error::msg),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLE: &str = include_str!("../../../../../examples/chaos/scenario.yaml");

    #[test]
    fn example_parses_with_bom_and_crlf_and_faults_inherit_limits() {
        let scenario =
            Scenario::parse(format!("\u{feff}{}", EXAMPLE.replace('\n', "\r\n")).as_bytes())
                .unwrap();
        let outages: Vec<_> = scenario
            .faults
            .iter()
            .map(|fault| fault.limits.longest_outage.unwrap().as_secs())
            .collect();
        assert_eq!(outages, [3, 3, 0]);
    }

    #[test]
    fn errors_name_the_key() {
        for (valid, invalid, expected) in [
            ("repeat: 2", "repeats: 2", "faults[0]: unknown field `repeats`"),
            ("repeat: 2", "repeat: 0", "faults[0]: repeat:"),
            ("repeat: 2", "share: 5%", "faults[0]: share:"),
            ("duration: 30s", "duration: 30", "faults[0].duration:"),
            ("duration: 30s", "", "faults[0]: duration:"),
            ("within: 15s", "within: -1s", "faults[0].limits.podsReady.within:"),
            ("{pod: app=web}", "{pod: ' '}", "faults[0].target:"),
            ("kind: isolate", "kind: one-way", "faults[1]: direction:"),
            ("kind: isolate", "kind: flood", "faults[1]: kind:"),
            ("rate: 50", "rate: 0", "probes[0]: rate:"),
            ("rate: 50", "tcp: web:80", "probes[0]: exactly one"),
            ("http://web/", "http://web:99999/", "probes[0]: http:"),
            ("20%", "0.2", "limits.failedShare:"),
            (EXAMPLE, "", "faults:"),
        ] {
            let error = format!(
                "{:#}",
                Scenario::parse(EXAMPLE.replace(valid, invalid).as_bytes()).unwrap_err()
            );
            assert!(error.starts_with(expected), "{invalid}: {error}");
        }
    }
}
