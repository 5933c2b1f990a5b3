//! Conversion between the versions of a custom resource.
//!
//! In: an object in one version, and the target version. Out: the object in that version, pruned by
//! its schema. Without a webhook, only `apiVersion` changes.
//! <https://kubernetes.io/docs/tasks/extend-kubernetes/custom-resources/custom-resource-definition-versioning/>

use std::{borrow::Cow, sync::Arc, time::Duration};

use anyhow::{Context, anyhow};
use futures::{FutureExt, future::try_join_all};
use kontiki_api::{
    custom::{definition::Definition, strategy::Served},
    object::{Encoded, stored_bytes},
    registry::Resource,
    status::Status,
};
use serde_json::Value;

use super::review;
use crate::{
    cache::CachedObject,
    outbound::{self, Target},
    storage::Storage,
};

/// How long a conversion webhook may take.
const DEADLINE: Duration = Duration::from_secs(30);
/// Maximum concurrent ConversionReview requests per list.
const CONCURRENT_REVIEWS: usize = 4;

fn version_of(object: &Value) -> &str {
    object["apiVersion"].as_str().unwrap_or_default()
}

/// Applies the defaults of the version in which the object is stored. The served version's defaults
/// are not applied after conversion.
fn defaulted(served: &Served, mut object: Value) -> Result<Value, Status> {
    let own = version_of(&object).rsplit('/').next().unwrap_or_default();
    let own = served.definition.versions.iter().position(|version| version.name == own);
    if let Some(own) = own.and_then(|index| Served::new(&served.definition, index)) {
        own.clean_stored(&mut object)?;
    }
    Ok(object)
}

/// Whether serving the object in this version requires the conversion webhook.
fn needs_webhook(served: &Served, object: &CachedObject) -> bool {
    served.definition.webhook.is_some() && object.encoded.api_version() != served.api_version()
}

fn only(shown: Vec<Arc<CachedObject>>) -> Result<Arc<CachedObject>, Status> {
    shown.into_iter().next().ok_or_else(|| Status::internal_error("conversion returned no object"))
}

impl Storage {
    /// Converts a stored object to the served version. Built-in kinds are returned unchanged.
    pub async fn to_served(&self, resource: &Resource, object: Value) -> Result<Value, Status> {
        let Some(served) = resource.strategy.custom() else { return Ok(object) };
        let wanted = served.api_version();
        let object = defaulted(&served, object)?;
        if version_of(&object) == wanted {
            return Ok(object);
        }
        let mut converted = self.convert(&served.definition, &wanted, vec![object]).await?;
        let mut object = converted.pop().unwrap_or_default();
        served.prune(&mut object)?;
        Ok(object)
    }

    /// Converts an object to the storage version.
    pub async fn to_stored<'a>(
        &self,
        resource: &Resource,
        object: &'a Value,
    ) -> Result<Cow<'a, Value>, Status> {
        let Some(served) = resource.strategy.custom() else { return Ok(Cow::Borrowed(object)) };
        let own = &served.version().name;
        let storage = served
            .definition
            .versions
            .iter()
            .position(|version| version.storage && version.name != *own);
        let Some(storage) = storage.and_then(|index| Served::new(&served.definition, index)) else {
            return Ok(Cow::Borrowed(object));
        };
        let mut converted =
            self.convert(&served.definition, &storage.api_version(), vec![object.clone()]).await?;
        let mut object = converted.pop().unwrap_or_default();
        storage.prune(&mut object)?;
        Ok(Cow::Owned(object))
    }

    /// Round-trips an object through the storage version.
    pub async fn as_read_back<'a>(
        &self,
        resource: &Resource,
        object: &'a Value,
    ) -> Result<Cow<'a, Value>, Status> {
        match self.to_stored(resource, object).await? {
            Cow::Borrowed(object) => Ok(Cow::Borrowed(object)),
            Cow::Owned(converted) => self.to_served(resource, converted).await.map(Cow::Owned),
        }
    }

    /// Converts a cached object to the served version. Watches and lists of the same revision share
    /// one webhook call.
    pub async fn serve_one(
        &self,
        resource: &Resource,
        object: Arc<CachedObject>,
    ) -> Result<Arc<CachedObject>, Status> {
        let Some(served) = resource.strategy.custom() else { return Ok(object) };
        if !needs_webhook(&served, &object) {
            return self.serve_uncached(resource, object).await;
        }
        let ask = || {
            let storage = self.clone();
            let served = served.clone();
            let object = Arc::clone(&object);
            async move { only(storage.serve_cached(&served, vec![object]).await?) }.boxed()
        };
        object.versions().get_or_convert(&served, ask).await
    }

    /// Converts a cached object to the served version without reusing a webhook result: as in
    /// Kubernetes, a consistent GET always calls the webhook.
    pub async fn serve_uncached(
        &self,
        resource: &Resource,
        object: Arc<CachedObject>,
    ) -> Result<Arc<CachedObject>, Status> {
        let Some(served) = resource.strategy.custom() else { return Ok(object) };
        match object.served(&served).filter(|_| !needs_webhook(&served, &object)) {
            Some(known) => Ok(known),
            None => only(self.serve_cached(&served, vec![object]).await?),
        }
    }

    /// Converts cached objects to the served version. Objects without a cached conversion are
    /// converted in batches.
    pub async fn serve_all(
        &self,
        resource: &Resource,
        objects: Vec<Arc<CachedObject>>,
    ) -> Result<Vec<Arc<CachedObject>>, Status> {
        let Some(served) = resource.strategy.custom() else { return Ok(objects) };
        let known: Vec<_> = objects.iter().map(|object| object.served(&served)).collect();
        let unknown = objects
            .into_iter()
            .zip(&known)
            .filter(|(_, known)| known.is_none())
            .map(|(object, _)| object)
            .collect();
        let mut made = self.serve_cached(&served, unknown).await?.into_iter();
        Ok(known.into_iter().filter_map(|known| known.or_else(|| made.next())).collect())
    }

    /// Converts cached objects and caches the results.
    async fn serve_cached(
        &self,
        served: &Served,
        objects: Vec<Arc<CachedObject>>,
    ) -> Result<Vec<Arc<CachedObject>>, Status> {
        let wanted = served.api_version();
        let mut shown = Vec::with_capacity(objects.len());
        // Webhook calls are batched. Without a webhook, decode one object at a time to save memory.
        let at_once = if served.definition.webhook.is_some() { objects.len().max(1) } else { 1 };
        for objects in objects.chunks(at_once) {
            let whole = objects
                .iter()
                .map(|object| defaulted(served, object.encoded.value()))
                .collect::<Result<_, _>>()?;
            for (object, mut converted) in
                objects.iter().zip(self.convert(&served.definition, &wanted, whole).await?)
            {
                if object.encoded.api_version() != wanted {
                    served.prune(&mut converted)?;
                }
                shown.push(keep(served, object, &converted)?);
            }
        }
        Ok(shown)
    }

    /// Converts objects to the `wanted` version. Objects already in that version are not sent to
    /// the webhook.
    pub(crate) async fn convert(
        &self,
        definition: &Definition,
        wanted: &str,
        objects: Vec<Value>,
    ) -> Result<Vec<Value>, Status> {
        if objects.iter().all(|object| version_of(object) == wanted) {
            return Ok(objects);
        }
        let Some(conversion) = &definition.webhook else {
            let renamed = objects.into_iter().map(|mut object| {
                object["apiVersion"] = wanted.into();
                object
            });
            return Ok(renamed.collect());
        };
        // Boxed so that this rare path does not enlarge the future of nearly every request.
        Box::pin(self.convert_by_webhook(definition, conversion, wanted, objects)).await
    }

    async fn convert_by_webhook(
        &self,
        definition: &Definition,
        conversion: &Value,
        wanted: &str,
        objects: Vec<Value>,
    ) -> Result<Vec<Value>, Status> {
        let from = objects
            .iter()
            .map(version_of)
            .find(|version| *version != wanted)
            .unwrap_or_default()
            .to_owned();
        let refuse = |error: anyhow::Error| {
            let kind = &definition.names.kind;
            Status::failure(
                500,
                "",
                format!("conversion webhook for {from}, Kind={kind} {error:#}"),
            )
        };
        let webhook = &conversion["webhook"];
        let target = Target::of_client_config(&webhook["clientConfig"])
            .map_err(|error| refuse(anyhow!("failed: {error:#}")))?;
        let others: Vec<&Value> =
            objects.iter().filter(|object| version_of(object) != wanted).collect();
        let mut converted = Vec::with_capacity(others.len());
        for some in review::batches(&others).chunks(CONCURRENT_REVIEWS) {
            let answers = try_join_all(
                some.iter().map(|objects| self.call_webhook(webhook, &target, wanted, objects)),
            )
            .await;
            converted.extend(answers.map_err(refuse)?.into_iter().flatten());
        }
        let mut converted = converted.into_iter();
        let next = |object: Value| {
            if version_of(&object) == wanted { object } else { converted.next().unwrap_or(object) }
        };
        Ok(objects.into_iter().map(next).collect())
    }

    async fn call_webhook(
        &self,
        webhook: &Value,
        target: &Target,
        wanted: &str,
        objects: &[&Value],
    ) -> anyhow::Result<Vec<Value>> {
        let review =
            review::build_request(webhook, &uuid::Uuid::new_v4().to_string(), wanted, objects)
                .context("failed")?;
        let answer = outbound::post_json(
            self,
            target,
            None,
            &target.path_with_timeout(DEADLINE),
            &review,
            DEADLINE,
        )
        .await;
        review::converted(&review, &answer.map_err(|error| anyhow!("failed: {error:#}"))?)
    }
}

/// Caches a conversion result on the source object and returns it.
fn keep(
    served: &Served,
    object: &Arc<CachedObject>,
    made: &Value,
) -> Result<Arc<CachedObject>, Status> {
    let bytes = stored_bytes(made);
    if object.encoded.is_stored_as(&bytes) {
        object.set_served_as_stored(served);
        return Ok(Arc::clone(object));
    }
    let encoded = Encoded::from_stored(&bytes, object.encoded.resource_version());
    let made = Arc::new(
        object.with_encoded(encoded.map_err(|error| Status::internal_error(error.to_string()))?),
    );
    object.versions().keep(served, Arc::clone(&made));
    Ok(made)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn webhook_response_is_validated_and_protected_metadata_restored() {
        let original = json!({
            "apiVersion": "g/v1",
            "kind": "K",
            "metadata": {"name": "x", "generation": 3, "labels": {"a": "1"}},
        });
        let request = review::build_request(
            &json!({"conversionReviewVersions": ["v1"]}),
            "u",
            "g/v2",
            &[&original],
        )
        .unwrap();
        let answered = |objects: Value, result: Value| {
            let response = json!({"uid": "u", "result": result, "convertedObjects": objects});
            let answer = json!({
                "apiVersion": "apiextensions.k8s.io/v1",
                "kind": "ConversionReview",
                "response": response,
            });
            review::converted(&request, &answer).map_err(|error| format!("{error:#}"))
        };
        let success = json!({"status": "Success"});
        let object = |metadata: Value| {
            json!({
                "apiVersion": "g/v2",
                "kind": "K",
                "metadata": metadata,
                "spec": 1,
            })
        };
        let good = object(json!({"name": "x", "generation": 9, "labels": {"b": "2"}}));
        let kept = object(json!({"name": "x", "generation": 3, "labels": {"b": "2"}}));
        assert_eq!(answered(json!([good]), success.clone()), Ok(vec![kept]));
        for (objects, expected) in [
            (json!([]), "returned 0 objects, expected 1"),
            (
                json!([original]),
                "returned invalid object at index 0: invalid groupVersion (expected g/v2, \
                 received g/v1)",
            ),
            (
                json!([object(json!({"name": "y"}))]),
                "returned invalid object: must have the same name: x != y",
            ),
            (
                json!([object(json!({"name": "x", "labels": {"a": 1}}))]),
                "returned invalid metadata: metadata.labels[a] must be a string, but is int64 in \
                 converted object",
            ),
        ] {
            assert_eq!(answered(objects, success.clone()), Err(expected.to_owned()));
        }
        let failed = json!({"status": "Failed", "message": "no way"});
        assert_eq!(answered(json!([]), failed), Err("failed: no way".to_owned()));
    }
}
