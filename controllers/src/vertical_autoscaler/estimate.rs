//! Estimates requests from a history: a percentile plus a safety margin, between bounds that narrow
//! as the history grows.

use kontiki_vpa::{
    amounts::{AMOUNT_MAX, Resource},
    api::{Recommendation, Spec},
};

use super::{
    ResourceSettings, Settings,
    history::{ContainerHistory, History, bucket_unit},
};

const MEBIBYTE: f64 = 1_048_576.0;

/// Computes recommendations for the containers of the current pods or, if there are no pods, for
/// every container in the history. A resource without any sample gets no recommendation.
pub fn recommend(history: &History, spec: &Spec, settings: &Settings) -> Vec<Recommendation> {
    let has_pods = history.values().any(|usage| !usage.instances.is_empty());
    let containers: Vec<_> =
        history.iter().filter(|(_, usage)| !has_pods || !usage.instances.is_empty()).collect();
    let recommend = |(name, usage): &(&String, &ContainerHistory)| {
        let policy = spec.policy(name);
        let mut recommendation =
            Recommendation { container_name: (*name).clone(), ..Recommendation::default() };
        for resource in Resource::ALL.into_iter().filter(|resource| policy.controls(*resource)) {
            let Some([lower, target, upper]) =
                estimate(usage, resource, containers.len(), settings)
            else {
                continue;
            };
            recommendation.uncapped_target[resource] = Some(target);
            recommendation.target[resource] = Some(policy.cap(resource, target));
            recommendation.lower_bound[resource] = Some(policy.cap(resource, lower));
            recommendation.upper_bound[resource] = Some(policy.cap(resource, upper));
        }
        recommendation.target.entries().next().map(|_| recommendation)
    };
    containers.iter().filter_map(recommend).collect()
}

/// Estimates a container's lower bound, target and upper bound. `containers` is the number of
/// containers that share the per-pod minimum.
fn estimate(
    usage: &ContainerHistory,
    resource: Resource,
    containers: usize,
    settings: &Settings,
) -> Option<[i64; 3]> {
    let resource_settings = settings.for_resource(resource);
    let histogram = usage.histogram(resource, settings);
    let confidence = confidence(usage, resource_settings);
    let estimate = |percentile: f64, factor: f64| {
        let amount = histogram.percentile(percentile)?
            * bucket_unit(resource)
            * (1.0 + settings.margin_fraction)
            * factor;
        let amount = amount.max(resource_settings.pod_minimum as f64 / containers as f64);
        let rounded = if resource == Resource::Memory {
            (amount / MEBIBYTE).ceil() * MEBIBYTE
        } else {
            amount
        };
        Some((rounded as i64).clamp(1, AMOUNT_MAX))
    };
    // At zero confidence the lower bound's factor is 0 and the upper bound's is infinite, so a new
    // autoscaler does not disrupt pods that have plausible requests.
    Some([
        estimate(resource_settings.lower_bound_percentile, (1.0 + 0.001 / confidence).powi(-2))?,
        estimate(resource_settings.target_percentile, 1.0)?,
        estimate(resource_settings.upper_bound_percentile, 1.0 + 1.0 / confidence)?,
    ])
}

/// The length of the history as a multiple of `confidence_interval`. Each sample contributes at
/// most one minute.
fn confidence(usage: &ContainerHistory, settings: &ResourceSettings) -> f64 {
    let sample_time_range = usage
        .sample_time_range
        .map_or(0.0, |(first, last)| last.duration_since(first).as_secs_f64());
    sample_time_range.min(usage.samples as f64 * 60.0).max(0.0)
        / settings.confidence_interval.as_secs_f64()
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use serde_json::{Value, json};

    use super::*;
    use crate::vertical_autoscaler::{
        checkpoint,
        history::{Observation, Sample, record},
    };

    const MI: i64 = 1 << 20;
    const DAY: i64 = 24 * 60;

    fn minute(index: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + index * 60).unwrap()
    }

    fn container() -> Observation {
        Observation { pod_uid: "a".into(), container: "main".into(), ..Observation::default() }
    }

    fn observe(history: &mut History, observation: Observation, at: i64) {
        record(history, &[observation], &Spec::default(), &Settings::for_tests(), minute(at));
    }

    fn run(history: &mut History, minutes: std::ops::Range<i64>, cpu: i64, memory: i64) {
        for at in minutes {
            observe(
                history,
                Observation { sample: Some(Sample { at: minute(at), cpu, memory }), ..container() },
                at,
            );
        }
    }

    fn recommended(history: &History) -> Value {
        json!(recommend(history, &Spec::default(), &Settings::for_tests()))[0].take()
    }

    #[test]
    fn target_covers_usage_and_bounds_narrow_as_history_grows() {
        let mut history = History::new();
        run(&mut history, 0..1, 500, 200 * MI);
        let first = recommended(&history);
        assert_eq!(first["target"], json!({"cpu": "587m", "memory": "237Mi"}));
        assert_eq!([&first["lowerBound"]["cpu"], &first["upperBound"]["memory"]], ["1m", "1Pi"]);
        run(&mut history, 1..DAY + 1, 500, 100 * MI);
        let saturating_add_duration = recommended(&history);
        assert_eq!(
            [
                &saturating_add_duration["lowerBound"]["cpu"],
                &saturating_add_duration["upperBound"]["cpu"]
            ],
            ["586m", "1175m"]
        );
        assert_eq!(
            saturating_add_duration["target"], first["target"],
            "the first day's memory peak still determines the target"
        );
        run(&mut history, DAY + 1..6 * DAY, 50, 100 * MI);
        assert_eq!(recommended(&history)["target"], json!({"cpu": "63m", "memory": "121Mi"}));
    }

    #[test]
    fn an_oom_kill_raises_memory_once_even_across_a_checkpoint() {
        let killed = |at: i64, request: i64| Observation {
            oom_kill: Some(minute(at)),
            memory_request: request * MI,
            ..container()
        };
        let mut history = History::new();
        observe(&mut history, killed(0, 50), 0);
        let bumped = json!({"memory": "175Mi"});
        assert_eq!(recommended(&history)["target"], bumped);
        observe(&mut history, killed(1, 175), 1);
        assert_eq!(
            recommended(&history)["target"],
            bumped,
            "the second kill may predate the resize"
        );

        let stored = checkpoint::save(&history["main"], &Settings::for_tests());
        let mut history =
            History::from([("main".to_owned(), checkpoint::restore(&stored, minute(2)).unwrap())]);
        observe(&mut history, killed(1, 175), 2);
        assert_eq!(recommended(&history)["target"], bumped);
        observe(&mut history, killed(3, 175), 3);
        assert_eq!(recommended(&history)["target"]["memory"], "335Mi");
    }

    #[test]
    fn max_allowed_caps_target_and_unused_history_expires() {
        let mut history = History::new();
        run(&mut history, 0..1, 500, 200 * MI);
        let policy = json!({
            "containerName": "*",
            "controlledResources": ["cpu"],
            "maxAllowed": {"cpu": "300m"},
        });
        let spec: Spec =
            serde_json::from_value(json!({"resourcePolicy": {"containerPolicies": [policy]}}))
                .unwrap();
        let settings = Settings::for_tests();
        assert!(record(&mut history, &[], &spec, &settings, minute(7 * DAY)).is_empty());
        let capped = json!(recommend(&history, &spec, &settings));
        assert_eq!(
            [&capped[0]["target"], &capped[0]["uncappedTarget"]],
            [&json!({"cpu": "300m"}), &json!({"cpu": "587m"})]
        );
        assert_eq!(record(&mut history, &[], &spec, &settings, minute(9 * DAY)), ["main"]);
    }

    #[test]
    fn upstream_checkpoint_is_restored_and_invalid_checkpoint_is_rejected() {
        let histogram = |bucket: &str| {
            let weights = json!({"0": 7, bucket: 10_000});
            json!({
                "referenceTimestamp": "2027-01-01T00:00:00Z",
                "totalWeight": 3e9,
                "bucketWeights": weights,
            })
        };
        let status = |version: &str, bucket: &str| {
            let cpu = histogram(bucket);
            let memory = json!({"referenceTimestamp": null});
            json!({
                "version": version,
                "totalSamplesCount": 9,
                "cpuHistogram": cpu,
                "memoryHistogram": memory,
            })
        };
        let usage = checkpoint::restore(&status("v3", "25"), minute(0)).unwrap();
        assert_eq!(
            checkpoint::save(&usage, &Settings::for_tests())["cpuHistogram"]["bucketWeights"],
            histogram("25")["bucketWeights"]
        );
        assert_eq!(
            recommended(&History::from([("main".to_owned(), usage)]))["target"],
            json!({"cpu": "587m"})
        );
        for (version, bucket) in [("v2", "25"), ("v3", "176"), ("v3", "-1"), ("v3", "x")] {
            assert!(
                checkpoint::restore(&status(version, bucket), minute(0)).is_err(),
                "{version} {bucket}"
            );
        }
    }
}
