//! Previews a new object whose dry run fails only because it depends on an earlier manifest of the
//! same input, such as its Namespace or CRD, which a dry run does not store.

use anyhow::{Error, Result};
use kontiki_api::object::meta;
use kontiki_proto::api;
use serde_json::Value;

use super::{flags::Validation, kinds, requests};
use crate::{dry_run::DryRun, error, manifest::Manifest, output, session::Session};

/// Substitute for a namespace that is not created yet: it always exists, and has no quotas, limits
/// or workloads.
const EMPTY_NAMESPACE: &str = "kube-node-lease";

/// Returns the object as `apply` would create it once the `created` objects exist. Returns the dry
/// run's `error` if it has another cause.
pub async fn preview_dependent(
    session: &Session,
    manifest: &Manifest,
    created: &[Value],
    error: Error,
    validation: Validation,
) -> Result<Value> {
    let without_dry_run = |value: Value| {
        output::stderr_line(format_args!(
            "Warning: {} needs an object that does not exist yet, so it is shown without defaults \
             or validation",
            manifest.source
        ));
        Ok(value)
    };
    let type_meta = kinds::TypeMeta::from(manifest);
    if let Some(crd) =
        created.iter().find(|object| kinds::defined_by(object).any(|defined| defined == type_meta))
    {
        let mut value = manifest.value.clone();
        if crd["spec"]["scope"] == "Namespaced" && meta::namespace(&value).is_empty() {
            meta::set(&mut value, "namespace", session.namespace.clone());
        }
        return without_dry_run(value);
    }
    let discovery = session.discovery().await?;
    let Some(missing) = find_missing_dependency(&error, created) else { return Err(error) };
    let Some(resource) = discovery.for_kind(manifest.api_version(), manifest.kind()) else {
        return Err(error);
    };
    let object = manifest.object(session, &resource)?;
    if missing["kind"] != "Namespace" {
        return if requests::read(session, &object).await?.is_some() {
            Err(error)
        } else {
            without_dry_run(object.value)
        };
    }
    let mut substitute = object.clone();
    meta::set(&mut substitute.value, "namespace", EMPTY_NAMESPACE);
    let options = api::WriteOptions {
        field_validation: validation.directive().to_owned(),
        ..DryRun::Server.options("kubectl")
    };
    match requests::create(session, &substitute, options).await {
        Ok(response) => {
            let mut value = requests::decode(&object, &response)?.value;
            meta::copy(&mut value, &object.value, "namespace");
            Ok(value)
        }
        Err(error)
            if error::status(&error)
                .is_some_and(|status| matches!(status.code, 403 | 404 | 409)) =>
        {
            without_dry_run(object.value)
        }
        Err(error) => Err(error.context(format!("error when creating {}", manifest.source))),
    }
}

/// Finds the object in `created` that `error` reports as not found. Searches the message, because
/// admission plugins name the object nowhere else.
fn find_missing_dependency<'a>(error: &Error, created: &'a [Value]) -> Option<&'a Value> {
    let message = error::status(error)
        .filter(|status| matches!(status.code, 403 | 404))?
        .message
        .to_lowercase();
    let tokens: Vec<&str> = message.split([' ', '"']).collect();
    created.iter().find(|object| {
        let kind = crate::object::text(&object["kind"]).to_lowercase();
        tokens.contains(&"found") && tokens.contains(&meta::name(object)) && message.contains(&kind)
    })
}
