//! The strategy for Endpoints objects.

use std::net::IpAddr;

use serde_json::{Value, json};

use crate::{
    check::{At, Errors},
    cidr,
    kinds::{
        common::{AGE, NAME, age, column, default, items, items_mut, name},
        kind::Kind,
        warnings,
    },
    names,
    object::text,
};

/// Maximum number of endpoints listed in a table cell. The rest appear as a count.
const CELL_ITEMS_MAX: usize = 3;

pub static ENDPOINTS: Kind = Kind {
    defaults: |object| {
        for subset in items_mut(object, "/subsets") {
            for port in items_mut(subset, "/ports").filter_map(Value::as_object_mut) {
                default(port, "protocol", "TCP");
            }
        }
    },
    validate: check,
    columns: &[NAME, column("Endpoints", "string", 0, "Addresses and ports."), AGE],
    cells: |object, now| vec![name(object), json!(format_endpoints(object)), age(object, now)],
    warnings: warnings::for_endpoints,
    ..Kind::NEW
};

fn check(object: &Value, errors: &mut Errors) {
    for subset in At::root(object).items("subsets") {
        if subset.get("addresses").is_empty() && subset.get("notReadyAddresses").is_empty() {
            subset.required("must specify `addresses` or `notReadyAddresses`", errors);
        }
        for address in subset.items("addresses").chain(subset.items("notReadyAddresses")) {
            let ip = address.get("ip");
            let node = address.get("nodeName");
            cidr::check_address(&ip, errors);
            address.get("hostname").validate_if_non_empty(names::dns_label, errors);
            if node.is_set() {
                node.validate_with(names::dns_subdomain, errors);
            }
            check_address(&ip, errors);
        }
        let has_multiple_ports = subset.get("ports").len() > 1;
        for port in subset.items("ports") {
            match has_multiple_ports {
                true => port.get("name").require_valid_name(names::dns_label, errors),
                false => port.get("name").validate_if_non_empty(names::dns_label, errors),
            }
            port.get("port").port(errors);
            port.get("protocol").required_one_of(&["SCTP", "TCP", "UDP"], errors);
            if port.get("appProtocol").is_set() {
                port.get("appProtocol").validate_with(names::qualified_name, errors);
            }
        }
    }
}

/// Rejects malformed, unspecified, loopback and link-local endpoint IPs, including their
/// non-canonical forms.
pub fn check_address(at: &At<'_>, errors: &mut Errors) {
    let Some(address) = cidr::parse_decimal_ipv4(at.text()).or_else(|| at.text().parse().ok())
    else {
        return at.invalid_string("must be a valid IP address", errors);
    };
    // Treat an IPv4-mapped IPv6 address as the IPv4 address that it reaches.
    let address = address.to_canonical();
    let (link_local, multicast) = match address {
        IpAddr::V4(address) => (address.is_link_local(), address.octets()[..3] == [224, 0, 0]),
        IpAddr::V6(address) => (address.is_unicast_link_local(), address.segments()[0] == 0xff02),
    };
    if address.is_unspecified() {
        at.invalid(format!("may not be unspecified ({})", at.text()), errors);
    }
    if address.is_loopback() {
        at.invalid("may not be in the loopback range (127.0.0.0/8, ::1/128)", errors);
    }
    if link_local {
        at.invalid("may not be in the link-local range (169.254.0.0/16, fe80::/10)", errors);
    }
    if multicast {
        at.invalid(
            "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)",
            errors,
        );
    }
}

fn format_endpoints(object: &Value) -> String {
    let mut list = Vec::new();
    for subset in items(object, "/subsets") {
        let ports: Vec<_> = items(subset, "/ports").map(|port| port["port"].to_string()).collect();
        let addresses = || items(subset, "/addresses").map(|address| text(address, "/ip"));
        if ports.is_empty() {
            list.extend(addresses().map(str::to_owned));
        }
        for port in &ports {
            list.extend(addresses().map(|ip| {
                if ip.contains(':') { format!("[{ip}]:{port}") } else { format!("{ip}:{port}") }
            }));
        }
    }
    match list.len() {
        // If there are subsets but no ready addresses, the cell is empty instead of `<none>`.
        0 if items(object, "/subsets").next().is_none() => "<none>".to_owned(),
        count if count > CELL_ITEMS_MAX => {
            format!("{} + {} more...", list[..CELL_ITEMS_MAX].join(","), count - CELL_ITEMS_MAX)
        }
        _ => list.join(","),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;

    #[test]
    fn table_lists_three_endpoints_and_counts_the_rest() {
        let addresses: Vec<_> =
            (1..=4).map(|last| json!({"ip": format!("10.0.0.{last}")})).collect();
        let object = json!({"subsets": [{"addresses": addresses, "ports": [{"port": 80}]}]});
        assert_eq!(format_endpoints(&object), "10.0.0.1:80,10.0.0.2:80,10.0.0.3:80 + 1 more...");
        assert_eq!(format_endpoints(&json!({})), "<none>");
        assert_eq!(
            format_endpoints(&json!({
                "subsets": [{
                    "notReadyAddresses": [{"ip": "10.0.0.1"}],
                    "ports": [{"port": 80}],
                }],
            })),
            ""
        );
    }

    #[test]
    fn loopback_ipv4_mapped_and_malformed_addresses_are_rejected() {
        for (ip, good) in [
            ("10.0.0.1", true),
            ("fd00::1", true),
            ("127.0.0.1", false),
            ("::ffff:10.0.0.1", false),
            ("x", false),
        ] {
            let object = json!({"subsets": [{"addresses": [{"ip": ip}]}]});
            assert_eq!(ENDPOINTS.validate(&object).is_empty(), good, "{ip}");
        }
    }
}
