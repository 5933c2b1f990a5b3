//! The `scale` subresource: the replica count of any kind of workload, as a `Scale` object.

use http::{Response, StatusCode};
use jiff::Timestamp;
use kontiki_api::{
    decode::{self, ExpectedType},
    duration,
    field::FieldError,
    kinds::common::{AGE, column},
    managed::{self, FieldSet, ObjectSchema, SingleVersion, Writer},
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
    apply::{self, ApplyTarget},
    body, encode,
    hooks::unexpected_conflict,
    options, write,
};
use crate::{
    admission::{Operation, Request},
    metrics::cel,
    negotiate::{self, Accepted, Representation},
    response::Body,
    service::{ApiServer, Call},
    storage::{KeyClaims, Mutation, WriteResult},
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
fn managed_replicas_path(resource: &Resource) -> String {
    replica_paths(resource).spec.trim_start_matches('/').replace('/', ".")
}

/// Sets a value at a JSON pointer, creating intermediate objects.
fn set_at(object: &mut Value, pointer: &str, value: Value) {
    let mut current = object;
    for segment in pointer.split('/').filter(|segment| !segment.is_empty()) {
        if !current.is_object() {
            *current = json!({});
        }
        current = &mut current[segment];
    }
    *current = value;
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
fn to_representation(scale: Value, accepted: &Accepted, include: IncludeObject) -> Value {
    let count = |pointer: &str| json!(scale.at(pointer).and_then(Value::as_i64).unwrap_or(0));
    match &accepted.representation {
        Representation::Object => scale,
        Representation::Partial(version) => {
            table::partial_object_metadata(&scale, &encode::meta_version(version))
        }
        Representation::Table(version) => {
            let age =
                duration::since(text(&scale, "/metadata/creationTimestamp"), Timestamp::now());
            let cells = vec![
                json!(meta::name(&scale)),
                count("/spec/replicas"),
                count("/status/replicas"),
                json!(age),
            ];
            table::subresource_table(
                COLUMNS,
                cells,
                &scale,
                include,
                &encode::meta_version(version),
            )
        }
    }
}

/// How a request changes the scale.
enum Change {
    Update(Value),
    Patch(patch::PatchType),
    Apply(apply::ApplyRequest, ApplyTarget),
}

/// Handles `get`, `update` and `patch` of `scale`.
pub async fn handle(
    server: &ApiServer,
    call: &Call,
    resource: &'static Resource,
) -> Result<Response<Body>, Status> {
    let namespace = call.info.namespace.as_str();
    let name = call.info.name.as_str();
    if call.info.verb == "get" {
        let accepted = negotiate::accept(&call.headers, resource)?;
        let object = server.storage.get(resource, namespace, name).await?.encoded.value();
        let spec_path = replica_paths(resource).spec;
        if resource.strategy.custom().is_some() && object.at(&spec_path).is_none_or(Value::is_null)
        {
            // An autoscaler would read a missing count as zero, which disables scaling.
            let path = spec_path.replace('/', ".");
            return Err(Status::internal_error(format!(
                "the spec replicas field {path:?} does not exist"
            )));
        }
        let scale = scale_of(resource, &object);
        return encode::value_response(
            StatusCode::OK,
            &to_representation(scale, &accepted, encode::include_object(&call.info)?),
            &accepted,
        );
    }
    let accepted = negotiate::accept_without_tables(&call.headers)?;
    let subresource = resource.subresource("scale").ok_or_else(Status::no_such_path)?;
    let expected = ExpectedType::for_subresource(resource, subresource)
        .ok_or_else(|| Status::internal_error("Scale has no schema"))?;
    let (change, options) = parse_change(call, resource, expected)?;
    let mut request = Request::from_call(call, resource, Operation::Update, name)?;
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
        let mut old_scale = scale_of(resource, &object);
        managed::to_scale(&object, &managed_replicas_path(resource), &mut old_scale);
        let requested = match &change {
            Change::Update(scale) => Ok(scale.clone()),
            Change::Patch(kind) => {
                let patched =
                    patch::apply(*kind, &old_scale, &call.body, expected.type_, options.validation);
                patched.map(|patched| {
                    call.warnings.extend(patched.warnings);
                    patched.object
                })
            }
            Change::Apply(apply_request, target) => {
                apply_request.apply_to(Some(&old_scale), target, &call.warnings)
            }
        };
        let requested = requested.and_then(|mut scale| {
            write::check_namespace(&mut scale, resource, namespace)?;
            write::check_name(&scale, call).map(|()| scale)
        });
        let updated = match requested {
            Ok(mut scale) => {
                if !matches!(change, Change::Apply(..)) {
                    let schema = ObjectSchema::for_type(expected.type_);
                    managed::update(
                        &schema,
                        &SingleVersion(&schema),
                        &old_scale,
                        &mut scale,
                        &FieldSet::default(),
                        &writer,
                    );
                }
                admit_scale(server, &request, object, &old_scale, scale).await
            }
            Err(status) => Err(status),
        };
        let dry_run_object = updated.as_ref().ok().filter(|_| request.dry_run).cloned();
        let committed = match updated {
            Ok(_) if request.dry_run => transaction.finish_dry_run().await,
            updated => {
                transaction
                    .commit(updated.map(|object| Mutation::Store(object, KeyClaims::default())))
                    .await
            }
        };
        let committed = committed?;
        let is_unchanged = matches!(committed, Some(WriteResult::Unchanged(_)));
        match committed {
            None => {}
            Some(
                WriteResult::Stored(encoded)
                | WriteResult::Unchanged(encoded)
                | WriteResult::Removed(encoded),
            ) => {
                let outcome = match &dry_run_object {
                    Some(object) => write::dry_run_outcome(call, &transaction, object).await?,
                    None if is_unchanged => WriteOutcome::Unchanged,
                    None => WriteOutcome::Updated,
                };
                let scale = scale_of(resource, &dry_run_object.unwrap_or_else(|| encoded.value()));
                return Ok(call.with_outcome(
                    outcome,
                    encode::value_response(StatusCode::OK, &scale, &accepted)?,
                ));
            }
            Some(WriteResult::AllocationConflict(_)) => return Err(unexpected_conflict()),
        }
    }
}

fn parse_change(
    call: &Call,
    resource: &Resource,
    expected: ExpectedType<'static>,
) -> Result<(Change, options::WriteOptions), Status> {
    if call.info.verb == "update" {
        let options = options::parse(call, "UpdateOptions", false)?;
        let sent = decode::decode(&body::json(call, "Scale")?, expected, options.validation)?;
        call.warnings.extend(sent.warnings);
        return Ok((Change::Update(sent.object), options));
    }
    if body::media_type(call) == apply::MEDIA_TYPE {
        let apply_request = apply::parse(call)?;
        let options = apply_request.options.clone();
        let target = ApplyTarget {
            type_: Some(expected.type_),
            resource: None,
            custom: None,
            api_version: "autoscaling/v1".into(),
            kind: "Scale",
            subresource: "scale",
            ignored_fields: FieldSet::from_paths(&[&["status"]]),
        };
        return Ok((Change::Apply(apply_request, target), options));
    }
    Ok((
        Change::Patch(write::patch_type(call, resource)?),
        options::parse(call, "PatchOptions", false)?,
    ))
}

/// Runs admission and returns the workload to store. Validating admission receives a `Scale`
/// derived from the updated workload, without any status or labels that the client submitted.
async fn admit_scale(
    server: &ApiServer,
    request: &Request<'_>,
    object: Value,
    old_scale: &Value,
    mut scale: Value,
) -> Result<Value, Status> {
    server.admission.mutate(request, &mut scale, old_scale).await?;
    let old = scale_of(request.resource, &object);
    let object = apply_scale(request.resource, object, old_scale, &scale)?;
    server.admission.validate(request, &scale_of(request.resource, &object), &old).await?;
    Ok(object)
}

/// Applies a `Scale`'s replica count and managed fields to the workload.
fn apply_scale(
    resource: &Resource,
    mut object: Value,
    old_scale: &Value,
    scale: &Value,
) -> Result<Value, Status> {
    let name = meta::name(&object).to_owned();
    let version = meta::resource_version(scale);
    if !matches!(version, "" | "0") && version != meta::resource_version(old_scale) {
        return Err(Status::modified(resource.key.group, resource.key.plural, &name));
    }
    if !meta::uid(scale).is_empty() && meta::uid(scale) != meta::uid(old_scale) {
        let message = format!(
            "Precondition failed: UID in precondition: {}, UID in object meta: {}",
            meta::uid(scale),
            meta::uid(old_scale)
        );
        return Err(Status::conflict(resource.key.group, resource.key.plural, &name, &message));
    }
    let replicas = scale.at("/spec/replicas").and_then(Value::as_i64).unwrap_or(0);
    if replicas < 0 && resource.strategy.custom().is_none() {
        let detail = "must be greater than or equal to 0";
        let error = FieldError::invalid("spec.replicas", &json!(replicas), detail);
        return Err(Status::invalid("autoscaling", "Scale", &name, &[error]));
    }
    let spec_path = replica_paths(resource).spec;
    let old = resource.strategy.custom().map(|_| object.clone());
    if object.at(&spec_path).and_then(Value::as_i64) != Some(replicas) {
        set_at(&mut object, &spec_path, json!(replicas));
        let generation = meta::generation(&object) + 1;
        meta::set(&mut object, "generation", generation);
    }
    if meta::get(scale, "managedFields") != meta::get(old_scale, "managedFields") {
        managed::from_scale(
            scale,
            &mut object,
            &managed_replicas_path(resource),
            &resource.key.api_version(),
        );
    }
    if let Some(old) = old {
        // The CRD's schema may be stricter than Scale validation.
        let errors = cel::evaluate(resource.stored().strategy, |strategy| {
            strategy.validate_update(&object, &old)
        });
        write::reject_if_invalid(resource, &object, &errors)?;
    }
    Ok(object)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn scale_reports_replicas_and_selector() {
        let resource =
            kontiki_api::registry::find_by_key(&kontiki_api::resources::DEPLOYMENTS).unwrap();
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
