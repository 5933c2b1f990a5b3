//! Computes `runtimeConfig`, the per-pod values of the capabilities that a network declares. Pure.
//!
//! <https://www.cni.dev/docs/conventions/>

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use kontiki_api::quantity::Quantity;
use serde_json::{Map, Value, json};

use super::config::Network;
use crate::{
    network::{addresses::PodCidr, host_ports::HostPort},
    runtime::SandboxConfig,
};

pub const PORT_MAPPINGS: &str = "portMappings";
pub const IP_RANGES: &str = "ipRanges";
const BANDWIDTH: &str = "bandwidth";
/// The capability that passes pod annotations to a plugin; a containerd extension.
const ANNOTATIONS: &str = "io.kubernetes.cri.pod-annotations";

/// The valid range of a bandwidth annotation, in bits per second, as in Kubernetes.
const BANDWIDTH_RANGE: std::ops::RangeInclusive<i64> = 1000..=1_000_000_000_000_000;
/// The burst is one second of traffic, but at least the largest IP packet.
const BURST_BITS_MIN: i64 = 8 << 16;
const BURST_BITS_MAX: i64 = i32::MAX as i64;

/// Builds a pod's `runtimeConfig`. Fails if the network supports `bandwidth` and a bandwidth
/// annotation is invalid.
pub fn build(
    network: &Network,
    pod: &SandboxConfig,
    ranges: &[PodCidr],
) -> Result<Map<String, Value>> {
    let subnets = ranges
        .iter()
        .map(PodCidr::network)
        .map(|(address, prefix)| json!([{ "subnet": format!("{address}/{prefix}") }]));
    let mut values = Map::new();
    values.insert(IP_RANGES.to_owned(), subnets.collect());
    values.insert(ANNOTATIONS.to_owned(), json!(pod.annotations));
    if !pod.host_ports.is_empty() {
        values.insert(PORT_MAPPINGS.to_owned(), pod.host_ports.iter().map(port_mapping).collect());
    }
    if network.has_capability(BANDWIDTH) {
        values.extend(bandwidth(&pod.annotations)?.map(|limits| (BANDWIDTH.to_owned(), limits)));
    }
    values.retain(|name, _| network.has_capability(name));
    Ok(values)
}

fn port_mapping(port: &HostPort) -> Value {
    let host_ip = port.address.map(|address| address.to_string()).unwrap_or_default();
    json!({
        "hostPort": port.host_port,
        "containerPort": port.pod_port,
        "protocol": port.protocol,
        "hostIP": host_ip,
    })
}

fn bandwidth(annotations: &BTreeMap<String, String>) -> Result<Option<Value>> {
    let mut limits = Map::new();
    for direction in ["ingress", "egress"] {
        let name = format!("kubernetes.io/{direction}-bandwidth");
        let Some(text) = annotations.get(&name) else { continue };
        let rate =
            text.parse().ok().map(Quantity::value).filter(|rate| BANDWIDTH_RANGE.contains(rate));
        let rate = rate.with_context(|| {
            format!("the annotation {name} must be a quantity from 1k to 1P; it is {text:?}")
        })?;
        limits.insert(format!("{direction}Rate"), json!(rate));
        limits
            .insert(format!("{direction}Burst"), json!(rate.clamp(BURST_BITS_MIN, BURST_BITS_MAX)));
    }
    Ok((!limits.is_empty()).then_some(Value::Object(limits)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bandwidth_annotations_are_bits_per_second() {
        let egress = |text: &str| {
            bandwidth(&BTreeMap::from([(
                "kubernetes.io/egress-bandwidth".to_owned(),
                text.to_owned(),
            )]))
        };
        assert_eq!(
            egress("10M").unwrap(),
            Some(json!({"egressRate": 10_000_000, "egressBurst": 10_000_000}))
        );
        assert_eq!(
            egress("1k").unwrap(),
            Some(json!({"egressRate": 1000, "egressBurst": 524_288}))
        );
        assert!(["fast", "999", "-1M", "2P"].into_iter().all(|text| egress(text).is_err()));
        assert_eq!(bandwidth(&BTreeMap::new()).unwrap(), None);
    }
}
