//! Scaling behavior: replica bounds, rate policies and stabilization over past recommendations. No
//! I/O.
//!
//! <https://kubernetes.io/docs/tasks/run-application/horizontal-pod-autoscale/#configurable-scaling-behavior>

use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;

use super::usage::{ceil, float, floor};

/// Default scale-down stabilization window, in seconds.
const DOWN_WINDOW: i64 = 300;

/// Reason and message of a condition.
type Reason = (&'static str, &'static str);

const GROWS_LATER: Reason = (
    "ScaleUpStabilized",
    "recent recommendations were lower than current one, applying the lowest recent recommendation",
);
const SHRINKS_LATER: Reason = (
    "ScaleDownStabilized",
    "recent recommendations were higher than current one, applying the highest recent \
     recommendation",
);
const TOO_FAST_UP: Reason =
    ("ScaleUpLimit", "the desired replica count is increasing faster than the maximum scale rate");
const TOO_FAST_DOWN: Reason = (
    "ScaleDownLimit",
    "the desired replica count is decreasing faster than the maximum scale rate",
);
const TOO_MANY: Reason =
    ("TooManyReplicas", "the desired replica count is more than the maximum replica count");
const TOO_FEW: Reason =
    ("TooFewReplicas", "the desired replica count is less than the minimum replica count");

/// An HPA's `spec.behavior`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Behavior {
    pub scale_up: Option<Rules>,
    pub scale_down: Option<Rules>,
}

/// Scaling rules for one direction.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Rules {
    /// How far back past recommendations are considered.
    pub stabilization_window_seconds: Option<i64>,
    /// `Max`, `Min` or `Disabled`.
    pub select_policy: Option<String>,
    /// Rate limits; `select_policy` chooses among them.
    pub policies: Vec<Policy>,
    /// Relative deviation from the target below which no scaling happens, as a quantity.
    pub tolerance: Option<String>,
}

/// A limit on the replica change per period.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Policy {
    /// `Pods` or `Percent`.
    pub r#type: String,
    /// The allowed change, in pods or percent.
    pub value: i64,
    pub period_seconds: i64,
}

/// The recommendations and scale events of the last hour.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct History {
    recommendations: Vec<(Timestamp, i64)>,
    changes: Vec<(Timestamp, i64)>,
}

/// The desired replica count, with the reasons for the AbleToScale and ScalingLimited conditions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    pub replicas: i64,
    /// Set if the stabilization window overrode the recommendation.
    pub stabilized: Option<Reason>,
    /// Set if a replica bound or a rate limit applied.
    pub limited: Option<Reason>,
}

/// The constraints on a recommendation.
#[derive(Clone, Copy, Debug)]
pub struct Bounds<'a> {
    /// `spec.minReplicas`.
    pub min_replicas: i64,
    /// `spec.maxReplicas`.
    pub max_replicas: i64,
    pub behavior: Option<&'a Behavior>,
}

fn since(now: Timestamp, seconds: i64) -> Timestamp {
    now.checked_sub(SignedDuration::from_secs(seconds)).unwrap_or(Timestamp::MIN)
}

impl History {
    /// Records a scale event; `by` is the signed replica change.
    pub fn changed(&mut self, by: i64, now: Timestamp) {
        self.changes.retain(|(at, _)| *at > since(now, 3600));
        self.changes.push((now, by));
    }

    fn note(&mut self, replicas: i64, now: Timestamp) {
        self.recommendations.retain(|(at, _)| *at > since(now, 3600));
        self.recommendations.push((now, replicas));
    }

    fn change(&self, seconds: i64, now: Timestamp, up: bool) -> i64 {
        let within =
            self.changes.iter().filter(|(at, by)| *at > since(now, seconds) && (*by > 0) == up);
        within.map(|(_, by)| by.abs()).sum()
    }

    fn within(&self, seconds: i64, now: Timestamp) -> impl Iterator<Item = i64> {
        let start = since(now, seconds);
        self.recommendations
            .iter()
            .filter(move |(at, _)| *at > start)
            .map(|(_, replicas)| *replicas)
    }

    fn lowest(&self, wanted: i64, seconds: i64, now: Timestamp) -> i64 {
        self.within(seconds, now).fold(wanted, i64::min)
    }

    fn highest(&self, wanted: i64, seconds: i64, now: Timestamp) -> i64 {
        self.within(seconds, now).fold(wanted, i64::max)
    }

    /// Applies stabilization, rate limits and bounds to the recommendation `wanted`, and records
    /// it.
    pub fn decide(
        &mut self,
        current: i64,
        wanted: i64,
        bounds: Bounds<'_>,
        now: Timestamp,
    ) -> Decision {
        if self.recommendations.is_empty() {
            // Seed the history with the current count, which a previous leader may have
            // recommended.
            self.note(current, now);
        }
        let (stable, stabilized, (replicas, limited)) = match bounds.behavior {
            None => {
                let stable = self.highest(wanted, DOWN_WINDOW, now);
                (stable, SHRINKS_LATER, limit_without_behavior(current, stable, bounds))
            }
            Some(Behavior { scale_up: up, scale_down: down }) => {
                let up = up.as_ref();
                let down = down.as_ref();
                let window = |rules: Option<&Rules>, default: i64| {
                    rules.and_then(|rules| rules.stabilization_window_seconds).unwrap_or(default)
                };
                let lowest = self.lowest(wanted, window(up, 0), now);
                let stable =
                    current.max(lowest).min(self.highest(wanted, window(down, DOWN_WINDOW), now));
                let why = if wanted > stable { GROWS_LATER } else { SHRINKS_LATER };
                (stable, why, self.limit(current, stable, bounds, (up, down), now))
            }
        };
        self.note(wanted, now);
        Decision { replicas, stabilized: (stable != wanted).then_some(stabilized), limited }
    }

    /// Keeps a change within policies and bounds.
    fn limit(
        &self,
        current: i64,
        wanted: i64,
        bounds: Bounds<'_>,
        (up, down): (Option<&Rules>, Option<&Rules>),
        now: Timestamp,
    ) -> (i64, Option<Reason>) {
        if wanted > current {
            let fast = self.ceiling(current, up, now).max(current);
            let (most, why) = if bounds.max_replicas > fast {
                (fast, TOO_FAST_UP)
            } else {
                (bounds.max_replicas, TOO_MANY)
            };
            return if wanted > most { (most, Some(why)) } else { (wanted, None) };
        }
        if wanted < current {
            let fast = self.floor(current, down, now).min(current);
            let (least, why) = if bounds.min_replicas < fast {
                (fast, TOO_FAST_DOWN)
            } else {
                (bounds.min_replicas, TOO_FEW)
            };
            return if wanted < least { (least, Some(why)) } else { (wanted, None) };
        }
        (wanted, None)
    }

    /// The highest replica count that the scale-up policies allow.
    fn ceiling(&self, current: i64, rules: Option<&Rules>, now: Timestamp) -> i64 {
        let policy = |kind: &str, value| Policy { r#type: kind.into(), value, period_seconds: 15 };
        let defaults = [policy("Pods", 4), policy("Percent", 100)];
        let start = |policy: &Policy| {
            current - self.change(policy.period_seconds, now, true)
                + self.change(policy.period_seconds, now, false)
        };
        let allowed = |policy: &Policy| match policy.r#type.as_str() {
            "Pods" => start(policy) + policy.value,
            // Round up, so that a small percentage of few pods still allows one more.
            _ => ceil(float(start(policy)) * (1.0 + float(policy.value) / 100.0)),
        };
        select(rules, &defaults, current, allowed, true)
    }

    /// The lowest replica count that the scale-down policies allow.
    fn floor(&self, current: i64, rules: Option<&Rules>, now: Timestamp) -> i64 {
        let defaults = [Policy { r#type: "Percent".into(), value: 100, period_seconds: 15 }];
        let start = |policy: &Policy| {
            current - self.change(policy.period_seconds, now, true)
                + self.change(policy.period_seconds, now, false)
        };
        let allowed = |policy: &Policy| match policy.r#type.as_str() {
            "Pods" => start(policy) - policy.value,
            _ => floor(float(start(policy)) * (1.0 - float(policy.value) / 100.0)),
        };
        select(rules, &defaults, current, allowed, false)
    }
}

/// Applies the bounds when `behavior` is unset. One step may scale up to twice the current count,
/// or to 4.
fn limit_without_behavior(current: i64, wanted: i64, bounds: Bounds<'_>) -> (i64, Option<Reason>) {
    let fast = (2 * current).max(4);
    let (most, why) = if bounds.max_replicas > fast {
        (fast, TOO_FAST_UP)
    } else {
        (bounds.max_replicas, TOO_MANY)
    };
    if wanted < bounds.min_replicas {
        (bounds.min_replicas, Some(TOO_FEW))
    } else if wanted > most {
        (most, Some(why))
    } else {
        (wanted, None)
    }
}

/// Returns the replica limit of the policy that `selectPolicy` chooses.
fn select(
    rules: Option<&Rules>,
    defaults: &[Policy],
    current: i64,
    allowed: impl Fn(&Policy) -> i64,
    up: bool,
) -> i64 {
    let policies = rules
        .map(|rules| rules.policies.as_slice())
        .filter(|policies| !policies.is_empty())
        .unwrap_or(defaults);
    let choice = rules.and_then(|rules| rules.select_policy.as_deref()).unwrap_or("Max");
    let limits = policies.iter().map(allowed);
    match (choice, up) {
        ("Disabled", _) => current,
        ("Min", true) | ("Max", false) => limits.min().unwrap_or(current),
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
        past: &mut History,
        behavior: Value,
        current: i64,
        wanted: i64,
        second: i64,
    ) -> (i64, &'static str) {
        let behavior: Option<Behavior> = serde_json::from_value(behavior).unwrap();
        let found = past.decide(
            current,
            wanted,
            Bounds { min_replicas: 2, max_replicas: 20, behavior: behavior.as_ref() },
            at(second),
        );
        (found.replicas, found.limited.or(found.stabilized).map_or("", |(reason, _)| reason))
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
        for (behavior, current, wanted, found) in cases {
            assert_eq!(
                decide(&mut History::default(), behavior.clone(), current, wanted, 0),
                found,
                "{behavior} {current} {wanted}"
            );
        }
    }

    #[test]
    fn scale_down_is_stabilized_and_rate_limited() {
        let mut past = History::default();
        assert_eq!(decide(&mut past, Value::Null, 10, 10, 0), (10, ""));
        assert_eq!(decide(&mut past, Value::Null, 10, 3, 60), (10, "ScaleDownStabilized"));
        assert_eq!(decide(&mut past, Value::Null, 10, 3, 301), (3, ""));
        assert_eq!(decide(&mut past, Value::Null, 3, 1, 1000), (2, "TooFewReplicas"));
        let at_once = |policy: Value| {
            json!({
                "scaleDown": {"stabilizationWindowSeconds": 0, "policies": [policy]},
            })
        };
        let two = at_once(json!({"type": "Pods", "value": 2, "periodSeconds": 60}));
        let mut past = History::default();
        assert_eq!(decide(&mut past, two.clone(), 10, 3, 0), (8, "ScaleDownLimit"));
        past.changed(-2, at(0));
        assert_eq!(
            decide(&mut past, two.clone(), 8, 3, 30),
            (8, "ScaleDownLimit"),
            "the policy allows removing only two pods per minute"
        );
        assert_eq!(decide(&mut past, two, 8, 3, 61), (6, "ScaleDownLimit"));
        let tenth = at_once(json!({"type": "Percent", "value": 10, "periodSeconds": 60}));
        assert_eq!(decide(&mut History::default(), tenth, 15, 3, 0), (13, "ScaleDownLimit"));
    }

    #[test]
    fn empty_history_delays_scale_down() {
        let mut past = History::default();
        assert_eq!(decide(&mut past, Value::Null, 10, 3, 0), (10, "ScaleDownStabilized"));
        assert_eq!(decide(&mut past, Value::Null, 10, 3, 299), (10, "ScaleDownStabilized"));
        assert_eq!(decide(&mut past, Value::Null, 10, 3, 301), (3, ""));
    }

    #[test]
    fn scale_up_continues_to_recent_recommendation_only_without_behavior() {
        let mut past = History::default();
        assert_eq!(decide(&mut past, Value::Null, 2, 15, 0), (4, "ScaleUpLimit"));
        assert_eq!(decide(&mut past, Value::Null, 4, 4, 15), (8, "ScaleUpLimit"));
        assert_eq!(
            decide(&mut past, json!({}), 8, 8, 30),
            (8, ""),
            "with a behavior set, an earlier higher recommendation causes no scale-up"
        );
    }

    #[test]
    fn percent_policies_round_like_upstream() {
        let rule = |value| {
            Some(Rules {
                policies: vec![Policy { r#type: "Percent".into(), value, period_seconds: 60 }],
                ..Rules::default()
            })
        };
        let behavior = Behavior { scale_up: rule(10), scale_down: rule(80) };
        let bounds = Bounds { min_replicas: 1, max_replicas: 1000, behavior: Some(&behavior) };
        assert_eq!(History::default().decide(100, 900, bounds, at(0)).replicas, 111);
        assert_eq!(History::default().floor(5, behavior.scale_down.as_ref(), at(0)), 0);
    }

    #[test]
    fn scale_up_honours_stabilization_window() {
        let slow = json!({"scaleUp": {"stabilizationWindowSeconds": 60}});
        let mut past = History::default();
        assert_eq!(decide(&mut past, slow.clone(), 3, 3, 0), (3, ""));
        assert_eq!(decide(&mut past, slow.clone(), 3, 6, 30), (3, "ScaleUpStabilized"));
        assert_eq!(decide(&mut past, slow, 3, 6, 61), (6, ""));
    }
}
