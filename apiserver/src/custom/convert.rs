//! Conversion between the versions of a custom resource.
//!
//! In: an object in one version, and the target version. Out: the object in that version, pruned by
//! its schema. Without a webhook, only `apiVersion` changes.
//! <https://kubernetes.io/docs/tasks/extend-kubernetes/custom-resources/custom-resource-definition-versioning/>

use std::{borrow::Cow, sync::Arc, time::Duration};

use anyhow::Context;
use futures::{FutureExt, future::try_join_all};
use kontiki_api::{
    custom::{crd::Crd, strategy::ServedVersion},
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
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum concurrent ConversionReview requests per list.
const CONCURRENT_REVIEWS: usize = 4;

fn api_version(object: &Value) -> &str {
    object["apiVersion"].as_str().unwrap_or_default()
}

/// Applies the defaults of the version in which the object is stored. The served version's defaults
/// are not applied after conversion.
fn apply_stored_defaults(served: &ServedVersion, mut object: Value) -> Result<Value, Status> {
    let stored_version = api_version(&object).rsplit('/').next().unwrap_or_default();
    let stored_version =
        served.crd.versions.iter().position(|version| version.name == stored_version);
    if let Some(stored_version) =
        stored_version.and_then(|index| ServedVersion::new(&served.crd, index))
    {
        stored_version.clean_stored(&mut object)?;
    }
    Ok(object)
}

/// Whether serving the object in this version requires the conversion webhook.
fn needs_webhook(served: &ServedVersion, object: &CachedObject) -> bool {
    served.crd.webhook.is_some() && object.encoded.api_version() != served.api_version()
}

fn single_object(results: Vec<Arc<CachedObject>>) -> Result<Arc<CachedObject>, Status> {
    results
        .into_iter()
        .next()
        .ok_or_else(|| Status::internal_error("conversion returned no object"))
}

impl Storage {
    /// Converts a stored object to the served version. Built-in kinds are returned unchanged.
    pub async fn to_served(&self, resource: &Resource, object: Value) -> Result<Value, Status> {
        let Some(served) = resource.strategy.custom() else { return Ok(object) };
        let desired_version = served.api_version();
        let object = apply_stored_defaults(&served, object)?;
        if api_version(&object) == desired_version {
            return Ok(object);
        }
        let mut converted = self.convert(&served.crd, &desired_version, vec![object]).await?;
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
        let served_version = &served.version().name;
        let storage = served
            .crd
            .versions
            .iter()
            .position(|version| version.storage && version.name != *served_version);
        let Some(storage) = storage.and_then(|index| ServedVersion::new(&served.crd, index)) else {
            return Ok(Cow::Borrowed(object));
        };
        let mut converted =
            self.convert(&served.crd, &storage.api_version(), vec![object.clone()]).await?;
        let mut object = converted.pop().unwrap_or_default();
        storage.prune(&mut object)?;
        Ok(Cow::Owned(object))
    }

    /// Round-trips an object through the storage version.
    pub async fn round_trip<'a>(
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
    pub async fn convert_shared(
        &self,
        resource: &Resource,
        object: Arc<CachedObject>,
    ) -> Result<Arc<CachedObject>, Status> {
        let Some(served) = resource.strategy.custom() else { return Ok(object) };
        if !needs_webhook(&served, &object) {
            return self.convert_fresh(resource, object).await;
        }
        let convert = || {
            let storage = self.clone();
            let served = served.clone();
            let object = Arc::clone(&object);
            async move { single_object(storage.convert_and_cache(&served, vec![object]).await?) }
                .boxed()
        };
        object.versions().get_or_convert(&served, convert).await
    }

    /// Converts a cached object to the served version without reusing a webhook result: as in
    /// Kubernetes, a consistent GET always calls the webhook.
    pub async fn convert_fresh(
        &self,
        resource: &Resource,
        object: Arc<CachedObject>,
    ) -> Result<Arc<CachedObject>, Status> {
        let Some(served) = resource.strategy.custom() else { return Ok(object) };
        match object.cached_conversion(&served).filter(|_| !needs_webhook(&served, &object)) {
            Some(cached) => Ok(cached),
            None => single_object(self.convert_and_cache(&served, vec![object]).await?),
        }
    }

    /// Converts cached objects to the served version. Objects without a cached conversion are
    /// converted in batches.
    pub async fn convert_all(
        &self,
        resource: &Resource,
        objects: Vec<Arc<CachedObject>>,
    ) -> Result<Vec<Arc<CachedObject>>, Status> {
        let Some(served) = resource.strategy.custom() else { return Ok(objects) };
        let cached: Vec<_> =
            objects.iter().map(|object| object.cached_conversion(&served)).collect();
        let uncached = objects
            .into_iter()
            .zip(&cached)
            .filter(|(_, cached)| cached.is_none())
            .map(|(object, _)| object)
            .collect();
        let mut converted = self.convert_and_cache(&served, uncached).await?.into_iter();
        Ok(cached.into_iter().filter_map(|cached| cached.or_else(|| converted.next())).collect())
    }

    /// Converts cached objects and caches the results.
    async fn convert_and_cache(
        &self,
        served: &ServedVersion,
        objects: Vec<Arc<CachedObject>>,
    ) -> Result<Vec<Arc<CachedObject>>, Status> {
        let desired_version = served.api_version();
        let mut results = Vec::with_capacity(objects.len());
        // Webhook calls are batched. Without a webhook, decode one object at a time to save memory.
        let batch_size = if served.crd.webhook.is_some() { objects.len().max(1) } else { 1 };
        for objects in objects.chunks(batch_size) {
            let decoded = objects
                .iter()
                .map(|object| apply_stored_defaults(served, object.encoded.value()))
                .collect::<Result<_, _>>()?;
            for (object, mut converted) in
                objects.iter().zip(self.convert(&served.crd, &desired_version, decoded).await?)
            {
                if object.encoded.api_version() != desired_version {
                    served.prune(&mut converted)?;
                }
                results.push(cache_conversion(served, object, &converted)?);
            }
        }
        Ok(results)
    }

    /// Converts objects to the `desired_version` version. Objects already in that version are not
    /// sent to the webhook.
    pub(crate) async fn convert(
        &self,
        crd: &Crd,
        desired_version: &str,
        objects: Vec<Value>,
    ) -> Result<Vec<Value>, Status> {
        if objects.iter().all(|object| api_version(object) == desired_version) {
            return Ok(objects);
        }
        let Some(conversion) = &crd.webhook else {
            let renamed = objects.into_iter().map(|mut object| {
                object["apiVersion"] = desired_version.into();
                object
            });
            return Ok(renamed.collect());
        };
        // Boxed so that this rare path does not enlarge the future of nearly every request.
        Box::pin(self.convert_by_webhook(crd, conversion, desired_version, objects)).await
    }

    async fn convert_by_webhook(
        &self,
        crd: &Crd,
        conversion: &Value,
        desired_version: &str,
        objects: Vec<Value>,
    ) -> Result<Vec<Value>, Status> {
        let source_version = objects
            .iter()
            .map(api_version)
            .find(|version| *version != desired_version)
            .unwrap_or_default()
            .to_owned();
        let to_status = |error: anyhow::Error| {
            let kind = &crd.names.kind;
            Status::failure(
                500,
                "",
                format!("conversion webhook for {source_version}, Kind={kind} {error:#}"),
            )
        };
        let webhook = &conversion["webhook"];
        let target = Target::from_client_config(&webhook["clientConfig"])
            .context("failed")
            .map_err(to_status)?;
        let unconverted: Vec<&Value> =
            objects.iter().filter(|object| api_version(object) != desired_version).collect();
        let mut converted = Vec::with_capacity(unconverted.len());
        for batches in review::split_into_batches(&unconverted).chunks(CONCURRENT_REVIEWS) {
            let responses = try_join_all(
                batches
                    .iter()
                    .map(|objects| self.call_webhook(webhook, &target, desired_version, objects)),
            )
            .await;
            converted.extend(responses.map_err(to_status)?.into_iter().flatten());
        }
        let mut converted = converted.into_iter();
        let next = |object: Value| {
            if api_version(&object) == desired_version {
                object
            } else {
                converted.next().unwrap_or(object)
            }
        };
        Ok(objects.into_iter().map(next).collect())
    }

    async fn call_webhook(
        &self,
        webhook: &Value,
        target: &Target,
        desired_version: &str,
        objects: &[&Value],
    ) -> anyhow::Result<Vec<Value>> {
        let review = review::build_request(
            webhook,
            &uuid::Uuid::new_v4().to_string(),
            desired_version,
            objects,
        )
        .context("failed")?;
        let response = outbound::post_json(
            self,
            target,
            None,
            &target.path_with_timeout(WEBHOOK_TIMEOUT),
            &review,
            WEBHOOK_TIMEOUT,
        )
        .await;
        review::parse_response(&review, &response.context("failed")?)
    }
}

/// Caches a conversion result on the source object and returns it.
fn cache_conversion(
    served: &ServedVersion,
    object: &Arc<CachedObject>,
    converted: &Value,
) -> Result<Arc<CachedObject>, Status> {
    let bytes = stored_bytes(converted);
    if object.encoded.is_stored_as(&bytes) {
        object.set_served_as_stored(served);
        return Ok(Arc::clone(object));
    }
    let encoded = Encoded::from_stored(&bytes, object.encoded.resource_version());
    let converted = Arc::new(
        object.with_encoded(encoded.map_err(|error| Status::internal_error(error.to_string()))?),
    );
    object.versions().insert(served, Arc::clone(&converted));
    Ok(converted)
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
        let parse = |objects: Value, result: Value| {
            let response = json!({"uid": "u", "result": result, "convertedObjects": objects});
            let response_review = json!({
                "apiVersion": "apiextensions.k8s.io/v1",
                "kind": "ConversionReview",
                "response": response,
            });
            review::parse_response(&request, &response_review).map_err(|error| format!("{error:#}"))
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
        let valid = object(json!({"name": "x", "generation": 9, "labels": {"b": "2"}}));
        let restored = object(json!({"name": "x", "generation": 3, "labels": {"b": "2"}}));
        assert_eq!(parse(json!([valid]), success.clone()), Ok(vec![restored]));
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
            assert_eq!(parse(objects, success.clone()), Err(expected.to_owned()));
        }
        let failed = json!({"status": "Failed", "message": "no way"});
        assert_eq!(parse(json!([]), failed), Err("failed: no way".to_owned()));
    }
}
