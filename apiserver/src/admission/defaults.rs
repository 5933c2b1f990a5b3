//! Selects the class that is annotated as the default, and implements `DefaultIngressClass`.

use async_trait::async_trait;
use kontiki_api::{
    object::{Pointer, meta},
    resources::{INGRESS_CLASSES, INGRESSES},
    status::Status,
};
use serde_json::{Value, json};

use super::{Context, Operation, Plugin, Request, lookup};

const DEFAULT_CLASS_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";
const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";

/// Name of the class annotated as the default. If there are several, the newest wins, with ties
/// broken by name.
pub fn newest_default(classes: &[Value], annotations: &[&str]) -> Option<String> {
    let is_default = |class: &&Value| {
        annotations.iter().any(|name| meta::annotation(class, name) == Some("true"))
    };
    let created = |class: &Value| meta::text(class, "creationTimestamp").to_owned();
    let mut defaults: Vec<&Value> = classes.iter().filter(is_default).collect();
    defaults.sort_by(|left, right| {
        created(right).cmp(&created(left)).then_with(|| meta::name(left).cmp(meta::name(right)))
    });
    defaults.first().map(|class| meta::name(class).to_owned())
}

/// Assigns the default IngressClass to an Ingress that specifies none.
pub struct DefaultIngressClass;

#[async_trait]
impl Plugin for DefaultIngressClass {
    fn name(&self) -> &'static str {
        "DefaultIngressClass"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.operation == Operation::Create && request.is(&INGRESSES)
    }

    async fn mutate(
        &self,
        context: &Context,
        _: &Request<'_>,
        ingress: &mut Value,
        _: &Value,
    ) -> Result<(), Status> {
        let has_class = ingress.at("/spec/ingressClassName").is_some_and(|class| !class.is_null());
        if has_class || meta::annotation(ingress, CLASS_ANNOTATION).is_some() {
            return Ok(());
        }
        if let Some(class) = newest_default(
            &lookup::list(&context.storage, &INGRESS_CLASSES, ""),
            &[DEFAULT_CLASS_ANNOTATION],
        ) {
            ingress["spec"]["ingressClassName"] = json!(class);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_default_class_wins() {
        let class = |name: &str, created: &str, default: &str| {
            json!({
                "metadata": {
                    "name": name,
                    "creationTimestamp": created,
                    "annotations": {(DEFAULT_CLASS_ANNOTATION): default},
                },
            })
        };
        let classes = [
            class("a", "2026-01-01T00:00:00Z", "true"),
            class("c", "2026-01-02T00:00:00Z", "true"),
            class("b", "2026-01-02T00:00:00Z", "true"),
            class("d", "2026-01-03T00:00:00Z", "false"),
        ];
        assert_eq!(newest_default(&classes, &[DEFAULT_CLASS_ANNOTATION]).as_deref(), Some("b"));
        assert_eq!(newest_default(&classes[3..], &[DEFAULT_CLASS_ANNOTATION]), None);
    }
}
