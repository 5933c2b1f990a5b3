//! Kinds in the `certificates.k8s.io` API group: CertificateSigningRequest.

use std::collections::BTreeSet;

use base64::{Engine, prelude::BASE64_STANDARD};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    common::{AGE, NAME, age, column, items, items_mut, name, restore_field},
    kind::Kind,
    status::check_condition_types,
};
use crate::{
    check::{At, Errors},
    duration,
    field::FieldError,
    names,
    object::{Pointer, meta, text},
};

const USAGES: &[&str] = &[
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];
/// Minimum `expirationSeconds`.
const EXPIRATION_SECONDS_MIN: i64 = 600;
const LEGACY_SIGNER: &str = "kubernetes.io/legacy-unknown";
const DOMAIN_BYTES_MAX: usize = 253;
/// The maximum length of a domain, a slash, and a path that consists of a DNS label and a DNS
/// subdomain.
const SIGNER_BYTES_MAX: usize = DOMAIN_BYTES_MAX + 1 + 253 + 63 + 1;
/// Conditions that can be set only through the `approval` subresource.
const APPROVAL_CONDITIONS: [&str; 2] = ["Approved", "Denied"];

pub static CERTIFICATE_SIGNING_REQUEST: Kind = Kind {
    validate_name: names::path_segment,
    prepare_for_update: |new, old| restore_field(new, old, "spec"),
    validate: |object, errors| {
        let spec = At::root(object).get("spec");
        if !is_single_csr_pem(spec.get("request").text()) {
            spec.get("request").invalid("PEM block type must be CERTIFICATE REQUEST", errors);
        }
        check_usages(&spec.get("usages"), errors);
        check_signer(&spec.get("signerName"), errors);
        let seconds = spec.get("expirationSeconds");
        if seconds.number().is_some_and(|number| number < EXPIRATION_SECONDS_MIN) {
            seconds
                .invalid("may not specify a duration less than 600 seconds (10 minutes)", errors);
        }
        check_conditions(object, errors);
    },
    complete_status: |new, old, now| {
        restore_approval_conditions(new, old);
        set_condition_timestamps(new, old, now);
    },
    validate_status: |new, old, errors| {
        check_conditions(new, errors);
        check_no_conditions_removed(new, old, errors);
        // Signers must not approve or deny through `/status`: that requires a separate permission.
        for type_ in APPROVAL_CONDITIONS.into_iter().filter(|type_| {
            conditions_of_type(new, type_).count() > conditions_of_type(old, type_).count()
        }) {
            let detail = format!("updates may not add a condition of type {type_:?}");
            At::root(new).get("status.conditions").forbidden(detail, errors);
        }
        let certificate = At::root(new).get("status.certificate");
        let previous = text(old, "/status/certificate");
        if !previous.is_empty() && previous != certificate.text() {
            certificate.forbidden("updates may not modify existing certificate content", errors);
        }
    },
    prepare_subresource: prepare_approval_update,
    complete_update: |subresource, new, old, now| {
        if subresource == "approval" {
            set_condition_timestamps(new, old, now);
        }
    },
    validate_subresource: |_subresource, new, old, errors| {
        check_conditions(new, errors);
        check_no_conditions_removed(new, old, errors);
    },
    selectable_fields: &["spec.signerName"],
    columns: &[
        NAME,
        AGE,
        column("SignerName", "string", 0, "Name of the requested signer."),
        column("Requestor", "string", 0, "User who created the request."),
        column("RequestedDuration", "string", 0, "Requested validity period of the certificate."),
        column("Condition", "string", 0, "Approval and issuance status of the request."),
    ],
    cells: |object, now| {
        let or_none = |value: &str| json!(if value.is_empty() { "<none>" } else { value });
        let seconds = object["spec"]["expirationSeconds"].as_i64();
        vec![
            name(object),
            age(object, now),
            or_none(text(object, "/spec/signerName")),
            json!(text(object, "/spec/username")),
            or_none(&seconds.map(duration::human_seconds).unwrap_or_default()),
            json!(format_state(object)),
        ]
    },
    ..Kind::WITH_STATUS
};

/// Whether base64 `text` holds exactly one PEM block, a CSR. Surrounding text, such as from
/// `openssl req -text`, is ignored. PEM parsers differ in which of several blocks they pick, and
/// the approver must see the one that gets signed.
fn is_single_csr_pem(text: &str) -> bool {
    const BEGIN: &str = "-----BEGIN ";
    let pem = BASE64_STANDARD.decode(text).unwrap_or_default();
    let pem = String::from_utf8_lossy(&pem);
    pem.split_once(BEGIN).is_some_and(|(previous, block)| {
        (previous.is_empty() || previous.ends_with('\n'))
            && block.starts_with("CERTIFICATE REQUEST-----")
            && block.contains("\n-----END CERTIFICATE REQUEST-----")
            && !block.contains(BEGIN)
    })
}

/// Prepares an update through `/approval`: restores the spec and every status field except the
/// conditions.
fn prepare_approval_update(_subresource: &str, new: &mut Value, old: &Value) {
    let conditions = new.at("/status/conditions").cloned();
    restore_field(new, old, "spec");
    restore_field(new, old, "status");
    match conditions {
        Some(conditions) => new["status"]["conditions"] = conditions,
        None => new["status"]
            .as_object_mut()
            .into_iter()
            .for_each(|status| drop(status.remove("conditions"))),
    }
}

fn conditions_of_type<'a>(object: &'a Value, type_: &str) -> impl Iterator<Item = &'a Value> {
    items(object, "/status/conditions").filter(move |condition| condition["type"] == *type_)
}

/// Restores the stored `Approved` and `Denied` conditions, so that a status update cannot modify
/// them.
fn restore_approval_conditions(new: &mut Value, old: &Value) {
    for type_ in APPROVAL_CONDITIONS {
        if conditions_of_type(new, type_).count() == conditions_of_type(old, type_).count() {
            let submitted =
                items_mut(new, "/status/conditions").filter(|condition| condition["type"] == type_);
            submitted
                .zip(conditions_of_type(old, type_))
                .for_each(|(submitted, stored)| submitted.clone_from(stored));
        }
    }
}

/// Fills in missing `lastUpdateTime` and `lastTransitionTime` fields of conditions.
fn set_condition_timestamps(new: &mut Value, old: &Value, now: Timestamp) {
    let now = json!(meta::time(now));
    for condition in items_mut(new, "/status/conditions").filter(|condition| condition.is_object())
    {
        if condition["lastUpdateTime"].is_null() {
            condition["lastUpdateTime"] = now.clone();
        }
        if condition["lastTransitionTime"].is_null() {
            let transition_time = conditions_of_type(old, text(condition, "/type"))
                .filter(|previous| previous["status"] == condition["status"])
                .map(|previous| previous["lastTransitionTime"].clone())
                .find(|time| !time.is_null());
            condition["lastTransitionTime"] = transition_time.unwrap_or_else(|| now.clone());
        }
    }
}

fn check_usages(usages: &At<'_>, errors: &mut Errors) {
    if usages.is_empty() {
        usages.required("", errors);
    }
    usages.elements().for_each(|usage| usage.one_of(USAGES, errors));
    let mut seen = BTreeSet::new();
    usages
        .elements()
        .filter(|usage| !seen.insert(usage.text()))
        .for_each(|usage| usage.duplicate(errors));
}

/// Validates a signer name: a domain and a path, each of dot-separated labels. Errors quote only
/// the invalid part.
fn check_signer(at: &At<'_>, errors: &mut Errors) {
    let signer = at.text();
    if signer == LEGACY_SIGNER {
        return at.invalid("the legacy signerName is not allowed via this API version", errors);
    }
    if !at.must_be_set(errors) {
        return;
    }
    let Some((domain, path)) = signer.split_once('/').filter(|(_, path)| !path.contains('/'))
    else {
        return at.invalid(
            "must be a fully qualified domain and path of the form 'example.com/signer-name'",
            errors,
        );
    };
    if domain.len() > DOMAIN_BYTES_MAX {
        errors.push(FieldError::too_long(&at.path, DOMAIN_BYTES_MAX));
    }
    check_dns_labels(at, domain, names::dns_label, errors);
    if !domain.contains('.') {
        at.invalid_value(
            &json!(domain),
            "should be a domain with at least two segments separated by dots",
            errors,
        );
    }
    check_dns_labels(at, path, names::dns_subdomain, errors);
    if signer.len() > SIGNER_BYTES_MAX {
        errors.push(FieldError::too_long(&at.path, SIGNER_BYTES_MAX));
    }
}

fn check_dns_labels(at: &At<'_>, part: &str, rule: fn(&str) -> Vec<String>, errors: &mut Errors) {
    let mut labels = part.split('.').map(|label| (label, rule(label)));
    let Some((label, reasons)) = labels.find(|(_, reasons)| !reasons.is_empty()) else { return };
    let report = |reason| {
        at.invalid_value(&json!(part), format!("validating label {label:?}: {reason}"), errors);
    };
    reasons.into_iter().for_each(report);
}

fn check_conditions(object: &Value, errors: &mut Errors) {
    let at = At::root(object).get("status.conditions");
    check_condition_types(&at, errors);
    let mut decision = None;
    for condition in at.elements() {
        let type_ = condition.get("type");
        let status = condition.get("status");
        if matches!(type_.text(), "Approved" | "Denied" | "Failed") {
            status.required_one_of(&["True"], errors);
        } else {
            status.required_one_of(&["False", "True", "Unknown"], errors);
        }
        if APPROVAL_CONDITIONS.contains(&type_.text())
            && *decision.get_or_insert(type_.text()) != type_.text()
        {
            at.invalid_value(
                type_.value,
                "Approved and Denied conditions are mutually exclusive",
                errors,
            );
        }
    }
}

/// Rejects the removal of `Approved`, `Denied` and `Failed` conditions.
fn check_no_conditions_removed(new: &Value, old: &Value, errors: &mut Errors) {
    let is_removed = |type_: &&str| {
        conditions_of_type(new, type_).count() < conditions_of_type(old, type_).count()
    };
    for type_ in ["Approved", "Denied", "Failed"].into_iter().filter(is_removed) {
        let detail = format!("updates may not remove a condition of type {type_:?}");
        At::root(new).get("status.conditions").forbidden(detail, errors);
    }
}

fn format_state(object: &Value) -> String {
    let has = |type_: &str| {
        items(object, "/status/conditions").any(|condition| condition["type"] == type_)
    };
    let mut state = if has("Denied") {
        "Denied"
    } else if has("Approved") {
        "Approved"
    } else {
        "Pending"
    }
    .to_owned();
    if has("Failed") {
        state += ",Failed";
    }
    if !text(object, "/status/certificate").is_empty() {
        state += ",Issued";
    }
    state
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;

    #[test]
    fn request_must_contain_exactly_one_pem_block() {
        let block = |name: &str| format!("-----BEGIN {name}-----\nMIIB\n-----END {name}-----\n");
        let valid = block("CERTIFICATE REQUEST");
        for (pem, expected) in [
            (valid.clone(), true),
            (format!("\r\n{valid}\n"), true),
            (block("CERTIFICATE"), false),
            (format!("x{valid}{valid}"), false),
            (format!("{valid}{valid}"), false),
            (format!("Subject: CN=jane\n{valid}"), true),
            (format!("x{valid}"), false),
            (String::new(), false),
        ] {
            assert_eq!(is_single_csr_pem(&BASE64_STANDARD.encode(&pem)), expected, "{pem}");
        }
    }

    #[test]
    fn approval_changes_conditions_and_nothing_else() {
        let old = json!({"spec": {"signerName": "a.b/c"}, "status": {"certificate": "x"}});
        let mut new = json!({
            "spec": {"signerName": "d.e/f"},
            "status": {"conditions": [{"type": "Approved", "status": "True"}]},
        });
        CERTIFICATE_SIGNING_REQUEST.prepare_for_subresource_update("approval", &mut new, &old);
        assert_eq!((&new["spec"], &new["status"]["certificate"]), (&old["spec"], &json!("x")));
        assert_eq!(
            CERTIFICATE_SIGNING_REQUEST.validate_subresource_update("approval", &new, &old),
            vec![]
        );
        assert_eq!(format_state(&new), "Approved,Issued");
        assert_eq!(
            CERTIFICATE_SIGNING_REQUEST.validate_subresource_update("approval", &old, &new).len(),
            1
        );
    }

    #[test]
    fn status_update_cannot_add_or_modify_approval() {
        const NOW: &str = "1970-01-01T00:00:00Z";
        let with = |conditions: Value| json!({"status": {"conditions": conditions}});
        let update = |conditions: Value, old: &Value| {
            let mut new = with(conditions);
            CERTIFICATE_SIGNING_REQUEST.complete_status(&mut new, old, Timestamp::UNIX_EPOCH);
            let errors = CERTIFICATE_SIGNING_REQUEST.validate_status_update(&new, old);
            (
                new["status"]["conditions"][0].clone(),
                errors.iter().map(ToString::to_string).collect::<Vec<_>>(),
            )
        };
        let approved = json!({"type": "Approved", "status": "True", "reason": "Mine"});
        let rejected =
            "status.conditions: Forbidden: updates may not add a condition of type \"Approved\"";
        assert_eq!(update(json!([approved]), &with(json!([]))).1, [rejected]);
        let old = with(json!([{
            "type": "Approved",
            "status": "True",
            "reason": "Theirs",
            "lastUpdateTime": NOW,
            "lastTransitionTime": NOW,
        }]));
        assert_eq!(
            update(json!([approved]), &old),
            (old["status"]["conditions"][0].clone(), vec![]),
            "the stored Approved condition is preserved"
        );
        let (failed, errors) =
            update(json!([{"type": "Failed", "status": "True"}]), &with(json!([])));
        assert_eq!(
            (&failed["lastUpdateTime"], &failed["lastTransitionTime"], errors),
            (&json!(NOW), &json!(NOW), vec![])
        );
    }

    #[test]
    fn signer_name_must_be_a_qualified_domain_and_path() {
        let error_of = |signer: &str| {
            let mut errors = Vec::new();
            check_signer(&At::new(&json!(signer), "s"), &mut errors);
            errors.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(error_of("issuers.cert-manager.io/ns.name"), Vec::<String>::new());
        assert_eq!(
            error_of("a/b"),
            [
                "s: Invalid value: \"a\": should be a domain with at least two segments separated by \
              dots"
            ]
        );
        assert!(
            error_of("A.b/c")[0].starts_with("s: Invalid value: \"A.b\": validating label \"A\": ")
        );
        assert_eq!(error_of("a.b/c/d").len(), 1);
    }
}
