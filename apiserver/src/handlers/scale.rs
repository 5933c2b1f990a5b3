//! The `scale` subresource: the replica count of any kind of workload, as a `Scale` object.

use http::{Response, StatusCode};
use jiff::Timestamp;
use kontiki_api::{
    decode::{self, Expected},
    duration,
    field::FieldError,
    kinds::common::{AGE, column},
    managed::{self, FieldSet, OneVersion, Owned, Writer},
    object::{Pointer, meta, text},
    patch,
    registry::Resource,
    selector::LabelSelector,
    status::Status,
    strategy::Column,
    table::{self, IncludeObject},
};
use kontiki_proto::api::Outcome as WriteOutcome;
use serde_json::{Map, Value, json};

use super::{
    apply::{self, Target},
    body, encode,
    hooks::unexpected_conflict,
    options, write,
};
use crate::{
    admission::{Operation, Request},
    metrics::cel,
    negotiate::{self, Accepted, Form},
    response::Body,
    service::{ApiServer, Call},
    storage::{Guard, Outcome, Written},
};

const COLUMNS: &[Column] = &[
    column("Name", "string", 0, "Name of the workload."),
    column("Desired", "integer", 0, "Desired number of replicas."),
    column("Available", "integer", 0, "Observed number of replicas."),
    AGE,
];

/// JSON pointers to a workload's desired and observed replica counts.
struct ReplicaPaths {
    spec: String,
    status: String,
}

fn replica_paths(resource: &Resource) -> ReplicaPaths {
    let scale = resource.strategy.custom().and_then(|served| served.version().scale.clone());
    scale.map_or_else(
        || ReplicaPaths {
            spec: "/spec/replicas".to_owned(),
            status: "/status/replicas".to_owned(),
        },
        |scale| ReplicaPaths { spec: scale.spec_replicas, status: scale.status_replicas },
    )
}

/// The dotted path of the desired replica count, for managed fields.
fn owned_path(resource: &Resource) -> String {
    replica_paths(resource).spec.trim_start_matches('/').replace('/', ".")
}

/// Sets a value at a JSON pointer, creating intermediate objects.
fn set_at(object: &mut Value, pointer: &str, value: Value) {
    let mut place = object;
    for step in pointer.split('/').filter(|step| !step.is_empty()) {
        if !place.is_object() {
            *place = json!({});
        }
        place = &mut place[step];
    }
    *place = value;
}

/// The `Scale` of a workload.
fn scale_of(resource: &Resource, object: &Value) -> Value {
    let paths = replica_paths(resource);
    let mut metadata = Map::new();
    for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        if let Some(value) = meta::get(object, field) {
            metadata.insert(field.into(), value.clone());
        }
    }
    let count =
        |pointer: &str| object.at(pointer).and_then(Value::as_i64).filter(|count| *count != 0);
    let mut spec = Map::new();
    spec.extend(count(&paths.spec).map(|count| ("replicas".to_owned(), count.into())));
    let mut status = Map::new();
    status.insert("replicas".into(), count(&paths.status).unwrap_or(0).into());
    let selector = selector_of(resource, object);
    if !selector.is_empty() {
        status.insert("selector".into(), selector.into());
    }
    json!({
        "kind": "Scale",
        "apiVersion": "autoscaling/v1",
        "metadata": metadata,
        "spec": spec,
        "status": status,
    })
}

/// The selector as a string. A ReplicationController stores a map; other built-in kinds store a
/// LabelSelector.
fn selector_of(resource: &Resource, object: &Value) -> String {
    if let Some(served) = resource.strategy.custom() {
        let path = served
            .version()
            .scale
            .as_ref()
            .map(|scale| scale.label_selector.clone())
            .unwrap_or_default();
        return if path.is_empty() { String::new() } else { text(object, &path).to_owned() };
    }
    let Some(selector) = object.at("/spec/selector") else { return String::new() };
    let is_map = selector.as_object().is_some_and(|members| members.values().all(Value::is_string));
    let selector = if is_map { json!({ "matchLabels": selector }) } else { selector.clone() };
    LabelSelector::from_value(&selector).to_string()
}

/// Converts a Scale to the negotiated representation.
fn shown(scale: Value, accepted: &Accepted, include: IncludeObject) -> Value {
    let count = |pointer: &str| json!(scale.at(pointer).and_then(Value::as_i64).unwrap_or(0));
    match &accepted.form {
        Form::Object => scale,
        Form::Partial(version) => {
            table::partial_object_metadata(&scale, &encode::meta_version(version))
        }
        Form::Table(version) => {
            let age =
                duration::since(text(&scale, "/metadata/creationTimestamp"), Timestamp::now());
            let cells = vec![
                json!(meta::name(&scale)),
                count("/spec/replicas"),
                count("/status/replicas"),
                json!(age),
            ];
            table::of_part(COLUMNS, cells, &scale, include, &encode::meta_version(version))
        }
    }
}

/// How a request changes the scale.
enum Change {
    Update(Value),
    Patch(patch::PatchType),
    Apply(apply::Applied, Target),
}

/// Handles `get`, `update` and `patch` of `scale`.
pub async fn answer(
    server: &ApiServer,
    call: &Call,
    resource: &'static Resource,
) -> Result<Response<Body>, Status> {
    let namespace = call.info.namespace.as_str();
    let name = call.info.name.as_str();
    if call.info.verb == "get" {
        let accepted = negotiate::accept(&call.headers, resource)?;
        let object = server.storage.get(resource, namespace, name).await?.encoded.value();
        let wanted = replica_paths(resource).spec;
        if resource.strategy.custom().is_some() && object.at(&wanted).is_none_or(Value::is_null) {
            // An autoscaler would read a missing count as zero, which disables scaling.
            let path = wanted.replace('/', ".");
            return Err(Status::internal_error(format!(
                "the spec replicas field {path:?} does not exist"
            )));
        }
        let scale = scale_of(resource, &object);
        return encode::value_in(
            StatusCode::OK,
            &shown(scale, &accepted, encode::include_object(&call.info)?),
            &accepted,
        );
    }
    let accepted = negotiate::accept_without_tables(&call.headers)?;
    let part = resource.subresource("scale").ok_or_else(Status::no_such_path)?;
    let expected = Expected::of_subresource(resource, part)
        .ok_or_else(|| Status::internal_error("Scale has no schema"))?;
    let (change, options) = read(call, resource, expected)?;
    let mut request = Request::of(call, resource, Operation::Update, name)?;
    request.subresource = "scale";
    let writer = Writer {
        manager: &options.manager,
        api_version: "autoscaling/v1",
        subresource: "scale",
        now: Timestamp::now(),
    };
    let mut transaction = server.storage.begin(resource, namespace, name).await?;
    loop {
        let object = transaction.take_object();
        let mut before = scale_of(resource, &object);
        managed::to_scale(&object, &owned_path(resource), &mut before);
        let requested = match &change {
            Change::Update(scale) => Ok(scale.clone()),
            Change::Patch(kind) => {
                let patched =
                    patch::apply(*kind, &before, &call.body, expected.type_, options.validation);
                patched.map(|patched| {
                    call.warnings.extend(patched.warnings);
                    patched.object
                })
            }
            Change::Apply(applied, target) => applied.onto(Some(&before), target, &call.warnings),
        };
        let requested = requested.and_then(|mut scale| {
            write::check_namespace(&mut scale, resource, namespace)?;
            write::check_name(&scale, call).map(|()| scale)
        });
        let decided = match requested {
            Ok(mut scale) => {
                if !matches!(change, Change::Apply(..)) {
                    let owned = Owned::of(expected.type_);
                    managed::update(
                        &owned,
                        &OneVersion(&owned),
                        &before,
                        &mut scale,
                        &FieldSet::default(),
                        &writer,
                    );
                }
                admitted(server, &request, object, &before, scale).await
            }
            Err(status) => Err(status),
        };
        let unstored = decided.as_ref().ok().filter(|_| request.dry_run).cloned();
        let committed = match decided {
            Ok(_) if request.dry_run => transaction.leave().await,
            decided => {
                transaction
                    .commit(decided.map(|object| Outcome::Store(object, Guard::default())))
                    .await
            }
        };
        let committed = committed?;
        let is_unchanged = matches!(committed, Some(Written::Unchanged(_)));
        match committed {
            None => {}
            Some(
                Written::Stored(encoded) | Written::Unchanged(encoded) | Written::Removed(encoded),
            ) => {
                let outcome = match &unstored {
                    Some(object) => write::dry_run_outcome(call, &transaction, object).await?,
                    None if is_unchanged => WriteOutcome::Unchanged,
                    None => WriteOutcome::Updated,
                };
                let scale = scale_of(resource, &unstored.unwrap_or_else(|| encoded.value()));
                return Ok(call
                    .with_outcome(outcome, encode::value_in(StatusCode::OK, &scale, &accepted)?));
            }
            Some(Written::Taken(_)) => return Err(unexpected_conflict()),
        }
    }
}

fn read(
    call: &Call,
    resource: &Resource,
    expected: Expected<'static>,
) -> Result<(Change, options::WriteOptions), Status> {
    if call.info.verb == "update" {
        let options = options::of_write(call, "UpdateOptions", false)?;
        let sent = decode::decode(&body::json(call, "Scale")?, expected, options.validation)?;
        call.warnings.extend(sent.warnings);
        return Ok((Change::Update(sent.object), options));
    }
    if body::media_type(call) == apply::MEDIA_TYPE {
        let applied = apply::read(call)?;
        let options = applied.options.clone();
        let target = Target {
            type_: Some(expected.type_),
            resource: None,
            custom: None,
            api_version: "autoscaling/v1".into(),
            kind: "Scale",
            subresource: "scale",
            ignored: FieldSet::of(&[&["status"]]),
        };
        return Ok((Change::Apply(applied, target), options));
    }
    Ok((
        Change::Patch(write::patch_type(call, resource)?),
        options::of_write(call, "PatchOptions", false)?,
    ))
}

/// Runs admission and returns the workload to store. Validating admission receives a `Scale`
/// derived from the updated workload, without any status or labels that the client submitted.
async fn admitted(
    server: &ApiServer,
    request: &Request<'_>,
    object: Value,
    before: &Value,
    mut scale: Value,
) -> Result<Value, Status> {
    server.admission.mutate(request, &mut scale, before).await?;
    let old = scale_of(request.resource, &object);
    let object = scaled(request.resource, object, before, &scale)?;
    server.admission.validate(request, &scale_of(request.resource, &object), &old).await?;
    Ok(object)
}

/// Applies a `Scale`'s replica count and managed fields to the workload.
fn scaled(
    resource: &Resource,
    mut object: Value,
    before: &Value,
    scale: &Value,
) -> Result<Value, Status> {
    let name = meta::name(&object).to_owned();
    let version = meta::resource_version(scale);
    if !matches!(version, "" | "0") && version != meta::resource_version(before) {
        return Err(Status::modified(resource.key.group, resource.key.plural, &name));
    }
    if !meta::uid(scale).is_empty() && meta::uid(scale) != meta::uid(before) {
        let why = format!(
            "Precondition failed: UID in precondition: {}, UID in object meta: {}",
            meta::uid(scale),
            meta::uid(before)
        );
        return Err(Status::conflict(resource.key.group, resource.key.plural, &name, &why));
    }
    let replicas = scale.at("/spec/replicas").and_then(Value::as_i64).unwrap_or(0);
    if replicas < 0 && resource.strategy.custom().is_none() {
        let detail = "must be greater than or equal to 0";
        let error = FieldError::invalid("spec.replicas", &json!(replicas), detail);
        return Err(Status::invalid("autoscaling", "Scale", &name, &[error]));
    }
    let wanted = replica_paths(resource).spec;
    let old = resource.strategy.custom().map(|_| object.clone());
    if object.at(&wanted).and_then(Value::as_i64) != Some(replicas) {
        set_at(&mut object, &wanted, json!(replicas));
        let generation = meta::generation(&object) + 1;
        meta::set(&mut object, "generation", generation);
    }
    if meta::get(scale, "managedFields") != meta::get(before, "managedFields") {
        managed::from_scale(scale, &mut object, &owned_path(resource), &resource.key.api_version());
    }
    if let Some(old) = old {
        // The CRD's schema may be stricter than Scale validation.
        let errors = cel::evaluate(resource.stored().strategy, |strategy| {
            strategy.validate_update(&object, &old)
        });
        write::refuse(resource, &object, &errors)?;
    }
    Ok(object)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn scale_reports_replicas_and_selector() {
        let resource = kontiki_api::registry::of(&kontiki_api::resources::DEPLOYMENTS).unwrap();
        for selector in [json!({"matchLabels": {"app": "x"}}), json!({"app": "x"})] {
            let scale = scale_of(
                resource,
                &json!({"metadata": {"name": "a"}, "spec": {"replicas": 3, "selector": selector}}),
            );
            assert_eq!(scale["spec"]["replicas"], 3);
            assert_eq!(scale["status"], json!({"replicas": 0, "selector": "app=x"}));
        }
    }
}
