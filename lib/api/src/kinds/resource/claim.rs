//! Defaults and validation for the spec of a ResourceClaim.

use std::collections::BTreeMap;

use serde_json::Value;

use super::device::{
    check_configuration, check_fully_qualified_name, check_list, check_toleration,
    check_unique_list,
};
use crate::{
    check::{At, Errors},
    device_selector::Selector,
    kinds::common::{default, default_if_empty, items_mut},
    names,
};

/// Maximum length of a list of requests, constraints, selectors or configurations.
const ITEMS_MAX: usize = 32;
/// Maximum number of subrequests in `firstAvailable`.
const SUBREQUESTS_MAX: usize = 8;
const EXPRESSION_BYTES_MAX: usize = 10 * 1024;
const UNKNOWN_REQUEST_DETAIL: &str = "must be the name of a request in the claim or the name of a \
                                      request and a subrequest separated by '/'";

/// Defaults each request to exactly one device.
pub(super) fn set_defaults(spec: &mut Value) {
    for request in items_mut(spec, "/devices/requests") {
        if let Some(exactly) = request.get_mut("exactly") {
            set_request_defaults(exactly);
        }
        items_mut(request, "/firstAvailable").for_each(set_request_defaults);
    }
}

fn set_request_defaults(request: &mut Value) {
    items_mut(request, "/tolerations")
        .filter_map(Value::as_object_mut)
        .for_each(|toleration| default_if_empty(toleration, "operator", "Equal"));
    let Some(request) = request.as_object_mut() else { return };
    default(request, "allocationMode", "ExactCount");
    if request["allocationMode"] == "ExactCount" {
        default(request, "count", 1);
    }
}

/// Maps request names to their subrequest names.
pub(super) type RequestNames<'a> = BTreeMap<&'a str, Vec<&'a str>>;

pub(super) fn request_names<'a>(devices: &At<'a>) -> RequestNames<'a> {
    let subrequests = |request: &At<'a>| {
        request.items("firstAvailable").map(|subrequest| subrequest.get("name").text()).collect()
    };
    devices
        .items("requests")
        .map(|request| (request.get("name").text(), subrequests(&request)))
        .collect()
}

pub(super) fn check(spec: &At<'_>, errors: &mut Errors) {
    let devices = spec.get("devices");
    let names = request_names(&devices);
    check_unique_list(&devices.get("requests"), ITEMS_MAX, "name", errors, check_request);
    check_list(&devices.get("constraints"), ITEMS_MAX, errors, |constraint, errors| {
        check_constraint(constraint, &names, errors);
    });
    check_list(&devices.get("config"), ITEMS_MAX, errors, |configuration, errors| {
        check_references(&configuration.get("requests"), &names, errors);
        check_configuration(configuration, errors);
    });
}

fn check_request(request: &At<'_>, errors: &mut Errors) {
    const EXACTLY_ONE_DETAIL: &str = "exactly one of `exactly` or `firstAvailable` is required";
    request.get("name").validate_with(names::dns_label, errors);
    let exactly = request.get("exactly");
    let subrequests = request.get("firstAvailable");
    match (exactly.is_set(), !subrequests.is_empty()) {
        (false, false) => request.required(EXACTLY_ONE_DETAIL, errors),
        (true, true) => request.invalid_value(
            &Value::Null,
            format!("{EXACTLY_ONE_DETAIL}, but multiple fields are set"),
            errors,
        ),
        (true, false) => check_devices(&exactly, errors),
        (false, true) => check_unique_list(
            &subrequests,
            SUBREQUESTS_MAX,
            "name",
            errors,
            |subrequest, errors| {
                subrequest.get("name").validate_with(names::dns_label, errors);
                check_devices(subrequest, errors);
            },
        ),
    }
}

/// Validates the class, selectors, count and tolerations of an exact request or a subrequest.
fn check_devices(request: &At<'_>, errors: &mut Errors) {
    request.get("deviceClassName").require_valid_name(names::dns_subdomain, errors);
    check_selectors(&request.get("selectors"), errors);
    let mode = request.get("allocationMode");
    let count = request.get("count");
    match mode.text() {
        "All" if count.number().unwrap_or(0) != 0 => {
            count.invalid("must not be specified when allocationMode is 'All'", errors);
        }
        "ExactCount" if count.number().unwrap_or(0) <= 0 => {
            count.invalid("must be greater than zero", errors);
        }
        "All" | "ExactCount" => {}
        _ => mode.one_of(&["All", "ExactCount"], errors),
    }
    request.items("tolerations").for_each(|toleration| check_toleration(&toleration, errors));
}

fn check_constraint(constraint: &At<'_>, names: &RequestNames<'_>, errors: &mut Errors) {
    check_references(&constraint.get("requests"), names, errors);
    let [match_attribute, distinct_attribute] =
        ["matchAttribute", "distinctAttribute"].map(|field| constraint.get(field));
    if match_attribute.is_set() {
        check_fully_qualified_name(&match_attribute, errors);
    } else if distinct_attribute.is_set() {
        check_fully_qualified_name(&distinct_attribute, errors);
    } else {
        let detail = "exactly one of \"matchAttribute\" or \"distinctAttribute\" is required, but \
                      multiple fields are set";
        constraint.required(detail, errors);
    }
}

/// Validates the request names that a constraint or configuration refers to.
pub(super) fn check_references(requests: &At<'_>, names: &RequestNames<'_>, errors: &mut Errors) {
    check_unique_list(requests, ITEMS_MAX, "", errors, |reference, errors| {
        check_reference(reference, names, errors);
    });
}

pub(super) fn check_reference(reference: &At<'_>, names: &RequestNames<'_>, errors: &mut Errors) {
    let parts: Vec<&str> = reference.text().split('/').collect();
    if parts.len() > 2 {
        return reference.invalid(UNKNOWN_REQUEST_DETAIL, errors);
    }
    for part in &parts {
        let reasons = names::dns_label(part).into_iter();
        reasons.for_each(|reason| reference.invalid_value(&(*part).into(), reason, errors));
    }
    let subrequests = names.get(parts[0]);
    if subrequests.is_none_or(|subrequests| {
        parts.get(1).is_some_and(|subrequest| !subrequests.contains(subrequest))
    }) {
        reference.invalid(UNKNOWN_REQUEST_DETAIL, errors);
    }
}

/// Checks that CEL device selectors compile and are within the length and cost limits.
pub(super) fn check_selectors(selectors: &At<'_>, errors: &mut Errors) {
    check_list(selectors, ITEMS_MAX, errors, |selector, errors| {
        let expression = selector.get("cel.expression");
        if selector.get("cel").is_absent() {
            selector.get("cel").required("", errors);
        } else if expression.len() > EXPRESSION_BYTES_MAX {
            expression.max_bytes(EXPRESSION_BYTES_MAX, errors);
        } else {
            let compiled = Selector::new(expression.text());
            if let Some(error) = compiled.compile_error() {
                error.report(&expression, errors);
            } else if compiled.is_too_complex() {
                expression.forbidden("too complex, exceeds cost limit", errors);
            }
        }
    });
}

/// Validates a DeviceClass's `config` list.
pub(super) fn check_configurations(list: &At<'_>, errors: &mut Errors) {
    check_list(list, ITEMS_MAX, errors, check_configuration);
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn errors(devices: Value) -> Vec<String> {
        let mut errors = Vec::new();
        check(&At::new(&json!({"devices": devices}), "spec"), &mut errors);
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn request_count_defaults_to_one_and_request_type_is_required() {
        let mut spec = json!({
            "devices": {
                "requests": [{"name": "gpu", "exactly": {"deviceClassName": "gpu.example.com"}}],
            },
        });
        set_defaults(&mut spec);
        assert_eq!(spec["devices"]["requests"][0]["exactly"]["count"], 1);
        assert_eq!(errors(spec["devices"].clone()), Vec::<String>::new());
        let missing = "spec.devices.requests[0]: Required value: exactly one of `exactly` or \
                       `firstAvailable` is required";
        assert_eq!(errors(json!({"requests": [{"name": "gpu"}]})), [missing]);
    }

    #[test]
    fn selector_over_cost_limit_is_rejected() {
        let selector = |expression: &str| {
            let exactly = json!({
                "deviceClassName": "c",
                "allocationMode": "All",
                "selectors": [{"cel": {"expression": expression}}],
            });
            errors(json!({"requests": [{"name": "gpu", "exactly": exactly}]}))
        };
        assert_eq!(selector("device.driver == 'gpu.example.com'"), Vec::<String>::new());
        let expected_error = "spec.devices.requests[0].exactly.selectors[0].cel.expression: \
                              Forbidden: too complex, exceeds cost limit";
        assert_eq!(selector("lists.range(100000).distinct().size() > 0"), [expected_error]);
    }

    #[test]
    fn constraints_must_reference_existing_requests() {
        let request =
            json!({"name": "gpu", "exactly": {"deviceClassName": "c", "allocationMode": "All"}});
        let constraint =
            |request: &str| json!({"requests": [request], "matchAttribute": "example.com/numa"});
        let specified =
            json!({"requests": [request], "constraints": [constraint("gpu"), constraint("nic")]});
        assert_eq!(
            errors(specified),
            [format!(
                "spec.devices.constraints[1].requests[0]: Invalid value: \"nic\": \
                 {UNKNOWN_REQUEST_DETAIL}"
            )]
        );
    }
}
