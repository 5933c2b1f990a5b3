//! HTTP endpoints of the control plane components that run in the API server's process. Monitoring
//! expects them on their Kubernetes ports: 10259 for the scheduler and 10257 for the controller
//! manager.
//!
//! Serves only health checks, to every authenticated user, and metrics, to users who may read the
//! API server's metrics.

use std::{net::SocketAddr, sync::Arc};

use http::{HeaderMap, HeaderValue, Response, StatusCode};
use kontiki_api::status::Status;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;

use crate::{
    auth::{UserInfo, impersonation::Impersonation},
    authorization::Attributes,
    request::RequestInfo,
    response::{self, Body},
    service::ApiServer,
};

/// The health and metrics endpoints of one in-process component.
#[derive(Clone, Debug)]
pub struct Component {
    /// Listen address.
    pub address: SocketAddr,
    metrics: Arc<Mutex<Registry>>,
}

impl Component {
    #[must_use]
    pub fn new(address: SocketAddr, metrics: Registry) -> Self {
        Self { address, metrics: Arc::new(Mutex::new(metrics)) }
    }

    pub(crate) async fn handle(
        &self,
        server: &ApiServer,
        user: &UserInfo,
        info: &RequestInfo,
        headers: &HeaderMap,
    ) -> Response<Body> {
        match info.path.as_str() {
            "/healthz" | "/livez" | "/readyz" => response::text(StatusCode::OK, "ok"),
            "/metrics" => self
                .metrics_response(server, user, info, headers)
                .await
                .unwrap_or_else(|status| response::status(&status)),
            _ => response::text(StatusCode::NOT_FOUND, "404 page not found\n"),
        }
    }

    async fn metrics_response(
        &self,
        server: &ApiServer,
        user: &UserInfo,
        info: &RequestInfo,
        headers: &HeaderMap,
    ) -> Result<Response<Body>, Status> {
        let attributes = Attributes::non_resource(&info.verb, &info.path);
        match Impersonation::from_headers(headers)? {
            Some(impersonation) => {
                let mode =
                    server.authorize_impersonation(user, &impersonation, &attributes).await?;
                server.access.authorize(&mode.user, &attributes).await?;
            }
            None => server.access.authorize(user, &attributes).await?,
        }
        let encoded = kontiki_metrics::encode_registry(&self.metrics.lock());
        let text = encoded.map_err(|error| Status::internal_error(error.to_string()))?;
        let media = HeaderValue::from_static(kontiki_metrics::MEDIA_TYPE);
        Ok(response::with_body(StatusCode::OK, media, response::full(text.into())))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::{Method, Uri};
    use http_body_util::BodyExt;
    use prometheus_client::metrics::gauge::Gauge;

    use super::*;
    use crate::testing;

    #[tokio::test]
    async fn health_is_public_and_metrics_require_authorization() {
        let mut metrics = Registry::default();
        metrics.register("scheduler_pending_pods", "Pods that wait", Gauge::<i64>::default());
        let component = Component::new(([127, 0, 0, 1], 10259).into(), metrics);
        let handle = testing::server().await;
        let get_as =
            async |user: &UserInfo, impersonation: Option<&'static str>, path: &'static str| {
                let info = RequestInfo::parse(&Method::GET, &Uri::from_static(path));
                let name = |impersonation| {
                    (
                        http::HeaderName::from_static("impersonate-user"),
                        HeaderValue::from_static(impersonation),
                    )
                };
                let headers = impersonation.map(name).into_iter().collect();
                let response = component.handle(handle.server(), user, &info, &headers).await;
                let code = response.status().as_u16();
                (
                    code,
                    String::from_utf8(
                        response.into_body().collect().await.unwrap().to_bytes().to_vec(),
                    )
                    .unwrap(),
                )
            };
        let get = async |user: &UserInfo, path| get_as(user, None, path).await;
        let anonymous = UserInfo::anonymous();
        let admin = UserInfo::authenticated("admin", ["system:masters"]);
        assert_eq!(get(&anonymous, "/healthz").await, (200, "ok".to_owned()));
        assert_eq!(get(&anonymous, "/metrics").await.0, 403);
        let (code, encoded) = get(&admin, "/metrics").await;
        assert!(code == 200 && encoded.contains("scheduler_pending_pods 0"), "{encoded}");
        assert_eq!(
            get_as(&admin, Some("ann"), "/metrics").await.0,
            403,
            "the request is authorized as the impersonated user"
        );
        assert_eq!(
            get(&admin, "/api/v1/pods").await.0,
            404,
            "the component does not serve API objects"
        );
    }
}
