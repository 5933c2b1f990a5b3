//! The strategy for EndpointSlice objects.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    common::{AGE, NAME, age, column, items, name},
    core::check_endpoint_address,
    warnings,
};
use crate::{
    check::{At, Errors, validate},
    cidr,
    field::FieldError,
    names,
    object::text,
    strategy::{Column, Strategy},
};

const COLUMNS: &[Column] = &[
    NAME,
    column("AddressType", "string", 0, "Type of the addresses."),
    column("Ports", "string", 0, "Ports of the endpoints."),
    column("Endpoints", "string", 0, "Addresses of the endpoints."),
    AGE,
];
/// Valid values of `addressType`.
const ADDRESS_TYPES: [&str; 3] = ["FQDN", "IPv4", "IPv6"];
/// Maximum number of addresses or ports listed in a table cell.
const CELL_ITEMS_MAX: usize = 3;

/// Maximum number of endpoints per slice.
const ENDPOINTS_MAX: usize = 1000;
const ADDRESSES_MAX: usize = 100;
const PORTS_MAX: usize = 20_000;
const HINTS_MAX: usize = 8;

pub struct EndpointSliceStrategy;

fn check_ports(ports: &At<'_>, errors: &mut Errors) {
    ports.max_items(PORTS_MAX, errors);
    let mut seen = BTreeSet::new();
    for port in ports.elements().take(PORTS_MAX) {
        let name = port.get("name");
        let protocol = port.get("appProtocol");
        name.validate_if_non_empty(names::dns_label, errors);
        if !seen.insert(name.text()) {
            name.duplicate(errors);
        }
        port.get("protocol").required_one_of(&["SCTP", "TCP", "UDP"], errors);
        if protocol.is_set() {
            protocol.validate_with(names::qualified_name, errors);
        }
    }
}

fn check_endpoint(endpoint: &At<'_>, address_type: &str, errors: &mut Errors) {
    let addresses = endpoint.get("addresses");
    if addresses.is_empty() {
        addresses.required("must contain at least 1 address", errors);
    }
    addresses.max_items(ADDRESSES_MAX, errors);
    for address in addresses.elements() {
        // IPv4 addresses use the legacy IP validation. IPv6 addresses must be in canonical form.
        let error = match address_type {
            "IPv4" => cidr::address_error(address.text()).map(str::to_owned),
            "IPv6" => cidr::canonical_address_error(address.text()),
            "FQDN" => {
                check_domain(&address, errors);
                continue;
            }
            _ => continue,
        };
        if let Some(error) = error {
            address.invalid_string(error, errors);
            continue;
        }
        if address.text().contains(':') != (address_type == "IPv6") {
            address
                .with_path(&addresses.path)
                .invalid(format!("must be an {address_type} address"), errors);
        }
        check_endpoint_address(&address, errors);
    }
    if endpoint.get("nodeName").is_set() {
        endpoint.get("nodeName").validate_with(names::dns_subdomain, errors);
    }
    if endpoint.get("hostname").is_set() {
        endpoint.get("hostname").validate_with(names::dns_label, errors);
    }
    check_hints(&endpoint.get("hints.forZones"), names::label_value, errors);
    check_hints(&endpoint.get("hints.forNodes"), names::dns_subdomain, errors);
}

/// Requires an FQDN with at least two labels. A trailing dot is allowed and is omitted from errors.
fn check_domain(domain: &At<'_>, errors: &mut Errors) {
    if !domain.must_be_set(errors) {
        return;
    }
    let name = domain.text().strip_suffix('.').unwrap_or(domain.text());
    let subdomain_errors = names::dns_subdomain(name);
    let mut labels = name.split('.').map(|label| (label, names::dns_label(label)));
    if !subdomain_errors.is_empty() {
        domain.invalid_value(&json!(name), subdomain_errors.join(","), errors);
    } else if !name.contains('.') {
        domain.invalid_value(
            &json!(name),
            "should be a domain with at least two segments separated by dots",
            errors,
        );
    } else if let Some((label, reasons)) = labels.find(|(_, reasons)| !reasons.is_empty()) {
        domain.invalid_value(&json!(label), reasons.join(","), errors);
    }
}

/// Validates the `forZones` or `forNodes` topology hints.
fn check_hints(hints: &At<'_>, rule: fn(&str) -> Vec<String>, errors: &mut Errors) {
    hints.max_items(HINTS_MAX, errors);
    let mut seen = BTreeSet::new();
    for name in hints.elements().take(HINTS_MAX).map(|hint| hint.get("name")) {
        if !seen.insert(name.text()) {
            name.duplicate(errors);
        }
        name.validate_with(rule, errors);
    }
}

/// Joins the first `CELL_ITEMS_MAX` items and appends a count of the rest.
fn join_truncated(mut values: impl Iterator<Item = String>) -> String {
    let joined_values = values.by_ref().take(CELL_ITEMS_MAX).collect::<Vec<_>>().join(",");
    match values.count() {
        0 if joined_values.is_empty() => "<unset>".into(),
        0 => joined_values,
        more => format!("{joined_values} + {more} more..."),
    }
}

/// Drops `deprecatedTopology`, which cannot be written through the v1 API.
fn drop_topology(slice: &mut Value) {
    for endpoint in super::common::items_mut(slice, "/endpoints").filter_map(Value::as_object_mut) {
        endpoint.remove("deprecatedTopology");
    }
}

impl Strategy for EndpointSliceStrategy {
    fn set_defaults(&self, object: &mut Value) {
        for port in super::common::items_mut(object, "/ports") {
            if let Some(port) = port.as_object_mut() {
                super::common::default(port, "name", "");
                super::common::default(port, "protocol", "TCP");
            }
        }
    }

    fn prepare_for_create(&self, object: &mut Value, _now: Timestamp) {
        drop_topology(object);
    }

    fn prepare_for_update(&self, new: &mut Value, old: &Value) {
        if new["endpoints"] != old["endpoints"] {
            drop_topology(new);
        }
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let slice = At::root(object);
        let mut errors = Vec::new();
        slice.get("addressType").required_one_of(&ADDRESS_TYPES, &mut errors);
        check_ports(&slice.get("ports"), &mut errors);
        let endpoints = slice.get("endpoints");
        endpoints.max_items(ENDPOINTS_MAX, &mut errors);
        for endpoint in endpoints.elements().take(ENDPOINTS_MAX) {
            check_endpoint(&endpoint, slice.get("addressType").text(), &mut errors);
        }
        errors
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = self.validate(new);
        // Tolerate errors in unchanged endpoints, which may predate stricter validation.
        if !errors.is_empty() && new["endpoints"] == old["endpoints"] {
            errors.retain(|error| !error.field.starts_with("endpoints"));
        }
        validate::immutable(new, old, "/addressType", &mut errors);
        errors
    }

    fn has_generation(&self) -> bool {
        true
    }

    fn generation_metadata_field(&self) -> Option<&'static str> {
        Some("labels")
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        warnings::for_endpoint_slice(object, old)
    }

    fn columns(&self) -> &'static [Column] {
        COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let ports = items(object, "/ports").map(|port| match port["port"].as_i64() {
            Some(number) => number.to_string(),
            None => port["name"].as_str().unwrap_or("*").to_owned(),
        });
        let addresses = items(object, "/endpoints")
            .flat_map(|endpoint| items(endpoint, "/addresses"))
            .filter_map(Value::as_str);
        let addresses = join_truncated(addresses.map(str::to_owned));
        vec![
            name(object),
            json!(text(object, "/addressType")),
            json!(join_truncated(ports)),
            json!(addresses),
            age(object, now),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_must_match_address_type() {
        let slice = |address_type: &str, address: &str| {
            json!({
                "addressType": address_type,
                "endpoints": [{"addresses": [address]}],
            })
        };
        for (address_type, address, expected) in [
            ("IPv4", "10.0.0.1", None),
            (
                "IPv4",
                "10.0.0.01",
                Some("[0]: Invalid value: \"10.0.0.01\": must not have leading 0s"),
            ),
            (
                "IPv4",
                "::ffff:10.0.0.1",
                Some(
                    "[0]: Invalid value: \"::ffff:10.0.0.1\": must not be an IPv4-mapped IPv6 \
                     address",
                ),
            ),
            ("IPv4", "fd00::1", Some(": Invalid value: \"fd00::1\": must be an IPv4 address")),
            (
                "IPv6",
                "FD00::1",
                Some("[0]: Invalid value: \"FD00::1\": must be in canonical form (\"fd00::1\")"),
            ),
            ("FQDN", "example.com.", None),
            (
                "FQDN",
                "example",
                Some(
                    "[0]: Invalid value: \"example\": should be a domain with at least two \
                     segments separated by dots",
                ),
            ),
        ] {
            let slice = slice(address_type, address);
            let errors: Vec<_> =
                EndpointSliceStrategy.validate(&slice).iter().map(ToString::to_string).collect();
            let expected: Vec<_> = expected
                .map(|expected| format!("endpoints[0].addresses{expected}"))
                .into_iter()
                .collect();
            assert_eq!(errors, expected);
            assert_eq!(
                EndpointSliceStrategy.validate_update(&slice, &slice),
                vec![],
                "errors in unchanged endpoints are tolerated"
            );
        }
    }

    #[test]
    fn deprecated_topology_is_kept_only_while_endpoints_are_unchanged() {
        let endpoint =
            |address: &str| json!({"addresses": [address], "deprecatedTopology": {"zone": "a"}});
        let slice = |address: &str| json!({"endpoints": [endpoint(address)]});
        let has_topology =
            |slice: &Value| slice["endpoints"][0].get("deprecatedTopology").is_some();
        let mut new = slice("10.0.0.1");
        EndpointSliceStrategy.prepare_for_update(&mut new, &slice("10.0.0.1"));
        assert!(has_topology(&new));
        EndpointSliceStrategy.prepare_for_update(&mut new, &slice("10.0.0.2"));
        assert!(!has_topology(&new));
        new = slice("10.0.0.1");
        EndpointSliceStrategy.prepare_for_create(&mut new, Timestamp::UNIX_EPOCH);
        assert!(!has_topology(&new));
    }
}
