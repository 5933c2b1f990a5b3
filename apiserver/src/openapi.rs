//! `/openapi/v2`, and `/openapi/v3` with its index and one document per group version. Documents
//! are built on first request.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use jiff::{SignedDuration, Timestamp};
use kontiki_api::{openapi, registry, status::Status};
use serde_json::Value;

use crate::{
    aggregation,
    documents::{Document, Name, Served, tagged},
    response::{self, Body},
    service::{ApiServer, Call},
};

const JSON: &str = "application/json";
/// How long clients may cache a document requested by hash.
const CACHE_LIFETIME: SignedDuration = SignedDuration::from_hours(365 * 24);

/// The media types in `Accept`, without parameters.
fn accepted(call: &Call) -> impl Iterator<Item = &str> {
    let lines = call.headers.get_all(header::ACCEPT).iter().filter_map(|line| line.to_str().ok());
    let entries = lines
        .flat_map(|line| line.split(','))
        .map(|entry| entry.split(';').next().unwrap_or_default().trim());
    entries.filter(|entry| !entry.is_empty())
}

/// Whether `Accept` lists OpenAPI protobuf before JSON.
fn asks_for_protobuf(call: &Call) -> bool {
    let known = [openapi::protobuf::MEDIA_TYPE, openapi::protobuf::ANSWER_MEDIA_TYPE];
    accepted(call)
        .find(|entry| known.contains(entry) || *entry == JSON)
        .is_some_and(|entry| known.contains(&entry))
}

fn takes_json(call: &Call) -> bool {
    accepted(call).next().is_none()
        || accepted(call).any(|entry| matches!(entry, JSON | "application/*" | "*/*" | "*"))
}

/// A response with an empty body.
fn bare(code: StatusCode) -> Response<Body> {
    let mut answer = response::with_body(
        code,
        HeaderValue::from_static("text/plain"),
        response::full(Bytes::new()),
    );
    answer.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept"));
    answer
}

/// Responds with an OpenAPI v3 document. A request with a stale hash is redirected to the URL with
/// the current hash.
fn current(call: &Call, path: &[&str], document: &Document) -> Response<Body> {
    let hash = call.info.parameter("hash");
    if hash.is_empty() || hash == document.hash() {
        return document.answer(call, JSON);
    }
    let mut answer = bare(StatusCode::MOVED_PERMANENTLY);
    if let Ok(address) =
        HeaderValue::try_from(format!("/openapi/{}?hash={}", path.join("/"), document.hash()))
    {
        answer.headers_mut().insert(header::LOCATION, address);
    }
    answer
}

/// Handles the paths under `/openapi`.
pub async fn answer(
    server: &ApiServer,
    call: &Call,
    rest: &[&str],
) -> Result<Response<Body>, Status> {
    let served = Served::by(server);
    if let ["v3", path @ ..] = rest
        && let Some(extension) = served.others.of_path(&path.join("/"))
    {
        return aggregation::openapi::document(server, call, extension).await;
    }
    let mut answer = match rest {
        ["v2"] if asks_for_protobuf(call) => {
            let make = |served: &Served| openapi::protobuf::encode(&whole(served));
            let document = server.documents.get(Name::OpenApiV2Protobuf, &served, make).await?;
            return Ok(document.answer(call, openapi::protobuf::ANSWER_MEDIA_TYPE));
        }
        ["v2"] | ["v3", _, ..] if !takes_json(call) => bare(StatusCode::NOT_ACCEPTABLE),
        ["v2"] => {
            let make = |served: &Served| whole(served).to_string().into_bytes();
            server.documents.get(Name::OpenApiV2, &served, make).await?.answer(call, JSON)
        }
        ["v3"] => tagged(call, JSON, index(server, &served).await?.to_string()),
        ["v3", "api", version] => {
            current(call, rest, part(server, &served, named(&served, "", version)?).await?.as_ref())
        }
        ["v3", "apis", group, version] => current(
            call,
            rest,
            part(server, &served, named(&served, group, version)?).await?.as_ref(),
        ),
        _ => return Err(Status::no_such_path()),
    };
    set_cache_headers(call, &mut answer);
    Ok(answer)
}

/// An API group and version that is served locally rather than by an aggregated API server.
type GroupVersion = (&'static str, &'static str);

fn named(served: &Served, group: &str, version: &str) -> Result<GroupVersion, Status> {
    let resources = registry::all().iter().chain(served.custom.of_group(group).iter().copied());
    let mut all = resources.map(|resource| (resource.key.group, resource.key.version));
    all.find(|known| *known == (group, version)).ok_or_else(Status::no_such_path)
}

fn whole(served: &Served) -> Value {
    aggregation::openapi::merged_v2(openapi::document_v2(&served.custom.resources), &served.others)
}

async fn part(
    server: &ApiServer,
    served: &Served,
    (group, version): GroupVersion,
) -> Result<Arc<Document>, Status> {
    let make = move |served: &Served| {
        openapi::document(served.custom.of_group(group), group, version)
            .unwrap_or_default()
            .to_string()
            .into_bytes()
    };
    server.documents.get(Name::OpenApiV3(group, version), served, make).await
}

async fn index(server: &ApiServer, served: &Served) -> Result<Value, Status> {
    let mut parts = Vec::new();
    for name in registry::group_versions_of(&served.resources()) {
        parts.push((name, part(server, served, name).await?));
    }
    let own = openapi::index(
        parts.iter().map(|((group, version), document)| (*group, *version, document.hash())),
    );
    Ok(aggregation::openapi::index(own, &served.others))
}

/// Marks the response as immutable and cacheable if its URL contains the document's hash, as URLs
/// from the index do.
fn set_cache_headers(call: &Call, answer: &mut Response<Body>) {
    let tag = format!("\"{}\"", call.info.parameter("hash"));
    if answer.headers().get(header::ETAG).is_none_or(|known| *known != tag.as_str()) {
        return;
    }
    answer
        .headers_mut()
        .insert(header::CACHE_CONTROL, HeaderValue::from_static("public, immutable"));
    let expires = Timestamp::now()
        .checked_add(CACHE_LIFETIME)
        .map(|time| time.strftime("%a, %d %b %Y %H:%M:%S UTC").to_string());
    if let Some(expires) = expires.ok().and_then(|text| HeaderValue::try_from(text).ok()) {
        answer.headers_mut().insert(header::EXPIRES, expires);
    }
}
