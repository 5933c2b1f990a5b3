//! Eviction signals and their thresholds. Pure.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/node-pressure-eviction/#eviction-thresholds>

use std::collections::BTreeMap;

use kontiki_api::quantity::Quantity;

use crate::health::Pressure;

/// An eviction signal. Shortages are handled in declaration order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Signal {
    /// Bytes of memory.
    Memory,
    /// Bytes of memory allocatable to pods.
    AllocatableMemory,
    /// Bytes of the file system of volumes and logs.
    NodeFs,
    /// Inodes of the node file system.
    NodeFsInodes,
    /// Bytes of the file system of images and containers.
    ImageFs,
    /// Inodes of the image file system.
    ImageFsInodes,
    /// Process IDs.
    Pid,
}

/// Every signal with its name in the configuration.
const SIGNALS: [(Signal, &str); 7] = [
    (Signal::Memory, "memory.available"),
    (Signal::AllocatableMemory, "allocatableMemory.available"),
    (Signal::NodeFs, "nodefs.available"),
    (Signal::NodeFsInodes, "nodefs.inodesFree"),
    (Signal::ImageFs, "imagefs.available"),
    (Signal::ImageFsInodes, "imagefs.inodesFree"),
    (Signal::Pid, "pid.available"),
];

/// The default hard thresholds.
pub const DEFAULTS: [(&str, &str); 5] = [
    ("memory.available", "100Mi"),
    ("nodefs.available", "10%"),
    ("nodefs.inodesFree", "5%"),
    ("imagefs.available", "15%"),
    ("imagefs.inodesFree", "5%"),
];

impl Signal {
    /// The signal's name in the configuration.
    pub fn name(self) -> &'static str {
        SIGNALS.iter().find(|(signal, _)| *signal == self).map_or("", |(_, name)| name)
    }

    /// The node condition that the signal triggers.
    pub fn pressure(self) -> Pressure {
        match self {
            Self::Memory | Self::AllocatableMemory => Pressure::Memory,
            Self::NodeFs | Self::NodeFsInodes | Self::ImageFs | Self::ImageFsInodes => {
                Pressure::Disk
            }
            Self::Pid => Pressure::Pid,
        }
    }

    /// The name of the starved resource.
    pub fn resource(self) -> &'static str {
        match self {
            Self::Memory | Self::AllocatableMemory => "memory",
            Self::NodeFs | Self::ImageFs => "ephemeral-storage",
            Self::NodeFsInodes | Self::ImageFsInodes => "inodes",
            Self::Pid => "pids",
        }
    }
}

/// The minimum that must remain available.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThresholdValue {
    /// An absolute quantity.
    Quantity(u64),
    /// A fraction of capacity.
    PartsPerMillion(u32),
}

impl std::fmt::Display for ThresholdValue {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Quantity(amount) => write!(formatter, "{amount}"),
            Self::PartsPerMillion(millionths) => {
                write!(formatter, "{}%", f64::from(*millionths) / 10_000.0)
            }
        }
    }
}

impl ThresholdValue {
    /// The threshold as an absolute amount, given the capacity.
    pub fn to_absolute(self, capacity: u64) -> u64 {
        match self {
            Self::Quantity(amount) => amount,
            Self::PartsPerMillion(millionths) => {
                u64::try_from(u128::from(capacity) * u128::from(millionths) / 1_000_000)
                    .unwrap_or(u64::MAX)
            }
        }
    }
}

/// Thresholds by signal. A signal without an entry is not monitored.
pub type Thresholds = BTreeMap<Signal, ThresholdValue>;

/// Why a threshold in the configuration is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    #[error("unsupported eviction signal")]
    UnsupportedSignal,
    #[error("a percentage must be between 0% and 100%")]
    InvalidPercentage,
    #[error("a threshold must be a positive quantity or a percentage")]
    InvalidQuantity,
}

/// Parses one threshold. The value is `None` for 0% and 100%, which disable it.
pub fn parse(signal: &str, text: &str) -> Result<(Signal, Option<ThresholdValue>), ParseError> {
    let entry = SIGNALS.iter().find(|(_, name)| *name == signal);
    let (signal, _) = entry.ok_or(ParseError::UnsupportedSignal)?;
    if let Some(digits) = text.strip_suffix('%') {
        let percent = digits.parse::<f64>().ok().filter(|percent| (0.0..=100.0).contains(percent));
        let percent = percent.ok_or(ParseError::InvalidPercentage)?;
        let millionths = (percent * 10_000.0).round() as u32;
        return Ok((
            *signal,
            (millionths > 0 && millionths < 1_000_000)
                .then_some(ThresholdValue::PartsPerMillion(millionths)),
        ));
    }
    let amount = text
        .parse::<Quantity>()
        .ok()
        .and_then(|amount| u64::try_from(amount.value()).ok())
        .filter(|amount| *amount > 0);
    Ok((*signal, Some(ThresholdValue::Quantity(amount.ok_or(ParseError::InvalidQuantity)?))))
}

/// The measured value of one signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observation {
    pub available: u64,
    pub capacity: u64,
}

/// Observations by signal. A signal that could not be measured is absent and causes no shortage.
pub type Observations = BTreeMap<Signal, Observation>;

#[cfg(test)]
mod tests {
    use super::*;

    fn defaults() -> Thresholds {
        DEFAULTS
            .iter()
            .filter_map(|(signal, text)| parse(signal, text).ok())
            .filter_map(|(signal, threshold)| Some((signal, threshold?)))
            .collect()
    }

    #[test]
    fn thresholds_parse_as_quantities_or_percentages() {
        assert_eq!(defaults().len(), DEFAULTS.len());
        assert_eq!(
            parse("memory.available", "100Mi"),
            Ok((Signal::Memory, Some(ThresholdValue::Quantity(100 << 20))))
        );
        assert_eq!(
            parse("nodefs.available", "12.5%"),
            Ok((Signal::NodeFs, Some(ThresholdValue::PartsPerMillion(125_000))))
        );
        assert_eq!(parse("imagefs.available", "0%"), Ok((Signal::ImageFs, None)));
        assert_eq!(parse("imagefs.available", "100%"), Ok((Signal::ImageFs, None)));
        for (signal, text) in [
            ("disk", "1"),
            ("memory.available", "-1"),
            ("memory.available", "0"),
            ("pid.available", "101%"),
        ] {
            assert!(parse(signal, text).is_err(), "{signal} {text}");
        }
        assert_eq!(ThresholdValue::PartsPerMillion(100_000).to_absolute(1000), 100);
    }
}
