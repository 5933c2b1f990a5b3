//! The `create`, `update` and `patch` handlers.

use http::{Response, StatusCode};
use jiff::Timestamp;
use kontiki_api::{
    field::FieldError,
    object::{self, Encoded, meta},
    patch::{self, PatchType},
    registry::Resource,
    resources::PODS,
    status::{Status, StatusDetails},
};
use kontiki_proto::api::Outcome as WriteOutcome;
use serde_json::Value;

use super::{
    apply, body, encode,
    hooks::Hooks,
    managed_fields, options, pod_status,
    update_attempt::{AdmittedUpdate, UpdateAttempt, uid_conflict},
};
use crate::{
    admission::{Operation, Request, namespace},
    authorization::Attributes,
    metrics::cel,
    negotiate,
    response::Body,
    service::{ApiServer, Call},
    storage::{KeyClaims, Mutation, Transaction, WriteResult, already_exists, is_too_large},
};

/// Maximum attempts to find a free name from `generateName`.
const NAME_ATTEMPTS_MAX: u32 = 8;

/// The part of an object that a write targets: the main resource or a subresource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteTarget {
    /// Everything but status.
    Main,
    Status,
    /// A namespace's finalizers.
    Finalize,
    /// Any other subresource, such as a CertificateSigningRequest's `approval`.
    Subresource(&'static str),
}

impl WriteTarget {
    #[must_use]
    pub fn from_subresource(subresource: &'static str) -> Self {
        match subresource {
            "" => Self::Main,
            "status" => Self::Status,
            "finalize" => Self::Finalize,
            name => Self::Subresource(name),
        }
    }

    /// The subresource; empty for the object's own path.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Main => "",
            Self::Status => "status",
            Self::Finalize => "finalize",
            Self::Subresource(name) => name,
        }
    }
}

/// How a write updates `managedFields`.
#[derive(Clone, Copy, Debug)]
pub enum FieldManagement<'a> {
    /// This field manager takes ownership of the changed fields.
    Update { manager: &'a str },
    /// Server-side apply has already computed `managedFields`.
    Apply,
}

pub async fn create(
    server: &ApiServer,
    call: &Call,
    resource: &'static Resource,
) -> Result<Response<Body>, Status> {
    let options = options::parse(call, "CreateOptions", false)?;
    let mut attempt = 1;
    loop {
        let mut object = body::decode(call, resource, options.validation)?;
        check_namespace(&mut object, resource, &call.info.namespace)?;
        resource.strategy.set_defaults(&mut object);
        // Retry with a new generated name on a conflict.
        let is_last_attempt = !meta::name(&object).is_empty() || attempt == NAME_ATTEMPTS_MAX;
        match create_object(
            server,
            call,
            resource,
            object,
            FieldManagement::Update { manager: &options.manager },
        )
        .await
        {
            Err(status) if !is_last_attempt && status.reason == "AlreadyExists" => attempt += 1,
            created => return created,
        }
    }
}

/// Admits, validates and stores a new object that is already decoded and defaulted.
pub async fn create_object(
    server: &ApiServer,
    call: &Call,
    resource: &'static Resource,
    mut object: Value,
    field_management: FieldManagement<'_>,
) -> Result<Response<Body>, Status> {
    if resource.strategy.custom().is_some_and(|served| served.crd.is_terminating) {
        let message = "create not allowed while custom resource definition is terminating";
        return Err(Status::forbidden(
            resource.key.group,
            resource.key.plural,
            meta::name(&object),
            message,
        ));
    }
    let accepted = negotiate::accept(&call.headers, resource)?;
    let now = Timestamp::now();
    let has_resource_version =
        meta::resource_version(&object).parse::<u64>().is_ok_and(|version| version != 0);
    let sets_version_on_create = call.info.verb == "create" && has_resource_version;
    call.warnings.extend(dedup_owner_references(&mut object, Stage::BeforeAdmission));
    object::clear_system_fields(&mut object);
    let mut object = resource.to_stored(object);
    let strategy = resource.stored().strategy;
    let mut errors = match field_management {
        FieldManagement::Update { manager } => {
            managed_fields::record_create(resource, &mut object, manager, now)
        }
        FieldManagement::Apply => Vec::new(),
    };
    let requested = meta::name(&object).to_owned();
    let generate_name = meta::text(&object, "generateName").to_owned();
    let mut request = Request::from_call(call, resource, Operation::Create, &requested)?;
    request.generate_name = &generate_name;
    server.admission.mutate(&request, &mut object, &Value::Null).await?;
    call.warnings.extend(dedup_owner_references(&mut object, Stage::AfterAdmission));
    check_namespace(&mut object, resource, &call.info.namespace)?;
    object::before_create(&mut object, &uuid::Uuid::new_v4().to_string(), rand::random(), now);
    let name = meta::name(&object).to_owned();
    request.name = &name;
    let mut hooks = Hooks::new(server, &request);
    hooks.set_defaults(&mut object, None)?;
    if strategy.has_generation() {
        meta::set(&mut object, "generation", 1);
    }
    strategy.prepare_for_create(&mut object, now);
    errors.extend(object::validate_object_meta(&object, resource.key.namespaced, strategy));
    errors.extend(cel::evaluate(strategy, |strategy| strategy.validate(&object)));
    errors.extend(resource.strategy.validate_version(&object, None));
    reject_if_invalid(resource, &object, &errors)?;
    call.warnings.extend(strategy.warnings(&object, None));
    let key_claims = hooks.begin_create(&mut object).await?;
    server.admission.validate(&request, &object, &Value::Null).await?;
    // Checked last, because Kubernetes checks this in its storage layer.
    if sets_version_on_create && !call.is_dry_run()? {
        return Err(Status::failure(
            500,
            "",
            "resourceVersion should not be set on objects to be created",
        ));
    }
    let is_generated = !meta::text(&object, "generateName").is_empty();
    let stored = store_new(
        server,
        &request,
        object,
        key_claims,
        &mut hooks,
        matches!(field_management, FieldManagement::Update { .. }),
    )
    .await;
    let encoded =
        stored.map_err(|status| if is_generated { status.of_generated_name() } else { status })?;
    encode::object(
        StatusCode::CREATED,
        resource,
        &encoded,
        &accepted,
        encode::include_object(&call.info)?,
    )
}

/// The position of a step of a write, relative to mutating admission.
#[derive(Clone, Copy, Debug)]
pub(super) enum Stage {
    BeforeAdmission,
    AfterAdmission,
}

/// Removes duplicate `ownerReferences` and returns a warning if there were any.
pub(super) fn dedup_owner_references(object: &mut Value, stage: Stage) -> Option<String> {
    let duplicate_uids = object::dedup_owner_references(object);
    let when = match stage {
        Stage::BeforeAdmission => "",
        Stage::AfterAdmission => " after mutating admission happens",
    };
    (!duplicate_uids.is_empty()).then(|| {
        format!(
            ".metadata.ownerReferences contains duplicate entries{when}; API server dedups owner \
             references in 1.20+, and may reject such requests as early as 1.24; please fix your \
             requests; duplicate UID(s) observed: {}",
            duplicate_uids.join(", ")
        )
    })
}

async fn store_new(
    server: &ApiServer,
    request: &Request<'_>,
    mut object: Value,
    mut key_claims: KeyClaims,
    hooks: &mut Hooks<'_>,
    may_drop_managed_fields: bool,
) -> Result<Encoded, Status> {
    if request.dry_run {
        return Box::pin(dry_run_create(server, request, &object)).await;
    }
    let resource = request.resource;
    let preconditions = request.take_preconditions();
    loop {
        let mut new = server.storage.prepare(resource, object).await?;
        let mut created = server.storage.create(resource, &new, &key_claims, &preconditions).await;
        if may_drop_managed_fields && created.as_ref().is_err_and(is_too_large) {
            let mut without_managed_fields = new.value();
            meta::remove(&mut without_managed_fields, "managedFields");
            new = Box::pin(server.storage.prepare(resource, without_managed_fields)).await?;
            created =
                Box::pin(server.storage.create(resource, &new, &key_claims, &preconditions)).await;
        }
        match created? {
            None => {
                return Err(
                    namespace::precondition_error(server.admission.context(), request).await
                );
            }
            Some(
                WriteResult::Stored(encoded)
                | WriteResult::Removed(encoded)
                | WriteResult::Unchanged(encoded),
            ) => return Ok(encoded),
            // A cluster IP or node port is already allocated. Retry without rerunning admission,
            // which would charge quota twice.
            Some(WriteResult::AllocationConflict(errors)) => {
                (object, key_claims) = Box::pin(hooks.retry_create(errors)).await?;
            }
        }
    }
}

/// The result of a dry-run create, including the check for a name conflict.
async fn dry_run_create(
    server: &ApiServer,
    request: &Request<'_>,
    object: &Value,
) -> Result<Encoded, Status> {
    match server.storage.get(request.resource, request.namespace, request.name).await {
        Ok(found) => {
            return Err(already_exists(request.resource, request.name, found.header.is_deleting));
        }
        Err(status) if status.code == 404 => {}
        Err(status) => return Err(status),
    }
    let object = server.storage.round_trip(request.resource, object).await?;
    Encoded::from_value(&object, 0).map_err(|error| Status::internal_error(error.to_string()))
}

/// Defaults the object's namespace to the request's and rejects a mismatch. Clears the namespace of
/// a cluster-scoped object.
pub fn check_namespace(
    object: &mut Value,
    resource: &Resource,
    namespace: &str,
) -> Result<(), Status> {
    if !resource.key.namespaced {
        meta::remove(object, "namespace");
        return Ok(());
    }
    let object_namespace = meta::namespace(object).to_owned();
    if object_namespace.is_empty() {
        meta::set(object, "namespace", namespace);
    } else if object_namespace != namespace {
        let message =
            "the namespace of the provided object does not match the namespace sent on the request";
        return Err(Status::bad_request(message));
    }
    Ok(())
}

pub(super) fn reject_if_invalid(
    resource: &Resource,
    object: &Value,
    errors: &[FieldError],
) -> Result<(), Status> {
    if errors.is_empty() { Ok(()) } else { Err(invalid_status(resource, object, errors)) }
}

pub(super) fn invalid_status(resource: &Resource, object: &Value, errors: &[FieldError]) -> Status {
    let key = &resource.stored().key;
    Status::invalid(key.group, key.kind, meta::name(object), errors)
}

/// Rejects an object whose name is missing or differs from the one in the path.
pub fn check_name(object: &Value, call: &Call) -> Result<(), Status> {
    let name = meta::name(object);
    let url_name = &call.info.name;
    match name {
        "" => Err(patch::missing_name_error(url_name)),
        name if name == url_name => Ok(()),
        name => Err(Status::bad_request(format!(
            "the name of the object ({name}) does not match the name on the URL ({url_name})"
        ))),
    }
}

/// Handles `update` of an object or subresource.
pub async fn update(
    server: &ApiServer,
    call: &Call,
    resource: &'static Resource,
    target: WriteTarget,
) -> Result<Response<Body>, Status> {
    let options = options::parse(call, "UpdateOptions", false)?;
    let read = || {
        let mut sent = body::decode(call, resource, options.validation)?;
        check_namespace(&mut sent, resource, &call.info.namespace)?;
        check_name(&sent, call)?;
        resource.strategy.set_defaults(&mut sent);
        call.warnings.extend(dedup_owner_references(&mut sent, Stage::BeforeAdmission));
        Ok::<_, Status>(sent)
    };
    // Decode up front so that body errors take precedence. Only retries and create-on-update decode
    // again.
    let mut first = Some(read()?);
    let field_management = FieldManagement::Update { manager: &options.manager };
    let mut sent = |_: &Value| Ok(resource.to_stored(first.take().map_or_else(read, Ok)?));
    if resource.key == PODS
        && target == WriteTarget::Status
        && let Some(response) =
            Box::pin(pod_status::try_update(server, call, resource, field_management, &mut sent))
                .await?
    {
        return Ok(response);
    }
    match update_with(server, call, resource, target, field_management, sent).await {
        Err(status)
            if is_missing(&status, call, resource)
                && target == WriteTarget::Main
                && resource.stored().allows_create_on_update() =>
        {
            create_by_update(server, call, resource, read()?, field_management).await
        }
        changed => changed,
    }
}

/// Whether an update failed because the object does not exist. The code alone is not enough,
/// because admission can also return 404.
pub(super) fn is_missing(status: &Status, call: &Call, resource: &Resource) -> bool {
    *status == Status::not_found(resource.key.group, resource.key.plural, &call.info.name)
}

/// Creates a missing object on update, for kinds that allow it.
async fn create_by_update(
    server: &ApiServer,
    call: &Call,
    resource: &'static Resource,
    object: Value,
    field_management: FieldManagement<'_>,
) -> Result<Response<Body>, Status> {
    let attributes = Attributes { verb: "create".into(), ..Attributes::from_request(&call.info) };
    server.access.authorize(&call.user, &attributes).await?;
    if !meta::uid(&object).is_empty() {
        return Err(uid_conflict(resource, &object, ""));
    }
    create_object(server, call, resource, object, field_management).await
}

/// Handles `patch` of an object or subresource.
pub async fn patch(
    server: &ApiServer,
    call: &Call,
    resource: &'static Resource,
    target: WriteTarget,
) -> Result<Response<Body>, Status> {
    if body::media_type(call) == apply::MEDIA_TYPE {
        return apply::apply(server, call, resource, target).await;
    }
    let patch_type = patch_type(call, resource)?;
    let options = options::parse(call, "PatchOptions", false)?;
    let field_management = FieldManagement::Update { manager: &options.manager };
    let patched = |old: &Value| {
        let patched =
            resource.patch(patch_type, &resource.as_served(old), &call.body, options.validation)?;
        call.warnings.extend(patched.warnings);
        let mut object = patched.object;
        check_namespace(&mut object, resource, &call.info.namespace)?;
        check_name(&object, call)?;
        Ok::<_, Status>(object)
    };
    // A pod's defaults are all in its spec.
    if resource.key == PODS
        && target == WriteTarget::Status
        && pod_status::ignores_spec(patch_type, &call.body)
        && let Some(response) =
            Box::pin(pod_status::try_update(server, call, resource, field_management, patched))
                .await?
    {
        return Ok(response);
    }
    update_with(server, call, resource, target, field_management, |old| {
        let mut object = patched(old)?;
        resource.strategy.set_defaults(&mut object);
        Ok(resource.to_stored(object))
    })
    .await
}

/// Determines the patch type from `Content-Type`. Custom resources do not support strategic merge
/// patch.
pub fn patch_type(call: &Call, resource: &Resource) -> Result<PatchType, Status> {
    let found = PatchType::from_media_type(&body::media_type(call));
    if resource.strategy.custom().is_some() {
        return found
            .filter(|found| *found != PatchType::Strategic)
            .ok_or_else(patch::unsupported_for_custom);
    }
    let unknown = || Status {
        details: Some(StatusDetails::default()),
        ..Status::failure(415, "UnsupportedMediaType", "415: Unsupported Media Type")
    };
    found.ok_or_else(unknown)
}

/// Updates an object or subresource with the result of `compute` on its latest state, retrying on
/// concurrent writes.
pub async fn update_with(
    server: &ApiServer,
    call: &Call,
    resource: &'static Resource,
    target: WriteTarget,
    field_management: FieldManagement<'_>,
    mut compute: impl FnMut(&Value) -> Result<Value, Status>,
) -> Result<Response<Body>, Status> {
    let accepted = negotiate::accept(&call.headers, resource)?;
    let request = Request::from_call(call, resource, Operation::Update, &call.info.name)?;
    let update_attempt =
        UpdateAttempt { server, resource, target, field_management, request: &request };
    let mut hooks = Hooks::new(server, &request);
    let mut transaction = server.storage.begin(resource, request.namespace, request.name).await?;
    let mut keeps_managed_fields = true;
    let (written, response_object, outcome) = loop {
        let mut admitted = match compute(transaction.object()) {
            Ok(new) => update_attempt.admit_and_validate(new, transaction.object(), &hooks).await,
            Err(status) => Err(status),
        };
        if !keeps_managed_fields && let Ok(admitted) = &mut admitted {
            meta::remove(&mut admitted.object, "managedFields");
        }
        let response_object = admitted.as_ref().ok().filter(|_| request.dry_run);
        let response_object = response_object
            .map(|admitted| (admitted.object.clone(), transaction.resource_version()));
        let is_removed = admitted.as_ref().is_ok_and(|admitted| admitted.should_delete);
        let committed = match admitted {
            Ok(_) if request.dry_run => transaction.finish_dry_run().await,
            Ok(AdmittedUpdate { object, key_claims, should_delete: true }) => {
                transaction.commit(Ok(Mutation::Remove(object, key_claims))).await
            }
            Ok(AdmittedUpdate { object, key_claims, .. }) => {
                transaction.commit(Ok(Mutation::Store(object, key_claims))).await
            }
            Err(status) => transaction.commit(Err(status)).await,
        };
        if keeps_managed_fields
            && matches!(field_management, FieldManagement::Update { .. })
            && committed.as_ref().is_err_and(is_too_large)
        {
            keeps_managed_fields = false;
            transaction = server.storage.begin(resource, request.namespace, request.name).await?;
            continue;
        }
        match committed? {
            None => {}
            Some(WriteResult::AllocationConflict(errors)) => {
                hooks.retry_update(request.name, errors).await?;
            }
            Some(WriteResult::Stored(encoded)) => {
                break (encoded, response_object, WriteOutcome::Updated);
            }
            Some(WriteResult::Unchanged(encoded)) if !is_removed => {
                break (encoded, response_object, WriteOutcome::Unchanged);
            }
            Some(WriteResult::Removed(encoded) | WriteResult::Unchanged(encoded)) => {
                break (encoded, response_object, WriteOutcome::Deleted);
            }
        }
    };
    let outcome = match &response_object {
        Some((object, _)) if outcome == WriteOutcome::Unchanged => {
            dry_run_outcome(call, &transaction, object).await?
        }
        _ => outcome,
    };
    let response_object = match response_object {
        Some((object, version)) => {
            let object = server.storage.round_trip(resource, &object).await?;
            Encoded::from_value(&object, version)
                .map_err(|error| Status::internal_error(error.to_string()))?
        }
        None => written,
    };
    let response = encode::object(
        StatusCode::OK,
        resource,
        &response_object,
        &accepted,
        encode::include_object(&call.info)?,
    )?;
    Ok(call.with_outcome(outcome, response))
}

/// Whether a dry-run write would have changed the stored object. The check may call a conversion
/// webhook, so it runs only for gRPC requests, whose responses include the outcome.
pub(super) async fn dry_run_outcome(
    call: &Call,
    transaction: &Transaction<'_>,
    object: &Value,
) -> Result<WriteOutcome, Status> {
    if call.grpc.is_none() {
        return Ok(WriteOutcome::Unspecified);
    }
    let is_unchanged = Box::pin(transaction.is_unchanged_by(object.clone())).await?;
    Ok(if is_unchanged { WriteOutcome::Unchanged } else { WriteOutcome::Updated })
}
