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
pub async fn answer(server: &ApiServer, call: &Call) -> Result<Response<Body>, Status> {
    if !matches!(call.info.verb.as_str(), "get" | "head") {
        return Err(Status::method_not_allowed());
    }
    let served = Served::by(server);
    let of_group = |group: &str| registry::with_custom(served.custom.of_group(group));
    let parts: Vec<&str> = call.info.path.split('/').filter(|part| !part.is_empty()).collect();
    match parts.as_slice() {
        [] => Ok(indented(&json!({ "paths": zpages::paths(server, &groups(&served)) }))),
        ["version"] => Ok(indented(&served_version())),
        ["healthz", check @ ..] => health::answer(call, &health::health(server), check),
        ["livez", check @ ..] => health::answer(call, &health::liveness(server), check),
        ["readyz", check @ ..] => health::answer(call, &health::readiness(server), check),
        ["statusz"] => zpages::statusz(server, call, &groups(&served)),
        ["flagz"] => zpages::flagz(server, call),
        ["metrics"] => {
            server.counters.set_storage_bytes(&*server.storage.kv).await;
            metrics(kontiki_metrics::text(&server.metrics.lock()))
        }
        ["metrics", "resources"] => metrics(crate::metrics::pods::page(&server.storage.caches)),
        ["debug", "api_priority_and_fairness", "dump_priority_levels"] => {
            Ok(response::text(StatusCode::OK, server.gate.dump()))
        }
        ["metrics", "slis"] => Ok(response::text(StatusCode::OK, health::slis(server))),
        ["api"] => match aggregated_form(call) {
            Some(form) => {
                let make =
                    move |served: &Served| discovery::aggregated(&served.resources(), true, form);
                cached_document(
                    server,
                    call,
                    (Name::AggregatedCore(form), &aggregated_media(form)),
                    &served,
                    make,
                )
                .await
            }
            None => listed(call, &discovery::api_versions(&server.options.advertise_address())),
        },
        ["apis"] => match aggregated_form(call) {
            Some(form) => {
                let own =
                    move |served: &Served| discovery::aggregated(&served.resources(), false, form);
                let make = move |served: &Served| {
                    aggregation::discovery::aggregated(own(served), &served.others)
                };
                cached_document(
                    server,
                    call,
                    (Name::AggregatedGroups(form), &aggregated_media(form)),
                    &served,
                    make,
                )
                .await
            }
            None if is_yaml(call)? => listed(call, &groups(&served)),
            None => {
                cached_document(server, call, (Name::Groups, "application/json"), &served, groups)
                    .await
            }
        },
        ["api", version] => found(call, discovery::api_resource_list(&of_group(""), "", version)),
        ["apis", group] => found(
            call,
            aggregation::discovery::group(
                discovery::api_group(&of_group(group), group),
                group,
                &served.others,
            ),
        ),
        ["apis", group, version] => {
            found(call, discovery::api_resource_list(&of_group(group), group, version))
        }
        [".well-known", "openid-configuration"] => {
            let keys = server.authenticator.keys();
            let keys_uri = &server.options.settings.keys_uri;
            let document = crate::auth::keys::discovery_document(
                server.authenticator.issuer(),
                keys_uri,
                keys,
            );
            Ok(published("application/json", &document, keys.published_for()))
        }
        ["openid", "v1", "jwks"] => {
            let keys = server.authenticator.keys();
            Ok(published("application/jwk-set+json", &keys.web_keys(), keys.published_for()))
        }
        ["openapi", rest @ ..] => crate::openapi::answer(server, call, rest).await,
        _ => Err(Status::no_such_path()),
    }
}

/// `/apis` in the legacy form.
fn groups(served: &Served) -> Value {
    aggregation::discovery::group_list(
        discovery::api_group_list(&served.resources()),
        &served.others,
    )
}

/// Responds with a cached discovery document, building it with `make` if necessary.
async fn cached_document(
    server: &ApiServer,
    call: &Call,
    (name, media): (Name, &str),
    served: &Served,
    make: impl FnOnce(&Served) -> Value + Send + 'static,
) -> Result<Response<Body>, Status> {
    let line = |served: &Served| format!("{}\n", make(served)).into_bytes();
    Ok(server.documents.get(name, served, line).await?.answer(call, media))
}

/// Responds with pretty-printed JSON, for documents that are mostly read by people.
fn indented(document: &Value) -> Response<Body> {
    response::json_bytes(StatusCode::OK, Bytes::from(format!("{document:#}")))
}

/// Responds with an OIDC discovery document or key set that clients may cache for `life`.
fn published(media: &'static str, document: &Value, life: Duration) -> Response<Body> {
    let body = response::full(Bytes::from(document.to_string()));
    let mut response = response::with_body(StatusCode::OK, HeaderValue::from_static(media), body);
    if let Ok(value) = HeaderValue::try_from(format!("public, max-age={}", life.as_secs())) {
        response.headers_mut().insert(header::CACHE_CONTROL, value);
    }
    response
}

fn found(call: &Call, document: Option<impl Serialize>) -> Result<Response<Body>, Status> {
    let document = document.ok_or_else(Status::no_such_path)?;
    let failed = |error: serde_json::Error| Status::internal_error(error.to_string());
    let accepted = negotiate::accept_without_tables(&call.headers)?;
    if accepted.encoding == Encoding::Yaml {
        return encode::value_in(
            StatusCode::OK,
            &serde_json::to_value(&document).map_err(failed)?,
            &accepted,
        );
    }
    Ok(response::json_bytes(
        StatusCode::OK,
        Bytes::from(serde_json::to_string(&document).map_err(failed)? + "\n"),
    ))
}

/// The aggregated discovery version requested in `Accept`; `None` for the legacy form.
fn aggregated_form(call: &Call) -> Option<&'static str> {
    let accept =
        call.headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    for entry in accept.split(',') {
        let form = discovery::AGGREGATED_VERSIONS.into_iter().find(|version| {
            entry.contains("as=APIGroupDiscoveryList")
                && entry.contains("application/json")
                && entry.split(';').any(|part| part.trim() == format!("v={version}"))
        });
        if form.is_some() || entry.trim() == "application/json" {
            return form;
        }
    }
    None
}

fn aggregated_media(form: &str) -> String {
    format!("application/json;g=apidiscovery.k8s.io;v={form};as=APIGroupDiscoveryList")
}

/// Whether the client requested YAML. Otherwise JSON is used, because group and version lists are
/// not served as protobuf.
fn is_yaml(call: &Call) -> Result<bool, Status> {
    Ok(negotiate::accept_without_tables(&call.headers)?.encoding == Encoding::Yaml)
}

fn listed(call: &Call, document: &Value) -> Result<Response<Body>, Status> {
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
        "minCompatibilityMinor": version::MINOR_BEFORE,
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

fn metrics(page: Result<String, std::fmt::Error>) -> Result<Response<Body>, Status> {
    let text = page.map_err(|error| Status::internal_error(error.to_string()))?;
    let media = HeaderValue::from_static(kontiki_metrics::MEDIA_TYPE);
    Ok(response::with_body(StatusCode::OK, media, response::full(Bytes::from(text))))
}
