//! Non-resource paths: discovery, OpenAPI, version and metrics.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use kontiki_api::{discovery, registry, status::Status, version};
use serde::Serialize;
use serde_json::{Value, json};

use super::{encode, health, yaml, zpages};
use crate::{
    aggregation,
    documents::{Name, Served, tagged},
    negotiate::{self, Encoding},
    response::{self, Body},
    service::{ApiServer, Call},
};

/// Handles a request for a non-resource path.
pub async fn handle(server: &ApiServer, call: &Call) -> Result<Response<Body>, Status> {
    if !matches!(call.info.verb.as_str(), "get" | "head") {
        return Err(Status::method_not_allowed());
    }
    let served = Served::by(server);
    let group_resources = |group: &str| registry::with_custom(served.custom.group_resources(group));
    let parts: Vec<&str> = call.info.path.split('/').filter(|part| !part.is_empty()).collect();
    match parts.as_slice() {
        [] => Ok(pretty_response(
            &json!({ "paths": zpages::paths(server, &api_group_list(&served)) }),
        )),
        ["version"] => Ok(pretty_response(&served_version())),
        ["healthz", check @ ..] => health::handle(call, &health::health(server), check),
        ["livez", check @ ..] => health::handle(call, &health::liveness(server), check),
        ["readyz", check @ ..] => health::handle(call, &health::readiness(server), check),
        ["statusz"] => zpages::statusz(server, call, &api_group_list(&served)),
        ["flagz"] => zpages::flagz(server, call),
        ["metrics"] => {
            server.request_metrics.set_storage_bytes(&*server.storage.kv).await;
            metrics_response(kontiki_metrics::encode_registry(&server.metrics.lock()))
        }
        ["metrics", "resources"] => {
            metrics_response(crate::metrics::pods::render(&server.storage.caches))
        }
        ["debug", "api_priority_and_fairness", "dump_priority_levels"] => {
            Ok(response::text(StatusCode::OK, server.flow_control.dump()))
        }
        ["metrics", "slis"] => Ok(response::text(StatusCode::OK, health::render_slis(server))),
        ["api"] => match aggregated_version(call) {
            Some(discovery_version) => {
                let build = move |served: &Served| {
                    discovery::aggregated_document(&served.resources(), true, discovery_version)
                };
                cached_document(
                    server,
                    call,
                    (
                        Name::AggregatedCore(discovery_version),
                        &aggregated_media_type(discovery_version),
                    ),
                    &served,
                    build,
                )
                .await
            }
            None => {
                tagged_response(call, &discovery::api_versions(&server.options.advertise_address()))
            }
        },
        ["apis"] => match aggregated_version(call) {
            Some(discovery_version) => {
                let local = move |served: &Served| {
                    discovery::aggregated_document(&served.resources(), false, discovery_version)
                };
                let build = move |served: &Served| {
                    aggregation::discovery::aggregated(local(served), &served.others)
                };
                cached_document(
                    server,
                    call,
                    (
                        Name::AggregatedGroups(discovery_version),
                        &aggregated_media_type(discovery_version),
                    ),
                    &served,
                    build,
                )
                .await
            }
            None if is_yaml(call)? => tagged_response(call, &api_group_list(&served)),
            None => {
                cached_document(
                    server,
                    call,
                    (Name::Groups, "application/json"),
                    &served,
                    api_group_list,
                )
                .await
            }
        },
        ["api", version] => document_or_not_found(
            call,
            discovery::api_resource_list(&group_resources(""), "", version),
        ),
        ["apis", group] => document_or_not_found(
            call,
            aggregation::discovery::group(
                discovery::api_group(&group_resources(group), group),
                group,
                &served.others,
            ),
        ),
        ["apis", group, version] => document_or_not_found(
            call,
            discovery::api_resource_list(&group_resources(group), group, version),
        ),
        [".well-known", "openid-configuration"] => {
            let keys = server.authenticator.keys();
            let keys_uri = &server.options.settings.jwks_uri;
            let document = crate::auth::keys::discovery_document(
                server.authenticator.issuer(),
                keys_uri,
                keys,
            );
            Ok(cacheable_response("application/json", &document, keys.jwks_max_age()))
        }
        ["openid", "v1", "jwks"] => {
            let keys = server.authenticator.keys();
            Ok(cacheable_response("application/jwk-set+json", &keys.jwks(), keys.jwks_max_age()))
        }
        ["openapi", rest @ ..] => crate::openapi::handle(server, call, rest).await,
        _ => Err(Status::no_such_path()),
    }
}

/// `/apis` in the legacy form.
fn api_group_list(served: &Served) -> Value {
    aggregation::discovery::group_list(
        discovery::api_group_list(&served.resources()),
        &served.others,
    )
}

/// Responds with a cached discovery document, building it with `build` if necessary.
async fn cached_document(
    server: &ApiServer,
    call: &Call,
    (name, media): (Name, &str),
    served: &Served,
    build: impl FnOnce(&Served) -> Value + Send + 'static,
) -> Result<Response<Body>, Status> {
    let line = |served: &Served| format!("{}\n", build(served)).into_bytes();
    Ok(server.documents.get(name, served, line).await?.to_response(call, media))
}

/// Responds with pretty-printed JSON, for documents that are mostly read by people.
fn pretty_response(document: &Value) -> Response<Body> {
    response::json_bytes(StatusCode::OK, Bytes::from(format!("{document:#}")))
}

/// Responds with an OIDC discovery document or key set that clients may cache for `max_age`.
fn cacheable_response(media: &'static str, document: &Value, max_age: Duration) -> Response<Body> {
    let body = response::full(Bytes::from(document.to_string()));
    let mut response = response::with_body(StatusCode::OK, HeaderValue::from_static(media), body);
    if let Ok(value) = HeaderValue::try_from(format!("public, max-age={}", max_age.as_secs())) {
        response.headers_mut().insert(header::CACHE_CONTROL, value);
    }
    response
}

fn document_or_not_found(
    call: &Call,
    document: Option<impl Serialize>,
) -> Result<Response<Body>, Status> {
    let document = document.ok_or_else(Status::no_such_path)?;
    let internal_error = |error: serde_json::Error| Status::internal_error(error.to_string());
    let accepted = negotiate::accept_without_tables(&call.headers)?;
    if accepted.encoding == Encoding::Yaml {
        return encode::value_response(
            StatusCode::OK,
            &serde_json::to_value(&document).map_err(internal_error)?,
            &accepted,
        );
    }
    Ok(response::json_bytes(
        StatusCode::OK,
        Bytes::from(serde_json::to_string(&document).map_err(internal_error)? + "\n"),
    ))
}

/// The aggregated discovery version requested in `Accept`; `None` for the legacy form.
fn aggregated_version(call: &Call) -> Option<&'static str> {
    let accept =
        call.headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    for entry in accept.split(',') {
        let discovery_version = discovery::AGGREGATED_VERSIONS.into_iter().find(|version| {
            entry.contains("as=APIGroupDiscoveryList")
                && entry.contains("application/json")
                && entry.split(';').any(|part| part.trim() == format!("v={version}"))
        });
        if discovery_version.is_some() || entry.trim() == "application/json" {
            return discovery_version;
        }
    }
    None
}

fn aggregated_media_type(discovery_version: &str) -> String {
    format!("application/json;g=apidiscovery.k8s.io;v={discovery_version};as=APIGroupDiscoveryList")
}

/// Whether the client requested YAML. Otherwise JSON is used, because group and version lists are
/// not served as protobuf.
fn is_yaml(call: &Call) -> Result<bool, Status> {
    Ok(negotiate::accept_without_tables(&call.headers)?.encoding == Encoding::Yaml)
}

fn tagged_response(call: &Call, document: &Value) -> Result<Response<Body>, Status> {
    Ok(if is_yaml(call)? {
        tagged(call, "application/yaml", yaml::encode(document))
    } else {
        tagged(call, "application/json", format!("{document}\n"))
    })
}

fn served_version() -> Value {
    json!({
        "major": version::MAJOR,
        "minor": version::MINOR,
        "emulationMajor": version::MAJOR,
        "emulationMinor": version::MINOR,
        "minCompatibilityMajor": version::MAJOR,
        "minCompatibilityMinor": version::PREVIOUS_MINOR,
        "gitVersion": version::GIT_VERSION,
        "gitCommit": "",
        "gitTreeState": "",
        "buildDate": "",
        "goVersion": "",
        "compiler": "rustc",
        "platform": format!(
            "{}/{}",
            std::env::consts::OS,
            match std::env::consts::ARCH {
                "x86_64" => "amd64",
                "aarch64" => "arm64",
                other => other,
            },
        ),
    })
}

fn metrics_response(encoded: Result<String, std::fmt::Error>) -> Result<Response<Body>, Status> {
    let text = encoded.map_err(|error| Status::internal_error(error.to_string()))?;
    let media = HeaderValue::from_static(kontiki_metrics::MEDIA_TYPE);
    Ok(response::with_body(StatusCode::OK, media, response::full(Bytes::from(text))))
}
