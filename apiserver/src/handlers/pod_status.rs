//! Updates and patches of `pods/status`. They run the rules of every update on a [reduced
//! pod](super::reduced_pod), so that the spec is not decoded, defaulted, compared or encoded.

use http::{Response, StatusCode};
use kontiki_api::{
    object::{SectionName, keep},
    patch::PatchType,
    registry::Resource,
    status::Status,
};
use kontiki_proto::api::Outcome as WriteOutcome;
use serde_json::Value;

use super::{
    change::Change,
    encode,
    hooks::{Hooks, unexpected_conflict},
    reduced_pod::reduce,
    write::{FieldManagement, Part},
};
use crate::{
    admission::{Operation, Request},
    negotiate,
    response::Body,
    service::{ApiServer, Call},
    storage::{Outcome, Written, is_too_large},
};

const WRITTEN: [SectionName; 3] =
    [SectionName::Metadata, SectionName::ManagedFields, SectionName::Status];

/// Whether a patch cannot refer to the spec. A change of the spec is discarded, but it can cause
/// errors and warnings.
pub(super) fn ignores_spec(patch_type: PatchType, body: &[u8]) -> bool {
    patch_type != PatchType::Json
        && str::from_utf8(body).is_ok_and(|text| !text.contains("spec\"") && !text.contains("\\u"))
}

/// Like [`super::write::change_with`]. Returns `None`, with nothing written, if the request needs
/// the whole pod.
pub(super) async fn try_change(
    server: &ApiServer,
    call: &Call,
    resource: &'static Resource,
    owners: FieldManagement<'_>,
    mut compute: impl FnMut(&Value) -> Result<Value, Status>,
) -> Result<Option<Response<Body>>, Status> {
    let accepted = negotiate::accept(&call.headers, resource)?;
    let mut request = Request::of(call, resource, Operation::Update, &call.info.name)?;
    if request.dry_run || !server.admission.try_reduce(&mut request) {
        return Ok(None);
    }
    let change = Change { server, resource, part: Part::Status, owners, request: &request };
    let hooks = Hooks::None;
    let mut transaction = server.storage.begin(resource, request.namespace, request.name).await?;
    let (written, outcome) = loop {
        let stored = {
            let Some((old, omitted)) = reduce(transaction.encoded(), &WRITTEN) else {
                return Ok(None);
            };
            // The error for a bad patch quotes the whole pod.
            let Ok(mut new) = compute(&old) else { return Ok(None) };
            keep(&mut new, &old, "spec");
            match change.decide(new, &old, &hooks).await {
                Ok(decided) if decided.should_delete => return Ok(None),
                decided => decided.and_then(|decided| omitted.join(&decided.object)),
            }
        };
        let committed = transaction.commit(stored.map(Outcome::StoreBytes)).await;
        if committed.as_ref().is_err_and(is_too_large) {
            return Ok(None);
        }
        match committed? {
            None => {}
            Some(Written::Stored(pod)) => break (pod, WriteOutcome::Updated),
            Some(Written::Unchanged(pod)) => break (pod, WriteOutcome::Unchanged),
            Some(Written::Taken(_) | Written::Removed(_)) => return Err(unexpected_conflict()),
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
