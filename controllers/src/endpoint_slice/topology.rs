//! Topology aware routing: assigns zone hints that keep traffic in its zone unless that would
//! overload an endpoint. No I/O.
//!
//! Each zone gets endpoints in proportion to its CPUs. Existing hints stay while they are
//! acceptable, so adding a pod writes one slice.
//! <https://kubernetes.io/docs/concepts/services-networking/topology-aware-routing/>

use std::{collections::BTreeMap, sync::Arc};

use kontiki_api::quantity::Quantity;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    EndpointSlice,
    endpoint::ZONE,
    plan::{EndpointGroup, as_list, endpoint_key},
};
use crate::{
    model::{ConditionStatus, Meta, condition_type},
    node_lifecycle::Node,
};

/// Annotations that enable topology aware routing. The legacy (pre-1.27) annotation is first
/// because it takes precedence.
const MODE_ANNOTATIONS: [&str; 2] =
    ["service.kubernetes.io/topology-aware-hints", "service.kubernetes.io/topology-mode"];
/// Nodes with any of these labels do not count towards their zone's CPU.
const EXCLUDED_NODE_LABELS: [&str; 2] =
    ["node-role.kubernetes.io/control-plane", "node-role.kubernetes.io/master"];
/// The fraction by which an endpoint's load may exceed its even share.
const OVERLOAD_MAX: f64 = 0.2;

/// Each zone's fraction of the cluster's allocatable CPU.
pub type CpuShares = BTreeMap<String, f64>;
/// How many endpoints serve each zone.
type ZoneCounts<'a> = BTreeMap<&'a str, f64>;

/// Why no hints were set. The messages are upstream's.
#[derive(Debug, thiserror::Error)]
pub enum HintError {
    #[error(
        "Insufficient Node information: allocatable CPU or zone not specified on one or more nodes"
    )]
    InsufficientNodeInformation,
    #[error("Insufficient number of endpoints ({endpoints} endpoints, {zones} zones)")]
    InsufficientEndpoints { endpoints: usize, zones: usize },
    #[error(
        "Unable to allocate minimum required endpoints to each zone without exceeding overload \
         threshold ({endpoints} endpoints, {zones} zones)"
    )]
    OverloadThresholdExceeded { endpoints: usize, zones: usize },
    #[error("One or more endpoints do not have a zone specified")]
    EndpointWithoutZone,
}

/// The fields of an endpoint that determine its hint.
#[derive(Default, Deserialize)]
#[serde(default)]
struct EndpointTopology<'a> {
    conditions: EndpointConditions,
    zone: Option<&'a str>,
    #[serde(borrow)]
    hints: EndpointHints<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct EndpointConditions {
    ready: Option<bool>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct EndpointHints<'a> {
    #[serde(borrow)]
    for_zones: Vec<ForZone<'a>>,
}

#[derive(Deserialize)]
struct ForZone<'a> {
    name: Option<&'a str>,
}

impl<'a> EndpointTopology<'a> {
    fn decode(endpoint: &'a Value) -> Self {
        Self::deserialize(endpoint).unwrap_or_default()
    }
}

/// Whether the Service enables topology aware routing.
pub fn is_enabled(service: &Meta) -> bool {
    let mode = MODE_ANNOTATIONS.iter().find_map(|name| service.annotations.get(*name));
    mode.is_some_and(|mode| ["Auto", "auto"].contains(&mode.as_str()))
}

/// A node's zone and allocatable CPU in millicores. `None` if the node is excluded or not ready.
pub fn zone_and_cpu(node: &Node) -> Option<(&str, i64)> {
    let is_excluded =
        EXCLUDED_NODE_LABELS.iter().any(|label| node.metadata.labels.contains_key(*label));
    let is_ready = node
        .condition(condition_type::READY)
        .is_some_and(|ready| ready.status == ConditionStatus::True);
    let millicores = || node.status.allocatable.cpu.parse::<Quantity>().map_or(0, Quantity::milli);
    (is_ready && !is_excluded).then(|| (node.metadata.label(ZONE), millicores()))
}

/// Each zone's CPU share. `None` if a node lacks a zone or allocatable CPU, or if there are fewer
/// than two zones.
pub fn shares(nodes: &[Arc<Node>]) -> Option<CpuShares> {
    let mut zones = BTreeMap::<String, i64>::new();
    for (zone, millicores) in nodes.iter().filter_map(|node| zone_and_cpu(node)) {
        if zone.is_empty() || millicores == 0 {
            return None;
        }
        *zones.entry(zone.to_owned()).or_default() += millicores;
    }
    let total: i64 = zones.values().sum();
    (zones.len() > 1)
        .then(|| zones.into_iter().map(|(zone, cpu)| (zone, cpu as f64 / total as f64)).collect())
}

/// Sets hints on the ready endpoints of one address type.
pub fn set_hints(
    groups: &mut [EndpointGroup],
    address_type: &str,
    shares: Option<&CpuShares>,
    existing: &[Arc<EndpointSlice>],
) -> Result<(), HintError> {
    let matching_groups = groups.iter_mut().filter(|group| group.address_type == address_type);
    let ready = matching_groups
        .flat_map(|group| &mut group.endpoints)
        .filter(|endpoint| EndpointTopology::decode(endpoint).conditions.ready == Some(true));
    let mut ready: Vec<&mut Value> = ready.collect();
    let zones: Vec<String> = ready
        .iter()
        .map(|endpoint| EndpointTopology::decode(endpoint).zone.unwrap_or_default().to_owned())
        .collect();
    let previous = existing_hints(existing);
    let previous: Vec<Option<&str>> =
        ready.iter().map(|endpoint| previous.get(&endpoint_key(endpoint)).copied()).collect();
    let assigned = allocate_zones(shares, &zones, &previous)?;
    for (endpoint, zone) in ready.iter_mut().zip(assigned) {
        endpoint["hints"] = json!({ "forZones": [{ "name": zone }] });
    }
    Ok(())
}

/// The zone that each endpoint is hinted to serve.
pub fn existing_hints(slices: &[Arc<EndpointSlice>]) -> BTreeMap<String, &str> {
    let endpoints = slices.iter().flat_map(|slice| as_list(&slice.endpoints));
    endpoints
        .filter_map(|endpoint| {
            Some((
                endpoint_key(endpoint),
                EndpointTopology::decode(endpoint).hints.for_zones.first()?.name?,
            ))
        })
        .collect()
}

/// Assigns each endpoint a zone to serve, given its own zone and its previous hint.
fn allocate_zones<'a>(
    shares: Option<&'a CpuShares>,
    zones: &'a [String],
    previous: &[Option<&'a str>],
) -> Result<Vec<&'a str>, HintError> {
    let shares = shares.ok_or(HintError::InsufficientNodeInformation)?;
    let endpoints = zones.len();
    if shares.len() > zones.len() {
        return Err(HintError::InsufficientEndpoints { endpoints, zones: shares.len() });
    }
    let total = zones.len() as f64;
    let minimum: ZoneCounts<'_> = shares
        .iter()
        .map(|(zone, share)| (zone.as_str(), (share * total / (1.0 + OVERLOAD_MAX)).ceil()))
        .collect();
    if minimum.values().sum::<f64>() > total {
        return Err(HintError::OverloadThresholdExceeded { endpoints, zones: shares.len() });
    }
    if zones.iter().any(String::is_empty) {
        return Err(HintError::EndpointWithoutZone);
    }
    let local = zones.iter().map(String::as_str);
    let has_nodes = |zone: &&str| shares.contains_key(*zone);
    let kept: Vec<&str> = local
        .clone()
        .zip(previous)
        .map(|(local, previous)| previous.filter(has_nodes).unwrap_or(local))
        .collect();
    let counts = count(&kept);
    if minimum.iter().all(|(zone, minimum)| counts.get(zone).is_some_and(|count| count >= minimum))
    {
        return Ok(kept);
    }
    let desired = shares
        .iter()
        .map(|(zone, share)| (zone.as_str(), (share * total).max(minimum[zone.as_str()])))
        .collect();
    Ok(rebalance(local.collect(), &desired))
}

fn count<'a>(assigned: &[&'a str]) -> ZoneCounts<'a> {
    let mut counts = ZoneCounts::new();
    assigned.iter().for_each(|zone| *counts.entry(zone).or_default() += 1.0);
    counts
}

/// Reassigns endpoints from zones with a surplus to zones with a deficit while that improves the
/// balance.
fn rebalance<'a>(mut assigned: Vec<&'a str>, desired: &ZoneCounts<'a>) -> Vec<&'a str> {
    let mut counts = count(&assigned);
    loop {
        let deficit = |zone: &str| desired[zone] - counts.get(zone).copied().unwrap_or_default();
        let by_need = |left: &&&str, right: &&&str| deficit(left).total_cmp(&deficit(right));
        let Some(donor) = desired.keys().min_by(by_need) else { return assigned };
        let Some(recipient) = desired.keys().max_by(by_need) else { return assigned };
        let surplus = -deficit(donor);
        let shortfall = deficit(recipient);
        if surplus < 0.5 || shortfall < 0.5 || (surplus < 1.0 && shortfall < 1.0) {
            return assigned;
        }
        let donor = *donor;
        let recipient = *recipient;
        let Some(moved) = assigned.iter_mut().find(|zone| **zone == donor) else { return assigned };
        *moved = recipient;
        *counts.entry(donor).or_default() -= 1.0;
        *counts.entry(recipient).or_default() += 1.0;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Runs `allocate_zones` with one character per endpoint, naming its zone. Zones `a` and `b`
    /// have equal CPU, and `c` twice as much.
    fn hinted_zones(zones: &str, previous: &str) -> Result<String, HintError> {
        let shares = CpuShares::from([
            ("a".to_owned(), 0.25),
            ("b".to_owned(), 0.25),
            ("c".to_owned(), 0.5),
        ]);
        let zone_name =
            |character: char| if character == '-' { String::new() } else { character.to_string() };
        let zones: Vec<String> = zones.chars().map(zone_name).collect();
        let previous: Vec<String> = previous.chars().map(zone_name).collect();
        let previous: Vec<Option<&str>> =
            (0..zones.len()).map(|index| previous.get(index).map(String::as_str)).collect();
        allocate_zones(
            Some(&shares),
            &zones,
            &previous.iter().map(|zone| zone.filter(|zone| !zone.is_empty())).collect::<Vec<_>>(),
        )
        .map(|assigned| assigned.concat())
    }

    #[test]
    fn zones_get_endpoints_in_proportion_to_cpu() {
        assert_eq!(hinted_zones("abcc", "").unwrap(), "abcc");
        assert_eq!(
            hinted_zones("aabbbbcc", "").unwrap(),
            "aaccbbcc",
            "two endpoints of zone b are reassigned to zone c"
        );
        let mut spread: Vec<char> = hinted_zones("aaaaaaaa", "").unwrap().chars().collect();
        spread.sort_unstable();
        assert_eq!(
            spread.into_iter().collect::<String>(),
            "aabbcccc",
            "endpoints in a single zone are spread over all zones"
        );
    }

    #[test]
    fn existing_hints_are_kept_unless_a_zone_is_overloaded() {
        assert_eq!(hinted_zones("aabbbbccc", "aaccbbccc").unwrap(), "aaccbbccc");
        assert_eq!(hinted_zones("aabbcccc", "aabbbbbb").unwrap(), "aabbcccc");
        assert_eq!(
            hinted_zones("aaabbbcccccc", "aaabbbcccccd").unwrap(),
            "aaabbbcccccc",
            "no node is left in zone d"
        );
    }

    #[test]
    fn hints_are_disabled_on_overload_or_missing_zone_data() {
        assert!(
            hinted_zones("ac", "")
                .unwrap_err()
                .to_string()
                .starts_with("Insufficient number of endpoints (2 endpoints, 3 zones)")
        );
        assert!(
            hinted_zones("abc", "")
                .unwrap_err()
                .to_string()
                .starts_with("Unable to allocate minimum")
        );
        assert!(
            hinted_zones("abc-", "")
                .unwrap_err()
                .to_string()
                .starts_with("One or more endpoints do not have a zone")
        );
        assert!(
            allocate_zones(None, &["a".to_owned()], &[None])
                .unwrap_err()
                .to_string()
                .starts_with("Insufficient Node information")
        );
    }

    #[test]
    fn shares_count_only_ready_worker_nodes() {
        let node = |zone: &str, cpu: &str, ready: &str, label: &str| -> Arc<Node> {
            let labels = json!({ ZONE: zone, label: "" });
            let status = json!({
                "allocatable": {"cpu": cpu},
                "conditions": [{"type": "Ready", "status": ready}],
            });
            Arc::new(
                serde_json::from_value(json!({"metadata": {"labels": labels}, "status": status}))
                    .unwrap(),
            )
        };
        let two = vec![node("a", "1", "True", "x"), node("b", "3", "True", "x")];
        assert_eq!(
            shares(&two).unwrap(),
            CpuShares::from([("a".to_owned(), 0.25), ("b".to_owned(), 0.75)])
        );
        let with = |right| shares(&[two.clone(), vec![right]].concat());
        assert_eq!(with(node("", "1", "False", "x")), shares(&two), "not ready");
        assert_eq!(
            with(node("", "1", "True", EXCLUDED_NODE_LABELS[0])),
            shares(&two),
            "control-plane nodes are excluded"
        );
        assert_eq!(with(node("", "1", "True", "x")), None, "no zone");
        assert_eq!(with(node("c", "0", "True", "x")), None, "a node has no allocatable CPU");
        assert_eq!(shares(&two[..1]), None, "one zone");
    }
}
