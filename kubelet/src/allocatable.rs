//! Node allocatable: the node's capacity minus the reserved resources and the hard eviction
//! thresholds. Pure.
//!
//! <https://kubernetes.io/docs/tasks/administer-cluster/reserve-compute-resources/>

use std::collections::BTreeMap;

use kontiki_api::quantity::Quantity;

use crate::{
    cgroups::Capacity,
    eviction::thresholds::{Signal, Thresholds},
};

/// Resources that are not allocatable to pods: `kubeReserved` or `systemReserved`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reserved {
    /// CPU in millicores.
    pub cpu_millis: u64,
    pub memory_bytes: u64,
    /// Bytes of the file system that holds images and containers.
    pub ephemeral_storage_bytes: u64,
}

/// Why a reservation in the configuration is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReservationError {
    #[error("must be a positive quantity")]
    InvalidQuantity,
    #[error("only cpu, memory and ephemeral-storage can be reserved")]
    UnsupportedResource,
}

impl Reserved {
    /// Adds a quantity to a resource's reservation.
    pub fn add(&mut self, resource: &str, text: &str) -> Result<(), ReservationError> {
        let amount = text
            .parse::<Quantity>()
            .ok()
            .filter(|amount| !amount.is_negative())
            .ok_or(ReservationError::InvalidQuantity)?;
        let (total, added) = match resource {
            "cpu" => (&mut self.cpu_millis, amount.milli()),
            "memory" => (&mut self.memory_bytes, amount.value()),
            "ephemeral-storage" => (&mut self.ephemeral_storage_bytes, amount.value()),
            _ => return Err(ReservationError::UnsupportedResource),
        };
        *total = total.saturating_add(added.unsigned_abs());
        Ok(())
    }

    /// The non-zero reservations in KubeletConfiguration format.
    #[must_use]
    pub fn describe(&self) -> BTreeMap<&'static str, String> {
        let amounts = [
            ("cpu", format!("{}m", self.cpu_millis)),
            ("memory", self.memory_bytes.to_string()),
            ("ephemeral-storage", self.ephemeral_storage_bytes.to_string()),
        ];
        amounts.into_iter().filter(|(_, amount)| amount.trim_end_matches('m') != "0").collect()
    }
}

/// Subtracts the reservations and the `hard` eviction thresholds from the node's capacity.
#[must_use]
pub fn allocatable(capacity: &Capacity, reserved: &[Reserved], hard: &Thresholds) -> Capacity {
    let subtract = |total: u64, amount: fn(&Reserved) -> u64, signal: Option<Signal>| {
        let threshold = signal
            .and_then(|signal| hard.get(&signal))
            .map_or(0, |threshold| threshold.to_absolute(total));
        reserved.iter().map(amount).fold(total.saturating_sub(threshold), u64::saturating_sub)
    };
    Capacity {
        cpu_millis: subtract(capacity.cpu_millis, |reservation| reservation.cpu_millis, None),
        memory_bytes: subtract(
            capacity.memory_bytes,
            |reservation| reservation.memory_bytes,
            Some(Signal::Memory),
        ),
        ephemeral_storage_bytes: subtract(
            capacity.ephemeral_storage_bytes,
            |reservation| reservation.ephemeral_storage_bytes,
            Some(Signal::NodeFs),
        ),
        pods: capacity.pods,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::eviction::thresholds::ThresholdValue;

    #[test]
    fn allocatable_excludes_reservations_and_eviction_thresholds() {
        let mut reserved = Reserved::default();
        for (resource, amount) in [("cpu", "500m"), ("cpu", "1"), ("memory", "1Ki")] {
            assert_eq!(reserved.add(resource, amount), Ok(()));
        }
        assert!(reserved.add("cpu", "-1").is_err() && reserved.add("pid", "1").is_err());
        assert_eq!(
            reserved.describe(),
            [("cpu", "1500m".to_owned()), ("memory", "1024".to_owned())].into()
        );
        let capacity = Capacity {
            cpu_millis: 2000,
            memory_bytes: 4096,
            pods: 10,
            ephemeral_storage_bytes: 1000,
        };
        let hard = [
            (Signal::Memory, ThresholdValue::Quantity(1000)),
            (Signal::NodeFs, ThresholdValue::PartsPerMillion(100_000)),
        ]
        .into();
        let expected = Capacity {
            cpu_millis: 500,
            memory_bytes: 2072,
            pods: 10,
            ephemeral_storage_bytes: 900,
        };
        assert_eq!(allocatable(&capacity, &[reserved, Reserved::default()], &hard), expected);
        assert_eq!(allocatable(&capacity, &[reserved; 2], &hard).cpu_millis, 0);
    }
}
