//! Decides which EndpointSlices to create, update and delete so that they hold the desired
//! endpoints. No I/O.
//!
//! Invariant: an existing endpoint never moves to another slice, so a change to one pod writes one
//! slice.

use std::{collections::BTreeMap, sync::Arc};

use serde_json::{Value, json};

use super::Slice;

/// Maximum number of endpoints per slice.
pub const ENDPOINTS_MAX: usize = 100;

/// Endpoints of one address type that have the same ports.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Group {
    /// `IPv4` or `IPv6`.
    pub address_type: String,
    pub ports: Value,
    pub endpoints: Vec<Value>,
}

/// The planned EndpointSlice changes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Arrangement {
    /// Slices to create.
    pub create: Vec<Group>,
    /// Existing slices to keep, each with its desired endpoints.
    pub keep: Vec<(Arc<Slice>, Vec<Value>)>,
    /// Slices to delete.
    pub delete: Vec<Arc<Slice>>,
    /// Number of endpoints added.
    pub added: usize,
    /// Number of endpoints removed.
    pub removed: usize,
}

/// An endpoint's deduplication key. One address can have several hostnames, and one target several
/// addresses.
pub(super) fn identity(endpoint: &Value) -> String {
    json!([endpoint["addresses"], endpoint["hostname"], endpoint["targetRef"]["uid"]]).to_string()
}

pub(super) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Distributes the endpoints over existing and new slices. Each group must have a distinct address
/// type and port list.
pub fn arrange(existing: &[Arc<Slice>], groups: Vec<Group>) -> Arrangement {
    let mut arrangement = Arrangement::default();
    let mut left: Vec<_> =
        existing.iter().filter(|slice| !slice.metadata.is_deleted()).cloned().collect();
    for group in groups {
        let fits = |slice: &Arc<Slice>| {
            slice.address_type == group.address_type && list(&slice.ports) == list(&group.ports)
        };
        let (own, others): (Vec<_>, Vec<_>) = left.into_iter().partition(fits);
        left = others;
        let mut wanted: BTreeMap<String, Value> =
            group.endpoints.into_iter().map(|endpoint| (identity(&endpoint), endpoint)).collect();
        let mut filled: Vec<_> = own
            .into_iter()
            .map(|slice| {
                let kept: Vec<_> = list(&slice.endpoints)
                    .iter()
                    .filter_map(|old| wanted.remove(&identity(old)))
                    .collect();
                (slice, kept)
            })
            .collect();
        arrangement.removed += filled
            .iter()
            .map(|(slice, kept)| list(&slice.endpoints).len() - kept.len())
            .sum::<usize>();
        arrangement.added += wanted.len();
        // Add new endpoints first to slices that already need an update.
        filled.sort_by_key(|(slice, kept)| {
            (list(&slice.endpoints) == kept, std::cmp::Reverse(kept.len()))
        });
        let mut rest: Vec<Value> = wanted.into_values().collect();
        for (_, kept) in &mut filled {
            let room = ENDPOINTS_MAX.saturating_sub(kept.len()).min(rest.len());
            kept.extend(rest.drain(..room));
        }
        let some = filled.iter().any(|(_, kept)| !kept.is_empty()) || !rest.is_empty();
        for (slice, kept) in filled {
            // If there are no endpoints, keep exactly one empty placeholder slice.
            let first = !some
                && !arrangement
                    .keep
                    .iter()
                    .any(|(known, _)| known.address_type == slice.address_type);
            if kept.is_empty() && !first {
                arrangement.delete.push(slice)
            } else {
                arrangement.keep.push((slice, kept))
            }
        }
        if rest.is_empty()
            && !some
            && !arrangement.keep.iter().any(|(slice, _)| slice.address_type == group.address_type)
        {
            arrangement.create.push(Group {
                endpoints: Vec::new(),
                ports: group.ports.clone(),
                address_type: group.address_type.clone(),
            });
        }
        for chunk in rest.chunks(ENDPOINTS_MAX) {
            arrangement.create.push(Group {
                endpoints: chunk.to_vec(),
                ports: group.ports.clone(),
                address_type: group.address_type.clone(),
            });
        }
    }
    arrangement.removed += left.iter().map(|slice| list(&slice.endpoints).len()).sum::<usize>();
    arrangement.delete.extend(left);
    arrangement
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn endpoint(number: usize) -> Value {
        json!({"addresses": [format!("10.0.0.{number}")]})
    }

    fn group(numbers: impl Iterator<Item = usize>) -> Group {
        Group {
            address_type: "IPv4".into(),
            ports: json!([{"port": 80}]),
            endpoints: numbers.map(endpoint).collect(),
        }
    }

    fn slice(name: &str, numbers: impl Iterator<Item = usize>) -> Arc<Slice> {
        let group = group(numbers);
        let slice = json!({
            "metadata": {"name": name},
            "addressType": "IPv4",
            "ports": group.ports,
            "endpoints": group.endpoints,
        });
        Arc::new(serde_json::from_value(slice).unwrap())
    }

    fn show(arrangement: &Arrangement) -> String {
        let keep: Vec<_> = arrangement
            .keep
            .iter()
            .map(|(slice, kept)| format!("{}:{}", slice.metadata.name, kept.len()))
            .collect();
        let create: Vec<_> =
            arrangement.create.iter().map(|group| group.endpoints.len().to_string()).collect();
        let delete: Vec<_> =
            arrangement.delete.iter().map(|slice| slice.metadata.name.clone()).collect();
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
        for (existing, group, wanted) in cases {
            let mut found = arrange(&existing, vec![group.clone()]);
            found.keep.sort_by_key(|(_, kept)| kept.len() == ENDPOINTS_MAX);
            assert_eq!(show(&found), wanted);
        }
    }

    #[test]
    fn slice_with_different_ports_is_replaced() {
        let mut other = group(0..1);
        other.ports = json!([{"port": 81}]);
        let found = arrange(&[slice("a", 0..1)], vec![other]);
        assert_eq!(show(&found), " +1 -a");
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
        let found = arrange(&[], vec![Group { endpoints: endpoints.clone(), ..group(0..0) }]);
        assert_eq!(found.create[0].endpoints, endpoints);
    }
}
