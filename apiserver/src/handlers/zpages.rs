//! `/`, `/statusz` and `/flagz`: the server's paths, status and flags.

use http::{HeaderValue, Response, StatusCode, header};
use kontiki_api::{
    status::Status,
    version::GIT_VERSION,
    zpages::{self, Component, ZPageResponse},
};
use serde_json::Value;

use super::health;
use crate::{
    response::{self, Body},
    service::{ApiServer, Call},
    warnings,
};

/// Served paths other than named API groups and health checks.
const FIXED_PATHS: [&str; 13] = [
    "/.well-known/openid-configuration",
    "/api",
    "/api/v1",
    "/apis",
    "/flagz",
    "/metrics",
    "/metrics/slis",
    "/openapi/v2",
    "/openapi/v3",
    "/openid/v1/jwks",
    "/statusz",
    "/version",
    "/apis/",
];

/// All served paths, sorted. `groups` is an `APIGroupList`.
pub fn paths(server: &ApiServer, groups: &Value) -> Vec<String> {
    let mut paths: Vec<String> = FIXED_PATHS.map(str::to_owned).into();
    for group in groups["groups"].as_array().into_iter().flatten() {
        let versions = group["versions"].as_array().into_iter().flatten();
        let names =
            std::iter::once(&group["name"]).chain(versions.map(|version| &version["groupVersion"]));
        paths.extend(names.filter_map(Value::as_str).map(|name| format!("/apis/{name}")));
    }
    for (endpoint, checks) in [
        ("healthz", health::health(server)),
        ("livez", health::liveness(server)),
        ("readyz", health::readiness(server)),
    ] {
        paths.push(format!("/{endpoint}"));
        paths.extend(checks.iter().map(|check| format!("/{endpoint}/{}", check.name)));
    }
    paths.sort();
    paths
}

pub fn statusz(server: &ApiServer, call: &Call, groups: &Value) -> Result<Response<Body>, Status> {
    let paths = paths(server, groups);
    let paths: Vec<&str> = paths.iter().map(String::as_str).collect();
    zpages::statusz(component(server), &paths, jiff::Timestamp::now(), accept(call))
        .map(to_response)
}

pub fn flagz(server: &ApiServer, call: &Call) -> Result<Response<Body>, Status> {
    zpages::flagz(component(server), &server.options.settings.flags, accept(call)).map(to_response)
}

fn component(server: &ApiServer) -> Component<'_> {
    let version = GIT_VERSION.trim_start_matches('v');
    Component { name: "apiserver", started_at: server.started, version }
}

fn accept(call: &Call) -> &str {
    call.headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

fn to_response(page: ZPageResponse) -> Response<Body> {
    let media = HeaderValue::from_static(page.media_type);
    let mut response = response::with_body(StatusCode::OK, media, response::full(page.body.into()));
    if let Some(warning) = &page.warning {
        warnings::write(response.headers_mut(), &[warning.as_str()]);
    }
    response
}

#[cfg(test)]
mod tests {
    use http::Method;
    use serde_json::json;

    use super::*;
    use crate::testing::{self, send};

    #[tokio::test]
    async fn root_and_statusz_list_the_served_paths() {
        let handle = testing::server().await;
        let index = send(&handle, Method::GET, "/", &[], "").await.json();
        let listed = index["paths"].as_array().into_iter().flatten();
        let listed: Vec<&str> = listed.filter_map(Value::as_str).collect();
        for path in [
            "/api/v1",
            "/apis/apps",
            "/apis/apps/v1",
            "/healthz/etcd",
            "/readyz/shutdown",
            "/statusz",
            "/version",
        ] {
            assert!(listed.contains(&path), "{path}");
            let response = send(&handle, Method::GET, path, &[], "").await;
            assert_eq!(response.code, StatusCode::OK, "{path}");
        }
        let accept_statusz = [("accept", "application/json;as=Statusz;v=v1beta1;g=config.k8s.io")];
        let status = send(&handle, Method::GET, "/statusz", &accept_statusz, "").await.json();
        assert_eq!(status["metadata"], json!({ "name": "apiserver" }));
        assert_eq!(
            status["paths"],
            json!(["/flagz", "/healthz", "/livez", "/metrics", "/readyz", "/statusz", "/version"])
        );
        assert_eq!(
            send(&handle, Method::GET, "/flagz", &accept_statusz, "").await.code,
            StatusCode::NOT_ACCEPTABLE
        );
    }
}
