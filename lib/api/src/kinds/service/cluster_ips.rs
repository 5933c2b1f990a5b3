//! Validation of a Service's cluster IP and IP family fields: their consistency, and what an update
//! may change.
//!
//! The primary IP and its family are immutable. A secondary one can be added and removed.
//!
//! <https://kubernetes.io/docs/concepts/services-networking/dual-stack/#services>

use serde_json::Value;

use crate::{
    check::{At, Errors},
    cidr::check_address,
    kinds::common::items,
    object::text,
};

const FAMILIES: &[&str] = &["IPv4", "IPv6"];
const POLICIES: &[&str] = &["PreferDualStack", "RequireDualStack", "SingleStack"];
const MAY_NOT_CHANGE: &str = "may not change once set";

/// `IPv4` or `IPv6`.
pub(super) fn family(address: &str) -> &'static str {
    if address.contains(':') { "IPv6" } else { "IPv4" }
}

/// Whether `clusterIPs` is exactly `["None"]`.
pub(super) fn is_headless(service: &Value) -> bool {
    let mut addresses = items(service, "/spec/clusterIPs");
    addresses.next().is_some_and(|first| first == "None") && addresses.next().is_none()
}

/// Checks that `clusterIP`, `clusterIPs`, `ipFamilies` and `ipFamilyPolicy` are consistent. The
/// format of IPs already in `old` is not revalidated.
pub(super) fn check(service: &Value, old: Option<&Value>, errors: &mut Errors) {
    if text(service, "/spec/type") == "ExternalName" {
        return;
    }
    let spec = At::root(service).get("spec");
    let cluster_ip = spec.get("clusterIP");
    let list = spec.get("clusterIPs");
    match (cluster_ip.text(), list.elements().next()) {
        ("", Some(_)) => list.invalid("must be empty when `clusterIP` is not specified", errors),
        ("", None) => {}
        (_, None) => list.required("", errors),
        (address, Some(first)) if first.text() != address => {
            list.invalid("first value must match `clusterIP`", errors);
        }
        _ => {}
    }
    let families: Vec<_> = spec.items("ipFamilies").collect();
    for (index, family) in families.iter().enumerate() {
        family.one_of(FAMILIES, errors);
        if families[..index].iter().any(|before| before.value == family.value) {
            family.duplicate(errors);
        }
    }
    spec.get("ipFamilyPolicy").one_of(POLICIES, errors);
    let errors_before = errors.len();
    for (index, address) in list.elements().enumerate() {
        if index == 0 && address.text() == "None" {
            if list.len() > 1 {
                list.invalid("'None' must be the first and only value", errors);
            }
        } else if !old
            .is_some_and(|old| items(old, "/spec/clusterIPs").any(|old_ip| old_ip == address.value))
        {
            check_address(&address, errors);
        }
    }
    let all_valid = errors.len() == errors_before;
    if list.len() > 2 {
        list.invalid("may only hold up to 2 values", errors);
    }
    // The remaining checks would only add redundant errors for invalid IPs.
    if !all_valid || is_headless(service) {
        return;
    }
    if list.len() > 1
        && !FAMILIES
            .iter()
            .all(|expected| list.elements().any(|address| family(address.text()) == *expected))
    {
        list.invalid("may specify no more than one IP for each IP family", errors);
    }
    for (index, (address, expected)) in list.elements().zip(&families).enumerate() {
        if FAMILIES.contains(&expected.text()) && family(address.text()) != expected.text() {
            let detail = format!(
                "expected an {} value as indicated by `ipFamilies[{index}]`",
                expected.text()
            );
            address.invalid(detail, errors);
        }
    }
}

/// Rejects forbidden changes to the cluster IPs and IP families.
pub(super) fn check_update(new: &Value, old: &Value, errors: &mut Errors) {
    if [new, old].iter().any(|service| text(service, "/spec/type") == "ExternalName") {
        return;
    }
    let headless = is_headless(new);
    let was_headless = is_headless(old);
    let new = At::root(new).get("spec");
    let old = At::root(old).get("spec");
    if !headless || !was_headless {
        check_addresses(&new, &old, errors);
    }
    if !headless && !was_headless {
        check_families(&new, &old, errors);
    }
}

fn check_addresses(new: &At<'_>, old: &At<'_>, errors: &mut Errors) {
    let list = new.get("clusterIPs");
    let old_list = old.get("clusterIPs");
    let at = |index: usize| At::new(list.value, format!("{}[{index}]", list.path));
    let differs = |index: &usize| list.value[*index] != old_list.value[*index];
    if list.len() == old_list.len() {
        (0..list.len()).filter(differs).for_each(|index| at(index).invalid(MAY_NOT_CHANGE, errors));
    } else if list.is_empty() {
        at(0).invalid("primary clusterIP can not be unset", errors);
    } else {
        if !old_list.is_empty() && differs(&0) {
            at(0).invalid(MAY_NOT_CHANGE, errors);
        }
        check_secondary_release("clusterIP", list.len() < old_list.len(), new, errors);
    }
}

fn check_families(new: &At<'_>, old: &At<'_>, errors: &mut Errors) {
    let list = new.get("ipFamilies");
    let old_list = old.get("ipFamilies");
    let first = format!("{}[0]", list.path);
    if list.len() == old_list.len() {
        if list.value != old_list.value {
            At::new(list.value, first).invalid(MAY_NOT_CHANGE, errors);
        }
        return;
    }
    if !list.is_empty() && !old_list.is_empty() && list.value[0] != old_list.value[0] {
        // Kubernetes quotes the cluster IPs here instead of the families.
        At::new(new.get("clusterIPs").value, first).invalid(MAY_NOT_CHANGE, errors);
    }
    check_secondary_release(
        "ipFamily",
        !list.is_empty() && list.len() < old_list.len(),
        new,
        errors,
    );
}

/// Requires the `SingleStack` policy when the secondary IP or family is released.
fn check_secondary_release(field_name: &str, is_released: bool, new: &At<'_>, errors: &mut Errors) {
    let policy = new.get("ipFamilyPolicy");
    if is_released && policy.text() != "SingleStack" {
        policy.invalid(
            format!("must be set to 'SingleStack' when releasing the secondary {field_name}"),
            errors,
        );
    }
}
