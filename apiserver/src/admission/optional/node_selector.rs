//! `PodNodeSelector`: applies a namespace's node selector to its pods.

use std::collections::BTreeMap;

use async_trait::async_trait;
use kontiki_api::{object::meta, resources::NAMESPACES, status::Status};
use serde::Deserialize;
use serde_json::{Value, json};

use super::writes_pod;
use crate::admission::{Context, Operation, Plugin, Request, lookup};

const ANNOTATION: &str = "scheduler.alpha.kubernetes.io/node-selector";
const CLUSTER_DEFAULT: &str = "clusterDefaultNodeSelector";

/// Allowed node selector labels, by namespace. The `clusterDefaultNodeSelector` entry is the
/// default selector for namespaces without the annotation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeSelectors {
    #[serde(rename = "podNodeSelectorPluginConfig")]
    by_namespace: BTreeMap<String, String>,
}

pub struct PodNodeSelector(pub NodeSelectors);

type Labels = BTreeMap<String, String>;

#[async_trait]
impl Plugin for PodNodeSelector {
    fn name(&self) -> &'static str {
        "PodNodeSelector"
    }

    fn is_optional(&self) -> bool {
        true
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.operation == Operation::Create && writes_pod(request)
    }

    async fn mutate(
        &self,
        context: &Context,
        request: &Request<'_>,
        object: &mut Value,
        _: &Value,
    ) -> Result<(), Status> {
        let required = self.namespace_selector(context, request).await?;
        let pod_selector = compatible_pod_selector(request, object, &required)?;
        if !required.is_empty() {
            object["spec"]["nodeSelector"] =
                json!(required.into_iter().chain(pod_selector).collect::<Labels>());
        }
        Ok(())
    }

    async fn validate(
        &self,
        context: &Context,
        request: &Request<'_>,
        object: &Value,
        _: &Value,
    ) -> Result<(), Status> {
        let pod_selector = compatible_pod_selector(
            request,
            object,
            &self.namespace_selector(context, request).await?,
        )?;
        let allowed = self.configured_selector(request.namespace)?;
        if allowed.is_empty()
            || pod_selector.iter().all(|(key, value)| allowed.get(key) == Some(value))
        {
            return Ok(());
        }
        Err(request
            .forbidden("pod node label selector labels conflict with its namespace whitelist"))
    }
}

impl PodNodeSelector {
    fn configured_selector(&self, name: &str) -> Result<Labels, Status> {
        parse(self.0.by_namespace.get(name).map_or("", String::as_str))
    }

    async fn namespace_selector(
        &self,
        context: &Context,
        request: &Request<'_>,
    ) -> Result<Labels, Status> {
        let namespace = lookup::find(&context.storage, &NAMESPACES, "", request.namespace)
            .await?
            .unwrap_or_default();
        meta::annotation(&namespace, ANNOTATION)
            .map_or_else(|| self.configured_selector(CLUSTER_DEFAULT), parse)
    }
}

/// Returns the pod's node selector, or an error if it conflicts with the namespace's.
fn compatible_pod_selector(
    request: &Request<'_>,
    pod: &Value,
    required: &Labels,
) -> Result<Labels, Status> {
    let pod_selector = pod["spec"]["nodeSelector"].as_object().into_iter().flatten();
    let pod_selector: Labels = pod_selector
        .map(|(key, value)| (key.clone(), value.as_str().unwrap_or_default().to_owned()))
        .collect();
    if pod_selector
        .iter()
        .any(|(key, value)| required.get(key).is_some_and(|required| required != value))
    {
        return Err(request.forbidden(
            "pod node label selector conflicts with its namespace node label selector",
        ));
    }
    Ok(pod_selector)
}

/// Parses a selector of the form `key=value,key=value`.
fn parse(text: &str) -> Result<Labels, Status> {
    let pairs = text.split(',').map(str::trim).filter(|pair| !pair.is_empty());
    let pair = |pair: &str| {
        let (key, value) = pair
            .split_once('=')
            .ok_or_else(|| Status::failure(500, "", format!("invalid selector: {pair}")))?;
        Ok((key.trim().to_owned(), value.trim().to_owned()))
    };
    pairs.map(pair).collect()
}
