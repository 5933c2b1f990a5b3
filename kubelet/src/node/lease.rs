//! The node's heartbeat: a Lease in `kube-node-lease` renewed every ten seconds.

use std::time::Duration;

use jiff::Timestamp;
use kontiki_api::resources::{LEASES, NODES};
use kontiki_client::{Client, Error, Patch, leader::micro_time};
use serde_json::{Value, json};

use super::{HEARTBEAT_GRACE, failures::FailureLogger};
use crate::Options;

const NAMESPACE: &str = "kube-node-lease";
/// The Lease duration, after which the node is considered unresponsive.
const DURATION_SECONDS: u32 = 40;
/// The renewal interval: a quarter of the duration, as in Kubernetes.
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// Retry delay after an error.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Renews the Lease periodically. Never returns.
pub async fn renew(options: &Options) {
    let mut failures = FailureLogger::new("cannot renew the node's lease", HEARTBEAT_GRACE);
    loop {
        let delay = match renew_once(&options.client, &options.node_name).await {
            Ok(()) => {
                failures.reset();
                RENEW_INTERVAL
            }
            Err(error) => {
                failures.log(&error);
                RETRY_DELAY
            }
        };
        tokio::time::sleep(delay).await;
    }
}

async fn renew_once(client: &Client, name: &str) -> Result<(), Error> {
    let renew_time = micro_time(Timestamp::now());
    let patch = Patch::Merge(json!({ "spec": { "renewTime": renew_time } }));
    match client.patch::<Value>(LEASES, NAMESPACE, name, None, patch).await {
        Err(error) if error.is_not_found() => {
            // Fetch the current UID: the Node may have been recreated, and a Lease owned by the old
            // one would be garbage collected immediately.
            let node = match client.get::<Value>(NODES, "", name).await {
                // No heartbeat is needed until the node has re-registered.
                Err(error) if error.is_not_found() => return Ok(()),
                other => other?,
            };
            let owners = json!([{
                "apiVersion": "v1",
                "kind": "Node",
                "name": name,
                "uid": node["metadata"]["uid"],
            }]);
            let lease = json!({
                "apiVersion": "coordination.k8s.io/v1",
                "kind": "Lease",
                "metadata": { "name": name, "namespace": NAMESPACE, "ownerReferences": owners },
                "spec": {
                    "holderIdentity": name,
                    "leaseDurationSeconds": DURATION_SECONDS,
                    "renewTime": renew_time,
                },
            });
            client.create::<Value>(LEASES, NAMESPACE, &lease).await.map(drop)
        }
        other => other.map(drop),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use async_trait::async_trait;
    use bytes::Bytes;
    use http::{Method, Request, Response, StatusCode};
    use http_body_util::{BodyExt, Full};
    use kontiki_client::transport::{ResponseBody, Transport};
    use parking_lot::Mutex;

    use super::*;

    /// A mock API server with a Node and no Lease.
    #[derive(Default)]
    struct Api {
        node_uid: Mutex<&'static str>,
        created: Mutex<Value>,
    }

    impl Api {
        fn answer(&self, request: &Request<Bytes>) -> (StatusCode, Value) {
            if request.method() == Method::PATCH {
                return (
                    StatusCode::NOT_FOUND,
                    json!({
                        "kind": "Status",
                        "status": "Failure",
                        "reason": "NotFound",
                        "code": 404,
                    }),
                );
            }
            if request.method() == Method::POST {
                *self.created.lock() = serde_json::from_slice(request.body()).unwrap();
            }
            let uid = *self.node_uid.lock();
            (StatusCode::OK, json!({"metadata": {"uid": uid}}))
        }
    }

    #[async_trait]
    impl Transport for Api {
        async fn send(&self, request: Request<Bytes>) -> Result<Response<ResponseBody>, Error> {
            let (code, answer) = self.answer(&request);
            let body = Full::new(Bytes::from(answer.to_string()));
            let mut response = Response::new(body.map_err(Into::into).boxed_unsync());
            *response.status_mut() = code;
            Ok(response)
        }
    }

    #[tokio::test]
    async fn new_lease_is_owned_by_the_current_node_uid() {
        let api = Arc::new(Api::default());
        let client = Client::new(Arc::<Api>::clone(&api), "test");
        for uid in ["first", "second"] {
            *api.node_uid.lock() = uid;
            renew_once(&client, "n").await.unwrap();
            assert_eq!(api.created.lock()["metadata"]["ownerReferences"][0]["uid"], uid);
        }
    }
}
