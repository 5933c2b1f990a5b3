//! Test helpers: a mock API with a few objects, plugin servers on sockets, and exited containers.
#![allow(clippy::unwrap_used)]

use std::{collections::BTreeMap, path::Path, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use kontiki_api::resources::ResourceKey;
use kontiki_client::{
    Client, Error,
    transport::{ResponseBody, Transport},
};
use serde_json::{Value, json};
use tokio::net::UnixListener;
use tonic::transport::server::Router;

use crate::runtime::{Container, ContainerState};

/// A read-only mock API with objects keyed by URL path.
struct Api(BTreeMap<String, Value>);

#[async_trait]
impl Transport for Api {
    async fn send(&self, request: Request<Bytes>) -> Result<Response<ResponseBody>, Error> {
        let missing =
            json!({"kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404});
        let found = self.0.get(request.uri().path());
        let body = Full::new(Bytes::from(found.unwrap_or(&missing).to_string()));
        let mut response = Response::new(body.map_err(Into::into).boxed_unsync());
        *response.status_mut() =
            if found.is_some() { StatusCode::OK } else { StatusCode::NOT_FOUND };
        Ok(response)
    }
}

/// A client for a mock API with these objects, each given as resource, namespace, name and body.
pub fn client(objects: &[(ResourceKey, &str, &str, Value)]) -> Client {
    let object = |(key, namespace, name, object): &(ResourceKey, &str, &str, Value)| {
        (key.path(namespace, name), object.clone())
    };
    Client::new(Arc::new(Api(objects.iter().map(object).collect())), "test")
}

/// Serves gRPC on a Unix socket until the test ends.
pub fn serve(socket: &Path, services: Router) {
    let listener = UnixListener::bind(socket).unwrap();
    let incoming = Box::pin(stream::unfold(listener, |listener| async {
        let accepted = listener.accept().await.map(|(stream, _)| stream);
        Some((accepted, listener))
    }));
    tokio::spawn(services.serve_with_incoming(incoming));
}

/// An exited container. Times are in nanoseconds since the epoch.
pub fn ended(name: &str, attempt: u32, started_at: i64, finished_at: i64) -> Container {
    Container {
        id: format!("{name}{attempt}"),
        sandbox_id: "s".to_owned(),
        name: name.to_owned(),
        attempt,
        image: String::new(),
        image_ref: String::new(),
        state: ContainerState::Exited,
        created_at: started_at,
        started_at,
        finished_at,
        exit_code: 1,
        reason: "Error".to_owned(),
        message: String::new(),
        pid: 0,
        log_path: "/l".into(),
        labels: BTreeMap::new(),
        user: None,
    }
}
