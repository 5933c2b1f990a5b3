//! Server-side apply of an object or subresource: a patch of type `application/apply-patch+yaml`.
//!
//! An object that does not exist is created, if the user is authorized to create it.

use std::sync::Arc;

use http::Response;
use jiff::Timestamp;
use kontiki_api::{
    custom::{field_versions::CrdVersions, strategy::ServedVersion},
    decode::FieldValidation,
    managed::{self, ApplyParams, FieldSet, ObjectSchema, SingleVersion, Writer},
    object::meta,
    patch,
    registry::{Resource, versions::BuiltInVersions},
    schema::Type,
    status::Status,
};
use serde_json::{Map, Value};

use super::{
    managed_fields,
    options::{self, WriteOptions},
    write::{self, FieldManagement, WriteTarget},
    yaml,
};
use crate::{
    authorization::Attributes,
    response::Body,
    service::{ApiServer, Call},
    warnings::Warnings,
};

pub const MEDIA_TYPE: &str = "application/apply-patch+yaml";
/// Maximum create attempts on `AlreadyExists`. Bounded because an admission webhook can return that
/// reason indefinitely.
const CREATE_ATTEMPTS: u32 = 4;

/// A parsed apply request.
pub struct ApplyRequest {
    config: Value,
    pub options: WriteOptions,
    /// Messages about duplicate keys in the YAML document.
    duplicate_keys: Vec<String>,
    now: Timestamp,
}

/// The resource or subresource that an apply targets.
pub struct ApplyTarget {
    /// The schema of a built-in kind.
    pub type_: Option<&'static Type>,
    /// Used to convert managed fields from other versions. `None` for a synthesized object such as
    /// a Scale.
    pub resource: Option<&'static Resource>,
    /// The CRD version of a custom resource.
    pub custom: Option<Arc<ServedVersion>>,
    pub api_version: String,
    pub kind: &'static str,
    /// Empty for the main resource.
    pub subresource: &'static str,
    /// Fields that this endpoint does not write.
    pub ignored_fields: FieldSet,
}

/// Parses an apply request.
///
/// # Errors
/// 422 for invalid options, 400 for an invalid body.
pub fn parse(call: &Call) -> Result<ApplyRequest, Status> {
    let options = options::parse(call, "PatchOptions", true)?;
    let decode_error = |error: &str| Status::bad_request(format!("error decoding YAML: {error}"));
    let document = yaml::decode(&call.body)
        .map_err(|error| decode_error(&format!("error converting YAML to JSON: {error}")))?;
    let config = match document.value {
        Value::Null => Value::Object(Map::new()),
        object @ Value::Object(_) => object,
        _ => return Err(decode_error("the body is not an object")),
    };
    Ok(ApplyRequest {
        config,
        options,
        duplicate_keys: document.duplicate_keys,
        now: Timestamp::now(),
    })
}

impl ApplyRequest {
    /// Merges the applied configuration into the live object.
    ///
    /// # Errors
    /// See [`managed::apply`]. Also 400 for duplicate keys with `fieldValidation=Strict`.
    pub fn apply_to(
        &self,
        live: Option<&Value>,
        target: &ApplyTarget,
        warnings: &Warnings,
    ) -> Result<Value, Status> {
        let object = self.merge(live, target)?;
        match self.options.validation {
            FieldValidation::Strict if !self.duplicate_keys.is_empty() => {
                let error = yaml::unmarshal_error(&self.duplicate_keys);
                return Err(Status::bad_request(format!(
                    "error strict decoding YAML: error converting YAML to JSON: {error}"
                )));
            }
            FieldValidation::Warn => warnings.extend(self.duplicate_keys.iter().cloned()),
            FieldValidation::Strict | FieldValidation::Ignore => {}
        }
        Ok(object)
    }

    fn merge(&self, live: Option<&Value>, target: &ApplyTarget) -> Result<Value, Status> {
        let writer = Writer {
            manager: &self.options.manager,
            api_version: &target.api_version,
            subresource: target.subresource,
            now: self.now,
        };
        let application = |config| ApplyParams {
            config,
            writer,
            kind: target.kind,
            force: self.options.force,
            ignored: &target.ignored_fields,
        };
        if let Some(served) = &target.custom {
            let versions = CrdVersions(served);
            let mut object = served.with_object_schema(|schema| {
                managed::apply(schema, &versions, live, &application(&self.config))
            })?;
            served.clean_applied(&mut object)?;
            return Ok(object);
        }
        let type_ = target.type_.ok_or_else(|| Status::internal_error("the kind has no schema"))?;
        let schema = ObjectSchema::for_type(type_);
        let object = match target.resource {
            Some(resource) => managed::apply(
                &schema,
                &BuiltInVersions(resource),
                live,
                &application(&self.config),
            )?,
            None => {
                managed::apply(&schema, &SingleVersion(&schema), live, &application(&self.config))?
            }
        };
        patch::clean(object, live, type_, &self.config)
    }
}

/// Handles server-side apply of an object or subresource.
pub async fn apply(
    server: &ApiServer,
    call: &Call,
    resource: &'static Resource,
    write_target: WriteTarget,
) -> Result<Response<Body>, Status> {
    let apply_request = parse(call)?;
    let target = ApplyTarget {
        type_: resource.type_(),
        resource: Some(resource),
        custom: resource.strategy.custom(),
        api_version: resource.key.api_version(),
        kind: resource.key.kind,
        subresource: write_target.name(),
        ignored_fields: managed_fields::ignored_fields(resource, write_target),
    };
    let merge = |old: Option<&Value>| -> Result<Value, Status> {
        let live = old.map(|old| resource.as_served(old));
        let mut object = apply_request.apply_to(live.as_deref(), &target, &call.warnings)?;
        write::check_namespace(&mut object, resource, &call.info.namespace)?;
        write::check_name(&object, call)?;
        resource.strategy.set_defaults(&mut object);
        Ok(object)
    };
    let mut attempt = 1;
    loop {
        let merge_onto = |old: &Value| merge(Some(old)).map(|object| resource.to_stored(object));
        let changed = write::update_with(
            server,
            call,
            resource,
            write_target,
            FieldManagement::Apply,
            merge_onto,
        )
        .await;
        match changed {
            Err(status)
                if write::is_missing(&status, call, resource)
                    && write_target == WriteTarget::Main => {}
            changed => return changed,
        }
        let attributes =
            Attributes { verb: "create".into(), ..Attributes::from_request(&call.info) };
        server.access.authorize(&call.user, &attributes).await?;
        let object = merge(None)?;
        if !meta::uid(&object).is_empty() {
            let message = format!(
                "uid mismatch: the provided object specified uid {}, and no existing object was \
                 found",
                meta::uid(&object)
            );
            return Err(Status::conflict(
                resource.key.group,
                resource.key.plural,
                &call.info.name,
                &message,
            ));
        }
        match write::create_object(server, call, resource, object, FieldManagement::Apply).await {
            // The object was created concurrently; retry as an update.
            Err(status) if status.reason == "AlreadyExists" && attempt < CREATE_ATTEMPTS => {
                attempt += 1;
            }
            created => return created,
        }
    }
}
