//! Decides which EndpointSlices to create, update and delete so that they hold the desired
//! endpoints. No I/O.
//!
//! Invariant: an existing endpoint never moves to another slice, so a change to one pod writes one
//! slice.

use std::{collections::BTreeMap, sync::Arc};

use serde_json::{Value, json};

use super::EndpointSlice;

/// Maximum number of endpoints per slice.
pub const ENDPOINTS_MAX: usize = 100;

/// Endpoints of one address type that have the same ports.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EndpointGroup {
    /// `IPv4` or `IPv6`.
    pub address_type: String,
    pub ports: Value,
    pub endpoints: Vec<Value>,
}

/// The planned EndpointSlice changes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// Slices to create.
    pub create: Vec<EndpointGroup>,
    /// Existing slices to keep, each with its desired endpoints.
    pub keep: Vec<(Arc<EndpointSlice>, Vec<Value>)>,
    /// Slices to delete.
    pub delete: Vec<Arc<EndpointSlice>>,
    /// Number of endpoints added.
    pub added: usize,
    /// Number of endpoints removed.
    pub removed: usize,
}

/// An endpoint's deduplication key. One address can have several hostnames, and one target several
/// addresses.
pub(super) fn endpoint_key(endpoint: &Value) -> String {
    json!([endpoint["addresses"], endpoint["hostname"], endpoint["targetRef"]["uid"]]).to_string()
}

pub(super) fn as_list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Distributes the endpoints over existing and new slices. Each group must have a distinct address
/// type and port list.
pub fn plan(existing: &[Arc<EndpointSlice>], groups: Vec<EndpointGroup>) -> Plan {
    let mut plan = Plan::default();
    let mut unmatched: Vec<_> =
        existing.iter().filter(|slice| !slice.metadata.is_terminating()).cloned().collect();
    for group in groups {
        let fits = |slice: &Arc<EndpointSlice>| {
            slice.address_type == group.address_type
                && as_list(&slice.ports) == as_list(&group.ports)
        };
        let (matching, others): (Vec<_>, Vec<_>) = unmatched.into_iter().partition(fits);
        unmatched = others;
        let mut desired: BTreeMap<String, Value> = group
            .endpoints
            .into_iter()
            .map(|endpoint| (endpoint_key(&endpoint), endpoint))
            .collect();
        let mut filled: Vec<_> = matching
            .into_iter()
            .map(|slice| {
                let kept: Vec<_> = as_list(&slice.endpoints)
                    .iter()
                    .filter_map(|old| desired.remove(&endpoint_key(old)))
                    .collect();
                (slice, kept)
            })
            .collect();
        plan.removed += filled
            .iter()
            .map(|(slice, kept)| as_list(&slice.endpoints).len() - kept.len())
            .sum::<usize>();
        plan.added += desired.len();
        // Add new endpoints first to slices that already need an update.
        filled.sort_by_key(|(slice, kept)| {
            (as_list(&slice.endpoints) == kept, std::cmp::Reverse(kept.len()))
        });
        let mut unplaced: Vec<Value> = desired.into_values().collect();
        for (_, kept) in &mut filled {
            let capacity = ENDPOINTS_MAX.saturating_sub(kept.len()).min(unplaced.len());
            kept.extend(unplaced.drain(..capacity));
        }
        let has_endpoints = filled.iter().any(|(_, kept)| !kept.is_empty()) || !unplaced.is_empty();
        for (slice, kept) in filled {
            // If there are no endpoints, keep exactly one empty placeholder slice.
            let is_placeholder = !has_endpoints
                && !plan
                    .keep
                    .iter()
                    .any(|(kept_slice, _)| kept_slice.address_type == slice.address_type);
            if kept.is_empty() && !is_placeholder {
                plan.delete.push(slice);
            } else {
                plan.keep.push((slice, kept));
            }
        }
        if unplaced.is_empty()
            && !has_endpoints
            && !plan.keep.iter().any(|(slice, _)| slice.address_type == group.address_type)
        {
            plan.create.push(EndpointGroup {
                endpoints: Vec::new(),
                ports: group.ports.clone(),
                address_type: group.address_type.clone(),
            });
        }
        for chunk in unplaced.chunks(ENDPOINTS_MAX) {
            plan.create.push(EndpointGroup {
                endpoints: chunk.to_vec(),
                ports: group.ports.clone(),
                address_type: group.address_type.clone(),
            });
        }
    }
    plan.removed += unmatched.iter().map(|slice| as_list(&slice.endpoints).len()).sum::<usize>();
    plan.delete.extend(unmatched);
    plan
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn endpoint(index: usize) -> Value {
        json!({"addresses": [format!("10.0.0.{index}")]})
    }

    fn group(indexes: impl Iterator<Item = usize>) -> EndpointGroup {
        EndpointGroup {
            address_type: "IPv4".into(),
            ports: json!([{"port": 80}]),
            endpoints: indexes.map(endpoint).collect(),
        }
    }

    fn slice(name: &str, indexes: impl Iterator<Item = usize>) -> Arc<EndpointSlice> {
        let group = group(indexes);
        let slice = json!({
            "metadata": {"name": name},
            "addressType": "IPv4",
            "ports": group.ports,
            "endpoints": group.endpoints,
        });
        Arc::new(serde_json::from_value(slice).unwrap())
    }

    fn show(plan: &Plan) -> String {
        let keep: Vec<_> = plan
            .keep
            .iter()
            .map(|(slice, kept)| format!("{}:{}", slice.metadata.name, kept.len()))
            .collect();
        let create: Vec<_> =
            plan.create.iter().map(|group| group.endpoints.len().to_string()).collect();
        let delete: Vec<_> = plan.delete.iter().map(|slice| slice.metadata.name.clone()).collect();
        format!("{} +{} -{}", keep.join(","), create.join(","), delete.join(","))
    }

    #[test]
    fn existing_endpoints_stay_in_their_slices() {
        let cases = [
            (vec![], group(0..0), " +0 -"),
            (vec![], group(0..150), " +100,50 -"),
            (vec![slice("a", 0..0)], group(0..0), "a:0 + -"),
            (vec![slice("a", 0..0)], group(0..3), "a:3 + -"),
            (vec![slice("a", 0..100), slice("b", 100..150)], group(1..150), "a:99,b:50 + -"),
            (vec![slice("a", 0..100), slice("b", 100..150)], group(0..151), "b:51,a:100 + -"),
            (vec![slice("a", 0..100), slice("b", 100..150)], group(0..100), "a:100 + -b"),
            (vec![slice("a", 0..2), slice("b", 2..4)], group(0..0), "a:0 + -b"),
        ];
        for (existing, group, expected) in cases {
            let mut actual = plan(&existing, vec![group.clone()]);
            actual.keep.sort_by_key(|(_, kept)| kept.len() == ENDPOINTS_MAX);
            assert_eq!(show(&actual), expected);
        }
    }

    #[test]
    fn slice_with_different_ports_is_replaced() {
        let mut other = group(0..1);
        other.ports = json!([{"port": 81}]);
        let actual = plan(&[slice("a", 0..1)], vec![other]);
        assert_eq!(show(&actual), " +1 -a");
    }
    #[test]
    fn endpoints_sharing_a_target_ref_or_address_are_not_deduplicated() {
        let endpoint = |address: &str, name: &str| {
            json!({
                "addresses": [address],
                "hostname": name,
                "targetRef": {"uid": "u"},
            })
        };
        let endpoints =
            vec![endpoint("10.0.0.1", "a"), endpoint("10.0.0.1", "b"), endpoint("10.0.0.2", "a")];
        let actual = plan(&[], vec![EndpointGroup { endpoints: endpoints.clone(), ..group(0..0) }]);
        assert_eq!(actual.create[0].endpoints, endpoints);
    }
}
