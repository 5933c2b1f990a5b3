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

const POLICY_PATH: &str = "spec.ipFamilyPolicy";

/// A Service's `clusterIP`, `clusterIPs`, `ipFamilies` and `ipFamilyPolicy`. Absent fields are
/// empty.
#[derive(Clone, Default, PartialEq)]
struct IpFields {
    cluster_ip: String,
    cluster_ips: Vec<String>,
    families: Vec<String>,
    policy: String,
}

impl IpFields {
    fn from_service(service: &Value) -> Self {
        let list = |pointer| {
            items(service, pointer).filter_map(Value::as_str).map(str::to_owned).collect()
        };
        Self {
            cluster_ip: text(service, "/spec/clusterIP").to_owned(),
            cluster_ips: list("/spec/clusterIPs"),
            families: list("/spec/ipFamilies"),
            policy: text(service, "/spec/ipFamilyPolicy").to_owned(),
        }
    }

    fn write_to(&self, spec: &mut Map<String, Value>) {
        let mut set_or_remove = |field: &str, is_empty: bool, value: Value| match is_empty {
            true => drop(spec.remove(field)),
            false => drop(spec.insert(field.to_owned(), value)),
        };
        set_or_remove("clusterIP", self.cluster_ip.is_empty(), json!(self.cluster_ip));
        set_or_remove("clusterIPs", self.cluster_ips.is_empty(), json!(self.cluster_ips));
        set_or_remove("ipFamilies", self.families.is_empty(), json!(self.families));
        set_or_remove("ipFamilyPolicy", self.policy.is_empty(), json!(self.policy));
    }

    /// Syncs `clusterIPs` with `clusterIP`, for clients that support only the singular field.
    fn sync_cluster_ips(&mut self, old_fields: Option<&Self>) {
        let Some(old_fields) = old_fields else {
            if self.cluster_ips.is_empty() && !self.cluster_ip.is_empty() {
                self.cluster_ips = vec![self.cluster_ip.clone()];
            }
            return;
        };
        if self.cluster_ip == old_fields.cluster_ip {
            if self.cluster_ips.is_empty() {
                self.cluster_ips.clone_from(&old_fields.cluster_ips);
            }
        } else if self.cluster_ips == old_fields.cluster_ips {
            self.cluster_ips = Some(self.cluster_ip.clone())
                .filter(|cluster_ip| !cluster_ip.is_empty())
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
pub fn complete_pre_dual_stack(service: &mut Value) {
    let mut fields = IpFields::from_service(service);
    if fields.cluster_ip.is_empty() || !fields.cluster_ips.is_empty() {
        return;
    }
    fields.cluster_ips = vec![fields.cluster_ip.clone()];
    if fields.cluster_ip != "None" {
        fields.families = vec![family(&fields.cluster_ip).to_owned()];
        "SingleStack".clone_into(&mut fields.policy);
    }
    if let Some(spec) = service.get_mut("spec").and_then(Value::as_object_mut) {
        fields.write_to(spec);
    }
}

/// Fills in a Service's IP family fields. `configured` lists the cluster's IP families, with the
/// default first.
///
/// # Errors
/// The fields are inconsistent or require a family that is not configured.
pub fn complete_ip_families(
    service: &mut Value,
    old: Option<&Value>,
    configured: &[&str],
) -> Result<(), Errors> {
    let old_fields = old.map(IpFields::from_service);
    let mut fields = IpFields::from_service(service);
    let is_external = |service: &Value| text(service, "/spec/type") == "ExternalName";
    let external = is_external(service);
    if let Some(old_fields) = &old_fields
        && !external
        && !old.is_some_and(is_external)
    {
        // An update may omit the IPs that are already allocated.
        if fields.cluster_ip.is_empty() {
            fields.cluster_ip.clone_from(&old_fields.cluster_ip);
        }
        if fields.cluster_ips.is_empty() {
            fields.cluster_ips.clone_from(&old_fields.cluster_ips);
        }
    }
    fields.sync_cluster_ips(old_fields.as_ref());
    let same_type = old.is_some_and(|old| old["spec"]["type"] == service["spec"]["type"]);
    // An unchanged `PreferDualStack` Service is not upgraded just because the cluster has become
    // dual-stack.
    let is_unchanged_prefer_dual_stack =
        same_type && fields.policy == "PreferDualStack" && old_fields.as_ref() == Some(&fields);
    let selectorless = fields.cluster_ip == "None" && has_no_selector(service);
    if !external && !is_unchanged_prefer_dual_stack && fields.policy.is_empty() {
        fields.policy = match &old_fields {
            Some(old_fields) if !old_fields.policy.is_empty() => old_fields.policy.clone(),
            _ if selectorless => "RequireDualStack".to_owned(),
            _ => "SingleStack".to_owned(),
        };
    }
    let Some(spec) = service.get_mut("spec").and_then(Value::as_object_mut) else { return Ok(()) };
    fields.write_to(spec);
    if external || is_unchanged_prefer_dual_stack {
        return Ok(());
    }
    let mut errors = Vec::new();
    check(service, old, &mut errors);
    if errors.is_empty() {
        infer_families(&mut fields, old_fields.as_ref(), configured, &mut errors);
    }
    if errors.is_empty() {
        default_families(&mut fields, selectorless, configured, &mut errors);
    }
    if !errors.is_empty() {
        return Err(errors);
    }
    service["spec"].as_object_mut().into_iter().for_each(|spec| fields.write_to(spec));
    Ok(())
}

fn has_no_selector(service: &Value) -> bool {
    service.at("/spec/selector").and_then(Value::as_object).is_none_or(Map::is_empty)
}

/// Checks the submitted lists against the family policy and infers the families from the cluster
/// IPs.
fn infer_families(
    fields: &mut IpFields,
    old_fields: Option<&IpFields>,
    configured: &[&str],
    errors: &mut Errors,
) {
    let policy = json!(fields.policy);
    let mut reject = |detail: &str| errors.push(FieldError::invalid(POLICY_PATH, &policy, detail));
    if let Some(old_fields) = old_fields {
        let reduced = |new: &[String], old: &[String]| !new.is_empty() && new.len() < old.len();
        if fields.allows_dual_stack() {
            if reduced(&fields.cluster_ips, &old_fields.cluster_ips) {
                reject("must be 'SingleStack' to release the secondary cluster IP");
            }
            if reduced(&fields.families, &old_fields.families) {
                reject("must be 'SingleStack' to release the secondary IP family");
            }
        } else {
            // On a downgrade to `SingleStack`, drop the secondary entry of each unchanged list.
            if fields.cluster_ips == old_fields.cluster_ips {
                fields.cluster_ips.truncate(1);
            }
            if fields.families == old_fields.families {
                fields.families.truncate(1);
            }
        }
    }
    if !fields.allows_dual_stack() {
        if fields.cluster_ips.len() == 2 {
            reject(
                "must be 'RequireDualStack' or 'PreferDualStack' when multiple cluster IPs are \
                 specified",
            );
        }
        if fields.families.len() == 2 {
            reject(
                "must be 'RequireDualStack' or 'PreferDualStack' when multiple IP families are \
                 specified",
            );
        }
    }
    if fields.cluster_ip == "None" {
        return;
    }
    for index in fields.families.len()..fields.cluster_ips.len() {
        let family = family(&fields.cluster_ips[index]);
        if configured.contains(&family) {
            fields.families.push(family.to_owned());
        } else {
            let detail = format!("{family} is not configured on this cluster");
            errors.push(FieldError::invalid(
                format!("spec.clusterIPs[{index}]"),
                &json!(fields.cluster_ips),
                detail,
            ));
        }
    }
}

/// Fills in the remaining families from the policy and the cluster's configuration.
fn default_families(
    fields: &mut IpFields,
    selectorless: bool,
    configured: &[&str],
    errors: &mut Errors,
) {
    let default = || configured.first().map(|family| (*family).to_owned()).into_iter().collect();
    if selectorless {
        // A headless Service without a selector has user-managed endpoints, so it may use families
        // that the cluster lacks.
        if fields.families.is_empty() {
            fields.families = default();
        }
        if fields.allows_dual_stack() {
            fields.add_other_family();
        }
        return;
    }
    if fields.policy == "RequireDualStack" && configured.len() < 2 {
        let detail = "this cluster is not configured for dual-stack services";
        errors.push(FieldError::invalid(POLICY_PATH, &json!(fields.policy), detail));
    }
    for (index, family) in fields
        .families
        .iter()
        .enumerate()
        .filter(|(_, family)| !configured.contains(&family.as_str()))
    {
        let path = format!("spec.ipFamilies[{index}]");
        errors.push(FieldError::invalid(path, &json!(family), "not configured on this cluster"));
    }
    if fields.families.is_empty() {
        fields.families = default();
    }
    if fields.allows_dual_stack() && configured.len() == 2 {
        fields.add_other_family();
    }
}
