//! The replica calculator: the desired number of replicas for one metric. No I/O.
//!
//! <https://kubernetes.io/docs/tasks/run-application/horizontal-pod-autoscale/#algorithm-details>

use std::{collections::BTreeMap, sync::Arc};

use jiff::{SignedDuration, Timestamp};
use kontiki_api::quantity::Quantity;

use crate::model::{ConditionStatus, Pod, PodPhase, Resources, condition_type};

/// CPU initialization period: for this long after a pod starts, its samples may reflect startup
/// load.
const CPU_INITIALIZATION_PERIOD: SignedDuration = SignedDuration::from_mins(5);
/// Initial readiness delay: an unready pod whose last transition was this soon after its start
/// counts as never having been ready.
const INITIAL_READINESS_DELAY: SignedDuration = SignedDuration::from_secs(30);

/// Why no replica count can be computed from the samples.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum CalculationError {
    #[error("no pods returned by selector while calculating replica count")]
    NoPods,
    #[error("did not receive metrics for targeted pods (pods might be unready)")]
    NoReadyPodMetrics,
    #[error("no metrics returned matched known pods")]
    NoMatchingMetrics,
    #[error("missing pod-level request for {resource} in Pod {pod}")]
    MissingPodRequest { resource: String, pod: String },
    #[error("missing request for {resource} in container {container} of Pod {pod}")]
    MissingContainerRequest { resource: String, container: String, pod: String },
    #[error("container {container} not found in Pod {pod}")]
    ContainerNotFound { container: String, pod: String },
}

/// A pod's usage over one measurement window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sample {
    /// Usage in milli-units.
    pub milli: i64,
    /// End of the window.
    pub at: Timestamp,
    pub window: SignedDuration,
}

/// A metric's target value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// Percentage of the pods' resource requests.
    Utilization(i64),
    /// Milli-units per pod.
    Average(i64),
}

/// The resource to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resource<'a> {
    /// Resource name, such as `cpu`.
    pub name: &'a str,
    /// `None` covers all containers.
    pub container: Option<&'a str>,
}

/// The proposed replica count for one metric, and the usage behind it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Calculation {
    pub replicas: i64,
    /// Usage as a percentage of requests; set only for a utilization target.
    pub utilization: Option<i64>,
    /// Average usage per pod, in milli-units.
    pub average: i64,
}

/// Relative deviations from the target within which no scaling happens.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Tolerances {
    pub down: f64,
    pub up: f64,
}

impl Tolerances {
    /// Whether the ratio of usage to target is within the tolerance.
    pub fn contains_ratio(self, ratio: f64) -> bool {
        (1.0 - self.down..=1.0 + self.up).contains(&ratio)
    }
}

#[derive(Default)]
struct PodGroups<'a> {
    ready: usize,
    unready: Vec<&'a str>,
    missing: Vec<&'a str>,
    ignored: Vec<&'a str>,
}

fn group_pods<'a>(
    pods: &'a [Arc<Pod>],
    samples: &BTreeMap<String, Sample>,
    resource: &str,
    now: Timestamp,
) -> PodGroups<'a> {
    let mut groups = PodGroups::default();
    for pod in pods {
        let name = pod.metadata.name.as_str();
        if pod.metadata.is_terminating() || pod.status.phase == PodPhase::Failed {
            groups.ignored.push(name);
        } else if pod.status.phase == PodPhase::Pending {
            groups.unready.push(name);
        } else if let Some(sample) = samples.get(name) {
            if resource == "cpu" && is_unready(pod, sample, now) {
                groups.unready.push(name);
            } else {
                groups.ready += 1;
            }
        } else {
            groups.missing.push(name);
        }
    }
    groups
}

fn is_unready(pod: &Pod, sample: &Sample, now: Timestamp) -> bool {
    let Some(ready) = pod.condition(condition_type::READY) else { return true };
    let Some(start) = pod.status.start_time else { return true };
    let transitioned_at = ready.last_transition_time.unwrap_or(Timestamp::UNIX_EPOCH);
    if now.duration_since(start) < CPU_INITIALIZATION_PERIOD {
        // Discard a sample whose window began before the pod was ready.
        return ready.status == ConditionStatus::False
            || sample.at.duration_since(transitioned_at) < sample.window;
    }
    ready.status == ConditionStatus::False
        && transitioned_at.duration_since(start) < INITIAL_READINESS_DELAY
}

/// A pod's request for a resource, in milli-units.
fn pod_request(pod: &Pod, resource: Resource<'_>) -> Result<i64, CalculationError> {
    let sidecars = pod.spec.init_containers.iter().filter(|container| container.is_sidecar());
    let containers = pod.spec.containers.iter().chain(sidecars);
    let selected =
        containers.filter(|container| resource.container.is_none_or(|name| container.name == name));
    let requested = |resources: &Resources| {
        Some(resources.requests.get(resource.name)?.parse::<Quantity>().ok()?.milli())
    };
    if resource.container.is_none() && !pod.spec.resources.requests.is_empty() {
        // If the pod-level requests omit this resource, sum the requests of the containers that set
        // it.
        let sum = || {
            selected
                .filter_map(|container| requested(&container.resources))
                .reduce(|sum, request| sum + request)
        };
        let missing = || CalculationError::MissingPodRequest {
            resource: resource.name.to_owned(),
            pod: pod.metadata.name.clone(),
        };
        return requested(&pod.spec.resources).or_else(sum).ok_or_else(missing);
    }
    let mut sum = 0;
    let mut has_container = resource.container.is_none();
    for container in selected {
        has_container = true;
        let Some(milli) = requested(&container.resources) else {
            return Err(CalculationError::MissingContainerRequest {
                resource: resource.name.to_owned(),
                container: container.name.clone(),
                pod: pod.metadata.name.clone(),
            });
        };
        sum += milli;
    }
    let missing = || CalculationError::ContainerNotFound {
        container: resource.container.unwrap_or_default().to_owned(),
        pod: pod.metadata.name.clone(),
    };
    has_container.then_some(sum).ok_or_else(missing)
}

/// Rounds up to an integer.
#[allow(clippy::cast_possible_truncation)]
pub fn ceil(value: f64) -> i64 {
    // Replica counts are well within the exact integer range of `f64`.
    value.ceil() as i64
}

/// Rounds down to an integer.
pub fn floor(value: f64) -> i64 {
    -ceil(-value)
}

#[allow(clippy::cast_precision_loss)]
pub fn to_f64(value: i64) -> f64 {
    value as f64
}

/// Converts a count to `i64`, saturating.
pub fn count_to_i64(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// Returns the ratio of usage to target, and the current usage.
fn usage_ratio(
    samples: &BTreeMap<String, i64>,
    requests: &BTreeMap<&str, i64>,
    target: Target,
) -> Result<(f64, Calculation), CalculationError> {
    let sum: i64 = samples.values().sum();
    let count = count_to_i64(samples.len());
    let average = sum / count.max(1);
    match target {
        Target::Average(target_value) => Ok((
            to_f64(average) / to_f64(target_value.max(1)),
            Calculation { replicas: 0, utilization: None, average },
        )),
        Target::Utilization(target_value) => {
            let requested: i64 =
                samples.keys().filter_map(|name| requests.get(name.as_str())).sum();
            if requested == 0 {
                return Err(CalculationError::NoMatchingMetrics);
            }
            let utilization = sum * 100 / requested;
            Ok((
                to_f64(utilization) / to_f64(target_value.max(1)),
                Calculation { replicas: 0, utilization: Some(utilization), average },
            ))
        }
    }
}

/// Computes the desired replica count for one metric.
pub fn calculate_replicas(
    current: i64,
    pods: &[Arc<Pod>],
    samples: &BTreeMap<String, Sample>,
    resource: Resource<'_>,
    target: Target,
    tolerances: Tolerances,
    now: Timestamp,
) -> Result<Calculation, CalculationError> {
    if pods.is_empty() {
        return Err(CalculationError::NoPods);
    }
    let groups = group_pods(pods, samples, resource.name, now);
    let is_excluded = |name: &str| groups.ignored.contains(&name) || groups.unready.contains(&name);
    let is_target_pod = |name: &str| pods.iter().any(|pod| pod.metadata.name == name);
    let counted = samples.iter().filter(|(name, _)| is_target_pod(name) && !is_excluded(name));
    let mut used: BTreeMap<String, i64> =
        counted.map(|(name, sample)| (name.clone(), sample.milli)).collect();
    if used.is_empty() {
        return Err(CalculationError::NoReadyPodMetrics);
    }
    let mut requests = BTreeMap::new();
    if matches!(target, Target::Utilization(_)) {
        for pod in pods {
            requests.insert(pod.metadata.name.as_str(), pod_request(pod, resource)?);
        }
    }
    let (ratio, calculation) = usage_ratio(&used, &requests, target)?;
    let up_with_unready = !groups.unready.is_empty() && ratio > 1.0;
    if !up_with_unready && groups.missing.is_empty() {
        let replicas = if tolerances.contains_ratio(ratio) {
            current
        } else {
            ceil(ratio * to_f64(count_to_i64(groups.ready)))
        };
        return Ok(Calculation { replicas, ..calculation });
    }
    // Be conservative about pods without metrics: assume that they are busy for a scale-down and
    // idle for a scale-up.
    let fallback_usage = |name: &str| match target {
        Target::Average(desired) => desired,
        Target::Utilization(desired) => {
            requests.get(name).copied().unwrap_or(0) * desired.max(100) / 100
        }
    };
    if ratio < 1.0 {
        used.extend(groups.missing.iter().map(|name| ((*name).to_owned(), fallback_usage(name))));
    } else if ratio > 1.0 {
        used.extend(groups.missing.iter().map(|name| ((*name).to_owned(), 0)));
    }
    if up_with_unready {
        used.extend(groups.unready.iter().map(|name| ((*name).to_owned(), 0)));
    }
    let (adjusted_ratio, _) = usage_ratio(&used, &requests, target)?;
    let flipped = (ratio < 1.0 && adjusted_ratio > 1.0) || (ratio > 1.0 && adjusted_ratio < 1.0);
    let desired = ceil(adjusted_ratio * to_f64(count_to_i64(used.len())));
    let contradicts_ratio =
        (adjusted_ratio < 1.0 && desired > current) || (adjusted_ratio > 1.0 && desired < current);
    let keeps_current = tolerances.contains_ratio(adjusted_ratio) || flipped || contradicts_ratio;
    Ok(Calculation { replicas: if keeps_current { current } else { desired }, ..calculation })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    const TOLERANCES: Tolerances = Tolerances { down: 0.1, up: 0.1 };

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(10_000 + second).unwrap()
    }

    /// Each pod is `usage/request` in millicores. Suffixes: `?` pending, `-` being deleted, `!` not
    /// ready, `_` no sample.
    fn decide(texts: &str, target: Target) -> Result<(i64, Option<i64>), CalculationError> {
        let mut pods = Vec::new();
        let mut samples = BTreeMap::new();
        for (index, text) in texts.split(' ').enumerate() {
            let body = text.trim_end_matches(['?', '-', '!', '_']);
            let has = |mark: char| text[body.len()..].contains(mark);
            let (used, requested) = body.split_once('/').unwrap();
            let name = format!("p{index}");
            let ready = json!([{
                "type": "Ready",
                "status": if has('!') { "False" } else { "True" },
                "lastTransitionTime": at(1),
            }]);
            let pod = json!({
                "metadata": {"name": name, "deletionTimestamp": has('-').then(|| at(0))},
                "spec": {
                    "containers": [{
                        "name": "c",
                        "resources": {"requests": {"cpu": format!("{requested}m")}},
                    }],
                },
                "status": {
                    "phase": if has('?') { "Pending" } else { "Running" },
                    "startTime": at(0),
                    "conditions": ready,
                },
            });
            pods.push(Arc::new(serde_json::from_value(pod).unwrap()));
            if !has('_') && !has('?') {
                samples.insert(
                    name,
                    Sample {
                        milli: used.parse().unwrap(),
                        at: at(590),
                        window: SignedDuration::from_secs(15),
                    },
                );
            }
        }
        let resource = Resource { name: "cpu", container: None };
        let current = count_to_i64(pods.len());
        calculate_replicas(current, &pods, &samples, resource, target, TOLERANCES, at(600))
            .map(|calculation| (calculation.replicas, calculation.utilization))
    }

    #[test]
    fn replica_count_is_computed_from_usage() {
        let half = Target::Utilization(50);
        let cases = [
            ("100/100 100/100", half, (4, Some(100))),
            ("50/100 50/100", half, (2, Some(50))),
            ("54/100 54/100", half, (2, Some(54))),
            ("10/100 10/100 10/100 10/100", half, (1, Some(10))),
            ("100/100 0/100?", half, (2, Some(100))),
            ("100/100 200/100 0/100?", half, (6, Some(150))),
            ("100/100 0/100-", half, (2, Some(100))),
            ("10/100 0/100_", half, (2, Some(10))),
            ("100/100 100/100 0/100_", half, (4, Some(100))),
            ("100/100 100/100!", half, (2, Some(100))),
            ("300/1 100/1", Target::Average(100), (4, None)),
        ];
        for (texts, target, expected) in cases {
            assert_eq!(decide(texts, target), Ok(expected), "{texts}");
        }
    }

    #[test]
    fn missing_metrics_requests_or_containers_are_errors() {
        assert!(
            decide("0/1?", Target::Utilization(50))
                .unwrap_err()
                .to_string()
                .contains("pods might be unready")
        );
        let pod: Arc<Pod> = Arc::new(
            serde_json::from_value(
                json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c"}]}}),
            )
            .unwrap(),
        );
        assert_eq!(
            pod_request(&pod, Resource { name: "cpu", container: None }).unwrap_err().to_string(),
            "missing request for cpu in container c of Pod p"
        );
        let other = Resource { name: "cpu", container: Some("other") };
        assert_eq!(
            pod_request(&pod, other).unwrap_err().to_string(),
            "container other not found in Pod p"
        );
    }

    #[test]
    fn pod_level_requests_apply_unless_a_container_is_named() {
        let spec = json!({
            "resources": {"requests": {"cpu": "2"}},
            "containers": [
                {"name": "c"},
                {"name": "d", "resources": {"requests": {"cpu": "500m", "memory": "1Ki"}}},
            ],
        });
        let pod: Pod =
            serde_json::from_value(json!({"metadata": {"name": "p"}, "spec": spec})).unwrap();
        let request_for = |name, container| pod_request(&pod, Resource { name, container });
        assert_eq!(request_for("cpu", None), Ok(2000));
        assert_eq!(request_for("cpu", Some("d")), Ok(500));
        assert_eq!(
            request_for("memory", None),
            Ok(1_024_000),
            "container requests are summed if the pod-level request is missing"
        );
    }
}
