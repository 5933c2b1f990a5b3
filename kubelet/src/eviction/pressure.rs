//! Evaluates eviction thresholds. Pure: from the settings, the measurements and the time, it
//! computes the pressure conditions and the shortages that require an eviction.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/node-pressure-eviction/#eviction-thresholds>

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use jiff::Timestamp;

use super::thresholds::{Observations, Signal, ThresholdValue, Thresholds};
use crate::health::Pressure;

/// Eviction settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Hard thresholds, which trigger eviction immediately.
    pub hard: Thresholds,
    /// Soft thresholds, which trigger eviction after their grace period.
    pub soft: BTreeMap<Signal, SoftThreshold>,
    /// `evictionMinimumReclaim`: the headroom above a threshold that is required before evictions
    /// stop.
    pub minimum_reclaim: Thresholds,
    /// Maximum termination grace period for a soft eviction.
    pub max_pod_grace_period: Duration,
    /// How long a pressure condition persists after its threshold was last met.
    pub pressure_transition_period: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SoftThreshold {
    pub value: ThresholdValue,
    /// How long the threshold may be met before eviction starts.
    pub grace_period: Duration,
}

/// A threshold that is met.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortage {
    pub signal: Signal,
    pub is_soft: bool,
    /// The threshold as an absolute amount.
    pub threshold: u64,
    pub available: u64,
}

/// Identifies a threshold. A signal can have a hard and a soft one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ThresholdId {
    signal: Signal,
    is_soft: bool,
}

impl Shortage {
    pub fn threshold_id(&self) -> ThresholdId {
        ThresholdId { signal: self.signal, is_soft: self.is_soft }
    }
}

impl Policy {
    /// All thresholds that are met, ignoring grace periods.
    pub fn shortages(&self, observations: &Observations) -> Vec<Shortage> {
        self.shortages_with_reclaim(observations, &BTreeSet::new())
    }

    /// Like `shortages`, but adds the minimum reclaim to the `unresolved` thresholds.
    fn shortages_with_reclaim(
        &self,
        observations: &Observations,
        unresolved: &BTreeSet<ThresholdId>,
    ) -> Vec<Shortage> {
        // The node's memory threshold also applies to allocatable memory. Otherwise the OOM killer
        // would pick the victim.
        let pod_memory = self
            .hard
            .get(&Signal::Memory)
            .filter(|_| !self.hard.contains_key(&Signal::AllocatableMemory));
        let pod_memory = pod_memory.map(|threshold| (Signal::AllocatableMemory, false, *threshold));
        let hard = self
            .hard
            .iter()
            .map(|(signal, threshold)| (*signal, false, *threshold))
            .chain(pod_memory);
        let soft = self.soft.iter().map(|(signal, soft)| (*signal, true, soft.value));
        let to_shortage = |(signal, is_soft, threshold): (Signal, bool, ThresholdValue)| {
            let observation =
                observations.get(&signal).filter(|observation| observation.capacity > 0)?;
            let threshold = threshold.to_absolute(observation.capacity);
            let available = observation.available;
            let node_signal =
                if signal == Signal::AllocatableMemory { Signal::Memory } else { signal };
            let reclaim = self
                .minimum_reclaim
                .get(&signal)
                .or_else(|| self.minimum_reclaim.get(&node_signal))
                .filter(|_| unresolved.contains(&ThresholdId { signal, is_soft }));
            let required = threshold.saturating_add(
                reclaim.map_or(0, |reclaim| reclaim.to_absolute(observation.capacity)),
            );
            (available < required).then_some(Shortage { signal, is_soft, threshold, available })
        };
        let mut met: Vec<_> = hard.chain(soft).filter_map(to_shortage).collect();
        met.sort_by_key(Shortage::threshold_id);
        met
    }

    /// How long a threshold may be met before eviction starts. Zero for hard thresholds.
    fn grace_period(&self, ThresholdId { signal, is_soft }: ThresholdId) -> Duration {
        self.soft.get(&signal).filter(|_| is_soft).map_or(Duration::ZERO, |soft| soft.grace_period)
    }
}

/// State carried between evaluations.
#[derive(Clone, Debug, Default)]
pub struct ThresholdState {
    /// When each pressure condition was last observed.
    pressures: BTreeMap<Pressure, Timestamp>,
    /// When each currently met threshold was first met.
    first_met_at: BTreeMap<ThresholdId, Timestamp>,
    /// The thresholds that required eviction in the last evaluation.
    unresolved: BTreeSet<ThresholdId>,
}

impl ThresholdState {
    /// Returns the pressure conditions, held for the transition period to prevent flapping, and the
    /// shortages that require eviction.
    pub fn evaluate(
        &mut self,
        policy: &Policy,
        observations: &Observations,
        now: Timestamp,
    ) -> (BTreeSet<Pressure>, Vec<Shortage>) {
        let elapsed = |first_met_at: &Timestamp| {
            Duration::try_from(now.duration_since(*first_met_at)).unwrap_or_default()
        };
        let mut met = policy.shortages_with_reclaim(observations, &self.unresolved);
        self.pressures.extend(met.iter().map(|shortage| (shortage.signal.pressure(), now)));
        self.pressures.retain(|_, at| elapsed(at) <= policy.pressure_transition_period);
        let thresholds = met.iter().map(Shortage::threshold_id);
        self.first_met_at = thresholds
            .map(|threshold| (threshold, self.first_met_at.get(&threshold).copied().unwrap_or(now)))
            .collect();
        self.unresolved = self
            .first_met_at
            .iter()
            .filter(|(id, first_met_at)| elapsed(first_met_at) >= policy.grace_period(**id))
            .map(|(id, _)| *id)
            .collect();
        met.retain(|shortage| self.unresolved.contains(&shortage.threshold_id()));
        (self.pressures.keys().copied().collect(), met)
    }
}

#[cfg(test)]
mod tests {
    use super::{super::thresholds::Observation, *};

    fn policy() -> Policy {
        Policy {
            hard: [
                (Signal::Memory, ThresholdValue::Quantity(100)),
                (Signal::NodeFs, ThresholdValue::PartsPerMillion(100_000)),
            ]
            .into(),
            soft: [(
                Signal::Memory,
                SoftThreshold {
                    value: ThresholdValue::Quantity(200),
                    grace_period: Duration::from_secs(30),
                },
            )]
            .into(),
            minimum_reclaim: [(Signal::Memory, ThresholdValue::Quantity(50))].into(),
            max_pod_grace_period: Duration::ZERO,
            pressure_transition_period: Duration::from_secs(60),
        }
    }

    fn observations(memory: u64, disk: u64) -> Observations {
        let observation = |available| Observation { available, capacity: 1000 };
        [(Signal::Memory, observation(memory)), (Signal::NodeFs, observation(disk))].into()
    }

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap_or_default()
    }

    #[test]
    fn threshold_is_met_when_available_is_below_it() {
        assert!(policy().shortages(&observations(200, 100)).is_empty());
        let describe = |observations: &Observations| -> Vec<_> {
            policy()
                .shortages(observations)
                .iter()
                .map(|shortage| {
                    (shortage.signal, shortage.is_soft, shortage.threshold, shortage.available)
                })
                .collect()
        };
        let expected = [
            (Signal::Memory, false, 100, 99),
            (Signal::Memory, true, 200, 99),
            (Signal::NodeFs, false, 100, 99),
        ];
        assert_eq!(describe(&observations(99, 99)), expected);
        let unmeasured =
            Observations::from([(Signal::Memory, Observation { available: 0, capacity: 0 })]);
        assert!(describe(&unmeasured).is_empty(), "an unmeasured signal causes no shortage");
    }

    #[test]
    fn memory_threshold_also_applies_to_allocatable_memory() {
        let observations = Observations::from([
            (Signal::Memory, Observation { available: 900, capacity: 1000 }),
            (Signal::AllocatableMemory, Observation { available: 99, capacity: 500 }),
        ]);
        let shortages = policy().shortages(&observations);
        assert_eq!(
            shortages,
            [Shortage {
                signal: Signal::AllocatableMemory,
                is_soft: false,
                threshold: 100,
                available: 99
            }]
        );
    }

    #[test]
    fn pressure_condition_persists_for_the_transition_period() {
        let mut state = ThresholdState::default();
        let mut pressures =
            |disk, second| state.evaluate(&policy(), &observations(900, disk), at(second)).0;
        assert!(pressures(900, 0).is_empty());
        assert_eq!(pressures(1, 10), BTreeSet::from([Pressure::Disk]));
        assert_eq!(pressures(900, 70), BTreeSet::from([Pressure::Disk]));
        assert!(pressures(900, 71).is_empty());
    }

    #[test]
    fn soft_threshold_honors_grace_period_and_minimum_reclaim() {
        let mut state = ThresholdState::default();
        let mut due = |memory, second| -> Vec<_> {
            let (pressures, due) =
                state.evaluate(&policy(), &observations(memory, 900), at(second));
            assert_eq!(
                pressures,
                BTreeSet::from([Pressure::Memory]),
                "the pressure condition is set without a grace period"
            );
            due.iter().map(|shortage| shortage.is_soft).collect()
        };
        assert!(due(150, 0).is_empty());
        assert!(due(210, 20).is_empty());
        assert!(due(150, 25).is_empty(), "the grace period restarts after a recovery");
        assert!(due(150, 54).is_empty());
        assert_eq!(due(150, 55), [true]);
        assert_eq!(due(240, 56), [true], "eviction continues until the minimum reclaim is reached");
        assert!(due(250, 57).is_empty());
        assert_eq!(due(99, 58), [false], "a hard threshold has no grace period");
    }
}
