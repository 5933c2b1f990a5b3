//! `Create`, `Update`, `Patch`, `Apply`, `Delete` and `DeleteCollection`.

use bytes::Bytes;
use http::{Method, StatusCode};
use kontiki_api::status::Status;
use kontiki_proto::api::{self as pb, Encoding, Outcome, PatchType, patch_request::Patch};
use serde_json::json;

use super::{
    caller::{self, Caller},
    object::{self, Payload},
    operation::Operation,
    read,
    target::Target,
};
use crate::handlers::apply;

pub(super) async fn create(
    caller: &Caller,
    request: pb::CreateRequest,
) -> Result<pb::WriteResponse, Status> {
    let payload = Payload::new(request.object)?;
    let encoding = object::encoding(request.encoding, payload.encoding)?;
    let is_subresource =
        request.resource.as_ref().is_some_and(|resource| !resource.subresource.is_empty());
    let (resource, name) = Target::new(request.resource, request.name, &payload, is_subresource)?
        .resolve(caller)
        .await?;
    let operation = if is_subresource {
        Operation::object(Method::POST, Some(&resource), &name)?
    } else {
        Operation::collection(Method::POST, Some(&resource))?
    };
    send(
        caller,
        with_options(operation, request.options).body(payload.media_type(), payload.body),
        encoding,
    )
    .await
}

pub(super) async fn update(
    caller: &Caller,
    request: pb::UpdateRequest,
) -> Result<pb::WriteResponse, Status> {
    let payload = Payload::new(request.object)?;
    let encoding = object::encoding(request.encoding, payload.encoding)?;
    let (resource, name) =
        Target::new(request.resource, request.name, &payload, true)?.resolve(caller).await?;
    let operation = Operation::object(Method::PUT, Some(&resource), &name)?;
    send(
        caller,
        with_options(operation, request.options).body(payload.media_type(), payload.body),
        encoding,
    )
    .await
}

pub(super) async fn patch(
    caller: &Caller,
    request: pb::PatchRequest,
) -> Result<pb::WriteResponse, Status> {
    let media_type = match PatchType::try_from(request.r#type) {
        Ok(PatchType::MergePatch) => "application/merge-patch+json",
        Ok(PatchType::JsonPatch) => "application/json-patch+json",
        Ok(PatchType::StrategicMergePatch) => "application/strategic-merge-patch+json",
        Err(_) => {
            return Err(Status::bad_request(format!("unknown patch type {}", request.r#type)));
        }
    };
    let (body, request_encoding) = match request.patch {
        Some(Patch::Json(json)) => (json, Encoding::Json),
        Some(Patch::Value(value)) => (object::to_json(value)?, Encoding::Value),
        None => return Err(Status::bad_request("the patch is required, as json or as value")),
    };
    let encoding = object::encoding(request.encoding, request_encoding)?;
    let operation = Operation::object(Method::PATCH, request.resource.as_ref(), &request.name)?;
    send(caller, with_options(operation, request.options).body(media_type, body), encoding).await
}

/// A validated `ApplyRequest`.
pub(super) struct Apply {
    pub target: Target,
    pub body: Bytes,
    options: Option<pb::WriteOptions>,
    force: bool,
    encoding: Encoding,
}

impl Apply {
    pub fn new(request: pb::ApplyRequest) -> Result<Self, Status> {
        let payload = Payload::new(request.object)?;
        if payload.encoding == Encoding::Protobuf {
            let message = "apply requires object.json or object.value: protobuf cannot tell an \
                           absent field from an empty one";
            return Err(Status::failure(415, "UnsupportedMediaType", message));
        }
        let encoding = object::encoding(request.encoding, payload.encoding)?;
        let target = Target::new(request.resource, request.name, &payload, true)?;
        Ok(Self {
            target,
            body: payload.body,
            options: request.options,
            force: request.force,
            encoding,
        })
    }

    pub async fn run(self, caller: &Caller) -> Result<pb::WriteResponse, Status> {
        let (resource, name) = self.target.resolve(caller).await?;
        let operation =
            with_options(Operation::object(Method::PATCH, Some(&resource), &name)?, self.options);
        send(
            caller,
            operation.flag("force", self.force).body(apply::MEDIA_TYPE, self.body),
            self.encoding,
        )
        .await
    }
}

pub(super) async fn delete(
    caller: &Caller,
    request: pb::DeleteRequest,
) -> Result<pb::WriteResponse, Status> {
    let encoding = object::encoding(request.encoding, Encoding::Json)?;
    let operation = Operation::object(Method::DELETE, request.resource.as_ref(), &request.name)?;
    let response = send(caller, with_delete_options(operation, request.options), encoding).await?;
    Ok(pb::WriteResponse { outcome: Outcome::Deleted.into(), ..response })
}

pub(super) async fn delete_collection(
    caller: &Caller,
    request: pb::DeleteCollectionRequest,
) -> Result<pb::ListResponse, Status> {
    let encoding = object::encoding(request.encoding, Encoding::Json)?;
    let operation = Operation::collection(Method::DELETE, request.resource.as_ref())?
        .parameter("labelSelector", &request.label_selector)
        .parameter("fieldSelector", &request.field_selector);
    read::split_list(
        &caller.fetch(with_delete_options(operation, request.options).encoding(encoding)).await?,
        encoding,
    )
}

fn with_options(operation: Operation, options: Option<pb::WriteOptions>) -> Operation {
    let Some(options) = options else { return operation };
    operation
        .parameter("dryRun", if options.dry_run { "All" } else { "" })
        .parameter("fieldManager", &options.field_manager)
        .parameter("fieldValidation", &options.field_validation)
}

/// Sends the options as the request's body, as client-go does.
fn with_delete_options(operation: Operation, options: Option<pb::DeleteOptions>) -> Operation {
    let Some(options) = options else { return operation };
    let mut body = json!({ "kind": "DeleteOptions", "apiVersion": "v1" });
    if options.dry_run {
        body["dryRun"] = json!(["All"]);
    }
    if let Some(seconds) = options.grace_period_seconds {
        body["gracePeriodSeconds"] = seconds.into();
    }
    if !options.propagation_policy.is_empty() {
        body["propagationPolicy"] = options.propagation_policy.into();
    }
    for (name, value) in [("uid", options.uid), ("resourceVersion", options.resource_version)] {
        if !value.is_empty() {
            body["preconditions"][name] = value.into();
        }
    }
    operation.body(object::JSON, body.to_string().into())
}

async fn send(
    caller: &Caller,
    request: Operation,
    encoding: Encoding,
) -> Result<pb::WriteResponse, Status> {
    let response = caller.send(request.encoding(encoding)).await?;
    let outcome = match response.extensions().get::<Outcome>() {
        Some(outcome) => *outcome,
        None if response.status() == StatusCode::CREATED => Outcome::Created,
        None => Outcome::Unspecified,
    };
    let object = object::from_rest(caller::collect(response.into_body()).await?, encoding)?;
    Ok(pb::WriteResponse {
        object: Some(object),
        outcome: outcome.into(),
        warnings: caller.take_warnings(),
    })
}
