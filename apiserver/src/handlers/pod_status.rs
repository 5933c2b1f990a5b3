//! Updates and patches of `pods/status`. They run the rules of every update on a [reduced
//! pod](super::reduced_pod), so that the spec is not decoded, defaulted, compared or encoded.

use http::{Response, StatusCode};
use kontiki_api::{
    object::{SectionName, restore_field},
    patch::PatchType,
    registry::Resource,
    status::Status,
};
use kontiki_proto::api::Outcome as WriteOutcome;
use serde_json::Value;

use super::{
    encode,
    hooks::{Hooks, unexpected_conflict},
    reduced_pod::reduce,
    update_attempt::UpdateAttempt,
    write::{FieldManagement, WriteTarget},
};
use crate::{
    admission::{Operation, Request},
    negotiate,
    response::Body,
    service::{ApiServer, Call},
    storage::{Mutation, WriteResult, is_too_large},
};

const WRITTEN_SECTIONS: [SectionName; 3] =
    [SectionName::Metadata, SectionName::ManagedFields, SectionName::Status];

/// Whether a patch cannot refer to the spec. A change of the spec is discarded, but it can cause
/// errors and warnings.
pub(super) fn ignores_spec(patch_type: PatchType, body: &[u8]) -> bool {
    patch_type != PatchType::Json
        && str::from_utf8(body).is_ok_and(|text| !text.contains("spec\"") && !text.contains("\\u"))
}

/// Like [`super::write::update_with`]. Returns `None`, with nothing written, if the request needs
/// the whole pod.
pub(super) async fn try_update(
    server: &ApiServer,
    call: &Call,
    resource: &'static Resource,
    field_management: FieldManagement<'_>,
    mut compute: impl FnMut(&Value) -> Result<Value, Status>,
) -> Result<Option<Response<Body>>, Status> {
    let accepted = negotiate::accept(&call.headers, resource)?;
    let mut request = Request::from_call(call, resource, Operation::Update, &call.info.name)?;
    if request.dry_run || !server.admission.try_reduce(&mut request) {
        return Ok(None);
    }
    let update_attempt = UpdateAttempt {
        server,
        resource,
        target: WriteTarget::Status,
        field_management,
        request: &request,
    };
    let hooks = Hooks::None;
    let mut transaction = server.storage.begin(resource, request.namespace, request.name).await?;
    let (written, outcome) = loop {
        let stored = {
            let Some((old, omitted)) = reduce(transaction.encoded(), &WRITTEN_SECTIONS) else {
                return Ok(None);
            };
            // The error for a bad patch quotes the whole pod.
            let Ok(mut new) = compute(&old) else { return Ok(None) };
            restore_field(&mut new, &old, "spec");
            match update_attempt.admit_and_validate(new, &old, &hooks).await {
                Ok(admitted) if admitted.should_delete => return Ok(None),
                admitted => admitted.and_then(|admitted| omitted.join(&admitted.object)),
            }
        };
        let committed = transaction.commit(stored.map(Mutation::StoreBytes)).await;
        if committed.as_ref().is_err_and(is_too_large) {
            return Ok(None);
        }
        match committed? {
            None => {}
            Some(WriteResult::Stored(pod)) => break (pod, WriteOutcome::Updated),
            Some(WriteResult::Unchanged(pod)) => break (pod, WriteOutcome::Unchanged),
            Some(WriteResult::AllocationConflict(_) | WriteResult::Removed(_)) => {
                return Err(unexpected_conflict());
            }
        }
    };
    let response = encode::object(
        StatusCode::OK,
        resource,
        &written,
        &accepted,
        encode::include_object(&call.info)?,
    )?;
    Ok(Some(call.with_outcome(outcome, response)))
}
