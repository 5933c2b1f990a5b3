//! Name conflicts between CRDs, and the resulting conditions.
//!
//! Given a CRD, the names used by the other CRDs of its group and the time, computes
//! `status.acceptedNames` and the NamesAccepted and Established conditions. Two CRDs in a group
//! never share a plural, singular, short name or kind.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde_json::Value;

use super::{approval, ca_bundle, crd::Names, structural};
use crate::object::{Pointer, set_condition};

/// Names that are taken in a group.
#[derive(Clone, Debug, Default)]
pub struct UsedNames {
    /// Plurals, singulars and short names.
    pub resources: BTreeSet<String>,
    /// Kinds and list kinds.
    pub kinds: BTreeSet<String>,
}

impl UsedNames {
    /// Adds a CRD's accepted names.
    pub fn add(&mut self, names: &Names) {
        self.resources.extend(
            [names.plural.clone(), names.singular.clone()]
                .into_iter()
                .chain(names.short_names.clone()),
        );
        self.kinds.extend([names.kind.clone(), names.list_kind.clone()]);
        self.resources.remove("");
        self.kinds.remove("");
    }
}

/// The reason and message of a false `NamesAccepted` condition.
struct Conflict {
    reason: &'static str,
    message: String,
}

/// Returns the accepted names, and the conflict if any requested name is in use.
fn accept(
    requested: &Names,
    accepted: &Names,
    used_names: &UsedNames,
) -> (Names, Option<Conflict>) {
    let mut names = accepted.clone();
    let in_use = |name: &str| format!("{name:?} is already in use");
    let accept_name = |requested: &str,
                       accepted: &mut String,
                       used_names: &BTreeSet<String>,
                       reason: &'static str| {
        if requested != accepted && used_names.contains(requested) {
            return Some(Conflict { reason, message: in_use(requested) });
        }
        requested.clone_into(accepted);
        None
    };
    // If there are several conflicts, the last is reported.
    let mut conflict =
        accept_name(&requested.plural, &mut names.plural, &used_names.resources, "PluralConflict");
    conflict = accept_name(
        &requested.singular,
        &mut names.singular,
        &used_names.resources,
        "SingularConflict",
    )
    .or(conflict);
    let conflicts: Vec<String> = requested
        .short_names
        .iter()
        .filter(|name| !accepted.short_names.contains(name) && used_names.resources.contains(*name))
        .map(|name| in_use(name))
        .collect();
    match conflicts.as_slice() {
        [] => names.short_names.clone_from(&requested.short_names),
        [message] => {
            conflict = Some(Conflict { reason: "ShortNamesConflict", message: message.clone() });
        }
        many => {
            conflict = Some(Conflict {
                reason: "ShortNamesConflict",
                message: format!("[{}]", many.join(", ")),
            });
        }
    }
    conflict = accept_name(&requested.kind, &mut names.kind, &used_names.kinds, "KindConflict")
        .or(conflict);
    conflict = accept_name(
        &requested.list_kind,
        &mut names.list_kind,
        &used_names.kinds,
        "ListKindConflict",
    )
    .or(conflict);
    names.categories.clone_from(&requested.categories);
    (names, conflict)
}

/// Returns the CRD with its accepted names and conditions updated.
#[must_use]
pub fn reconcile(object: &Value, used_names: &UsedNames, now: Timestamp) -> Value {
    let mut updated = object.clone();
    let accepted = Names::parse(object.at("/status/acceptedNames").unwrap_or(&Value::Null));
    let (names, conflict) = accept(&Names::parse(&object["spec"]["names"]), &accepted, used_names);
    match &conflict {
        Some(Conflict { reason, message }) => {
            set_condition(&mut updated, "NamesAccepted", "False", reason, message, now);
        }
        None => set_condition(
            &mut updated,
            "NamesAccepted",
            "True",
            "NoConflicts",
            "no conflicts found",
            now,
        ),
    }
    let established = super::crd::has_condition(object, "Established");
    if !established && conflict.is_none() {
        let (status, reason, message) =
            match ca_bundle::validation_error(&object["spec"]["conversion"]) {
                Some(_) => {
                    ("False", "InvalidCABundle", "The conversion webhook CABundle is invalid")
                }
                None => ("True", "InitialNamesAccepted", "the initial names have been accepted"),
            };
        set_condition(&mut updated, "Established", status, reason, message, now);
    } else if !established {
        set_condition(
            &mut updated,
            "Established",
            "False",
            "NotAccepted",
            "not all names are accepted",
            now,
        );
    }
    approval::set_approval_condition(&mut updated, now);
    updated["status"]["acceptedNames"] = names.to_value();
    match structural::condition_message(&object["spec"]) {
        Some(message) => {
            set_condition(&mut updated, "NonStructuralSchema", "True", "Violations", &message, now);
        }
        None => {
            if let Some(conditions) = updated["status"]["conditions"].as_array_mut() {
                conditions.retain(|condition| condition["type"] != "NonStructuralSchema");
            }
        }
    }
    updated
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn crd() -> Value {
        json!({
            "spec": {
                "names": {
                    "plural": "foos",
                    "singular": "foo",
                    "kind": "Foo",
                    "listKind": "FooList",
                    "shortNames": ["fo"],
                },
            },
        })
    }

    #[test]
    fn crd_without_name_conflicts_is_established() {
        let now = Timestamp::UNIX_EPOCH;
        let updated = reconcile(&crd(), &UsedNames::default(), now);
        assert_eq!(updated["status"]["acceptedNames"]["shortNames"], json!(["fo"]));
        assert_eq!(updated["status"]["conditions"][0]["reason"], "NoConflicts");
        assert_eq!(updated["status"]["conditions"][1]["reason"], "InitialNamesAccepted");
        assert_eq!(
            reconcile(&updated, &UsedNames::default(), now),
            updated,
            "reconcile is idempotent"
        );
    }

    #[test]
    fn crd_with_invalid_ca_bundle_is_not_established() {
        let now = Timestamp::UNIX_EPOCH;
        let mut crd = crd();
        crd["spec"]["conversion"] =
            json!({"strategy": "Webhook", "webhook": {"clientConfig": {"caBundle": "Cg=="}}});
        let updated = reconcile(&crd, &UsedNames::default(), now);
        let established = &updated["status"]["conditions"][1];
        assert_eq!(
            (&established["status"], &established["reason"]),
            (&json!("False"), &json!("InvalidCABundle"))
        );
        assert_eq!(
            reconcile(&updated, &UsedNames::default(), now),
            updated,
            "reconcile is idempotent"
        );
    }

    #[test]
    fn legacy_crd_gets_non_structural_schema_condition() {
        let now = Timestamp::UNIX_EPOCH;
        let mut old = crd();
        old["spec"]["preserveUnknownFields"] = json!(true);
        old["spec"]["versions"] = json!([{"name": "v1"}]);
        let mut updated = reconcile(&old, &UsedNames::default(), now);
        let reason = "spec.preserveUnknownFields: Invalid value: true: must be false";
        assert_eq!(updated["status"]["conditions"][2]["message"], reason);
        updated["spec"]["preserveUnknownFields"] = json!(false);
        assert_eq!(
            reconcile(&updated, &UsedNames::default(), now)["status"]["conditions"]
                .as_array()
                .map(Vec::len),
            Some(2)
        );
    }

    #[test]
    fn conflicting_name_is_rejected_unless_already_accepted() {
        let now = Timestamp::UNIX_EPOCH;
        let mut used_names = UsedNames::default();
        used_names.add(&Names { kind: "Foo".into(), plural: "bars".into(), ..Names::default() });
        let updated = reconcile(&crd(), &used_names, now);
        assert_eq!(updated["status"]["conditions"][0]["reason"], "KindConflict");
        assert_eq!(updated["status"]["conditions"][0]["message"], "\"Foo\" is already in use");
        assert_eq!(updated["status"]["conditions"][1]["status"], "False");
        assert_eq!(updated["status"]["acceptedNames"]["kind"], "");
        let established = reconcile(&crd(), &UsedNames::default(), now);
        let later = reconcile(&established, &used_names, now);
        assert_eq!(
            later["status"]["conditions"][1]["status"], "True",
            "accepted names are not revoked"
        );
    }

    #[test]
    fn kind_conflict_takes_precedence_over_short_name_conflict() {
        let mut used_names = UsedNames::default();
        used_names.add(&Names {
            kind: "Foo".into(),
            short_names: vec!["fo".into()],
            ..Names::default()
        });
        let updated = reconcile(&crd(), &used_names, Timestamp::UNIX_EPOCH);
        assert_eq!(updated["status"]["conditions"][0]["reason"], "KindConflict");
    }
}
