//! Eviction signals and their thresholds. Pure.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/node-pressure-eviction/#eviction-thresholds>

use std::collections::BTreeMap;

use kontiki_api::quantity::Quantity;

use crate::health::Pressure;

/// What is measured; in the order in which shortages are mended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Signal {
    /// Bytes of memory.
    Memory,
    /// Bytes of the memory that all pods may have together.
    PodMemory,
    /// Bytes of the file system of volumes and logs.
    NodeFs,
    /// Its inodes.
    NodeFsInodes,
    /// Bytes of the file system of images and containers.
    ImageFs,
    /// Its inodes.
    ImageFsInodes,
    /// Numbers for processes.
    Pid,
}

/// All, with their names.
const SIGNALS: [(Signal, &str); 7] = [
    (Signal::Memory, "memory.available"),
    (Signal::PodMemory, "allocatableMemory.available"),
    (Signal::NodeFs, "nodefs.available"),
    (Signal::NodeFsInodes, "nodefs.inodesFree"),
    (Signal::ImageFs, "imagefs.available"),
    (Signal::ImageFsInodes, "imagefs.inodesFree"),
    (Signal::Pid, "pid.available"),
];

/// Hard thresholds of a node whose settings say nothing.
pub const DEFAULTS: [(&str, &str); 5] = [
    ("memory.available", "100Mi"),
    ("nodefs.available", "10%"),
    ("nodefs.inodesFree", "5%"),
    ("imagefs.available", "15%"),
    ("imagefs.inodesFree", "5%"),
];

impl Signal {
    /// Name in settings.
    pub fn name(self) -> &'static str {
        SIGNALS.iter().find(|(signal, _)| *signal == self).map_or("", |(_, name)| name)
    }

    /// The condition that it makes.
    pub fn pressure(self) -> Pressure {
        match self {
            Self::Memory | Self::PodMemory => Pressure::Memory,
            Self::NodeFs | Self::NodeFsInodes | Self::ImageFs | Self::ImageFsInodes => Pressure::Disk,
            Self::Pid => Pressure::Pid,
        }
    }

    /// Name of what runs out.
    pub fn resource(self) -> &'static str {
        match self {
            Self::Memory | Self::PodMemory => "memory",
            Self::NodeFs | Self::ImageFs => "ephemeral-storage",
            Self::NodeFsInodes | Self::ImageFsInodes => "inodes",
            Self::Pid => "pids",
        }
    }
}

/// The least that must be left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThresholdValue {
    /// So many.
    Amount(u64),
    /// Millionths of what there is.
    Part(u32),
}

impl std::fmt::Display for ThresholdValue {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Amount(amount) => write!(formatter, "{amount}"),
            Self::Part(millionths) => write!(formatter, "{}%", f64::from(*millionths) / 10_000.0),
        }
    }
}

impl ThresholdValue {
    /// In numbers, of a whole.
    pub fn of(self, capacity: u64) -> u64 {
        match self {
            Self::Amount(amount) => amount,
            Self::Part(millionths) => {
                u64::try_from(u128::from(capacity) * u128::from(millionths) / 1_000_000).unwrap_or(u64::MAX)
            }
        }
    }
}

/// The least of each signal; one without is not watched.
pub type Thresholds = BTreeMap<Signal, ThresholdValue>;

/// Reads one threshold; none where it can never be met, which switches it off.
pub fn parse(signal: &str, text: &str) -> Result<(Signal, Option<ThresholdValue>), String> {
    let known = SIGNALS.iter().find(|(_, name)| *name == signal);
    let (signal, _) = known.ok_or_else(|| "unsupported eviction signal".to_owned())?;
    if let Some(part) = text.strip_suffix('%') {
        let percent = part.parse::<f64>().ok().filter(|percent| (0.0..=100.0).contains(percent));
        let percent = percent.ok_or("a percentage must be between 0% and 100%")?;
        let millionths = (percent * 10_000.0).round() as u32;
        return Ok((*signal, (millionths > 0 && millionths < 1_000_000).then_some(ThresholdValue::Part(millionths))));
    }
    let amount = text.parse::<Quantity>().ok().and_then(|amount| u64::try_from(amount.whole()).ok()).filter(|amount| *amount > 0);
    Ok((*signal, Some(ThresholdValue::Amount(amount.ok_or("a threshold must be a positive quantity or a percentage")?))))
}

/// What there is of something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Measure {
    /// What is left.
    pub available: u64,
    /// All.
    pub capacity: u64,
}

/// What was measured; what could not be is not here, and no shortage.
pub type Measures = BTreeMap<Signal, Measure>;

#[cfg(test)]
mod tests {
    use super::*;

    fn defaults() -> Thresholds {
        DEFAULTS
            .iter()
            .filter_map(|(signal, text)| parse(signal, text).ok())
            .filter_map(|(signal, least)| Some((signal, least?)))
            .collect()
    }

    #[test]
    fn thresholds_are_amounts_or_parts() {
        assert_eq!(defaults().len(), DEFAULTS.len());
        assert_eq!(parse("memory.available", "100Mi"), Ok((Signal::Memory, Some(ThresholdValue::Amount(100 << 20)))));
        assert_eq!(parse("nodefs.available", "12.5%"), Ok((Signal::NodeFs, Some(ThresholdValue::Part(125_000)))));
        assert_eq!(parse("imagefs.available", "0%"), Ok((Signal::ImageFs, None)));
        assert_eq!(parse("imagefs.available", "100%"), Ok((Signal::ImageFs, None)));
        for (signal, text) in [("disk", "1"), ("memory.available", "-1"), ("memory.available", "0"), ("pid.available", "101%")] {
            assert!(parse(signal, text).is_err(), "{signal} {text}");
        }
        assert_eq!(ThresholdValue::Part(100_000).of(1000), 100);
    }
}
