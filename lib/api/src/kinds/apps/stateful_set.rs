//! The strategy for StatefulSet objects.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::{
    check::{At, Errors, specs_equal_except, validate},
    field::FieldError,
    kinds::{
        common::{AGE, NAME, age, column, default, ensure_map, items_mut, name},
        core::persistent_volume_claim,
        deployment::template_cells,
        kind::Kind,
        pod::{set_template_defaults, validate_long_running_template, warnings},
        status::check_collision_count,
        volume::claim,
        warnings::for_pvc_spec,
    },
    names,
    object::Pointer,
};

/// Spec fields that an update may change.
const MUTABLE_SPEC_FIELDS: [&str; 7] = [
    "replicas",
    "ordinals",
    "template",
    "updateStrategy",
    "revisionHistoryLimit",
    "persistentVolumeClaimRetentionPolicy",
    "minReadySeconds",
];
const IMMUTABLE_SPEC_DETAIL: &str = "updates to statefulset spec for fields other than 'replicas', \
                         'ordinals', 'template', 'updateStrategy', 'revisionHistoryLimit', \
                         'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are \
                         forbidden";

pub static STATEFUL_SET: Kind = Kind {
    validate_name: names::dns_label,
    defaults: set_defaults,
    prepare_for_create: |object, _now| {
        object["status"] = json!({"replicas": 0, "availableReplicas": 0});
    },
    validate: check,
    validate_update: |new, old, errors| {
        errors.retain(applies_to_update);
        // A stored StatefulSet may predate template validation. It must remain possible to scale or
        // fix it.
        if errors.iter().any(is_pod_spec_error) {
            let mut old_errors = Vec::new();
            check(old, &mut old_errors);
            if old_errors.iter().any(applies_to_update) {
                errors.retain(|error| !is_pod_spec_error(error));
            }
        }
        if !specs_equal_except(new, old, &MUTABLE_SPEC_FIELDS) {
            At::root(new).get("spec").forbidden(IMMUTABLE_SPEC_DETAIL, errors);
        }
    },
    validate_status: check_status,
    warnings: |object, _| {
        let mut all_warnings = warnings::for_pod_template(&At::root(object).get("spec.template"));
        let claims = At::root(object).get("spec").items("volumeClaimTemplates");
        all_warnings.extend(
            claims.flat_map(|claim| for_pvc_spec(&At::new(claim.get("spec").value, claim.path))),
        );
        if object["spec"]["revisionHistoryLimit"].as_i64().is_some_and(|limit| limit < 0) {
            let detail =
                "a negative value retains all historical revisions; a value >= 0 is recommended";
            all_warnings.push(format!("spec.revisionHistoryLimit: {detail}"));
        }
        all_warnings
    },
    columns: &[
        NAME,
        column("Ready", "string", 0, "Number of ready pods out of the desired number."),
        AGE,
        column("Containers", "string", 1, "Names of the template's containers."),
        column("Images", "string", 1, "Images of the template's containers."),
    ],
    cells: |object, now| {
        let number = |pointer: &str| object.at(pointer).and_then(Value::as_i64).unwrap_or(0);
        let ready = format!("{}/{}", number("/status/readyReplicas"), number("/spec/replicas"));
        let [containers, images, _] = template_cells(object);
        vec![name(object), json!(ready), age(object, now), containers, images]
    },
    ..Kind::WITH_GENERATION_AND_STATUS
};

/// Whether an error is also reported on update. Errors in `volumeClaimTemplates` and `serviceName`
/// are not, because these fields are immutable.
fn applies_to_update(error: &FieldError) -> bool {
    !["spec.volumeClaimTemplates", "spec.serviceName"]
        .iter()
        .any(|field| error.field.starts_with(field))
}

/// Whether an error comes from pod spec validation, as opposed to the StatefulSet's own
/// restrictions on the template.
fn is_pod_spec_error(error: &FieldError) -> bool {
    let restricted_fields =
        ["spec.template.spec.restartPolicy", "spec.template.spec.activeDeadlineSeconds"];
    error.field.starts_with("spec.template.spec.")
        && !restricted_fields.contains(&error.field.as_str())
}

fn set_defaults(object: &mut Value) {
    if let Some(template) = object.at_mut("/spec/template") {
        set_template_defaults(template);
    }
    for claim in items_mut(object, "/spec/volumeClaimTemplates") {
        claim["kind"] = json!("PersistentVolumeClaim");
        claim["apiVersion"] = json!("v1");
        persistent_volume_claim::set_defaults(claim);
        claim["status"] = json!({"phase": "Pending"});
    }
    let Some(spec) = ensure_map(object, "spec") else { return };
    default(spec, "replicas", 1);
    default(spec, "revisionHistoryLimit", 10);
    default(spec, "podManagementPolicy", "OrderedReady");
    default(spec, "serviceName", "");
    let Some(strategy) = spec.entry("updateStrategy").or_insert_with(|| json!({})).as_object_mut()
    else {
        return;
    };
    if !strategy.contains_key("type") {
        strategy.insert("type".into(), json!("RollingUpdate"));
        default(strategy, "rollingUpdate", json!({}));
    }
    if strategy["type"] == "RollingUpdate"
        && let Some(rolling) = strategy.get_mut("rollingUpdate").and_then(Value::as_object_mut)
    {
        default(rolling, "partition", 0);
    }
    if let Some(policy) = spec
        .entry("persistentVolumeClaimRetentionPolicy")
        .or_insert_with(|| json!({}))
        .as_object_mut()
    {
        default(policy, "whenDeleted", "Retain");
        default(policy, "whenScaled", "Retain");
    }
}

fn check(object: &Value, errors: &mut Errors) {
    let spec = At::root(object).get("spec");
    let management = spec.get("podManagementPolicy");
    if !["OrderedReady", "Parallel"].contains(&management.text()) {
        management.invalid("must be 'OrderedReady' or 'Parallel'", errors);
    }
    check_strategy(&spec.get("updateStrategy"), errors);
    for field in ["whenDeleted", "whenScaled"] {
        spec.get("persistentVolumeClaimRetentionPolicy")
            .get(field)
            .one_of(&["Retain", "Delete"], errors);
    }
    for field in ["replicas", "minReadySeconds", "ordinals.start"] {
        spec.get(field).not_negative(errors);
    }
    spec.get("serviceName").validate_if_non_empty(names::dns_label, errors);
    for template in spec.items("volumeClaimTemplates") {
        claim::check_spec(&template.get("spec"), errors);
    }
    let selector = spec.get("selector");
    let mut is_valid_selector = true;
    if !selector.must_be_set(errors) {
        validate::selector_matches_template(&spec, errors);
    } else {
        is_valid_selector = selector.check_label_selector(errors);
        if selector.get("matchLabels").is_empty() && selector.get("matchExpressions").is_empty() {
            selector.invalid("empty selector is invalid for statefulset", errors);
        }
        if is_valid_selector {
            validate::selector_matches_template(&spec, errors);
        } else {
            selector.invalid_selector("", errors);
        }
    }
    // Skip template validation if the selector is invalid.
    if is_valid_selector {
        errors.extend(validate_long_running_template(
            &template_with_claim_volumes(object),
            "spec.template",
            "StatefulSet",
        ));
    }
}

/// Returns the pod template with a volume for each claim template, and without `hostname` and
/// `subdomain`, which the controller sets.
fn template_with_claim_volumes(object: &Value) -> Value {
    let mut template = object["spec"]["template"].clone();
    if let Some(spec) = template.get_mut("spec").and_then(Value::as_object_mut) {
        spec.retain(|field, _| !matches!(field.as_str(), "hostname" | "subdomain"));
    }
    let claims: BTreeSet<&str> = crate::kinds::common::items(object, "/spec/volumeClaimTemplates")
        .map(|claim| crate::object::text(claim, "/metadata/name"))
        .collect();
    if claims.is_empty() {
        return template;
    }
    let template_volumes =
        template.at("/spec/volumes").and_then(Value::as_array).cloned().unwrap_or_default();
    let template_volumes = template_volumes
        .into_iter()
        .filter(|volume| !claims.iter().any(|claim| volume["name"] == **claim));
    let claim_volumes = claims
        .iter()
        .map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
    let volumes: Vec<Value> = claim_volumes.chain(template_volumes).collect();
    template["spec"]["volumes"] = volumes.into();
    template
}

fn check_strategy(strategy: &At<'_>, errors: &mut Errors) {
    let rolling = strategy.get("rollingUpdate");
    match strategy.get("type").text() {
        "OnDelete" if rolling.is_set() => {
            rolling.invalid("only allowed for updateStrategy 'RollingUpdate'", errors);
        }
        "OnDelete" => {}
        "RollingUpdate" => {
            rolling.get("partition").not_negative(errors);
            let unavailable = rolling.get("maxUnavailable");
            if unavailable.is_set() {
                unavailable.int_or_percent(errors);
                unavailable.at_most_100_percent(errors);
                if unavailable.is_zero_int_or_percent() {
                    unavailable.invalid("cannot be 0", errors);
                }
            }
        }
        _ => {
            let detail = "must be 'RollingUpdate' or 'OnDelete'";
            errors.push(FieldError::invalid_as(
                "apps.StatefulSetUpdateStrategy",
                &strategy.path,
                strategy.value,
                detail,
            ));
        }
    }
}

fn check_status(new: &Value, old: &Value, errors: &mut Errors) {
    let status = At::root(new).get("status");
    let count = |field: &str| status.get(field).number().unwrap_or(0);
    let fields = ["readyReplicas", "currentReplicas", "updatedReplicas", "availableReplicas"];
    for field in ["replicas", "observedGeneration", "collisionCount"].iter().chain(&fields) {
        status.get(field).not_negative(errors);
    }
    for field in fields.iter().filter(|field| count(field) > count("replicas")) {
        status.get(field).invalid("cannot be greater than status.replicas", errors);
    }
    if count("availableReplicas") > count("readyReplicas") {
        status
            .get("availableReplicas")
            .invalid("cannot be greater than status.readyReplicas", errors);
    }
    check_collision_count(new, old, errors);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;

    fn stateful_set() -> Value {
        let mut object = json!({
            "metadata": {"name": "db"},
            "spec": {
                "selector": {"matchLabels": {"app": "db"}},
                "serviceName": "db",
                "volumeClaimTemplates": [{
                    "metadata": {"name": "data"},
                    "spec": {
                        "accessModes": ["ReadWriteOnce"],
                        "resources": {"requests": {"storage": "1Gi"}},
                    },
                }],
                "template": {
                    "metadata": {"labels": {"app": "db"}},
                    "spec": {
                        "containers": [{
                            "name": "a",
                            "image": "a:1",
                            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
                        }],
                    },
                },
            },
        });
        STATEFUL_SET.set_defaults(&mut object);
        object
    }

    #[test]
    fn stateful_set_is_defaulted_and_can_mount_claim_templates() {
        let object = stateful_set();
        assert_eq!(STATEFUL_SET.validate(&object), vec![]);
        assert_eq!(
            object["spec"]["updateStrategy"],
            json!({"type": "RollingUpdate", "rollingUpdate": {"partition": 0}})
        );
        assert_eq!(object["spec"]["volumeClaimTemplates"][0]["spec"]["volumeMode"], "Filesystem");
    }

    #[test]
    fn update_rejects_immutable_fields_and_new_template_errors() {
        let old = stateful_set();
        let mut new = old.clone();
        new["spec"]["replicas"] = json!(3);
        assert_eq!(STATEFUL_SET.validate_update(&new, &old), vec![]);
        new["spec"]["serviceName"] = json!("other");
        let errors = STATEFUL_SET.validate_update(&new, &old);
        assert_eq!(errors[0].to_string(), format!("spec: Forbidden: {IMMUTABLE_SPEC_DETAIL}"));
        let invalid = |replicas: i64| {
            let mut invalid = old.clone();
            invalid["spec"]["replicas"] = json!(replicas);
            invalid["spec"]["template"]["spec"]["containers"][0]["name"] = json!("A");
            invalid
        };
        assert_eq!(STATEFUL_SET.validate_update(&invalid(1), &old).len(), 1);
        assert_eq!(
            STATEFUL_SET.validate_update(&invalid(0), &invalid(1)),
            vec![],
            "existing template errors are tolerated"
        );
    }

    #[test]
    fn ready_replicas_cannot_exceed_replicas() {
        let new = json!({"status": {"replicas": 1, "readyReplicas": 2}});
        let errors = STATEFUL_SET.validate_status_update(&new, &json!({}));
        assert_eq!(
            errors[0].to_string(),
            "status.readyReplicas: Invalid value: 2: cannot be greater than status.replicas"
        );
    }
}
