//! Defaults and validation for the spec of a ResourceClaim.

use std::collections::BTreeMap;

use serde_json::Value;

use super::device::{check_configuration, check_full_name, check_toleration, each, each_once};
use crate::{
    check::{At, Errors},
    device_selector::Selector,
    kinds::common::{default, default_text, items_mut},
    names,
};

/// Maximum length of a list of requests, constraints, selectors or configurations.
const ITEMS_MAX: usize = 32;
/// Maximum number of subrequests in `firstAvailable`.
const CHOICES_MAX: usize = 8;
const EXPRESSION_BYTES_MAX: usize = 10 * 1024;
const NO_REQUEST: &str = "must be the name of a request in the claim or the name of a request and \
                          a subrequest separated by '/'";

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
        .for_each(|toleration| default_text(toleration, "operator", "Equal"));
    let Some(request) = request.as_object_mut() else { return };
    default(request, "allocationMode", "ExactCount");
    if request["allocationMode"] == "ExactCount" {
        default(request, "count", 1);
    }
}

/// Maps request names to their subrequest names.
pub(super) type Names<'a> = BTreeMap<&'a str, Vec<&'a str>>;

pub(super) fn names_of<'a>(devices: &At<'a>) -> Names<'a> {
    let choices = |request: &At<'a>| {
        request.items("firstAvailable").map(|choice| choice.get("name").text()).collect()
    };
    devices
        .items("requests")
        .map(|request| (request.get("name").text(), choices(&request)))
        .collect()
}

pub(super) fn check(spec: &At<'_>, errors: &mut Errors) {
    let devices = spec.get("devices");
    let names = names_of(&devices);
    each_once(&devices.get("requests"), ITEMS_MAX, "name", errors, check_request);
    each(&devices.get("constraints"), ITEMS_MAX, errors, |constraint, errors| {
        check_constraint(constraint, &names, errors)
    });
    each(&devices.get("config"), ITEMS_MAX, errors, |configuration, errors| {
        check_references(&configuration.get("requests"), &names, errors);
        check_configuration(configuration, errors);
    });
}

fn check_request(request: &At<'_>, errors: &mut Errors) {
    const ONE: &str = "exactly one of `exactly` or `firstAvailable` is required";
    request.get("name").validate_with(names::dns_label, errors);
    let exactly = request.get("exactly");
    let choices = request.get("firstAvailable");
    match (exactly.is_set(), !choices.is_empty()) {
        (false, false) => request.required(ONE, errors),
        (true, true) => {
            request.quote(&Value::Null, format!("{ONE}, but multiple fields are set"), errors)
        }
        (true, false) => check_devices(&exactly, errors),
        (false, true) => each_once(&choices, CHOICES_MAX, "name", errors, |choice, errors| {
            choice.get("name").validate_with(names::dns_label, errors);
            check_devices(choice, errors);
        }),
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
            count.invalid("must be greater than zero", errors)
        }
        "All" | "ExactCount" => {}
        _ => mode.one_of(&["All", "ExactCount"], errors),
    }
    request.items("tolerations").for_each(|toleration| check_toleration(&toleration, errors));
}

fn check_constraint(constraint: &At<'_>, names: &Names<'_>, errors: &mut Errors) {
    check_references(&constraint.get("requests"), names, errors);
    let [same, different] =
        ["matchAttribute", "distinctAttribute"].map(|field| constraint.get(field));
    if same.is_set() {
        check_full_name(&same, errors);
    } else if different.is_set() {
        check_full_name(&different, errors);
    } else {
        let detail = "exactly one of \"matchAttribute\" or \"distinctAttribute\" is required, but \
                      multiple fields are set";
        constraint.required(detail, errors);
    }
}

/// Validates the request names that a constraint or configuration refers to.
pub(super) fn check_references(requests: &At<'_>, names: &Names<'_>, errors: &mut Errors) {
    each_once(requests, ITEMS_MAX, "", errors, |reference, errors| {
        check_reference(reference, names, errors)
    });
}

pub(super) fn check_reference(reference: &At<'_>, names: &Names<'_>, errors: &mut Errors) {
    let parts: Vec<&str> = reference.text().split('/').collect();
    if parts.len() > 2 {
        return reference.invalid(NO_REQUEST, errors);
    }
    for part in &parts {
        let wrong = names::dns_label(part).into_iter();
        wrong.for_each(|reason| reference.quote(&(*part).into(), reason, errors));
    }
    let choices = names.get(parts[0]);
    if choices.is_none_or(|choices| parts.get(1).is_some_and(|choice| !choices.contains(choice))) {
        reference.invalid(NO_REQUEST, errors);
    }
}

/// Checks that CEL device selectors compile and are within the length and cost limits.
pub(super) fn check_selectors(selectors: &At<'_>, errors: &mut Errors) {
    each(selectors, ITEMS_MAX, errors, |selector, errors| {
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
    each(list, ITEMS_MAX, errors, check_configuration);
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
        let refused = "spec.devices.requests[0].exactly.selectors[0].cel.expression: Forbidden: \
                       too complex, exceeds cost limit";
        assert_eq!(selector("lists.range(100000).distinct().size() > 0"), [refused]);
    }

    #[test]
    fn constraints_must_reference_existing_requests() {
        let request =
            json!({"name": "gpu", "exactly": {"deviceClassName": "c", "allocationMode": "All"}});
        let constraint =
            |request: &str| json!({"requests": [request], "matchAttribute": "example.com/numa"});
        let given =
            json!({"requests": [request], "constraints": [constraint("gpu"), constraint("nic")]});
        assert_eq!(
            errors(given),
            [format!(
                "spec.devices.constraints[1].requests[0]: Invalid value: \"nic\": {NO_REQUEST}"
            )]
        );
    }
}
