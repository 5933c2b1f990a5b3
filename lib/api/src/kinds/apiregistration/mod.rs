//! Kinds in the `apiregistration.k8s.io` API group: APIService.

use serde_json::{Value, json};

use super::{
    common::{AGE, NAME, age, column, default, items, name},
    kind::Kind,
};
use crate::{
    check::At,
    names,
    object::{Pointer, meta, set_condition, text},
};

/// Reason and message of the `Available` condition of a local APIService.
pub const LOCAL_AVAILABLE_CONDITION: (&str, &str) =
    ("Local", "Local APIServices are always available");

pub static API_SERVICE: Kind = Kind {
    validate_name: names::path_segment,
    metadata_kept_by_status: crate::strategy::USER_METADATA,
    defaults: |object| {
        if let Some(service) = object.at_mut("/spec/service").and_then(Value::as_object_mut) {
            default(service, "port", 443);
        }
    },
    prepare_for_create: |object, now| {
        // A local APIService is always available.
        if !object["spec"]["service"].is_object() {
            let (reason, message) = LOCAL_AVAILABLE_CONDITION;
            set_condition(object, "Available", "True", reason, message, now);
        }
    },
    validate: |object, errors| {
        let root = At::root(object);
        let spec = root.get("spec");
        let group = spec.get("group");
        let version = spec.get("version");
        let expected_name = format!("{}.{}", version.text(), group.text());
        if names::path_segment(meta::name(object)).is_empty()
            && !meta::name(object).is_empty()
            && meta::name(object) != expected_name
        {
            root.get("metadata.name").invalid(
                format!("must be `spec.version+\".\"+spec.group`: {expected_name:?}"),
                errors,
            );
        }
        if group.is_empty() && version.text() != "v1" {
            group.required("only v1 may have an empty group and it better be legacy kube", errors);
        }
        group.validate_if_non_empty(names::dns_subdomain, errors);
        version.validate_with(names::dns_1035_label, errors);
        for (field, limit) in [("groupPriorityMinimum", 20_000), ("versionPriority", 1_000)] {
            let at = spec.get(field);
            let number = at.number().unwrap_or(0);
            if !(1..=limit).contains(&number) {
                at.invalid_value(
                    &json!(number),
                    format!("must be positive and less than {limit}"),
                    errors,
                );
            }
        }
        let service = spec.get("service");
        if service.is_absent() {
            let bundle = spec.get("caBundle");
            if !bundle.is_empty() {
                bundle.invalid("local APIServices may not have a caBundle", errors);
            }
            if *spec.get("insecureSkipTLSVerify").value == json!(true) {
                spec.get("insecureSkipTLSVerify")
                    .invalid("local APIServices may not have insecureSkipTLSVerify", errors);
            }
            return;
        }
        service.get("namespace").must_be_set(errors);
        service.get("name").must_be_set(errors);
        let port = service.get("port");
        if !port.number().is_some_and(|number| (1..=65_535).contains(&number)) {
            port.invalid("port is not valid: must be between 1 and 65535, inclusive", errors);
        }
        if *spec.get("insecureSkipTLSVerify").value == json!(true)
            && !spec.get("caBundle").is_empty()
        {
            spec.get("insecureSkipTLSVerify")
                .invalid("may not be true if caBundle is present", errors);
        }
    },
    columns: &[
        NAME,
        column("Service", "string", 0, "Service that serves the group version."),
        column("Available", "string", 0, "Whether the API service is available."),
        AGE,
    ],
    cells: |object, now| {
        let service = &object["spec"]["service"];
        let service = match service.is_null() {
            true => "Local".to_owned(),
            false => format!("{}/{}", text(service, "/namespace"), text(service, "/name")),
        };
        vec![name(object), json!(service), json!(format_availability(object)), age(object, now)]
    },
    ..Kind::WITH_STATUS
};

fn format_availability(object: &Value) -> String {
    match items(object, "/status/conditions").find(|condition| condition["type"] == "Available") {
        None => "Unknown".to_owned(),
        Some(condition) if condition["status"] == "True" => "True".to_owned(),
        Some(condition) => {
            format!("{} ({})", text(condition, "/status"), text(condition, "/reason"))
        }
    }
}
