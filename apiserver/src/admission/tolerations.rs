//! `DefaultTolerationSeconds`: adds default tolerations for the not-ready and unreachable taints to
//! pods that do not tolerate them.

use async_trait::async_trait;
use kontiki_api::{object::Pointer, resources::PODS, status::Status};
use serde_json::{Value, json};

use super::{Context, Operation, Plugin, Request};

const TAINT_KEYS: [&str; 2] = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"];

pub struct DefaultTolerationSeconds(pub TolerationSeconds);

/// Default `tolerationSeconds` for the not-ready and unreachable node taints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TolerationSeconds {
    pub not_ready: u32,
    pub unreachable: u32,
}

impl Default for TolerationSeconds {
    fn default() -> Self {
        Self { not_ready: 300, unreachable: 300 }
    }
}

#[async_trait]
impl Plugin for DefaultTolerationSeconds {
    fn name(&self) -> &'static str {
        "DefaultTolerationSeconds"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        matches!(request.operation, Operation::Create | Operation::Update) && request.is(&PODS)
    }

    async fn mutate(
        &self,
        _: &Context,
        _: &Request<'_>,
        object: &mut Value,
        _: &Value,
    ) -> Result<(), Status> {
        add_default_tolerations(object, self.0);
        Ok(())
    }
}

fn add_default_tolerations(pod: &mut Value, defaults: TolerationSeconds) {
    let mut tolerations =
        pod.at("/spec/tolerations").and_then(Value::as_array).cloned().unwrap_or_default();
    let old_len = tolerations.len();
    for (key, seconds) in TAINT_KEYS.into_iter().zip([defaults.not_ready, defaults.unreachable]) {
        let covers = |toleration: &Value| {
            let toleration_key = toleration["key"].as_str().unwrap_or_default();
            (toleration_key == key || toleration_key.is_empty())
                && matches!(toleration["effect"].as_str().unwrap_or_default(), "NoExecute" | "")
        };
        if !tolerations.iter().any(covers) {
            tolerations.push(json!({
                "key": key,
                "operator": "Exists",
                "effect": "NoExecute",
                "tolerationSeconds": seconds,
            }));
        }
    }
    if tolerations.len() > old_len {
        pod["spec"]["tolerations"] = Value::Array(tolerations);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_tolerations_are_added_unless_taint_is_already_tolerated() {
        let mut pod = json!({
            "metadata": {"name": "a"},
            "spec": {"tolerations": [{"key": TAINT_KEYS[0], "operator": "Exists"}]},
        });
        add_default_tolerations(
            &mut pod,
            TolerationSeconds { unreachable: 20, ..TolerationSeconds::default() },
        );
        let added = json!({
            "key": TAINT_KEYS[1],
            "operator": "Exists",
            "effect": "NoExecute",
            "tolerationSeconds": 20,
        });
        assert_eq!(
            pod["spec"]["tolerations"],
            json!([{"key": TAINT_KEYS[0], "operator": "Exists"}, added])
        );
        let tolerates_all = json!({"spec": {"tolerations": [{"operator": "Exists"}]}});
        let mut pod = tolerates_all.clone();
        add_default_tolerations(&mut pod, TolerationSeconds::default());
        assert_eq!(pod, tolerates_all);
    }
}
