//! Replica counts for a rolling update. No I/O.
//!
//! Invariant: no decision raises the number of pods above `replicas + maxSurge` or lowers the
//! number of available pods below `replicas - maxUnavailable`.

use crate::model::{Rounding, StrategyType, WorkloadSpec};

/// The limits of a rollout, as pod counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// The Deployment's `spec.replicas`.
    pub replicas: i64,
    /// `maxSurge`.
    pub surge: i64,
    /// `maxUnavailable`.
    pub unavailable: i64,
}

/// A ReplicaSet's replica counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaCounts {
    /// `spec.replicas`.
    pub replicas: i64,
    /// `status.availableReplicas`.
    pub available: i64,
    /// The `max-replicas` annotation: the Deployment's pod limit when this set was last scaled; 0
    /// if unknown.
    pub max_replicas: i64,
}

impl Bounds {
    /// Resolves a Deployment's strategy. Both rolling update limits default to 25%.
    pub fn from_spec(spec: &WorkloadSpec) -> Self {
        let replicas = spec.replicas;
        if spec.strategy.r#type == StrategyType::Recreate {
            return Self { replicas, surge: 0, unavailable: 0 };
        }
        let surge = spec.strategy.max_surge(replicas).unwrap_or((replicas + 3) / 4);
        let unavailable = spec
            .strategy
            .max_unavailable(replicas, Rounding::Down)
            .unwrap_or(replicas / 4)
            .min(replicas);
        // If both were zero, the rollout could not progress.
        let unavailable = if surge == 0 && unavailable == 0 { 1 } else { unavailable };
        Self { replicas, surge, unavailable }
    }
}

/// The next replica count of the new ReplicaSet.
pub fn new_replicas(bounds: Bounds, new: ReplicaCounts, old: &[ReplicaCounts]) -> i64 {
    if new.replicas >= bounds.replicas {
        return bounds.replicas;
    }
    let total = new.replicas + old.iter().map(|set| set.replicas).sum::<i64>();
    let headroom = (bounds.replicas + bounds.surge - total).max(0);
    new.replicas + headroom.min(bounds.replicas - new.replicas)
}

/// The next replica counts of the old ReplicaSets, in the order of `old`. Unavailable pods are
/// removed first.
pub fn old_replicas(bounds: Bounds, new: ReplicaCounts, old: &[ReplicaCounts]) -> Vec<i64> {
    let mut replicas: Vec<i64> = old.iter().map(|set| set.replicas).collect();
    let total = new.replicas + replicas.iter().sum::<i64>();
    let min_available = bounds.replicas - bounds.unavailable;
    let new_unavailable = new.replicas - new.available;
    let mut budget = (total - min_available - new_unavailable).max(0);
    for (set, replicas) in old.iter().zip(&mut replicas) {
        let unhealthy = (*replicas - set.available).max(0).min(budget);
        *replicas -= unhealthy;
        budget -= unhealthy;
    }
    // The status of a ReplicaSet that was just scaled down still counts the pods to be deleted.
    let available =
        new.available + old.iter().map(|set| set.available.min(set.replicas)).sum::<i64>();
    let mut budget = (available - min_available).max(0);
    for (set, replicas) in old.iter().zip(&mut replicas) {
        // Only available pods are removed in this step.
        let healthy = (*replicas).min(set.available.max(0));
        let surplus = healthy.min(budget);
        *replicas -= surplus;
        budget -= surplus;
    }
    replicas
}

/// Proportional scaling: the replica counts of all ReplicaSets after `spec.replicas` changed during
/// a rollout.
pub fn proportional_replicas(
    bounds: Bounds,
    sets: &[ReplicaCounts],
    newest: Option<usize>,
) -> Vec<i64> {
    let mut replicas: Vec<i64> = sets.iter().map(|set| set.replicas).collect();
    let active: Vec<usize> = (0..sets.len()).filter(|index| sets[*index].replicas > 0).collect();
    if active.len() <= 1 {
        // If no ReplicaSet is active, scale the newest, which is last.
        if let Some(only) = active.first().copied().or(sets.len().checked_sub(1)) {
            replicas[only] = bounds.replicas;
        }
        return replicas;
    }
    let saturated =
        |set: ReplicaCounts| set.replicas == bounds.replicas && set.available == bounds.replicas;
    if let Some(newest) = newest.filter(|newest| saturated(sets[*newest])) {
        let others = replicas.iter_mut().enumerate().filter(|(index, _)| *index != newest);
        others.for_each(|(_, replicas)| *replicas = 0);
        return replicas;
    }
    let total: i64 = replicas.iter().sum();
    let allowed = if bounds.replicas > 0 { bounds.replicas + bounds.surge } else { 0 };
    let change = allowed - total;
    if change == 0 {
        return replicas;
    }
    // Largest first. On a tie, newer sets scale up first and older sets scale down first.
    let mut order = active;
    order.sort_by_key(|index| {
        (
            std::cmp::Reverse(sets[*index].replicas),
            if change > 0 { sets.len() - index } else { *index },
        )
    });
    let mut changed = 0;
    for index in &order {
        let set = sets[*index];
        let remaining = change - changed;
        let share = proportional_change(set, bounds, total);
        let share = if change > 0 { share.min(remaining) } else { share.max(remaining) };
        replicas[*index] += share;
        changed += share;
    }
    // The rounding remainder goes to the largest set.
    if let Some(first) = order.first() {
        replicas[*first] = (replicas[*first] + change - changed).max(0);
    }
    replicas
}

/// The replica change that preserves a ReplicaSet's share of the total.
fn proportional_change(set: ReplicaCounts, bounds: Bounds, total: i64) -> i64 {
    if bounds.replicas == 0 {
        return -set.replicas;
    }
    let previous_max = if set.max_replicas > 0 { set.max_replicas } else { total };
    if previous_max == 0 {
        return 0;
    }
    // Halves are rounded up.
    (2 * set.replicas * (bounds.replicas + bounds.surge) + previous_max) / (2 * previous_max)
        - set.replicas
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    fn spec(replicas: i64, strategy: Value) -> WorkloadSpec {
        let strategy = serde_json::from_value(strategy).unwrap();
        WorkloadSpec { replicas, strategy, ..WorkloadSpec::default() }
    }

    #[test]
    fn surge_rounds_up_and_unavailable_down() {
        let rolling = |surge: Value, unavailable: Value| {
            json!({
                "rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable},
            })
        };
        let cases = [
            (10, rolling(json!("25%"), json!("25%")), (3, 2)),
            (3, rolling(json!("25%"), json!("25%")), (1, 0)),
            (1, rolling(json!(0), json!(0)), (0, 1)),
            (4, rolling(json!(2), json!("50%")), (2, 2)),
            (3, json!({}), (1, 0)),
        ];
        for (replicas, strategy, (surge, unavailable)) in cases {
            assert_eq!(
                Bounds::from_spec(&spec(replicas, strategy.clone())),
                Bounds { replicas, surge, unavailable },
                "{strategy}"
            );
        }
    }

    #[test]
    fn stale_available_count_does_not_allow_further_scale_down() {
        let bounds = Bounds { replicas: 10, surge: 3, unavailable: 2 };
        let new = ReplicaCounts { replicas: 5, ..ReplicaCounts::default() };
        let old = ReplicaCounts { replicas: 8, available: 10, max_replicas: 13 };
        assert_eq!(old_replicas(bounds, new, &[old]), [8]);
    }

    #[test]
    fn scaling_is_distributed_proportionally_across_active_replica_sets() {
        let bounds = Bounds { replicas: 8, surge: 2, unavailable: 2 };
        assert_eq!(
            proportional_replicas(
                bounds,
                &[
                    ReplicaCounts::default(),
                    ReplicaCounts { replicas: 3, available: 3, max_replicas: 5 }
                ],
                Some(1)
            ),
            [0, 8]
        );
        let bounds = Bounds { replicas: 30, surge: 3, unavailable: 2 };
        let old = ReplicaCounts { replicas: 8, available: 8, max_replicas: 13 };
        let new = ReplicaCounts { replicas: 5, available: 0, max_replicas: 13 };
        assert_eq!(
            proportional_replicas(bounds, &[old, new], Some(1)),
            [20, 13],
            "in the middle of a rollout"
        );
        let bounds = Bounds { replicas: 0, ..bounds };
        assert_eq!(proportional_replicas(bounds, &[old, new], Some(1)), [0, 0]);
    }

    #[test]
    fn scaling_from_zero_uses_the_newest_replica_set() {
        let bounds = Bounds { replicas: 3, surge: 1, unavailable: 0 };
        assert_eq!(
            proportional_replicas(bounds, &[ReplicaCounts::default(); 2], None),
            [0, 3],
            "that of the present template is still to be made"
        );
        assert_eq!(proportional_replicas(bounds, &[], None), [0; 0]);
    }

    proptest! {
        #[test]
        fn rollout_respects_its_bounds_and_completes(replicas in 1_i64..30, surge in 0_i64..10, unavailable in 0_i64..10, unhealthy in 0_i64..5) {
            let unavailable = if surge == 0 && unavailable == 0 { 1 } else { unavailable.min(replicas) };
            let bounds = Bounds { replicas, surge, unavailable };
            let mut new = ReplicaCounts::default();
            let mut old = ReplicaCounts { replicas, available: (replicas - unhealthy).max(0), max_replicas: 0 };
            let before = old.available;
            for _ in 0..200 {
                new.replicas = new_replicas(bounds, new, &[old]);
                prop_assert!(new.replicas + old.replicas <= replicas + surge);
                let shrunk = old_replicas(bounds, new, &[old])[0];
                prop_assert!(shrunk <= old.replicas && shrunk >= 0);
                // Available pods are deleted last.
                old.available = old.available.min(shrunk);
                old.replicas = shrunk;
                prop_assert!(old.available + new.available >= (replicas - unavailable).min(before));
                if new.available < new.replicas {
                    new.available += 1;
                }
            }
            prop_assert_eq!((new.replicas, old.replicas), (replicas, 0));
        }

        #[test]
        fn proportional_scaling_sums_to_replicas_plus_surge(replicas in 1_i64..50, surge in 0_i64..5, first in 1_i64..20, second in 1_i64..20) {
            let bounds = Bounds { replicas, surge, unavailable: 0 };
            let replica_counts = |replicas| ReplicaCounts { replicas, available: 0, max_replicas: 0 };
            let sets = [replica_counts(first), replica_counts(second)];
            let scaled = proportional_replicas(bounds, &sets, Some(1));
            prop_assert_eq!(scaled.iter().sum::<i64>(), replicas + surge);
            prop_assert!(scaled.iter().all(|replicas| *replicas >= 0));
        }
    }
}
