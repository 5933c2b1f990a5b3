//! Availability check for an aggregated API server: first from its Service and EndpointSlices, then
//! by probing it.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, anyhow};
use bytes::Bytes;
use http::{Method, Request, header};
use http_body_util::Full;
use kontiki_api::kinds::apiregistration;
use rustls::ClientConfig;
use serde_json::Value;

use super::forward;
use crate::{
    auth::UserInfo,
    outbound::{self, BufferedResponse, Target},
};

/// Timeout of one request to a backend.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of endpoints probed concurrently; one success is enough.
const ENDPOINTS_MAX: usize = 5;

/// An APIService's `Available` condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Availability {
    pub is_available: bool,
    /// Uses the same values as kube-aggregator.
    pub reason: &'static str,
    pub message: String,
}

impl Availability {
    pub fn passed() -> Self {
        Self { is_available: true, reason: "Passed", message: "all checks passed".to_owned() }
    }

    /// The condition of a local APIService, which is always available.
    pub fn local() -> Self {
        let (reason, message) = apiregistration::LOCAL_AVAILABLE_CONDITION;
        Self { is_available: true, reason, message: message.to_owned() }
    }

    pub fn failed(reason: &'static str, message: String) -> Self {
        Self { is_available: false, reason, message }
    }

    /// The condition of a backend whose discovery document cannot be fetched.
    pub fn discovery_failed(error: &anyhow::Error) -> Self {
        Self::failed("FailedDiscoveryCheck", format!("{error:#}"))
    }
}

/// Returns a failed condition if the Service, its port or a ready endpoint is missing. Pure.
pub fn check_service(
    target: &Target,
    service: Option<&Value>,
    slices: &[Value],
) -> Option<Availability> {
    let (namespace, name) = target.service.as_ref()?;
    let Some(service) = service else {
        return Some(Availability::failed(
            "ServiceNotFound",
            format!("service/{name} in {namespace:?} is not present"),
        ));
    };
    if service["spec"]["type"].as_str().is_some_and(|kind| kind != "ClusterIP") {
        return None;
    }
    let mut ports = service["spec"]["ports"].as_array().into_iter().flatten();
    let Some(port) = ports.find(|port| port["port"].as_u64() == Some(u64::from(target.port)))
    else {
        let message =
            format!("service/{name} in {namespace:?} is not listening on port {}", target.port);
        return Some(Availability::failed("ServicePortError", message));
    };
    if slices.is_empty() {
        let message = format!("cannot find endpointslices for service/{name} in {namespace:?}");
        return Some(Availability::failed("EndpointsNotFound", message));
    }
    let port_name = port["name"].as_str().unwrap_or_default();
    let has_ready_endpoint = |slice: &Value| {
        let list = |field: &str| slice[field].as_array().cloned().unwrap_or_default();
        let ready =
            list("endpoints").iter().any(|endpoint| endpoint["conditions"]["ready"] != false);
        ready
            && list("ports").iter().any(|port| {
                port["name"].as_str().unwrap_or_default() == port_name && port["port"].is_u64()
            })
    };
    if slices.iter().any(has_ready_endpoint) {
        return None;
    }
    let message = format!(
        "endpointslices for service/{name} in {namespace:?} have no addresses with port name \
         {port_name:?}"
    );
    Some(Availability::failed("MissingEndpoints", message))
}

/// Sends a GET request as the aggregator's own user.
pub async fn fetch(
    address: &str,
    target: &Target,
    tls: Arc<ClientConfig>,
    path: &str,
    accept: &str,
) -> anyhow::Result<BufferedResponse> {
    let request = Request::builder().method(Method::GET).uri(path).header(header::ACCEPT, accept);
    let mut request = request.body(Full::new(Bytes::new())).map_err(anyhow::Error::msg)?;
    forward::set_user_headers(request.headers_mut(), &UserInfo::aggregator())?;
    outbound::exchange(address, target, tls, request, REQUEST_TIMEOUT).await
}

/// Requests a group version's discovery document from the endpoints. Returns the first successful
/// address and its response body.
pub async fn fetch_discovery(
    addresses: &[String],
    target: &Target,
    tls: &Arc<ClientConfig>,
    path: &str,
) -> Result<(String, Bytes), Availability> {
    let calls = addresses.iter().take(ENDPOINTS_MAX).map(|address| {
        Box::pin(async move {
            let url = format!("https://{address}/{path}");
            let response =
                fetch(address, target, Arc::clone(tls), &format!("/{path}"), "application/json")
                    .await;
            let response = response
                .with_context(|| format!("failing or missing response from {url}: Get {url:?}"))?;
            if (200..300).contains(&response.code.as_u16()) {
                return Ok((address.clone(), response.body));
            }
            Err(anyhow!(
                "failing or missing response from {url}: bad status from {url}: {}",
                response.code.as_u16()
            ))
        })
    });
    match futures::future::select_ok(calls).await {
        Ok((found, _)) => Ok(found),
        Err(error) => Err(Availability::discovery_failed(&error)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn missing_service_port_or_endpoints_use_kubernetes_messages() {
        let spec =
            json!({ "spec": { "service": { "namespace": "n", "name": "s", "port": 7443 } } });
        let target = Target::from_api_service(&spec).unwrap().unwrap();
        let service = json!({
            "spec": { "type": "ClusterIP", "ports": [{ "name": "https", "port": 7443 }] },
        });
        let other = json!({ "spec": { "type": "ClusterIP", "ports": [{ "port": 80 }] } });
        let slice = |ready: bool| {
            json!({
                "ports": [{ "name": "https", "port": 443 }],
                "endpoints": [{ "conditions": { "ready": ready } }],
            })
        };
        let ready = [slice(true)];
        let unready = [slice(false)];
        let failure_for = |service: Option<&Value>, slices: &[Value]| {
            check_service(&target, service, slices).map(|found| (found.reason, found.message))
        };
        let missing = |reason, message: &str| Some((reason, message.to_owned()));
        assert_eq!(
            failure_for(None, &[]),
            missing("ServiceNotFound", "service/s in \"n\" is not present")
        );
        assert_eq!(
            failure_for(Some(&other), &ready),
            missing("ServicePortError", "service/s in \"n\" is not listening on port 7443")
        );
        assert_eq!(
            failure_for(Some(&service), &[]),
            missing("EndpointsNotFound", "cannot find endpointslices for service/s in \"n\"")
        );
        assert_eq!(
            failure_for(Some(&service), &unready),
            missing(
                "MissingEndpoints",
                "endpointslices for service/s in \"n\" have no addresses with port name \"https\""
            )
        );
        assert_eq!(failure_for(Some(&service), &ready), None);
    }
}
