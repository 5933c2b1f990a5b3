//! Scaling behavior: replica bounds, rate policies and stabilization over past recommendations. No
//! I/O.
//!
//! <https://kubernetes.io/docs/tasks/run-application/horizontal-pod-autoscale/#configurable-scaling-behavior>

use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;

use super::calculator::{ceil, floor, to_f64};
use crate::model::open_enum;

/// Default scale-down stabilization window, in seconds.
const SCALE_DOWN_WINDOW_SECONDS: i64 = 300;

/// How long recommendations and scale events are kept, in seconds.
const HISTORY_SECONDS: i64 = 3600;

/// The reason and message of a condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Explanation {
    pub reason: &'static str,
    pub message: &'static str,
}

const SCALE_UP_STABILIZED: Explanation = Explanation {
    reason: "ScaleUpStabilized",
    message: "recent recommendations were lower than current one, applying the lowest recent \
              recommendation",
};
const SCALE_DOWN_STABILIZED: Explanation = Explanation {
    reason: "ScaleDownStabilized",
    message: "recent recommendations were higher than current one, applying the highest recent \
              recommendation",
};
const SCALE_UP_LIMIT: Explanation = Explanation {
    reason: "ScaleUpLimit",
    message: "the desired replica count is increasing faster than the maximum scale rate",
};
const SCALE_DOWN_LIMIT: Explanation = Explanation {
    reason: "ScaleDownLimit",
    message: "the desired replica count is decreasing faster than the maximum scale rate",
};
const TOO_MANY_REPLICAS: Explanation = Explanation {
    reason: "TooManyReplicas",
    message: "the desired replica count is more than the maximum replica count",
};
const TOO_FEW_REPLICAS: Explanation = Explanation {
    reason: "TooFewReplicas",
    message: "the desired replica count is less than the minimum replica count",
};

open_enum! {
    /// Chooses the policy that allows the largest or the smallest change, or forbids scaling.
    SelectPolicy { Max, Min, Disabled }
}

open_enum! {
    PolicyType { Pods, Percent }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Up,
    Down,
}

/// An HPA's `spec.behavior`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Behavior {
    pub scale_up: Option<ScalingRules>,
    pub scale_down: Option<ScalingRules>,
}

/// Scaling rules for one direction.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ScalingRules {
    /// How far back past recommendations are considered.
    pub stabilization_window_seconds: Option<i64>,
    /// Defaults to `Max`.
    pub select_policy: Option<SelectPolicy>,
    /// Rate limits; `select_policy` chooses among them.
    pub policies: Vec<Policy>,
    /// Relative deviation from the target below which no scaling happens, as a quantity.
    pub tolerance: Option<String>,
}

/// A limit on the replica change per period.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Policy {
    pub r#type: PolicyType,
    /// The allowed change, in pods or percent.
    pub value: i64,
    pub period_seconds: i64,
}

/// The recommendations and scale events of the last hour.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct History {
    recommendations: Vec<(Timestamp, i64)>,
    scale_events: Vec<(Timestamp, i64)>,
}

/// The desired replica count, with the reasons for the AbleToScale and ScalingLimited conditions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    pub replicas: i64,
    /// Set if the stabilization window overrode the recommendation.
    pub stabilized: Option<Explanation>,
    /// Set if a replica bound or a rate limit applied.
    pub limited: Option<Explanation>,
}

/// The constraints on a recommendation.
#[derive(Clone, Copy, Debug)]
pub struct Constraints<'a> {
    /// `spec.minReplicas`.
    pub min_replicas: i64,
    /// `spec.maxReplicas`.
    pub max_replicas: i64,
    pub behavior: Option<&'a Behavior>,
}

fn seconds_before(now: Timestamp, seconds: i64) -> Timestamp {
    now.checked_sub(SignedDuration::from_secs(seconds)).unwrap_or(Timestamp::MIN)
}

impl History {
    /// Records a scale event; `delta` is the signed replica change.
    pub fn record_scale_event(&mut self, delta: i64, now: Timestamp) {
        self.scale_events.retain(|(at, _)| *at > seconds_before(now, HISTORY_SECONDS));
        self.scale_events.push((now, delta));
    }

    fn record_recommendation(&mut self, replicas: i64, now: Timestamp) {
        self.recommendations.retain(|(at, _)| *at > seconds_before(now, HISTORY_SECONDS));
        self.recommendations.push((now, replicas));
    }

    /// The number of replicas that were added, or removed, in the last `seconds`.
    fn replicas_changed(&self, seconds: i64, now: Timestamp, direction: Direction) -> i64 {
        let is_up = direction == Direction::Up;
        let events = self
            .scale_events
            .iter()
            .filter(|(at, delta)| *at > seconds_before(now, seconds) && (*delta > 0) == is_up);
        events.map(|(_, delta)| delta.abs()).sum()
    }

    fn recommendations_within(&self, seconds: i64, now: Timestamp) -> impl Iterator<Item = i64> {
        let start = seconds_before(now, seconds);
        self.recommendations
            .iter()
            .filter(move |(at, _)| *at > start)
            .map(|(_, replicas)| *replicas)
    }

    fn min_recommendation(&self, desired: i64, seconds: i64, now: Timestamp) -> i64 {
        self.recommendations_within(seconds, now).fold(desired, i64::min)
    }

    fn max_recommendation(&self, desired: i64, seconds: i64, now: Timestamp) -> i64 {
        self.recommendations_within(seconds, now).fold(desired, i64::max)
    }

    /// Applies stabilization, rate limits and bounds to the recommendation `desired`, and records
    /// it.
    pub fn decide(
        &mut self,
        current: i64,
        desired: i64,
        constraints: Constraints<'_>,
        now: Timestamp,
    ) -> Decision {
        if self.recommendations.is_empty() {
            // Seed the history with the current count, which a previous leader may have
            // recommended.
            self.record_recommendation(current, now);
        }
        let (stabilized_replicas, stabilized, (replicas, limited)) = match constraints.behavior {
            None => {
                let stabilized_replicas =
                    self.max_recommendation(desired, SCALE_DOWN_WINDOW_SECONDS, now);
                (
                    stabilized_replicas,
                    SCALE_DOWN_STABILIZED,
                    limit_without_behavior(current, stabilized_replicas, constraints),
                )
            }
            Some(Behavior { scale_up: up, scale_down: down }) => {
                let up = up.as_ref();
                let down = down.as_ref();
                let window = |rules: Option<&ScalingRules>, default: i64| {
                    rules.and_then(|rules| rules.stabilization_window_seconds).unwrap_or(default)
                };
                let min = self.min_recommendation(desired, window(up, 0), now);
                let stabilized_replicas = current.max(min).min(self.max_recommendation(
                    desired,
                    window(down, SCALE_DOWN_WINDOW_SECONDS),
                    now,
                ));
                let explanation = if desired > stabilized_replicas {
                    SCALE_UP_STABILIZED
                } else {
                    SCALE_DOWN_STABILIZED
                };
                (
                    stabilized_replicas,
                    explanation,
                    self.limit(current, stabilized_replicas, constraints, (up, down), now),
                )
            }
        };
        self.record_recommendation(desired, now);
        Decision {
            replicas,
            stabilized: (stabilized_replicas != desired).then_some(stabilized),
            limited,
        }
    }

    /// Keeps a change within policies and bounds.
    fn limit(
        &self,
        current: i64,
        desired: i64,
        constraints: Constraints<'_>,
        (up, down): (Option<&ScalingRules>, Option<&ScalingRules>),
        now: Timestamp,
    ) -> (i64, Option<Explanation>) {
        if desired > current {
            let rate_limit = self.scale_up_limit(current, up, now).max(current);
            let (max, explanation) = if constraints.max_replicas > rate_limit {
                (rate_limit, SCALE_UP_LIMIT)
            } else {
                (constraints.max_replicas, TOO_MANY_REPLICAS)
            };
            return if desired > max { (max, Some(explanation)) } else { (desired, None) };
        }
        if desired < current {
            let rate_limit = self.scale_down_limit(current, down, now).min(current);
            let (min, explanation) = if constraints.min_replicas < rate_limit {
                (rate_limit, SCALE_DOWN_LIMIT)
            } else {
                (constraints.min_replicas, TOO_FEW_REPLICAS)
            };
            return if desired < min { (min, Some(explanation)) } else { (desired, None) };
        }
        (desired, None)
    }

    /// The replica count at the start of a policy's period.
    fn period_start_replicas(&self, current: i64, policy: &Policy, now: Timestamp) -> i64 {
        let changed = |direction| self.replicas_changed(policy.period_seconds, now, direction);
        current - changed(Direction::Up) + changed(Direction::Down)
    }

    /// The highest replica count that the scale-up policies allow.
    fn scale_up_limit(&self, current: i64, rules: Option<&ScalingRules>, now: Timestamp) -> i64 {
        let policy = |r#type, value| Policy { r#type, value, period_seconds: 15 };
        let defaults = [policy(PolicyType::Pods, 4), policy(PolicyType::Percent, 100)];
        let start = |policy: &Policy| self.period_start_replicas(current, policy, now);
        let policy_limit = |policy: &Policy| match policy.r#type {
            PolicyType::Pods => start(policy) + policy.value,
            // Round up, so that a small percentage of few pods still allows one more.
            _ => ceil(to_f64(start(policy)) * (1.0 + to_f64(policy.value) / 100.0)),
        };
        select_limit(rules, &defaults, current, policy_limit, Direction::Up)
    }

    /// The lowest replica count that the scale-down policies allow.
    fn scale_down_limit(&self, current: i64, rules: Option<&ScalingRules>, now: Timestamp) -> i64 {
        let defaults = [Policy { r#type: PolicyType::Percent, value: 100, period_seconds: 15 }];
        let start = |policy: &Policy| self.period_start_replicas(current, policy, now);
        let policy_limit = |policy: &Policy| match policy.r#type {
            PolicyType::Pods => start(policy) - policy.value,
            _ => floor(to_f64(start(policy)) * (1.0 - to_f64(policy.value) / 100.0)),
        };
        select_limit(rules, &defaults, current, policy_limit, Direction::Down)
    }
}

/// Applies the bounds when `behavior` is unset. One step may scale up to twice the current count,
/// or to 4.
fn limit_without_behavior(
    current: i64,
    desired: i64,
    constraints: Constraints<'_>,
) -> (i64, Option<Explanation>) {
    let rate_limit = (2 * current).max(4);
    let (max, explanation) = if constraints.max_replicas > rate_limit {
        (rate_limit, SCALE_UP_LIMIT)
    } else {
        (constraints.max_replicas, TOO_MANY_REPLICAS)
    };
    if desired < constraints.min_replicas {
        (constraints.min_replicas, Some(TOO_FEW_REPLICAS))
    } else if desired > max {
        (max, Some(explanation))
    } else {
        (desired, None)
    }
}

/// Returns the replica limit of the policy that `selectPolicy` chooses.
fn select_limit(
    rules: Option<&ScalingRules>,
    defaults: &[Policy],
    current: i64,
    policy_limit: impl Fn(&Policy) -> i64,
    direction: Direction,
) -> i64 {
    let policies = rules
        .map(|rules| rules.policies.as_slice())
        .filter(|policies| !policies.is_empty())
        .unwrap_or(defaults);
    let select_policy =
        rules.and_then(|rules| rules.select_policy.as_ref()).unwrap_or(&SelectPolicy::Max);
    let limits = policies.iter().map(policy_limit);
    match (select_policy, direction) {
        (SelectPolicy::Disabled, _) => current,
        (SelectPolicy::Min, Direction::Up) | (SelectPolicy::Max, Direction::Down) => {
            limits.min().unwrap_or(current)
        }
        _ => limits.max().unwrap_or(current),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(100_000 + second).unwrap()
    }

    fn decide(
        history: &mut History,
        behavior: Value,
        current: i64,
        desired: i64,
        second: i64,
    ) -> (i64, &'static str) {
        let behavior: Option<Behavior> = serde_json::from_value(behavior).unwrap();
        let decision = history.decide(
            current,
            desired,
            Constraints { min_replicas: 2, max_replicas: 20, behavior: behavior.as_ref() },
            at(second),
        );
        (
            decision.replicas,
            decision.limited.or(decision.stabilized).map_or("", |explanation| explanation.reason),
        )
    }

    #[test]
    fn scale_up_is_limited_by_policies_and_max_replicas() {
        let cases = [
            (Value::Null, 2, 3, (3, "")),
            (Value::Null, 2, 15, (4, "ScaleUpLimit")),
            (Value::Null, 8, 15, (15, "")),
            (Value::Null, 15, 99, (20, "TooManyReplicas")),
            (json!({}), 2, 15, (6, "ScaleUpLimit")),
            (
                json!({
                    "scaleUp": {"policies": [{"type": "Pods", "value": 1, "periodSeconds": 60}]},
                }),
                2,
                9,
                (3, "ScaleUpLimit"),
            ),
            (
                json!({
                    "scaleUp": {
                        "policies": [{"type": "Percent", "value": 10, "periodSeconds": 60}],
                    },
                }),
                5,
                9,
                (6, "ScaleUpLimit"),
            ),
            (json!({"scaleUp": {"selectPolicy": "Disabled"}}), 5, 9, (5, "ScaleUpLimit")),
            (json!({"scaleUp": {"selectPolicy": "Min"}}), 3, 19, (6, "ScaleUpLimit")),
        ];
        for (behavior, current, desired, expected) in cases {
            assert_eq!(
                decide(&mut History::default(), behavior.clone(), current, desired, 0),
                expected,
                "{behavior} {current} {desired}"
            );
        }
    }

    #[test]
    fn scale_down_is_stabilized_and_rate_limited() {
        let mut history = History::default();
        assert_eq!(decide(&mut history, Value::Null, 10, 10, 0), (10, ""));
        assert_eq!(decide(&mut history, Value::Null, 10, 3, 60), (10, "ScaleDownStabilized"));
        assert_eq!(decide(&mut history, Value::Null, 10, 3, 301), (3, ""));
        assert_eq!(decide(&mut history, Value::Null, 3, 1, 1000), (2, "TooFewReplicas"));
        let without_window = |policy: Value| {
            json!({
                "scaleDown": {"stabilizationWindowSeconds": 0, "policies": [policy]},
            })
        };
        let two = without_window(json!({"type": "Pods", "value": 2, "periodSeconds": 60}));
        let mut history = History::default();
        assert_eq!(decide(&mut history, two.clone(), 10, 3, 0), (8, "ScaleDownLimit"));
        history.record_scale_event(-2, at(0));
        assert_eq!(
            decide(&mut history, two.clone(), 8, 3, 30),
            (8, "ScaleDownLimit"),
            "the policy allows removing only two pods per minute"
        );
        assert_eq!(decide(&mut history, two, 8, 3, 61), (6, "ScaleDownLimit"));
        let tenth = without_window(json!({"type": "Percent", "value": 10, "periodSeconds": 60}));
        assert_eq!(decide(&mut History::default(), tenth, 15, 3, 0), (13, "ScaleDownLimit"));
    }

    #[test]
    fn empty_history_delays_scale_down() {
        let mut history = History::default();
        assert_eq!(decide(&mut history, Value::Null, 10, 3, 0), (10, "ScaleDownStabilized"));
        assert_eq!(decide(&mut history, Value::Null, 10, 3, 299), (10, "ScaleDownStabilized"));
        assert_eq!(decide(&mut history, Value::Null, 10, 3, 301), (3, ""));
    }

    #[test]
    fn scale_up_continues_to_recent_recommendation_only_without_behavior() {
        let mut history = History::default();
        assert_eq!(decide(&mut history, Value::Null, 2, 15, 0), (4, "ScaleUpLimit"));
        assert_eq!(decide(&mut history, Value::Null, 4, 4, 15), (8, "ScaleUpLimit"));
        assert_eq!(
            decide(&mut history, json!({}), 8, 8, 30),
            (8, ""),
            "with a behavior set, an earlier higher recommendation causes no scale-up"
        );
    }

    #[test]
    fn percent_policies_round_like_upstream() {
        let rule = |value| {
            Some(ScalingRules {
                policies: vec![Policy { r#type: PolicyType::Percent, value, period_seconds: 60 }],
                ..ScalingRules::default()
            })
        };
        let behavior = Behavior { scale_up: rule(10), scale_down: rule(80) };
        let constraints =
            Constraints { min_replicas: 1, max_replicas: 1000, behavior: Some(&behavior) };
        assert_eq!(History::default().decide(100, 900, constraints, at(0)).replicas, 111);
        assert_eq!(History::default().scale_down_limit(5, behavior.scale_down.as_ref(), at(0)), 0);
    }

    #[test]
    fn scale_up_honours_stabilization_window() {
        let slow = json!({"scaleUp": {"stabilizationWindowSeconds": 60}});
        let mut history = History::default();
        assert_eq!(decide(&mut history, slow.clone(), 3, 3, 0), (3, ""));
        assert_eq!(decide(&mut history, slow.clone(), 3, 6, 30), (3, "ScaleUpStabilized"));
        assert_eq!(decide(&mut history, slow, 3, 6, 61), (6, ""));
    }
}
