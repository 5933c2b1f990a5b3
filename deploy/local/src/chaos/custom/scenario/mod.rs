//! The format of a scenario file. Parsing performs all validation that needs no cluster, and each
//! error names the offending key.

mod operation;
mod probe;

use std::{fmt, path::Path, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use jiff::SignedDuration;
use kontiki_api::{names, selector::LabelSelector};
use serde::{Deserialize, Deserializer, de};

pub use self::{
    operation::{Operation, Rendered},
    probe::{Exchange, GRPC_HEALTH_CHECK, Probe, Protocol},
};
use crate::faults::{Action, Direction, Percent, disk::DiskFault};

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
    /// Unlike the other limits, it applies if it is absent: no write may then be lost.
    pub lost_writes: Option<usize>,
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
            !has_second_document(text)?,
            "the file has several YAML documents; remove the `---` between them"
        );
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
            let is_disk_fault = matches!(fault.mechanism()?, Mechanism::Disk(_));
            let limits = &mut fault.limits;
            let defaults = scenario.limits.clone();
            limits.longest_outage = limits.longest_outage.or(defaults.longest_outage);
            limits.failed_share = limits.failed_share.or(defaults.failed_share);
            limits.pods_ready = limits.pods_ready.take().or(defaults.pods_ready);
            limits.lost_writes = limits.lost_writes.or(defaults.lost_writes);
            ensure!(
                limits.lost_writes.is_none() || scenario.probes.iter().any(Probe::writes),
                "probes: faults[{index}] needs one with write for its limit lostWrites"
            );
            ensure!(
                !fault.until_recovered || limits.pods_ready.is_some() || !is_disk_fault,
                "faults[{index}]: untilRecovered needs the limit podsReady, because probes can \
                 stay steady until a disk fault has an effect"
            );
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

/// Whether anything but empty documents follows the first, which is the only one that is decoded.
fn has_second_document(text: &[u8]) -> Result<bool> {
    let text = kontiki_yaml::prepare(&kontiki_yaml::to_utf8(text)?)?;
    let mut rest = serde_norway::Deserializer::from_slice(&text).skip(1);
    Ok(rest.any(|document| !matches!(Option::<de::IgnoredAny>::deserialize(document), Ok(None))))
}

/// How a fault is injected and undone.
#[derive(Clone, Copy)]
pub enum Mechanism {
    /// `undo` is `None` if the node recovers by itself.
    Node {
        inject: Action,
        undo: Option<Action>,
    },
    Disk(DiskFault),
}

impl Fault {
    pub fn mechanism(&self) -> Result<Mechanism> {
        let lasting = |inject, undo| Mechanism::Node { inject, undo: Some(undo) };
        let momentary = |inject| Mechanism::Node { inject, undo: None };
        Ok(match self.kind.as_str() {
            "power-cut" => lasting(Action::PowerCut, Action::Start),
            "pause" => lasting(Action::Pause, Action::Resume),
            "isolate" => lasting(Action::Isolate, Action::Rejoin),
            "one-way" => lasting(
                Action::OneWay(self.direction.context("direction: required for one-way")?),
                Action::Rejoin,
            ),
            "loss" => lasting(
                Action::Loss(self.share.context("share: required for loss")?),
                Action::Rejoin,
            ),
            "disk-hang" => Mechanism::Disk(DiskFault::Hang),
            "disk-full" => Mechanism::Disk(DiskFault::Full),
            "disk-read-only" => Mechanism::Disk(DiskFault::ReadOnly),
            "kill" => momentary(Action::Kill),
            "crash" => momentary(Action::Crash),
            "agent-restart" => momentary(Action::RestartAgent),
            other => bail!(
                "kind: {other:?} is not power-cut, pause, isolate, one-way, loss, disk-hang, \
                 disk-full, disk-read-only, kill, crash or agent-restart"
            ),
        })
    }

    fn validate(&self) -> Result<()> {
        let mechanism = self.mechanism()?;
        ensure!(
            self.direction.is_none()
                || matches!(mechanism, Mechanism::Node { inject: Action::OneWay(_), .. }),
            "direction: applies only to one-way"
        );
        ensure!(
            self.share.is_none()
                || matches!(mechanism, Mechanism::Node { inject: Action::Loss(_), .. }),
            "share: applies only to loss"
        );
        ensure!(
            self.repeat.is_none_or(|count| (1..=1000).contains(&count)),
            "repeat: must be from 1 to 1000"
        );
        if matches!(mechanism, Mechanism::Node { undo: None, .. }) {
            ensure!(
                self.duration.is_zero() && !self.until_recovered,
                "duration and untilRecovered do not apply to {}",
                self.kind
            );
        } else {
            ensure!(!self.duration.is_zero(), "duration: {} needs one above 0s", self.kind);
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

fn deserialize_selector<'de, D: Deserializer<'de>, T: From<String>>(
    deserializer: D,
) -> Result<T, D::Error> {
    let parser = Parser::<String>(|text| match text.trim() {
        "" => bail!("the selector must not be blank"),
        text => LabelSelector::parse(text).map(|_| text.to_owned()).map_err(anyhow::Error::msg),
    });
    deserializer.deserialize_str(parser).map(T::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLE: &str = include_str!("../../../../../../examples/chaos/scenario.yaml");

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
    fn markers_around_the_only_document_are_accepted() {
        Scenario::parse(format!("# Title\n---\n{EXAMPLE}---\n# End\n").as_bytes()).unwrap();
    }

    #[test]
    fn database_example_parses() {
        let text = include_bytes!("../../../../../../examples/chaos/database-scenario.yaml");
        assert!(Scenario::parse(text).unwrap().probes.iter().any(Probe::writes));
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
            ("failedShare: 20%", "lostWrites: 1", "probes: faults[0] needs one with write"),
            ("kind: agent-restart", "kind: disk-full", "faults[2]: duration:"),
            (EXAMPLE, "", "faults:"),
            ("\nlimits:", "\n---\nlimits:", "the file has several YAML documents"),
            (
                "kind: agent-restart",
                "kind: disk-full\n    duration: 9s\n    untilRecovered: true",
                "faults[2]: untilRecovered needs",
            ),
        ] {
            let error = format!(
                "{:#}",
                Scenario::parse(EXAMPLE.replace(valid, invalid).as_bytes()).unwrap_err()
            );
            assert!(error.starts_with(expected), "{invalid}: {error}");
        }
    }
}
