//! Computes a pod's requests and limits from a recommendation, within the resource policy and the
//! LimitRanges.
//!
//! Invariant: the result satisfies the LimitRanges. A resource is left unchanged if no values that
//! satisfy them are found.

use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    amounts::{AMOUNT_MAX, Amounts, Resource, quantity, scale},
    api::Autoscaler,
};

/// The fields of a pod's spec that concern resources.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodSpec {
    /// The containers that are scaled.
    pub containers: Vec<Container>,
    /// Init containers are not scaled, but they count against a LimitRange of type `Pod`.
    pub init_containers: Vec<Container>,
    /// Pod-level resources. A pod that sets pod-level CPU or memory is not scaled.
    pub resources: Requirements,
}

/// The fields of a container that concern resources.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Container {
    /// Unique in the pod.
    pub name: String,
    /// The current requests and limits.
    pub resources: Requirements,
    pub restart_policy: ContainerRestartPolicy,
    pub resize_policy: Vec<ContainerResizePolicy>,
}

/// Whether resizing one resource restarts the container.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ContainerResizePolicy {
    pub resource_name: String,
    pub restart_policy: ResizeRestartPolicy,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum ResizeRestartPolicy {
    RestartContainer,
    /// Also used for an unknown value.
    #[default]
    #[serde(other)]
    NotRequired,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum ContainerRestartPolicy {
    /// Makes an init container a sidecar.
    Always,
    /// Unset, or any other policy.
    #[default]
    #[serde(other)]
    Other,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Requirements {
    pub requests: Amounts,
    pub limits: Amounts,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct LimitRangeItem {
    r#type: String,
    min: Amounts,
    max: Amounts,
    max_limit_request_ratio: Value,
}

/// The combined (strictest) constraints on one resource from all LimitRange items of one type,
/// `Container` or `Pod`.
struct LimitRangeBounds {
    min: i64,
    max: i64,
    /// Maximum ratio of the limit to the request, in thousandths.
    ratio: Option<i64>,
}

impl LimitRangeBounds {
    fn new(limit_ranges: &[Value], kind: &str, resource: Resource) -> Self {
        let items =
            limit_ranges.iter().filter_map(|range| range["spec"]["limits"].as_array()).flatten();
        let items: Vec<_> = items
            .filter_map(|item| LimitRangeItem::deserialize(item).ok())
            .filter(|item| item.r#type == kind)
            .collect();
        let ratio = |item: &LimitRangeItem| {
            Some(quantity(&item.max_limit_request_ratio[resource.name()])?.milli())
        };
        Self {
            min: items.iter().filter_map(|item| item.min[resource]).max().unwrap_or(0),
            max: items.iter().filter_map(|item| item.max[resource]).min().unwrap_or(AMOUNT_MAX),
            ratio: items.iter().filter_map(ratio).min(),
        }
    }

    fn allows(&self, request: i64, limit: i64) -> bool {
        let is_within_ratio = self.ratio.is_none_or(|ratio| limit <= scale(request, ratio, 1000));
        request >= self.min && request.max(limit) <= self.max && is_within_ratio
    }
}

/// A factor by which all targets of a pod are multiplied to fit the pod-level LimitRange.
#[derive(Clone, Copy)]
struct Fraction {
    numerator: i64,
    denominator: i64,
}

/// A pod's aggregate request and limit of one resource.
struct Totals {
    requests: i64,
    limits: i64,
}

/// The recommended size of one resource of one container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Size {
    /// Index in the pod's `containers`.
    pub container_index: usize,
    /// The resource, which determines the unit of the amounts.
    pub resource: Resource,
    /// The request in the pod's spec.
    pub current: Option<i64>,
    /// The new request.
    pub request: i64,
    /// The new limit; `None` leaves the limit as it is.
    pub limit: Option<i64>,
    /// A current request within this range needs no update. The range always contains `request`.
    pub bounds: std::ops::RangeInclusive<i64>,
    /// False if the recommender reports only a target.
    pub has_bounds: bool,
}

impl Size {
    /// Whether the current request is absent or outside the bounds.
    pub fn is_outside_bounds(&self) -> bool {
        self.current.is_none_or(|current| !self.bounds.contains(&current))
    }

    /// Whether this size is applied to a new pod. A request within the bounds is not lowered,
    /// because with a short usage history the target mostly reflects the idle period after startup.
    pub fn applies_to_new_pod(&self) -> bool {
        !self.has_bounds || self.is_outside_bounds() || Some(self.request) >= self.current
    }

    /// Whether the request changes by more than a rounding error: 1% or 2 units, whichever is
    /// larger. Limits are rounded when they are scaled, so the size computed for an already scaled
    /// pod can differ by this much from the size computed for its template.
    pub fn is_change(&self) -> bool {
        self.current.is_none_or(|current| (self.request - current).abs() > (current / 100).max(2))
    }
}

/// The sizes of all resources of a pod that have a recommendation and that the autoscaler controls.
pub fn sizes(autoscaler: &Autoscaler, pod: &PodSpec, limit_ranges: &[Value]) -> Vec<Size> {
    if pod.resources != Requirements::default() {
        return Vec::new();
    }
    let recommendations = autoscaler.recommendations();
    let mut all_sizes = Vec::new();
    for resource in Resource::ALL {
        let [container_range, pod_range] =
            ["Container", "Pod"].map(|kind| LimitRangeBounds::new(limit_ranges, kind, resource));
        let size = |(index, container): (usize, &Container), factor: Fraction| {
            let policy = Some(autoscaler.spec.policy(&container.name))
                .filter(|policy| policy.controls(resource))?;
            let recommendation = recommendations
                .iter()
                .find(|recommendation| recommendation.container_name == container.name)?;
            let current = container.resources.requests[resource];
            let limit = container.resources.limits[resource];
            let limit = limit.filter(|limit| *limit > 0);
            let scaled_limit = limit.filter(|_| policy.scales_limits());
            let base = current.filter(|current| *current > 0).or(limit).unwrap_or(1);
            let mut min = container_range.min.max(1);
            let mut max = container_range.max;
            if let Some(limit) = scaled_limit {
                max = scale(max, base, limit);
            } else if let Some(limit) = limit {
                max = limit;
                min = min.max(
                    container_range.ratio.map_or(0, |ratio| scale(limit * 1000 - 1, 1, ratio) + 1),
                );
            }
            let cap = |amount: i64| policy.cap(resource, amount).max(min).min(max);
            let request = cap(scale(
                cap(recommendation.target[resource]?),
                factor.numerator,
                factor.denominator,
            ));
            let lower = recommendation.lower_bound[resource].map_or(0, cap).min(request);
            let upper = recommendation.upper_bound[resource].map_or(AMOUNT_MAX, cap).max(request);
            let limit = scaled_limit.map(|limit| scale(request, limit, base).max(request));
            let has_bounds = recommendation.lower_bound[resource]
                .or(recommendation.upper_bound[resource])
                .is_some();
            (min <= max).then_some(Size {
                container_index: index,
                resource,
                current,
                request,
                limit,
                bounds: lower..=upper,
                has_bounds,
            })
        };
        let with_factor = |factor| {
            pod.containers
                .iter()
                .enumerate()
                .filter_map(|entry| size(entry, factor))
                .collect::<Vec<_>>()
        };
        let mut sizes = with_factor(Fraction { numerator: 1, denominator: 1 });
        let Totals { requests, limits } = totals(pod, resource, &sizes);
        if limits.max(requests) > pod_range.max {
            let scaled: i64 = sizes.iter().map(|size| size.limit.unwrap_or(size.request)).sum();
            let excess = limits.max(requests) - pod_range.max;
            sizes = with_factor(Fraction { numerator: scaled - excess, denominator: scaled });
        } else if requests < pod_range.min {
            let scaled: i64 = sizes.iter().map(|size| size.request).sum();
            // Each container can lose one unit to rounding.
            let rounding = i64::try_from(sizes.len()).unwrap_or(1) - 1;
            let numerator = scaled + pod_range.min - requests + rounding;
            sizes = with_factor(Fraction { numerator, denominator: scaled });
        }
        let Totals { requests, limits } = totals(pod, resource, &sizes);
        if pod_range.allows(requests, limits) {
            all_sizes.extend(sizes);
        }
    }
    all_sizes
}

/// Returns the sizes for which `predicate` is true. If applying only these sizes would violate the
/// pod-level LimitRange of a resource, returns the sizes of all containers for that resource.
pub fn select(
    pod: &PodSpec,
    sizes: &[Size],
    limit_ranges: &[Value],
    predicate: impl Fn(&Size) -> bool,
) -> Vec<Size> {
    let select_for_resource = |resource: Resource| {
        let candidates = sizes.iter().filter(|size| size.resource == resource);
        let selected: Vec<Size> =
            candidates.clone().filter(|size| predicate(size)).cloned().collect();
        let Totals { requests, limits } = totals(pod, resource, &selected);
        if LimitRangeBounds::new(limit_ranges, "Pod", resource).allows(requests, limits) {
            selected
        } else {
            candidates.cloned().collect()
        }
    };
    Resource::ALL.into_iter().flat_map(select_for_resource).collect()
}

/// The pod's total request and limit of a resource once `sizes` are applied.
fn totals(pod: &PodSpec, resource: Resource, sizes: &[Size]) -> Totals {
    let total = |current: fn(&Requirements) -> Amounts, new: fn(&Size) -> Option<i64>| {
        let amount = |container: &Container| current(&container.resources)[resource].unwrap_or(0);
        let mut sidecars = 0_i64;
        let mut peak = 0;
        for container in &pod.init_containers {
            peak = peak.max(sidecars.saturating_add(amount(container)));
            if container.restart_policy == ContainerRestartPolicy::Always {
                sidecars = sidecars.saturating_add(amount(container));
            }
        }
        let resized =
            |index: usize| sizes.iter().find(|size| size.container_index == index).and_then(new);
        let running = pod
            .containers
            .iter()
            .enumerate()
            .map(|(index, container)| resized(index).unwrap_or_else(|| amount(container)));
        running.fold(sidecars, i64::saturating_add).max(peak)
    };
    Totals {
        requests: total(|resources| resources.requests, |size| Some(size.request)),
        limits: total(|resources| resources.limits, |size| size.limit),
    }
}

/// Writes sizes into `spec.containers` of a pod, or of a patch that lists the pod's containers.
pub fn apply(pod: &mut Value, sizes: &[Size]) {
    for size in sizes {
        let resources = &mut pod["spec"]["containers"][size.container_index]["resources"];
        resources["requests"][size.resource.name()] = json!(size.resource.format(size.request));
        if let Some(limit) = size.limit {
            resources["limits"][size.resource.name()] = json!(size.resource.format(limit));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The CPU of containers `a` and `b` as `request/limit`, when 400m is recommended for `a` and
    /// 200m for `b`.
    fn sized(resources: &Value, mut policy: Value, limit_range: &Value) -> String {
        policy["containerName"] = json!("*");
        let recommend =
            |name: &str, cpu: &str| json!({"containerName": name, "target": {"cpu": cpu}});
        let status = json!({
            "recommendation": {
                "containerRecommendations": [recommend("a", "400m"), recommend("b", "200m")],
            },
        });
        let autoscaler =
            json!({"spec": {"resourcePolicy": {"containerPolicies": [policy]}}, "status": status});
        let autoscaler = Autoscaler::deserialize(&autoscaler).unwrap();
        let mut pod = json!({
            "spec": {
                "containers": [
                    {"name": "a", "resources": resources},
                    {"name": "b", "resources": resources},
                ],
            },
        });
        let ranges = [json!({"spec": {"limits": [limit_range]}})];
        let sizes_of =
            |pod: &Value| sizes(&autoscaler, &PodSpec::deserialize(&pod["spec"]).unwrap(), &ranges);
        let first = sizes_of(&pod);
        apply(&mut pod, &first);
        assert!(
            !sizes_of(&pod).iter().any(Size::is_change),
            "a scaled pod would be updated again: {pod}"
        );
        let cpu = |index: usize, field: &str| {
            pod["spec"]["containers"][index]["resources"][field]["cpu"].as_str().unwrap_or("-")
        };
        [0, 1].map(|index| format!("{}/{}", cpu(index, "requests"), cpu(index, "limits"))).join(" ")
    }

    #[test]
    fn policies_and_limit_ranges_bound_the_recommendation() {
        let resources = json!({"requests": {"cpu": "100m"}, "limits": {"cpu": "300m"}});
        let range = |kind: &str, field: &str, cpu: &str| json!({"type": kind, field: {"cpu": cpu}});
        let requests_only = json!({"controlledValues": "RequestsOnly"});
        for (policy, limit_range, expected) in [
            (json!({}), json!({}), "400m/1200m 200m/600m"),
            (
                json!({"minAllowed": {"cpu": "250m"}, "maxAllowed": {"cpu": "300m"}}),
                json!({}),
                "300m/900m 250m/750m",
            ),
            (json!({"mode": "Off"}), json!({}), "100m/300m 100m/300m"),
            (json!({"controlledResources": ["memory"]}), json!({}), "100m/300m 100m/300m"),
            (requests_only.clone(), json!({}), "300m/300m 200m/300m"),
            (
                requests_only,
                range("Container", "maxLimitRequestRatio", "1100m"),
                "300m/300m 273m/300m",
            ),
            (json!({}), range("Container", "max", "1"), "333m/999m 200m/600m"),
            (
                json!({"minAllowed": {"cpu": "2"}}),
                range("Container", "max", "600m"),
                "200m/600m 200m/600m",
            ),
            (json!({}), range("Container", "min", "300m"), "400m/1200m 300m/900m"),
            (json!({}), range("Pod", "max", "900m"), "200m/600m 100m/300m"),
            (json!({}), range("Pod", "min", "1"), "667m/2001m 333m/999m"),
            (
                json!({"minAllowed": {"cpu": "200m"}}),
                range("Pod", "max", "900m"),
                "100m/300m 100m/300m",
            ),
        ] {
            assert_eq!(
                sized(&resources, policy.clone(), &limit_range),
                expected,
                "{policy} {limit_range}"
            );
        }
        assert_eq!(sized(&json!({}), json!({}), &json!({})), "400m/- 200m/-");
    }
}
