//! The strategy for FlowSchema objects.

use serde_json::{Value, json};

use crate::{
    check::{At, Errors},
    field::FieldError,
    kinds::{
        common::{AGE, NAME, age, column, ensure_map, items, name},
        kind::Kind,
        status::check_condition_types,
    },
    names,
    object::{meta, text},
};

const PRECEDENCE_MAX: i64 = 10_000;
const VERBS: &[&str] =
    &["create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch"];
/// Subject kinds and their field names.
const SUBJECTS: [(&str, &str); 3] =
    [("Group", "group"), ("ServiceAccount", "serviceAccount"), ("User", "user")];

const DISTINGUISHER_METHODS: &[&str] = &["ByNamespace", "ByUser"];

pub static FLOW_SCHEMA: Kind = Kind {
    metadata_kept_by_status: crate::strategy::USER_METADATA,
    validate_status: |new, _old, errors| {
        check_condition_types(&At::root(new).get("status.conditions"), errors);
    },
    defaults: |object| {
        let Some(spec) = ensure_map(object, "spec") else { return };
        if spec.get("matchingPrecedence").is_none_or(|precedence| *precedence == 0) {
            spec.insert("matchingPrecedence".into(), json!(1000));
        }
    },
    validate: |object, errors| {
        let spec = At::root(object).get("spec");
        let precedence = spec.get("matchingPrecedence");
        match precedence.number().unwrap_or(0) {
            number if number <= 0 => precedence.invalid("must be a positive value", errors),
            number if number > PRECEDENCE_MAX => {
                precedence.invalid(format!("must not be greater than {PRECEDENCE_MAX}"), errors);
            }
            1 if meta::name(object) != "exempt" => {
                precedence.invalid(
                    "only the schema named 'exempt' may have matchingPrecedence 1",
                    errors,
                );
            }
            _ => {}
        }
        let method = spec.get("distinguisherMethod.type");
        if spec.get("distinguisherMethod").is_set()
            && !DISTINGUISHER_METHODS.contains(&method.text())
        {
            errors.push(FieldError::not_supported(
                &method.path,
                &json!({ "Type": method.text() }),
                DISTINGUISHER_METHODS,
            ));
        }
        let level = spec.get("priorityLevelConfiguration.name");
        if level.is_empty() {
            level.required("must reference a priority level", errors);
        }
        level.validate_if_non_empty(names::dns_subdomain, errors);
        spec.items("rules").for_each(|rule| check_rule(&rule, errors));
    },
    columns: &[
        NAME,
        column("PriorityLevel", "string", 0, "Priority level of matching requests."),
        column(
            "MatchingPrecedence",
            "string",
            0,
            "The matching schema with the lowest value applies.",
        ),
        column("DistinguisherMethod", "string", 0, "How requests are divided into flows."),
        AGE,
        column("MissingPL", "string", 0, "Whether the referenced priority level is missing."),
    ],
    cells: |object, now| {
        let method = text(object, "/spec/distinguisherMethod/type");
        let dangling =
            items(object, "/status/conditions").find(|condition| condition["type"] == "Dangling");
        vec![
            name(object),
            json!(text(object, "/spec/priorityLevelConfiguration/name")),
            json!(precedence(object)),
            json!(if method.is_empty() { "<none>" } else { method }),
            age(object, now),
            json!(dangling.map_or("?", |condition| text(condition, "/status"))),
        ]
    },
    // Sort rows in the order in which schemas are matched against requests.
    row_rank: precedence,
    ..Kind::WITH_GENERATION_AND_STATUS
};

fn precedence(object: &Value) -> i64 {
    object["spec"]["matchingPrecedence"].as_i64().unwrap_or(0)
}

fn check_rule(rule: &At<'_>, errors: &mut Errors) {
    let subjects = rule.get("subjects");
    if subjects.is_empty() {
        subjects.required("subjects must contain at least one value", errors);
    }
    subjects.elements().for_each(|subject| check_subject(&subject, errors));
    if rule.get("resourceRules").is_empty() && rule.get("nonResourceRules").is_empty() {
        rule.required(
            "at least one of resourceRules and nonResourceRules has to be non-empty",
            errors,
        );
    }
    for rule in rule.items("resourceRules") {
        check_verbs(&rule, errors);
        check_wildcard_list(
            &rule.get("apiGroups"),
            "resource rules must supply at least one api group",
            "api groups",
            errors,
        );
        check_wildcard_list(
            &rule.get("resources"),
            "resource rules must supply at least one resource",
            "resources",
            errors,
        );
        if *rule.get("clusterScope").value != json!(true) || !rule.get("namespaces").is_empty() {
            let detail =
                "resource rules that are not cluster scoped must supply at least one namespace";
            let namespaces = rule.get("namespaces");
            check_wildcard_list(&namespaces, detail, "namespaces", errors);
            for namespace in namespaces
                .elements()
                .filter(|namespace| !has_wildcard(&namespaces) && !namespace.is_absent())
            {
                for reason in names::dns_label(namespace.text()) {
                    let detail = format!(
                        "each member of this list must be '*' or a DNS-1123 label; {reason}"
                    );
                    namespace.invalid(detail, errors);
                }
            }
        }
    }
    for rule in rule.items("nonResourceRules") {
        check_verbs(&rule, errors);
        let urls = rule.get("nonResourceURLs");
        check_wildcard_list(
            &urls,
            "nonResourceURLs must contain at least one value",
            "non-resource URLs",
            errors,
        );
        urls.elements().filter(|_| !has_wildcard(&urls)).for_each(|url| check_url(&url, errors));
    }
}

fn check_subject(subject: &At<'_>, errors: &mut Errors) {
    const KINDS: &[&str] = &["Group", "ServiceAccount", "User"];
    if !KINDS.contains(&subject.get("kind").text()) {
        return subject.get("kind").string_one_of(KINDS, errors);
    }
    for (kind, field) in SUBJECTS {
        let is_subject_kind = subject.get("kind").text() == kind;
        let at = subject.get(field);
        match (is_subject_kind, at.is_set()) {
            (true, false) => {
                at.required(&format!("{field} is required when subject kind is '{kind}'"), errors);
            }
            (false, true) => at.forbidden(
                format!("{field} is forbidden when subject kind is not '{kind}'"),
                errors,
            ),
            (true, true) if kind == "ServiceAccount" => check_service_account(&at, errors),
            (true, true) => {
                at.get("name").must_be_set(errors);
            }
            (false, false) => {}
        }
    }
}

/// Validates a ServiceAccount subject. The name `*` matches every ServiceAccount in the namespace.
fn check_service_account(service_account: &At<'_>, errors: &mut Errors) {
    let name = service_account.get("name");
    let namespace = service_account.get("namespace");
    if name.text() != "*" {
        name.require_valid_name(names::dns_subdomain, errors);
    }
    if namespace.is_empty() {
        namespace.required("must specify namespace for service account", errors);
    }
    namespace.validate_if_non_empty(names::dns_label, errors);
}

fn check_verbs(rule: &At<'_>, errors: &mut Errors) {
    let verbs = rule.get("verbs");
    check_wildcard_list(&verbs, "verbs must contain at least one value", "verbs", errors);
    let is_supported = |verb: &At<'_>| verb.text() == "*" || VERBS.contains(&verb.text());
    if !has_wildcard(&verbs) && !verbs.elements().all(|verb| is_supported(&verb)) {
        errors.push(FieldError::not_supported(&verbs.path, verbs.value, VERBS));
    }
}

fn has_wildcard(list: &At<'_>) -> bool {
    list.elements().any(|item| item.text() == "*")
}

/// Validates a non-resource URL: an exact path, or a prefix followed by `/*`.
fn check_url(url: &At<'_>, errors: &mut Errors) {
    let path = url.text();
    let detail = match path {
        "" => "must not be empty",
        "/" => return,
        _ if !path.starts_with('/') => "must start with slash",
        _ if path.contains(' ') => "must not contain white-space",
        _ if path.contains("//") => "must not contain double slash",
        _ if path.strip_suffix("/*").unwrap_or(path).contains('*') => {
            "wildcard can only do suffix matching"
        }
        _ => return,
    };
    url.invalid(detail, errors);
}

/// Requires a non-empty list in which `*`, if present, is the only entry.
fn check_wildcard_list(
    list: &At<'_>,
    missing_detail: &str,
    description: &str,
    errors: &mut Errors,
) {
    if list.is_empty() {
        list.required(missing_detail, errors);
    } else if list.len() > 1 && list.elements().any(|item| item.text() == "*") {
        list.invalid(format!("if '*' is present, must not specify other {description}"), errors);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;

    #[test]
    fn flow_schema_precedence_and_subjects_are_validated() {
        let rule = json!({
            "subjects": [{"kind": "User", "user": {"name": "jo"}}],
            "resourceRules": [{
                "verbs": ["*"],
                "apiGroups": ["*"],
                "resources": ["*"],
                "clusterScope": true,
            }],
        });
        let mut schema = json!({
            "metadata": {"name": "a"},
            "spec": {"priorityLevelConfiguration": {"name": "b"}, "rules": [rule]},
        });
        FLOW_SCHEMA.set_defaults(&mut schema);
        assert_eq!(schema["spec"]["matchingPrecedence"], 1000);
        assert_eq!(FLOW_SCHEMA.validate(&schema), vec![]);
        schema["spec"]["rules"][0]["subjects"][0] =
            json!({"kind": "ServiceAccount", "serviceAccount": {"name": "A b"}});
        let service_account = "spec.rules[0].subjects[0].serviceAccount";
        let errors = FLOW_SCHEMA.validate(&schema).into_iter().map(|error| error.field);
        assert!(
            errors.eq([format!("{service_account}.name"), format!("{service_account}.namespace")])
        );
        schema["spec"]["rules"][0]["subjects"][0] = json!({"kind": "User", "group": {"name": "x"}});
        schema["spec"]["matchingPrecedence"] = json!(1);
        let fields: Vec<_> =
            FLOW_SCHEMA.validate(&schema).into_iter().map(|error| error.field).collect();
        let subject = "spec.rules[0].subjects[0]";
        assert_eq!(
            fields,
            [
                "spec.matchingPrecedence".to_owned(),
                format!("{subject}.group"),
                format!("{subject}.user")
            ]
        );
    }
}
