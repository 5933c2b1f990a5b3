//! Reads a pod's addresses from the result of ADD. Pure.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::network::pod::INTERFACE;

/// The entries of `ips` that belong to the pod's default interface or name no interface.
fn ips(result: &Value) -> impl Iterator<Item = &Value> {
    let interface =
        |ip: &Value| result["interfaces"].get(usize::try_from(ip["interface"].as_u64()?).ok()?);
    let entries = result["ips"].as_array().into_iter().flatten();
    entries.filter(move |ip| interface(ip).is_none_or(|interface| interface["name"] == INTERFACE))
}

/// The first address of each family, IPv4 first.
pub fn addresses(result: &Value) -> Result<Vec<IpAddr>> {
    let parse = |ip: &Value| {
        let address = ip["address"].as_str().and_then(|cidr| cidr.split('/').next()?.parse().ok());
        address.context("the plugins returned an invalid IP address")
    };
    let mut addresses = ips(result).map(parse).collect::<Result<Vec<IpAddr>>>()?;
    addresses.sort_by_key(IpAddr::is_ipv6);
    addresses.dedup_by_key(|address| address.is_ipv6());
    ensure!(!addresses.is_empty(), "the plugins assigned no IP address to {INTERFACE}");
    Ok(addresses)
}

/// The pod's IPv4 gateway, if the result has one.
pub fn gateway(result: &Value) -> Option<Ipv4Addr> {
    ips(result).find_map(|ip| ip["gateway"].as_str()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_has_the_first_address_of_each_family_on_its_default_interface() {
        let result = json!({
            "interfaces": [{"name": "net1"}, {"name": "eth0"}],
            "ips": [
                {"address": "10.9.0.2/24", "interface": 0, "gateway": "10.9.0.1"},
                {"address": "fd00::2/64", "interface": 1},
                {"address": "10.1.0.2/24", "gateway": "10.1.0.1"},
                {"address": "10.1.0.3/24", "interface": 1},
            ],
        });
        assert_eq!(
            addresses(&result).unwrap().iter().map(IpAddr::to_string).collect::<Vec<_>>(),
            ["10.1.0.2", "fd00::2"]
        );
        assert_eq!(gateway(&result), Some(Ipv4Addr::new(10, 1, 0, 1)));
        assert!(
            addresses(&json!({})).is_err()
                && addresses(&json!({"ips": [{"address": "x"}]})).is_err()
        );
    }
}
