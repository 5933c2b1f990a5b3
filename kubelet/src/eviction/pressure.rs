//! Evaluates eviction thresholds. Pure: from the settings, the measurements and the time, it
//! computes the pressure conditions and the shortages that require an eviction.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/node-pressure-eviction/#eviction-thresholds>

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use jiff::Timestamp;

use super::thresholds::{Measures, Signal, ThresholdValue, Thresholds};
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
    pub reclaim: Thresholds,
    /// Maximum termination grace period for a soft eviction.
    pub grace_max: Duration,
    /// How long a pressure condition persists after its threshold was last met.
    pub transition: Duration,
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
    pub least: u64,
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
    pub fn shortages(&self, measures: &Measures) -> Vec<Shortage> {
        self.shortages_beyond(measures, &BTreeSet::new())
    }

    /// Like `shortages`, but adds the minimum reclaim to the `unresolved` thresholds.
    fn shortages_beyond(
        &self,
        measures: &Measures,
        unresolved: &BTreeSet<ThresholdId>,
    ) -> Vec<Shortage> {
        // The node's memory threshold also applies to allocatable memory. Otherwise the OOM killer
        // would pick the victim.
        let of_pods =
            self.hard.get(&Signal::Memory).filter(|_| !self.hard.contains_key(&Signal::PodMemory));
        let of_pods = of_pods.map(|least| (Signal::PodMemory, false, *least));
        let hard = self.hard.iter().map(|(signal, least)| (*signal, false, *least)).chain(of_pods);
        let soft = self.soft.iter().map(|(signal, soft)| (*signal, true, soft.value));
        let one = |(signal, is_soft, least): (Signal, bool, ThresholdValue)| {
            let measure = measures.get(&signal).filter(|measure| measure.capacity > 0)?;
            let least = least.of(measure.capacity);
            let available = measure.available;
            let of_node = if signal == Signal::PodMemory { Signal::Memory } else { signal };
            let more = self
                .reclaim
                .get(&signal)
                .or_else(|| self.reclaim.get(&of_node))
                .filter(|_| unresolved.contains(&ThresholdId { signal, is_soft }));
            let wanted = least.saturating_add(more.map_or(0, |more| more.of(measure.capacity)));
            (available < wanted).then_some(Shortage { signal, is_soft, least, available })
        };
        let mut met: Vec<_> = hard.chain(soft).filter_map(one).collect();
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
    since: BTreeMap<ThresholdId, Timestamp>,
    /// The thresholds that required eviction in the last evaluation.
    unresolved: BTreeSet<ThresholdId>,
}

impl ThresholdState {
    /// Returns the pressure conditions, held for the transition period to prevent flapping, and the
    /// shortages that require eviction.
    pub fn evaluate(
        &mut self,
        policy: &Policy,
        measures: &Measures,
        now: Timestamp,
    ) -> (BTreeSet<Pressure>, Vec<Shortage>) {
        let passed =
            |since: &Timestamp| Duration::try_from(now.duration_since(*since)).unwrap_or_default();
        let mut met = policy.shortages_beyond(measures, &self.unresolved);
        self.pressures.extend(met.iter().map(|shortage| (shortage.signal.pressure(), now)));
        self.pressures.retain(|_, at| passed(at) <= policy.transition);
        let thresholds = met.iter().map(Shortage::threshold_id);
        self.since = thresholds
            .map(|threshold| (threshold, self.since.get(&threshold).copied().unwrap_or(now)))
            .collect();
        self.unresolved = self
            .since
            .iter()
            .filter(|(one, since)| passed(since) >= policy.grace_period(**one))
            .map(|(one, _)| *one)
            .collect();
        met.retain(|shortage| self.unresolved.contains(&shortage.threshold_id()));
        (self.pressures.keys().copied().collect(), met)
    }
}

#[cfg(test)]
mod tests {
    use super::{super::thresholds::Measure, *};

    fn policy() -> Policy {
        Policy {
            hard: [
                (Signal::Memory, ThresholdValue::Amount(100)),
                (Signal::NodeFs, ThresholdValue::Part(100_000)),
            ]
            .into(),
            soft: [(
                Signal::Memory,
                SoftThreshold {
                    value: ThresholdValue::Amount(200),
                    grace_period: Duration::from_secs(30),
                },
            )]
            .into(),
            reclaim: [(Signal::Memory, ThresholdValue::Amount(50))].into(),
            grace_max: Duration::ZERO,
            transition: Duration::from_secs(60),
        }
    }

    fn measures(memory: u64, disk: u64) -> Measures {
        let measure = |available| Measure { available, capacity: 1000 };
        [(Signal::Memory, measure(memory)), (Signal::NodeFs, measure(disk))].into()
    }

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap_or_default()
    }

    #[test]
    fn threshold_is_met_when_available_is_below_it() {
        assert!(policy().shortages(&measures(200, 100)).is_empty());
        let describe = |measures: &Measures| -> Vec<_> {
            policy()
                .shortages(measures)
                .iter()
                .map(|one| (one.signal, one.is_soft, one.least, one.available))
                .collect()
        };
        let wanted = [
            (Signal::Memory, false, 100, 99),
            (Signal::Memory, true, 200, 99),
            (Signal::NodeFs, false, 100, 99),
        ];
        assert_eq!(describe(&measures(99, 99)), wanted);
        let unmeasured = Measures::from([(Signal::Memory, Measure { available: 0, capacity: 0 })]);
        assert!(describe(&unmeasured).is_empty(), "an unmeasured signal causes no shortage");
    }

    #[test]
    fn memory_threshold_also_applies_to_allocatable_memory() {
        let measures = Measures::from([
            (Signal::Memory, Measure { available: 900, capacity: 1000 }),
            (Signal::PodMemory, Measure { available: 99, capacity: 500 }),
        ]);
        let found = policy().shortages(&measures);
        assert_eq!(
            found,
            [Shortage { signal: Signal::PodMemory, is_soft: false, least: 100, available: 99 }]
        );
    }

    #[test]
    fn pressure_condition_persists_for_the_transition_period() {
        let mut seen = ThresholdState::default();
        let mut pressures =
            |disk, second| seen.evaluate(&policy(), &measures(900, disk), at(second)).0;
        assert!(pressures(900, 0).is_empty());
        assert_eq!(pressures(1, 10), BTreeSet::from([Pressure::Disk]));
        assert_eq!(pressures(900, 70), BTreeSet::from([Pressure::Disk]));
        assert!(pressures(900, 71).is_empty());
    }

    #[test]
    fn soft_threshold_honors_grace_period_and_minimum_reclaim() {
        let mut seen = ThresholdState::default();
        let mut due = |memory, second| -> Vec<_> {
            let (pressures, due) = seen.evaluate(&policy(), &measures(memory, 900), at(second));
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
