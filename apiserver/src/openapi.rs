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
fn accepted_media_types(call: &Call) -> impl Iterator<Item = &str> {
    let lines = call.headers.get_all(header::ACCEPT).iter().filter_map(|line| line.to_str().ok());
    let entries = lines
        .flat_map(|line| line.split(','))
        .map(|entry| entry.split(';').next().unwrap_or_default().trim());
    entries.filter(|entry| !entry.is_empty())
}

/// Whether `Accept` lists OpenAPI protobuf before JSON.
fn prefers_protobuf(call: &Call) -> bool {
    let protobuf_types = [openapi::protobuf::MEDIA_TYPE, openapi::protobuf::RESPONSE_MEDIA_TYPE];
    accepted_media_types(call)
        .find(|entry| protobuf_types.contains(entry) || *entry == JSON)
        .is_some_and(|entry| protobuf_types.contains(&entry))
}

fn accepts_json(call: &Call) -> bool {
    accepted_media_types(call).next().is_none()
        || accepted_media_types(call)
            .any(|entry| matches!(entry, JSON | "application/*" | "*/*" | "*"))
}

/// A response with an empty body.
fn empty_response(code: StatusCode) -> Response<Body> {
    let mut response = response::with_body(
        code,
        HeaderValue::from_static("text/plain"),
        response::full(Bytes::new()),
    );
    response.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept"));
    response
}

/// Responds with an OpenAPI v3 document. A request with a stale hash is redirected to the URL with
/// the current hash.
fn document_or_redirect(call: &Call, path: &[&str], document: &Document) -> Response<Body> {
    let hash = call.info.parameter("hash");
    if hash.is_empty() || hash == document.hash() {
        return document.to_response(call, JSON);
    }
    let mut response = empty_response(StatusCode::MOVED_PERMANENTLY);
    if let Ok(address) =
        HeaderValue::try_from(format!("/openapi/{}?hash={}", path.join("/"), document.hash()))
    {
        response.headers_mut().insert(header::LOCATION, address);
    }
    response
}

/// Handles the paths under `/openapi`.
pub async fn handle(
    server: &ApiServer,
    call: &Call,
    path_segments: &[&str],
) -> Result<Response<Body>, Status> {
    let served = Served::by(server);
    if let ["v3", path @ ..] = path_segments
        && let Some(extension) = served.others.find_by_path(&path.join("/"))
    {
        return aggregation::openapi::serve_v3_document(server, call, extension).await;
    }
    let mut response = match path_segments {
        ["v2"] if prefers_protobuf(call) => {
            let build = |served: &Served| openapi::protobuf::encode(&build_v2(served));
            let document = server.documents.get(Name::OpenApiV2Protobuf, &served, build).await?;
            return Ok(document.to_response(call, openapi::protobuf::RESPONSE_MEDIA_TYPE));
        }
        ["v2"] | ["v3", _, ..] if !accepts_json(call) => empty_response(StatusCode::NOT_ACCEPTABLE),
        ["v2"] => {
            let build = |served: &Served| build_v2(served).to_string().into_bytes();
            server.documents.get(Name::OpenApiV2, &served, build).await?.to_response(call, JSON)
        }
        ["v3"] => tagged(call, JSON, index(server, &served).await?.to_string()),
        ["v3", "api", version] => document_or_redirect(
            call,
            path_segments,
            v3_document(server, &served, find_group_version(&served, "", version)?).await?.as_ref(),
        ),
        ["v3", "apis", group, version] => document_or_redirect(
            call,
            path_segments,
            v3_document(server, &served, find_group_version(&served, group, version)?)
                .await?
                .as_ref(),
        ),
        _ => return Err(Status::no_such_path()),
    };
    set_cache_headers(call, &mut response);
    Ok(response)
}

/// An API group and version that is served locally rather than by an aggregated API server.
type GroupVersion = (&'static str, &'static str);

fn find_group_version(served: &Served, group: &str, version: &str) -> Result<GroupVersion, Status> {
    let resources =
        registry::all().iter().chain(served.custom.group_resources(group).iter().copied());
    let mut group_versions = resources.map(|resource| (resource.key.group, resource.key.version));
    group_versions.find(|candidate| *candidate == (group, version)).ok_or_else(Status::no_such_path)
}

fn build_v2(served: &Served) -> Value {
    aggregation::openapi::merge_v2(openapi::document_v2(&served.custom.resources), &served.others)
}

async fn v3_document(
    server: &ApiServer,
    served: &Served,
    (group, version): GroupVersion,
) -> Result<Arc<Document>, Status> {
    let build = move |served: &Served| {
        openapi::document(served.custom.group_resources(group), group, version)
            .unwrap_or_default()
            .to_string()
            .into_bytes()
    };
    server.documents.get(Name::OpenApiV3(group, version), served, build).await
}

async fn index(server: &ApiServer, served: &Served) -> Result<Value, Status> {
    let mut documents = Vec::new();
    for name in registry::distinct_group_versions(&served.resources()) {
        documents.push((name, v3_document(server, served, name).await?));
    }
    let local = openapi::index(
        documents.iter().map(|((group, version), document)| (*group, *version, document.hash())),
    );
    Ok(aggregation::openapi::merge_v3_index(local, &served.others))
}

/// Marks the response as immutable and cacheable if its URL contains the document's hash, as URLs
/// from the index do.
fn set_cache_headers(call: &Call, response: &mut Response<Body>) {
    let tag = format!("\"{}\"", call.info.parameter("hash"));
    if response.headers().get(header::ETAG).is_none_or(|etag| *etag != tag.as_str()) {
        return;
    }
    response
        .headers_mut()
        .insert(header::CACHE_CONTROL, HeaderValue::from_static("public, immutable"));
    let expires = Timestamp::now()
        .checked_add(CACHE_LIFETIME)
        .map(|time| time.strftime("%a, %d %b %Y %H:%M:%S UTC").to_string());
    if let Some(expires) = expires.ok().and_then(|text| HeaderValue::try_from(text).ok()) {
        response.headers_mut().insert(header::EXPIRES, expires);
    }
}
