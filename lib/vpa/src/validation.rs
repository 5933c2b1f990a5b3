//! Validation of a VerticalPodAutoscaler beyond the CRD schema. The upstream VPA performs these
//! checks in its admission webhook.

use kontiki_api::field::FieldError;
use serde_json::{Value, json};

use crate::{
    amounts::{Resource, quantity},
    api::{ContainerPolicy, Spec},
};

const NO_STARTUP_BOOST: &str = "the built-in autoscaler does not support startup boosts";

/// Returns all validation errors of a spec that has already passed CRD schema validation.
pub fn validate(spec: &Spec) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for (field, value) in [("kind", &spec.target_ref.kind), ("name", &spec.target_ref.name)] {
        if value.is_empty() {
            errors.push(FieldError::required(format!("spec.targetRef.{field}"), ""));
        }
    }
    if spec.recommenders.len() > 1 {
        errors.push(FieldError::forbidden(
            "spec.recommenders",
            "at most one recommender may be specified",
        ));
    }
    if spec.startup_boost.is_some() {
        errors.push(FieldError::forbidden("spec.startupBoost", NO_STARTUP_BOOST));
    }
    if let Some(replicas) = spec.update_policy.min_replicas.filter(|replicas| *replicas < 1) {
        errors.push(FieldError::invalid(
            "spec.updatePolicy.minReplicas",
            &json!(replicas),
            "must be positive",
        ));
    }
    for (index, requirement) in spec.update_policy.eviction_requirements.iter().enumerate() {
        validate_names(
            &format!("spec.updatePolicy.evictionRequirements[{index}].resources"),
            &requirement.resources,
            &mut errors,
        );
    }
    for (index, policy) in spec.resource_policy.container_policies.iter().enumerate() {
        validate_policy(
            &format!("spec.resourcePolicy.containerPolicies[{index}]"),
            policy,
            &mut errors,
        );
    }
    errors
}

fn validate_policy(path: &str, policy: &ContainerPolicy, errors: &mut Vec<FieldError>) {
    if policy.container_name.is_empty() {
        errors.push(FieldError::required(
            format!("{path}.containerName"),
            "a container's name, or * for all",
        ));
    }
    if policy.startup_boost.is_some() {
        errors.push(FieldError::forbidden(format!("{path}.startupBoost"), NO_STARTUP_BOOST));
    }
    validate_names(
        &format!("{path}.controlledResources"),
        policy.controlled_resources.as_deref().unwrap_or_default(),
        errors,
    );
    let mut invalid = |field: &str, value: &Value, detail: &str| {
        errors.push(FieldError::invalid(format!("{path}.{field}"), value, detail));
    };
    for (resource, minimum) in policy.min_allowed.entries().filter(|(_, minimum)| *minimum < 0) {
        invalid(
            &format!("minAllowed[{}]", resource.name()),
            &json!(resource.format(minimum)),
            "must not be negative",
        );
    }
    for (resource, maximum) in policy.max_allowed.entries() {
        let minimum = policy.min_allowed[resource].unwrap_or(0);
        if maximum < minimum {
            let detail = format!("must not be less than the minimum, {}", resource.format(minimum));
            invalid(
                &format!("maxAllowed[{}]", resource.name()),
                &json!(resource.format(maximum)),
                &detail,
            );
        }
    }
    if quantity(&policy.oom_bump_up_ratio).is_some_and(|ratio| ratio.milli() < 1000) {
        invalid("oomBumpUpRatio", &policy.oom_bump_up_ratio, "must be at least 1");
    }
    if quantity(&policy.oom_min_bump_up).is_some_and(|bytes| bytes.is_negative()) {
        invalid("oomMinBumpUp", &policy.oom_min_bump_up, "must not be negative");
    }
}

fn validate_names(path: &str, names: &[String], errors: &mut Vec<FieldError>) {
    let supported = Resource::ALL.map(Resource::name);
    let unknown = names.iter().enumerate().filter(|(_, name)| !supported.contains(&name.as_str()));
    errors.extend(unknown.map(|(index, name)| {
        FieldError::not_supported(format!("{path}[{index}]"), &json!(name), &supported)
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validation_errors_report_the_invalid_field() {
        let policy = json!({
            "controlledResources": ["cpu", "gpu"],
            "minAllowed": {"cpu": 2, "memory": "-1"},
            "maxAllowed": {"cpu": "1"},
            "oomBumpUpRatio": "0.5",
            "oomMinBumpUp": -1,
        });
        let spec = json!({
            "targetRef": {"kind": "Deployment"},
            "recommenders": [{"name": "a"}, {"name": "b"}],
            "startupBoost": {},
            "updatePolicy": {"minReplicas": 0},
            "resourcePolicy": {"containerPolicies": [policy]},
        });
        let errors = validate(&serde_json::from_value(spec).unwrap());
        let fields: Vec<_> =
            errors.iter().filter_map(|error| error.field.rsplit('.').next()).collect();
        assert_eq!(
            fields.join(" "),
            "name recommenders startupBoost minReplicas containerName controlledResources[1] \
             minAllowed[memory] maxAllowed[cpu] oomBumpUpRatio oomMinBumpUp"
        );
    }
}
