//! Infers the IP family fields that a client omitted from a Service. Performs no I/O.
//!
//! Given a Service, its previous state and the cluster's configured IP families, sets the families,
//! the family policy and the explicitly requested IPs. The caller must allocate a cluster IP for
//! each family that is left without one.
//!
//! <https://kubernetes.io/docs/concepts/services-networking/dual-stack/#services>

use serde_json::{Map, Value, json};

use super::cluster_ips::{check, family};
use crate::{
    check::Errors,
    field::FieldError,
    kinds::common::items,
    object::{Pointer, text},
};

const POLICY: &str = "spec.ipFamilyPolicy";

/// A Service's `clusterIP`, `clusterIPs`, `ipFamilies` and `ipFamilyPolicy`. Absent fields are
/// empty.
#[derive(Clone, Default, PartialEq)]
struct Fields {
    address: String,
    addresses: Vec<String>,
    families: Vec<String>,
    policy: String,
}

impl Fields {
    fn of(service: &Value) -> Self {
        let list = |pointer| {
            items(service, pointer).filter_map(Value::as_str).map(str::to_owned).collect()
        };
        Self {
            address: text(service, "/spec/clusterIP").to_owned(),
            addresses: list("/spec/clusterIPs"),
            families: list("/spec/ipFamilies"),
            policy: text(service, "/spec/ipFamilyPolicy").to_owned(),
        }
    }

    fn write(&self, spec: &mut Map<String, Value>) {
        let mut put = |field: &str, is_empty: bool, value: Value| match is_empty {
            true => drop(spec.remove(field)),
            false => drop(spec.insert(field.to_owned(), value)),
        };
        put("clusterIP", self.address.is_empty(), json!(self.address));
        put("clusterIPs", self.addresses.is_empty(), json!(self.addresses));
        put("ipFamilies", self.families.is_empty(), json!(self.families));
        put("ipFamilyPolicy", self.policy.is_empty(), json!(self.policy));
    }

    /// Syncs `clusterIPs` with `clusterIP`, for clients that support only the singular field.
    fn join_addresses(&mut self, before: Option<&Self>) {
        let Some(before) = before else {
            if self.addresses.is_empty() && !self.address.is_empty() {
                self.addresses = vec![self.address.clone()];
            }
            return;
        };
        if self.address == before.address {
            if self.addresses.is_empty() {
                self.addresses.clone_from(&before.addresses);
            }
        } else if self.addresses == before.addresses {
            self.addresses = Some(self.address.clone())
                .filter(|address| !address.is_empty())
                .into_iter()
                .collect();
        }
    }

    fn allows_dual_stack(&self) -> bool {
        self.policy != "SingleStack"
    }

    fn add_other_family(&mut self) {
        if let [first] = self.families.as_slice() {
            self.families.push(if first == "IPv4" { "IPv6" } else { "IPv4" }.to_owned());
        }
    }
}

/// Fills in the dual-stack fields of a stored Service that predates dual-stack support.
pub fn complete_older(service: &mut Value) {
    let mut own = Fields::of(service);
    if own.address.is_empty() || !own.addresses.is_empty() {
        return;
    }
    own.addresses = vec![own.address.clone()];
    if own.address != "None" {
        own.families = vec![family(&own.address).to_owned()];
        "SingleStack".clone_into(&mut own.policy);
    }
    if let Some(spec) = service.get_mut("spec").and_then(Value::as_object_mut) {
        own.write(spec);
    }
}

/// Fills in a Service's IP family fields. `configured` lists the cluster's IP families, with the
/// default first.
///
/// # Errors
/// The fields are inconsistent or require a family that is not configured.
pub fn complete(
    service: &mut Value,
    old: Option<&Value>,
    configured: &[&str],
) -> Result<(), Errors> {
    let before = old.map(Fields::of);
    let mut own = Fields::of(service);
    let is_external = |service: &Value| text(service, "/spec/type") == "ExternalName";
    let external = is_external(service);
    if let (Some(before), false) = (&before, external || old.is_some_and(is_external)) {
        // An update may omit the IPs that are already allocated.
        if own.address.is_empty() {
            own.address.clone_from(&before.address);
        }
        if own.addresses.is_empty() {
            own.addresses.clone_from(&before.addresses);
        }
    }
    own.join_addresses(before.as_ref());
    let same_type = old.is_some_and(|old| old["spec"]["type"] == service["spec"]["type"]);
    // An unchanged `PreferDualStack` Service is not upgraded just because the cluster has become
    // dual-stack.
    let is_left = same_type && own.policy == "PreferDualStack" && before.as_ref() == Some(&own);
    let selectorless = own.address == "None" && has_no_selector(service);
    if !external && !is_left && own.policy.is_empty() {
        own.policy = match &before {
            Some(before) if !before.policy.is_empty() => before.policy.clone(),
            _ if selectorless => "RequireDualStack".to_owned(),
            _ => "SingleStack".to_owned(),
        };
    }
    let Some(spec) = service.get_mut("spec").and_then(Value::as_object_mut) else { return Ok(()) };
    own.write(spec);
    if external || is_left {
        return Ok(());
    }
    let mut errors = Vec::new();
    check(service, old, &mut errors);
    if errors.is_empty() {
        infer(&mut own, before.as_ref(), configured, &mut errors);
    }
    if errors.is_empty() {
        choose(&mut own, selectorless, configured, &mut errors);
    }
    if !errors.is_empty() {
        return Err(errors);
    }
    service["spec"].as_object_mut().into_iter().for_each(|spec| own.write(spec));
    Ok(())
}

fn has_no_selector(service: &Value) -> bool {
    service.at("/spec/selector").and_then(Value::as_object).is_none_or(Map::is_empty)
}

/// Checks the submitted lists against the family policy and infers the families from the cluster
/// IPs.
fn infer(own: &mut Fields, before: Option<&Fields>, configured: &[&str], errors: &mut Errors) {
    let policy = json!(own.policy);
    let mut refuse = |detail: &str| errors.push(FieldError::invalid(POLICY, &policy, detail));
    if let Some(before) = before {
        let reduced = |new: &[String], old: &[String]| !new.is_empty() && new.len() < old.len();
        if own.allows_dual_stack() {
            if reduced(&own.addresses, &before.addresses) {
                refuse("must be 'SingleStack' to release the secondary cluster IP");
            }
            if reduced(&own.families, &before.families) {
                refuse("must be 'SingleStack' to release the secondary IP family");
            }
        } else {
            // On a downgrade to `SingleStack`, drop the secondary entry of each unchanged list.
            if own.addresses == before.addresses {
                own.addresses.truncate(1);
            }
            if own.families == before.families {
                own.families.truncate(1);
            }
        }
    }
    if !own.allows_dual_stack() {
        if own.addresses.len() == 2 {
            refuse(
                "must be 'RequireDualStack' or 'PreferDualStack' when multiple cluster IPs are \
                 specified",
            );
        }
        if own.families.len() == 2 {
            refuse(
                "must be 'RequireDualStack' or 'PreferDualStack' when multiple IP families are \
                 specified",
            );
        }
    }
    if own.address == "None" {
        return;
    }
    for index in own.families.len()..own.addresses.len() {
        let family = family(&own.addresses[index]);
        if configured.contains(&family) {
            own.families.push(family.to_owned());
        } else {
            let detail = format!("{family} is not configured on this cluster");
            errors.push(FieldError::invalid(
                format!("spec.clusterIPs[{index}]"),
                &json!(own.addresses),
                detail,
            ));
        }
    }
}

/// Fills in the remaining families from the policy and the cluster's configuration.
fn choose(own: &mut Fields, selectorless: bool, configured: &[&str], errors: &mut Errors) {
    let default = || configured.first().map(|family| (*family).to_owned()).into_iter().collect();
    if selectorless {
        // A headless Service without a selector has user-managed endpoints, so it may use families
        // that the cluster lacks.
        if own.families.is_empty() {
            own.families = default();
        }
        if own.allows_dual_stack() {
            own.add_other_family();
        }
        return;
    }
    if own.policy == "RequireDualStack" && configured.len() < 2 {
        let detail = "this cluster is not configured for dual-stack services";
        errors.push(FieldError::invalid(POLICY, &json!(own.policy), detail));
    }
    for (index, family) in
        own.families.iter().enumerate().filter(|(_, family)| !configured.contains(&family.as_str()))
    {
        let path = format!("spec.ipFamilies[{index}]");
        errors.push(FieldError::invalid(path, &json!(family), "not configured on this cluster"));
    }
    if own.families.is_empty() {
        own.families = default();
    }
    if own.allows_dual_stack() && configured.len() == 2 {
        own.add_other_family();
    }
}
