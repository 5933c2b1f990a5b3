//! The HTTP endpoints: health, version, metrics and the JSON gateway.

use std::collections::BTreeSet;
use std::sync::Arc;

use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use kontiki_metrics::process;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tonic::body::Body;
use tonic::service::Routes;

use super::Services;
use super::cors;
use super::gateway::Gateway;
use super::grpc_metrics::GrpcMetrics;
use super::health::{self, Check};
use super::serve::Protocols;
use super::status_metrics::StatusMetrics;
use crate::metrics::requests::GaugeGuard;
use crate::metrics::{always_zero, endpoints};

pub(super) struct HttpEndpoints {
    services: Services,
    registry: Mutex<Registry>,
    endpoint_metrics: endpoints::EndpointMetrics,
    gateway: Option<Gateway>,
}

const JSON: &str = "application/json";
pub(super) const TEXT: &str = "text/plain; charset=utf-8";

impl HttpEndpoints {
    pub(super) fn new(services: Services, routes: Routes, grpc_metrics: &Arc<GrpcMetrics>) -> Self {
        let mut registry = Registry::default();
        services.handle.register_metrics(&mut registry);
        grpc_metrics.register(&mut registry);
        registry.register_collector(Box::new(StatusMetrics(services.handle.clone())));
        process::register(&mut registry);
        always_zero::register(&mut registry);
        let endpoint_metrics = endpoints::EndpointMetrics::default();
        endpoint_metrics.register(&mut registry);
        let gateway = services.handle.core.options.gateway.then(|| Gateway::new(routes)).flatten();
        Self { services, registry: Mutex::new(registry), endpoint_metrics, gateway }
    }

    pub(super) fn services(&self) -> &Services {
        &self.services
    }

    /// Handles one request and adds CORS headers if they are enabled.
    pub(super) async fn serve(
        &self,
        request: Request<Incoming>,
        protocols: Protocols,
    ) -> Response<Body> {
        let origins = self.services.handle.core.options.origins.as_deref();
        let Some(origins) =
            origins.filter(|_| matches!(protocols, Protocols::GrpcAndHttp | Protocols::Http))
        else {
            return self.respond(request, protocols).await;
        };
        let origin = cors::allowed_origin(origins, request.headers());
        let mut response = if request.method() == Method::OPTIONS {
            // CORS preflight request.
            Response::new(Body::empty())
        } else {
            self.respond(request, protocols).await
        };
        if let Some(origin) = origin {
            cors::add_headers(response.headers_mut(), origin);
        }
        response
    }

    async fn respond(&self, request: Request<Incoming>, protocols: Protocols) -> Response<Body> {
        let path = request.uri().path().to_owned();
        if let Some(gateway) = &self.gateway
            && matches!(protocols, Protocols::GrpcAndHttp | Protocols::Http)
            && path.starts_with("/v3")
        {
            return gateway.serve(&self.services.handle, request).await;
        }
        let is_known_path =
            matches!(path.as_str(), "/health" | "/version" | "/metrics" | "/debug/vars")
                || Check::for_path(&path).is_some();
        if !is_known_path || protocols == Protocols::Grpc {
            return text_response(StatusCode::NOT_FOUND, TEXT, "404 page not found\n".to_owned());
        }
        if request.method() != Method::GET {
            let mut response = text_response(
                StatusCode::METHOD_NOT_ALLOWED,
                TEXT,
                "Method Not Allowed\n".to_owned(),
            );
            response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET"));
            return response;
        }
        let query = Query::parse(request.uri().query().unwrap_or_default());
        match path.as_str() {
            "/version" => self.version(),
            "/metrics" => self.metrics().await,
            // The part of Go's `expvar` output that is not specific to the Go runtime.
            "/debug/vars" => {
                let arguments: Vec<String> = std::env::args_os()
                    .map(|argument| argument.to_string_lossy().into_owned())
                    .collect();
                text_response(
                    StatusCode::OK,
                    JSON,
                    serde_json::json!({ "cmdline": arguments }).to_string(),
                )
            }
            "/health" => self.health(&query).await,
            _ => self.checks(&path, &query).await,
        }
    }

    fn version(&self) -> Response<Body> {
        let cluster = self.services.handle.core.state.cluster_version().version;
        let cluster = if cluster.is_empty() { "not_decided".to_owned() } else { cluster };
        let text = serde_json::json!({
            "etcdserver": crate::ETCD_VERSION,
            "etcdcluster": cluster,
            "storage": format!("{}.0", crate::API_VERSION),
        });
        text_response(StatusCode::OK, JSON, text.to_string())
    }

    async fn metrics(&self) -> Response<Body> {
        let _in_flight = GaugeGuard::new(&self.endpoint_metrics.under_way);
        self.services.handle.refresh_metrics().await;
        let text = kontiki_metrics::encode_registry(&self.registry.lock());
        self.endpoint_metrics.record_scrape(text.is_ok());
        match text {
            Ok(text) => text_response(StatusCode::OK, kontiki_metrics::MEDIA_TYPE, text),
            Err(_) => text_response(
                StatusCode::INTERNAL_SERVER_ERROR,
                TEXT,
                "cannot encode metrics\n".to_owned(),
            ),
        }
    }

    async fn health(&self, query: &Query) -> Response<Body> {
        let serializable = query.values("serializable").any(|value| value == "true");
        let excluded: BTreeSet<String> = query.values("exclude").map(str::to_owned).collect();
        match health::failure_reason(&self.services.handle, &excluded, serializable).await {
            None => {
                self.endpoint_metrics.healthy.inc();
                text_response(StatusCode::OK, JSON, r#"{"health":"true","reason":""}"#.to_owned())
            }
            Some(reason) => {
                self.endpoint_metrics.unhealthy.inc();
                tracing::warn!(reason, "serving /health false");
                let text = serde_json::json!({ "health": "false", "reason": reason });
                text_response(StatusCode::SERVICE_UNAVAILABLE, JSON, format!("{text}\n"))
            }
        }
    }

    async fn checks(&self, path: &str, query: &Query) -> Response<Body> {
        let excluded: BTreeSet<&str> = query.values("exclude").collect();
        let mut results = Vec::new();
        for check in Check::for_path(path).unwrap_or_default() {
            if !excluded.contains(check.name()) {
                let result = check.run(&self.services.handle).await;
                self.endpoint_metrics.record_check(
                    if path.starts_with("/livez") { "livez" } else { "readyz" },
                    check.name(),
                    result.is_ok(),
                );
                results.push((check, result));
            }
        }
        let (healthy, report) = health::report(&results);
        if !healthy {
            tracing::warn!(path, report, "health check failed");
            return text_response(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{report}\n"));
        }
        let report = if query.has("verbose") { report } else { String::new() };
        text_response(StatusCode::OK, TEXT, format!("{report}ok\n"))
    }
}

/// Builds a text response with content type `content_type`.
pub(crate) fn text_response(
    status: StatusCode,
    content_type: &'static str,
    text: String,
) -> Response<Body> {
    let mut response =
        Response::new(Body::new(http_body_util::Full::new(bytes::Bytes::from(text))));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// The parameters of a URL query string.
struct Query(Vec<(String, String)>);

impl Query {
    fn parse(text: &str) -> Self {
        let pairs = text.split('&').filter(|pair| !pair.is_empty());
        let pair = |pair: &str| {
            pair.split_once('=').map_or((pair.to_owned(), String::new()), |(name, value)| {
                (name.into(), value.into())
            })
        };
        Self(pairs.map(pair).collect())
    }

    fn has(&self, name: &str) -> bool {
        self.0.iter().any(|(key, _)| key == name)
    }

    fn values<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_string_parses_flags_and_repeated_parameters() {
        let query = Query::parse("verbose&exclude=a&exclude=b&serializable=true");
        assert!(query.has("verbose"));
        assert_eq!(query.values("exclude").collect::<Vec<_>>(), ["a", "b"]);
        assert!(!query.has("x"));
    }
}
