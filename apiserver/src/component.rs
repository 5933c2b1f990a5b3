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

    pub(crate) async fn answer(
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
        let wanted = Attributes::of_path(&info.verb, &info.path);
        match Impersonation::of(headers)? {
            Some(other) => {
                let way = server.authorize_impersonation(user, &other, &wanted).await?;
                server.access.authorize(&way.user, &wanted).await?;
            }
            None => server.access.authorize(user, &wanted).await?,
        }
        let page = kontiki_metrics::text(&self.metrics.lock());
        let text = page.map_err(|error| Status::internal_error(error.to_string()))?;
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
        let ask_as = async |user: &UserInfo, other: Option<&'static str>, path: &'static str| {
            let info = RequestInfo::parse(&Method::GET, &Uri::from_static(path));
            let name = |other| {
                (http::HeaderName::from_static("impersonate-user"), HeaderValue::from_static(other))
            };
            let headers = other.map(name).into_iter().collect();
            let answer = component.answer(handle.server(), user, &info, &headers).await;
            let code = answer.status().as_u16();
            (
                code,
                String::from_utf8(answer.into_body().collect().await.unwrap().to_bytes().to_vec())
                    .unwrap(),
            )
        };
        let ask = async |user: &UserInfo, path| ask_as(user, None, path).await;
        let nobody = UserInfo::anonymous();
        let admin = UserInfo::authenticated("admin", ["system:masters"]);
        assert_eq!(ask(&nobody, "/healthz").await, (200, "ok".to_owned()));
        assert_eq!(ask(&nobody, "/metrics").await.0, 403);
        let (code, page) = ask(&admin, "/metrics").await;
        assert!(code == 200 && page.contains("scheduler_pending_pods 0"), "{page}");
        assert_eq!(
            ask_as(&admin, Some("ann"), "/metrics").await.0,
            403,
            "the request is authorized as the impersonated user"
        );
        assert_eq!(
            ask(&admin, "/api/v1/pods").await.0,
            404,
            "the component does not serve API objects"
        );
    }
}
