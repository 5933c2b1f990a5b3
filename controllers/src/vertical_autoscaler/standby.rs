//! Suspends the built-in autoscaler while a Deployment runs a component of the upstream VPA.
//!
//! The recommender and the updater read the standby state from this module. The admission plugin
//! reads it from a ConfigMap, which this module maintains.

use std::{collections::BTreeSet, sync::Arc};

use kontiki_api::resources::CONFIG_MAPS;
use kontiki_client::{DeleteOptions, reflector::ObjectKey};
use kontiki_vpa::STANDBY_CONFIG_MAP;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Context, Controller};
use crate::{
    model::{Workload, or_default},
    run::{Queue, ReconcileResult, ignore_not_found},
};

const RECOMMENDER: &str = "vpa-recommender";
const IMAGES: [&str; 3] = [RECOMMENDER, "vpa-updater", "vpa-admission-controller"];

/// The Deployments that run upstream VPA components.
#[derive(Default)]
pub struct Standby(Mutex<BTreeSet<ObjectKey>>);

impl Standby {
    /// Tracks the upstream VPA Deployments, and enqueues a sync of the standby ConfigMap at startup
    /// and whenever that set changes.
    pub fn watch(context: &Context, queue: &Queue) -> Arc<Self> {
        let standby = Arc::new(Self::default());
        queue.add(ObjectKey::default());
        let state = Arc::clone(&standby);
        let queue = Arc::clone(queue);
        context.deployments.on_change(move |change| {
            let is_component = change.new.as_deref().is_some_and(is_upstream_component);
            let mut deployments = state.0.lock();
            let is_changed = if is_component {
                deployments.insert(change.key.clone())
            } else {
                deployments.remove(&change.key)
            };
            if is_changed {
                queue.add(ObjectKey::default());
            }
        });
        standby
    }

    /// The reason why the built-in autoscaler is suspended; `None` if it is active.
    pub fn reason(&self) -> Option<String> {
        let deployment = self.0.lock().first()?.to_string();
        Some(format!(
            "The built-in Vertical Pod Autoscaler is suspended, because Deployment {deployment} \
             runs upstream's"
        ))
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Container {
    #[serde(deserialize_with = "or_default")]
    image: String,
    #[serde(deserialize_with = "or_default")]
    command: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    args: Vec<String>,
}

/// Whether a Deployment runs an upstream VPA component. A recommender with a non-default
/// `--recommender-name` does not count, because it serves only the autoscalers that select it.
fn is_upstream_component(deployment: &Workload) -> bool {
    let containers = Vec::<Container>::deserialize(&deployment.spec.template["spec"]["containers"])
        .unwrap_or_default();
    let is_component = |container: &Container| {
        let repository = container.image.rsplit('/').next().unwrap_or_default();
        let image = IMAGES.into_iter().find(|image| repository.starts_with(image));
        image.is_some_and(|image| {
            image != RECOMMENDER || recommender_name(container).is_none_or(|name| name == "default")
        })
    };
    deployment.spec.replicas > 0 && containers.iter().any(is_component)
}

fn recommender_name(container: &Container) -> Option<&str> {
    container
        .command
        .iter()
        .chain(&container.args)
        .flat_map(|argument| argument.splitn(2, '='))
        .skip_while(|token| token.trim_start_matches('-') != "recommender-name")
        .nth(1)
}

/// Creates, updates or deletes the standby ConfigMap.
pub(super) async fn reconcile(controller: Arc<Controller>, _: ObjectKey) -> ReconcileResult {
    let client = controller.context.client();
    let (namespace, name) = STANDBY_CONFIG_MAP;
    let current = match client.get::<Value>(CONFIG_MAPS, namespace, name).await {
        Err(error) if error.is_not_found() => None,
        result => Some(result?),
    };
    let Some(reason) = controller.standby.reason() else {
        if current.is_some() {
            ignore_not_found(
                client.delete(CONFIG_MAPS, namespace, name, &DeleteOptions::default()).await,
            )?;
            tracing::info!("the built-in Vertical Pod Autoscaler resumes");
        }
        return Ok(None);
    };
    let desired = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": { "name": name },
        "data": { "reason": reason },
    });
    match current {
        None => {
            client.create::<()>(CONFIG_MAPS, namespace, &desired).await?;
            tracing::info!("{reason}");
        }
        Some(current) if current["data"] != desired["data"] => {
            client.update::<()>(CONFIG_MAPS, namespace, name, &desired).await?;
        }
        Some(_) => {}
    }
    // The ConfigMap has no informer, so its deletion is noticed by polling.
    Ok(Some(controller.settings.updater_interval))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn components_are_recognized_by_their_image() {
        for (image, arguments, replicas, expected) in [
            ("registry.k8s.io/autoscaling/vpa-updater:1.5.1", json!([]), 1, true),
            ("mirror:5000/vpa-recommender-arm64@sha256:00", json!(["--v=4"]), 1, true),
            ("vpa-recommender", json!(["--recommender-name=default"]), 1, true),
            ("vpa-recommender", json!(["--recommender-name", "frugal"]), 1, false),
            ("vpa-admission-controller", json!([]), 0, false),
            ("vpa-updater/nginx", json!([]), 1, false),
        ] {
            let template = json!({"spec": {"containers": [{"image": image, "args": arguments}]}});
            let deployment = serde_json::from_value(
                json!({"spec": {"replicas": replicas, "template": template}}),
            )
            .unwrap();
            assert_eq!(is_upstream_component(&deployment), expected, "{image} {arguments}");
        }
    }
}
