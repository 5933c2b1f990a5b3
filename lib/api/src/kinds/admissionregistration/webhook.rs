//! The strategies for MutatingWebhookConfiguration and ValidatingWebhookConfiguration.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::matching::{self, FAILURE_POLICIES, MATCH_POLICIES};
use crate::{
    cel::Scope,
    check::{At, Errors},
    kinds::{
        common::{AGE, NAME, age, column, default, items, items_mut, name},
        kind::Kind,
        webhook_client,
    },
    names,
    object::Pointer,
    strategy::Column,
};

const COLUMNS: &[Column] = &[NAME, column("Webhooks", "integer", 0, "Number of webhooks."), AGE];

pub static MUTATING_WEBHOOK_CONFIGURATION: Kind = Kind {
    defaults: |object| {
        set_defaults(object);
        for webhook in items_mut(object, "/webhooks").filter_map(Value::as_object_mut) {
            default(webhook, "reinvocationPolicy", "Never");
        }
    },
    validate: |object, errors| {
        check(object, errors);
        for webhook in At::root(object).items("webhooks") {
            webhook.get("reinvocationPolicy").one_of(&["IfNeeded", "Never"], errors);
        }
    },
    ..WEBHOOK_CONFIGURATION_BASE
};

pub static VALIDATING_WEBHOOK_CONFIGURATION: Kind = WEBHOOK_CONFIGURATION_BASE;

const WEBHOOK_CONFIGURATION_BASE: Kind = Kind {
    defaults: set_defaults,
    validate: check,
    warnings: matching::warnings,
    columns: COLUMNS,
    cells: |object, now| {
        vec![name(object), json!(items(object, "/webhooks").count()), age(object, now)]
    },
    ..Kind::WITH_GENERATION
};

fn set_defaults(object: &mut Value) {
    for webhook in items_mut(object, "/webhooks") {
        items_mut(webhook, "/rules").for_each(matching::set_rule_defaults);
        if let Some(service) =
            webhook.at_mut("/clientConfig/service").and_then(Value::as_object_mut)
        {
            default(service, "port", 443);
        }
        let Some(webhook) = webhook.as_object_mut() else { continue };
        default(webhook, "failurePolicy", "Fail");
        default(webhook, "matchPolicy", "Equivalent");
        default(webhook, "namespaceSelector", json!({}));
        default(webhook, "objectSelector", json!({}));
        default(webhook, "timeoutSeconds", 10);
    }
}

fn check(object: &Value, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for webhook in At::root(object).items("webhooks") {
        let name = webhook.get("name");
        if name.must_be_set(errors) {
            let errors_before = errors.len();
            name.validate_if_non_empty(names::dns_subdomain, errors);
            if errors.len() == errors_before && name.text().split('.').count() < 3 {
                name.invalid(
                    "should be a domain with at least three segments separated by dots",
                    errors,
                );
            }
            if !seen.insert(name.text().to_owned()) {
                name.duplicate(errors);
            }
        }
        webhook.items("rules").for_each(|rule| matching::check_rule(&rule, errors));
        webhook.get("failurePolicy").one_of(FAILURE_POLICIES, errors);
        webhook.get("matchPolicy").one_of(MATCH_POLICIES, errors);
        let side_effects = webhook.get("sideEffects");
        if side_effects.is_absent() {
            side_effects.required("must specify one of None, NoneOnDryRun", errors);
        }
        side_effects.one_of(&["None", "NoneOnDryRun"], errors);
        let timeout = webhook.get("timeoutSeconds");
        if timeout.number().is_some_and(|seconds| !(1..=30).contains(&seconds)) {
            timeout.invalid("the timeout value must be between 1 and 30 seconds", errors);
        }
        webhook.get("namespaceSelector").label_selector(errors);
        webhook.get("objectSelector").label_selector(errors);
        webhook_client::check(&webhook.get("clientConfig"), errors);
        matching::check_conditions(&webhook.get("matchConditions"), &Scope::new(), errors);
        webhook_client::check_versions(
            &webhook.get("admissionReviewVersions"),
            "must specify one of v1, v1beta1",
            errors,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;

    #[test]
    fn webhook_is_defaulted_and_validated() {
        let mut object = json!({
            "webhooks": [{
                "name": "a.b.c",
                "sideEffects": "None",
                "admissionReviewVersions": ["v1"],
                "clientConfig": {"service": {"name": "s", "namespace": "n"}},
                "rules": [{
                    "operations": ["CREATE"],
                    "apiGroups": [""],
                    "apiVersions": ["v1"],
                    "resources": ["pods"],
                }],
            }],
        });
        MUTATING_WEBHOOK_CONFIGURATION.set_defaults(&mut object);
        let webhook = &object["webhooks"][0];
        assert_eq!(
            (&webhook["timeoutSeconds"], &webhook["rules"][0]["scope"]),
            (&json!(10), &json!("*"))
        );
        assert_eq!(
            (&webhook["reinvocationPolicy"], &webhook["clientConfig"]["service"]["port"]),
            (&json!("Never"), &json!(443))
        );
        assert_eq!(MUTATING_WEBHOOK_CONFIGURATION.validate(&object), vec![]);
        object["webhooks"][0]["name"] = json!("a");
        object["webhooks"][0]["clientConfig"] = json!({});
        let fields: Vec<_> = VALIDATING_WEBHOOK_CONFIGURATION
            .validate(&object)
            .into_iter()
            .map(|error| error.field)
            .collect();
        assert_eq!(fields, ["webhooks[0].name", "webhooks[0].clientConfig"]);
    }
}
