//! Validation of probes, lifecycle hooks and their handlers.
//!
//! <https://kubernetes.io/docs/concepts/workloads/pods/pod-lifecycle/>

use serde_json::json;

use crate::{
    check::{At, Errors},
    field::FieldError,
    names,
};

const PROBE_HANDLERS: &[&str] = &["exec", "httpGet", "tcpSocket", "grpc"];
const LIFECYCLE_HANDLERS: &[&str] = &["exec", "httpGet", "tcpSocket", "sleep"];

/// Validates a container's hooks and probes. `grace_period` is the pod's termination grace period
/// in seconds.
pub(super) fn check(container: &At<'_>, grace_period: Option<i64>, errors: &mut Errors) {
    let lifecycle = container.get("lifecycle");
    for hook in
        ["postStart", "preStop"].map(|hook| lifecycle.get(hook)).iter().filter(|hook| hook.is_set())
    {
        check_handler(hook, LIFECYCLE_HANDLERS, grace_period, errors);
    }
    for name in ["livenessProbe", "readinessProbe", "startupProbe"] {
        let probe = container.get(name);
        if probe.is_set() {
            check_probe(&probe, name == "readinessProbe", grace_period, errors);
        }
    }
}

fn check_probe(probe: &At<'_>, is_readiness: bool, grace_period: Option<i64>, errors: &mut Errors) {
    check_handler(probe, PROBE_HANDLERS, grace_period, errors);
    for field in [
        "initialDelaySeconds",
        "timeoutSeconds",
        "periodSeconds",
        "successThreshold",
        "failureThreshold",
    ] {
        probe.get(field).not_negative(errors);
    }
    let probe_grace_period = probe.get("terminationGracePeriodSeconds");
    let success_threshold = probe.get("successThreshold");
    probe_grace_period.positive(errors);
    if is_readiness {
        if probe_grace_period.is_set() {
            probe_grace_period.invalid("must not be set for readinessProbes", errors);
        }
    } else if success_threshold.number().is_some_and(|number| number != 1) {
        success_threshold.invalid("must be 1", errors);
    }
}

/// Requires exactly one handler type and validates it.
fn check_handler(parent: &At<'_>, kinds: &[&str], grace_period: Option<i64>, errors: &mut Errors) {
    let mut set_handlers =
        kinds.iter().map(|kind| (*kind, parent.get(kind))).filter(|(_, handler)| handler.is_set());
    match set_handlers.next() {
        None => parent.required("must specify a handler type", errors),
        Some(("exec", exec)) => exec.require_fields(&["command"], errors),
        Some(("httpGet", request)) => check_http_get(&request, errors),
        Some(("sleep", sleep)) => check_sleep(&sleep, grace_period, errors),
        Some((_, socket)) => check_port(&socket.get("port"), errors),
    }
    set_handlers
        .for_each(|(_, other)| other.forbidden("may not specify more than 1 handler type", errors));
}

fn check_http_get(request: &At<'_>, errors: &mut Errors) {
    request.require_fields(&["path"], errors);
    check_port(&request.get("port"), errors);
    request.get("scheme").one_of(&["HTTP", "HTTPS"], errors);
    for name in request.items("httpHeaders").map(|header| header.get("name")) {
        name.with_path(request.path.field("httpHeaders")).validate_with(names::http_header, errors);
    }
}

fn check_sleep(sleep: &At<'_>, grace_period: Option<i64>, errors: &mut Errors) {
    let seconds = sleep.get("seconds").number().unwrap_or(0);
    if let Some(grace_period) =
        grace_period.filter(|grace_period| !(0..=*grace_period).contains(&seconds))
    {
        let detail = format!(
            "must be non-negative and less than terminationGracePeriodSeconds ({grace_period})"
        );
        sleep.invalid_value(&json!(seconds), detail, errors);
    }
}

/// Validates a port number or port name.
fn check_port(port: &At<'_>, errors: &mut Errors) {
    if port.value.is_string() {
        return port.validate_with(names::port_name, errors);
    }
    let number = port.number().unwrap_or(0);
    if !(1..=65_535).contains(&number) {
        errors.push(FieldError::invalid(
            &port.path,
            &json!(number),
            "must be between 1 and 65535, inclusive",
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    #[test]
    fn probe_and_hook_handlers_are_validated() {
        let first_error = |container: Value| {
            let mut errors = Vec::new();
            check(&At::new(&container, "c"), Some(30), &mut errors);
            errors.first().map(ToString::to_string).unwrap_or_default()
        };
        for (container, error) in [
            (
                json!({"livenessProbe": {}}),
                "c.livenessProbe: Required value: must specify a handler type",
            ),
            (
                json!({"livenessProbe": {"exec": {"command": ["a"]}, "grpc": {"port": 1}}}),
                "c.livenessProbe.grpc: Forbidden: may not specify more than 1 handler type",
            ),
            (
                json!({"livenessProbe": {"httpGet": {"path": "/", "port": 0}}}),
                "c.livenessProbe.httpGet.port: Invalid value: 0: must be between 1 and 65535, \
                 inclusive",
            ),
            (
                json!({"lifecycle": {"preStop": {"sleep": {"seconds": 31}}}}),
                "c.lifecycle.preStop.sleep: Invalid value: 31: must be non-negative and less than \
                 terminationGracePeriodSeconds (30)",
            ),
            (
                json!({
                    "readinessProbe": {
                        "exec": {"command": ["x"]},
                        "terminationGracePeriodSeconds": 3,
                    },
                }),
                "c.readinessProbe.terminationGracePeriodSeconds: Invalid value: 3: must not be \
                 set for readinessProbes",
            ),
        ] {
            assert_eq!(first_error(container), error);
        }
    }
}
