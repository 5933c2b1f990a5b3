//! The standard gRPC services: health and server reflection.

use std::time::Duration;

use futures::{FutureExt, StreamExt, future::BoxFuture};
use http::{Request, Response};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use kontiki_proto::FILE_DESCRIPTOR_SET;
use prost::Message;
use tonic::service::Routes;
use tonic_health::{ServingStatus, server::HealthReporter};
use tonic_reflection::server::Builder;
use tower::ServiceExt;

use crate::{handlers::health, limits::BODY_TIMEOUT, response::Body, service::Handle};

/// Maximum request size, kept small because these services require no authorization.
const REQUEST_BYTES_MAX: usize = 64 << 10;
const HEALTH_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Builds the services and starts the task that updates the health status.
pub(super) fn routes(handle: Handle) -> Routes {
    let (reporter, service) = tonic_health::server::health_reporter();
    tokio::spawn(report_health(handle, reporter));
    let routes = Routes::new(service.max_decoding_message_size(REQUEST_BYTES_MAX));
    with_reflection(routes.clone())
        .unwrap_or_else(|error| {
            tracing::error!(%error, "cannot start gRPC server reflection");
            routes
        })
        .prepare()
}

/// Serves a call. Its request stream is cut off after [`BODY_TIMEOUT`].
pub(super) fn call(routes: Routes, request: Request<Body>) -> BoxFuture<'static, Response<Body>> {
    let with_timeout = |body: Body| {
        StreamBody::new(BodyStream::new(body).take_until(tokio::time::sleep(BODY_TIMEOUT)))
    };
    let response = routes.oneshot(request.map(with_timeout).map(tonic::body::Body::new));
    response.map(|response| response.unwrap_or_else(|never| match never {}).map(boxed)).boxed()
}

fn boxed(body: tonic::body::Body) -> Body {
    body.map_err(Into::into).boxed_unsync()
}

/// Adds the v1 and v1alpha reflection services. They describe only the services on this port, not
/// the store's services.
fn with_reflection(routes: Routes) -> Result<Routes, Box<dyn std::error::Error>> {
    let mut set = prost_types::FileDescriptorSet::decode(FILE_DESCRIPTOR_SET)?;
    set.file.retain(|file| {
        file.package().starts_with("kontiki.api") || file.name() == "google/protobuf/struct.proto"
    });
    let builder = || {
        let builder = Builder::configure().register_file_descriptor_set(set.clone());
        builder.register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    Ok(routes
        .add_service(builder().build_v1()?.max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(builder().build_v1alpha()?.max_decoding_message_size(REQUEST_BYTES_MAX)))
}

/// The services are healthy while `/readyz` returns 200.
async fn report_health(handle: Handle, reporter: HealthReporter) {
    let server = handle.server();
    let mut was_ready = None;
    while !server.shutdown.is_cancelled() {
        let ready = health::readiness(server).iter().all(|check| check.error.is_none());
        if was_ready != Some(ready) {
            let status = if ready { ServingStatus::Serving } else { ServingStatus::NotServing };
            for service in ["", "kontiki.api.v1.Resources", "kontiki.api.v1.Pods"] {
                reporter.set_service_status(service, status).await;
            }
            was_ready = Some(ready);
        }
        server.shutdown.run_until_cancelled(tokio::time::sleep(HEALTH_POLL_INTERVAL)).await;
    }
}
