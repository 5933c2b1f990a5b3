//! `Priority`: sets a pod's priority from its PriorityClass.
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/pod-priority-preemption/>

use std::sync::Arc;

use async_trait::async_trait;
use kontiki_api::{
    kinds::scheduling::is_system,
    object::{meta, text},
    resources::{PODS, PRIORITY_CLASSES},
    status::Status,
};
use serde_json::{Value, json};

use super::{Context, Operation, Plugin, Request, lookup};

const DEFAULT_PREEMPTION_POLICY: &str = "PreemptLowerPriority";

pub struct Priority;

#[async_trait]
impl Plugin for Priority {
    fn name(&self) -> &'static str {
        "Priority"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        let is_write = matches!(request.operation, Operation::Create | Operation::Update);
        is_write && request.is(&PODS)
            || request.operation != Operation::Connect && request.is(&PRIORITY_CLASSES)
    }

    async fn mutate(
        &self,
        context: &Context,
        request: &Request<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        // `deletecollection` is allowed: the server recreates the system classes.
        if request.operation == Operation::Delete
            && is_system(request.name)
            && !request.is_delete_collection
        {
            return Err(request.forbidden("this is a system priority class and cannot be deleted"));
        }
        if !request.is(&PODS) {
            return Ok(());
        }
        if request.operation == Operation::Update {
            preserve_priority(object, old);
            return Ok(());
        }
        let name = text(object, "/spec/priorityClassName").to_owned();
        let class = if name.is_empty() {
            global_default(&lookup::list_decoded(&context.storage, &PRIORITY_CLASSES))
        } else {
            let not_found =
                || request.forbidden(format!("no PriorityClass with name {name} was found"));
            Some(Arc::new(
                lookup::find(&context.storage, &PRIORITY_CLASSES, "", &name)
                    .await?
                    .ok_or_else(not_found)?,
            ))
        };
        set_priority(object, class.as_deref()).map_err(|error| request.forbidden(error.to_string()))
    }

    async fn validate(
        &self,
        context: &Context,
        request: &Request<'_>,
        object: &Value,
        _: &Value,
    ) -> Result<(), Status> {
        if !request.is(&PRIORITY_CLASSES)
            || request.operation == Operation::Delete
            || object["globalDefault"] != true
        {
            return Ok(());
        }
        match global_default(&lookup::list_decoded(&context.storage, &PRIORITY_CLASSES)) {
            Some(other)
                if request.operation == Operation::Create
                    || meta::name(&other) != meta::name(object) =>
            {
                let name = meta::name(&other);
                let message = format!(
                    "PriorityClass {name} is already marked as default. Only one default can exist"
                );
                Err(request.forbidden(message))
            }
            _ => Ok(()),
        }
    }
}

/// The `globalDefault` class; if there are several, the one with the lowest value.
fn global_default(classes: &[Arc<Value>]) -> Option<Arc<Value>> {
    let defaults = classes.iter().filter(|class| class["globalDefault"] == true);
    defaults.min_by_key(|class| class["value"].as_i64().unwrap_or(0)).cloned()
}

/// Preserves `priority` and `preemptionPolicy` if an update omits them.
fn preserve_priority(pod: &mut Value, old: &Value) {
    for field in ["priority", "preemptionPolicy"] {
        let old_value = old["spec"].get(field).filter(|value| !value.is_null());
        if let Some(old_value) =
            old_value.filter(|_| pod["spec"].get(field).is_none_or(Value::is_null))
        {
            pod["spec"][field] = old_value.clone();
        }
    }
}

/// A field of the pod differs from its PriorityClass's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum ClassConflict {
    #[error(
        "the integer value of priority ({requested}) must not be provided in pod spec; priority \
         admission controller computed {computed} from the given PriorityClass name"
    )]
    Priority { requested: i64, computed: i64 },
    #[error(
        "the string value of PreemptionPolicy ({requested}) must not be provided in pod spec; \
         priority admission controller computed {computed} from the given PriorityClass name"
    )]
    PreemptionPolicy { requested: String, computed: String },
}

fn set_priority(pod: &mut Value, class: Option<&Value>) -> Result<(), ClassConflict> {
    let spec = &mut pod["spec"];
    let priority = class.and_then(|class| class["value"].as_i64()).unwrap_or(0);
    if let Some(requested) =
        spec.get("priority").and_then(Value::as_i64).filter(|requested| *requested != priority)
    {
        return Err(ClassConflict::Priority { requested, computed: priority });
    }
    if let Some(class) = class {
        spec["priorityClassName"] = json!(meta::name(class));
    }
    spec["priority"] = json!(priority);
    let policy = class.map_or(DEFAULT_PREEMPTION_POLICY, |class| {
        class["preemptionPolicy"].as_str().unwrap_or(DEFAULT_PREEMPTION_POLICY)
    });
    if let Some(requested) = spec
        .get("preemptionPolicy")
        .and_then(Value::as_str)
        .filter(|requested| *requested != policy)
    {
        return Err(ClassConflict::PreemptionPolicy {
            requested: requested.to_owned(),
            computed: policy.to_owned(),
        });
    }
    spec["preemptionPolicy"] = json!(policy);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn priority_is_set_from_class_and_conflicting_value_is_rejected() {
        let class =
            json!({"metadata": {"name": "high"}, "value": 1000, "preemptionPolicy": "Never"});
        let mut pod = json!({"spec": {}});
        assert_eq!(set_priority(&mut pod, Some(&class)), Ok(()));
        assert_eq!(
            pod["spec"],
            json!({"priorityClassName": "high", "priority": 1000, "preemptionPolicy": "Never"})
        );
        let mut conflicting = json!({"spec": {"priority": 7}});
        assert!(
            set_priority(&mut conflicting, Some(&class))
                .unwrap_err()
                .to_string()
                .contains("computed 1000 from the given PriorityClass name")
        );
        let mut plain = json!({"spec": {}});
        assert_eq!(set_priority(&mut plain, None), Ok(()));
        assert_eq!(
            plain["spec"],
            json!({"priority": 0, "preemptionPolicy": "PreemptLowerPriority"})
        );
    }

    #[test]
    fn lowest_global_default_wins_and_update_preserves_priority() {
        let class = |name: &str, value: i64, default: bool| {
            json!({
                "metadata": {"name": name},
                "value": value,
                "globalDefault": default,
            })
        };
        let selected = global_default(
            &[class("a", 5, true), class("b", 3, true), class("c", 1, false)].map(Arc::new),
        );
        assert_eq!(selected.map(|class| meta::name(&class).to_owned()).as_deref(), Some("b"));
        let mut pod = json!({"spec": {}});
        preserve_priority(&mut pod, &json!({"spec": {"priority": 3, "preemptionPolicy": "Never"}}));
        assert_eq!(pod["spec"], json!({"priority": 3, "preemptionPolicy": "Never"}));
    }

    #[tokio::test]
    async fn system_priority_classes_cannot_be_deleted_individually() {
        let handle = crate::testing::server().await;
        let user = crate::auth::UserInfo::apiserver();
        let classes = "/apis/scheduling.k8s.io/v1/priorityclasses";
        let class = json!({"metadata": {"name": "system-node-critical"}, "value": 2_000_001_000});
        crate::testing::call(&handle, &user, http::Method::POST, classes, &class).await;
        let path = format!("{classes}/system-node-critical");
        let (code, body) =
            crate::testing::call(&handle, &user, http::Method::DELETE, &path, &json!(null)).await;
        let message = "priorityclasses.scheduling.k8s.io \"system-node-critical\" is forbidden: \
                       this is a system priority class and cannot be deleted";
        assert_eq!((code.as_u16(), &body["message"]), (403, &json!(message)));
        let (code, body) =
            crate::testing::call(&handle, &user, http::Method::DELETE, classes, &json!(null)).await;
        assert_eq!(code, 200, "deletecollection is allowed: {body}");
    }
}
