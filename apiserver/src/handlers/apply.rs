//! Server-side apply of an object or subresource: a patch of type `application/apply-patch+yaml`.
//!
//! An object that does not exist is created, if the user is authorized to create it.

use std::sync::Arc;

use http::Response;
use jiff::Timestamp;
use kontiki_api::{
    custom::{field_versions::Defined, strategy::Served},
    decode::FieldValidation,
    managed::{self, Application, FieldSet, OneVersion, Owned, Writer},
    object::meta,
    patch,
    registry::{Resource, versions::BuiltIn},
    schema::Type,
    status::Status,
};
use serde_json::{Map, Value};

use super::{
    options::{self, WriteOptions},
    ownership,
    write::{self, Owners, Part},
    yaml,
};
use crate::{
    authorization::Attributes,
    response::Body,
    service::{ApiServer, Call},
    warnings::Warnings,
};

/// Media type of the patch.
pub const MEDIA_TYPE: &str = "application/apply-patch+yaml";
/// How often a creation is tried while it is told that the object exists: admission may say so too, and for ever.
const CREATE_ATTEMPTS: u32 = 4;

/// What is applied.
pub struct Applied {
    config: Value,
    /// Options of the request.
    pub options: WriteOptions,
    /// Keys that the document gives twice.
    repeated: Vec<String>,
    now: Timestamp,
}

/// Where it is applied.
pub struct Target {
    /// Type of the objects there, if they are of a built-in kind.
    pub type_: Option<&'static Type>,
    /// The resource, whose other versions' owners count too; none for what only a path makes.
    pub resource: Option<&'static Resource>,
    /// Version of the definition, if they are custom resources.
    pub custom: Option<Arc<Served>>,
    /// Their group and version.
    pub api_version: String,
    /// Their kind.
    pub kind: &'static str,
    /// Subresource of the path.
    pub subresource: &'static str,
    /// Fields that the path does not set.
    pub ignored: FieldSet,
}

/// Reads the request.
///
/// # Errors
/// 422 for its options, 400 for its body.
pub fn read(call: &Call) -> Result<Applied, Status> {
    let options = options::of_write(call, "PatchOptions", true)?;
    let undecodable = |error: &str| Status::bad_request(format!("error decoding YAML: {error}"));
    let document = yaml::decode(&call.body).map_err(|error| undecodable(&format!("error converting YAML to JSON: {error}")))?;
    let config = match document.value {
        Value::Null => Value::Object(Map::new()),
        object @ Value::Object(_) => object,
        _ => return Err(undecodable("the body is not an object")),
    };
    Ok(Applied { config, options, repeated: document.repeated, now: Timestamp::now() })
}

impl Applied {
    /// What becomes of the live object.
    ///
    /// # Errors
    /// See [`managed::apply`]; and 400 for a document that gives keys twice, where nobody wants that.
    pub fn onto(&self, live: Option<&Value>, target: &Target, warnings: &Warnings) -> Result<Value, Status> {
        let object = self.merged(live, target)?;
        match self.options.validation {
            FieldValidation::Strict if !self.repeated.is_empty() => {
                let error = yaml::unmarshal_error(&self.repeated);
                return Err(Status::bad_request(format!("error strict decoding YAML: error converting YAML to JSON: {error}")));
            }
            FieldValidation::Warn => warnings.extend(self.repeated.iter().cloned()),
            FieldValidation::Strict | FieldValidation::Ignore => {}
        }
        Ok(object)
    }

    fn merged(&self, live: Option<&Value>, target: &Target) -> Result<Value, Status> {
        let writer = Writer {
            manager: &self.options.manager,
            api_version: &target.api_version,
            subresource: target.subresource,
            now: self.now,
        };
        let application =
            |config| Application { config, writer, kind: target.kind, force: self.options.force, ignored: &target.ignored };
        if let Some(served) = &target.custom {
            let versions = Defined(served);
            let mut object = served.owned(|owned| managed::apply(owned, &versions, live, &application(&self.config)))?;
            served.clean_applied(&mut object)?;
            return Ok(object);
        }
        let type_ = target.type_.ok_or_else(|| Status::internal_error("the kind has no schema"))?;
        let owned = Owned::of(type_);
        let object = match target.resource {
            Some(resource) => managed::apply(&owned, &BuiltIn(resource), live, &application(&self.config))?,
            None => managed::apply(&owned, &OneVersion(&owned), live, &application(&self.config))?,
        };
        patch::clean(object, live, type_, &self.config)
    }
}

/// Applies to a part of an object.
pub async fn apply(server: &ApiServer, call: &Call, resource: &'static Resource, part: Part) -> Result<Response<Body>, Status> {
    let applied = read(call)?;
    let target = Target {
        type_: resource.type_(),
        resource: Some(resource),
        custom: resource.strategy.custom(),
        api_version: resource.key.api_version(),
        kind: resource.key.kind,
        subresource: part.name(),
        ignored: ownership::ignored(resource, part),
    };
    let merge = |old: Option<&Value>| -> Result<Value, Status> {
        let live = old.map(|old| resource.as_served(old));
        let mut object = applied.onto(live.as_deref(), &target, &call.warnings)?;
        write::check_namespace(&mut object, resource, &call.info.namespace)?;
        write::check_name(&object, call)?;
        resource.strategy.set_defaults(&mut object);
        Ok(object)
    };
    let mut attempt = 1;
    loop {
        let onto = |old: &Value| merge(Some(old)).map(|object| resource.to_stored(object));
        let changed = write::change_with(server, call, resource, part, Owners::Applied, onto).await;
        match changed {
            Err(status) if write::is_missing(&status, call, resource) && part == Part::Main => {}
            changed => return changed,
        }
        let attributes = Attributes { verb: "create".into(), ..Attributes::of_request(&call.info) };
        server.access.authorize(&call.user, &attributes).await?;
        let object = merge(None)?;
        if !meta::uid(&object).is_empty() {
            let why = format!(
                "uid mismatch: the provided object specified uid {}, and no existing object was found",
                meta::uid(&object)
            );
            return Err(Status::conflict(resource.key.group, resource.key.plural, &call.info.name, &why));
        }
        match write::create_object(server, call, resource, object, Owners::Applied).await {
            // Somebody else was faster: apply to theirs.
            Err(status) if status.reason == "AlreadyExists" && attempt < CREATE_ATTEMPTS => attempt += 1,
            created => return created,
        }
    }
}
