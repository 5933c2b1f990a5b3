//! The strategy for IngressClass objects.

use serde_json::{Value, json};

use crate::{
    check::{At, Errors, validate},
    kinds::{
        common::{AGE, NAME, age, column, default},
        kind::Kind,
    },
    names,
    object::{Pointer, meta, text},
};

const CONTROLLER_BYTES_MAX: usize = 250;

pub static INGRESS_CLASS: Kind = Kind {
    defaults: |object| {
        if let Some(parameters) = object.at_mut("/spec/parameters").and_then(Value::as_object_mut) {
            default(parameters, "scope", "Cluster");
        }
    },
    validate: check,
    validate_on_create_only: true,
    validate_update: |new, old, errors| {
        let controller = At::root(new).get("spec.controller");
        if controller.text() != text(old, "/spec/controller") {
            controller.invalid_string(validate::IMMUTABLE, errors);
        }
        check(new, errors);
    },
    columns: &[
        NAME,
        column("Controller", "string", 0, "Controller that handles ingresses of this class."),
        column("Parameters", "string", 0, "Object with settings for the controller."),
        AGE,
    ],
    cells: |object, now| {
        let mut name = meta::name(object).to_owned();
        if meta::annotation(object, "ingressclass.kubernetes.io/is-default-class") == Some("true") {
            name += " (default)";
        }
        vec![
            json!(name),
            json!(text(object, "/spec/controller")),
            json!(format_parameters(object)),
            age(object, now),
        ]
    },
    ..Kind::WITH_GENERATION
};

fn check(object: &Value, errors: &mut Errors) {
    let spec = At::root(object).get("spec");
    let controller = spec.get("controller");
    controller.max_bytes(CONTROLLER_BYTES_MAX, errors);
    controller.domain_path(errors);
    let parameters = spec.get("parameters");
    if parameters.is_set() {
        check_reference(&parameters, errors);
        check_scope(&parameters, errors);
    }
}

/// Validates the `apiGroup`, `kind` and `name` of a typed object reference.
pub(super) fn check_reference(reference: &At<'_>, errors: &mut Errors) {
    let group = reference.get("apiGroup");
    if group.is_set() {
        names::dns_subdomain(group.text())
            .into_iter()
            .for_each(|reason| group.invalid(reason, errors));
    }
    reference.get("kind").require_valid_name(names::path_segment, errors);
    reference.get("name").require_valid_name(names::path_segment, errors);
}

fn check_scope(parameters: &At<'_>, errors: &mut Errors) {
    let scope = parameters.get("scope");
    let namespace = parameters.get("namespace");
    if scope.is_absent() {
        return scope.required("", errors);
    }
    scope.one_of(&["Cluster", "Namespace"], errors);
    match scope.text() {
        "Namespace" if namespace.is_absent() => {
            namespace.required("`parameters.scope` is set to 'Namespace'", errors);
        }
        "Namespace" => names::dns_label(namespace.text())
            .into_iter()
            .for_each(|reason| namespace.invalid(reason, errors)),
        "Cluster" if namespace.is_set() => {
            namespace.forbidden("`parameters.scope` is set to 'Cluster'", errors);
        }
        _ => {}
    }
}

fn format_parameters(object: &Value) -> String {
    let parameters = &object["spec"]["parameters"];
    if parameters.is_null() {
        return "<none>".to_owned();
    }
    let group =
        parameters["apiGroup"].as_str().map(|group| format!(".{group}")).unwrap_or_default();
    format!("{}{group}/{}", text(parameters, "/kind"), text(parameters, "/name"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;

    #[test]
    fn controller_is_an_immutable_domain_prefixed_path() {
        let class = |controller: &str| {
            json!({
                "metadata": {"name": "a"},
                "spec": {"controller": controller},
            })
        };
        assert_eq!(INGRESS_CLASS.validate(&class("example.com/ingress")), vec![]);
        assert_eq!(
            INGRESS_CLASS.validate(&class("ingress"))[0].detail,
            "must be a domain-prefixed path (such as \"acme.io/foo\")"
        );
        let errors = INGRESS_CLASS.validate_update(&class("a.b/c"), &class("a.b/d"));
        assert_eq!(
            errors[0].to_string(),
            "spec.controller: Invalid value: \"a.b/c\": field is immutable"
        );
    }
}
