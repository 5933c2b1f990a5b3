//! The transport of a standalone component: a long-running client of an arbitrary API server.
//!
//! It reloads the kubeconfig when it changes or the credentials stop working, logs why requests
//! fail, and returns an empty list for a built-in resource that the server does not serve, so that
//! no informer blocks on it.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::Result;
use async_trait::async_trait;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Full};
use kontiki_api::registry;
use kontiki_client::{
    Error,
    transport::{ResponseBody, Transport},
};
use kontiki_host::reload::Reloading;
use parking_lot::Mutex;

use crate::kubeconfig::CurrentContext;

/// Shortest time between two reads of the kubeconfig. It is short enough for a leader to keep its
/// Lease.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// Shortest time between two warnings about failed requests.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Connection {
    kubeconfig: PathBuf,
    /// Follows the kubeconfig itself; [`Self::reload`] picks up the files that it refers to.
    transport: Reloading<Mutex<Arc<dyn Transport>>>,
    is_connected: AtomicBool,
    reloads: Throttle,
    warnings: Throttle,
    /// Paths of the resources that were logged as not served.
    unserved: Mutex<BTreeSet<String>>,
}

#[derive(Default)]
struct Throttle(Mutex<Option<Instant>>);

impl Throttle {
    /// Returns true at most once in `interval`.
    fn allows(&self, interval: Duration) -> bool {
        let mut last = self.0.lock();
        let is_due = last.is_none_or(|last| last.elapsed() >= interval);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}

fn connect(kubeconfig: &Path) -> Result<Arc<dyn Transport>> {
    let cluster = CurrentContext::read(kubeconfig)?;
    cluster.transport(vec![cluster.url.clone()])
}

impl Connection {
    pub(super) fn open(kubeconfig: &Path) -> Result<Self> {
        let path = kubeconfig.to_owned();
        Ok(Self {
            kubeconfig: kubeconfig.to_owned(),
            transport: Reloading::new(vec![path.clone()], move || connect(&path).map(Mutex::new))?,
            is_connected: AtomicBool::new(false),
            reloads: Throttle::default(),
            warnings: Throttle::default(),
            unserved: Mutex::default(),
        })
    }

    /// Whether the latest request reached the API server and was authenticated.
    pub(super) fn is_connected(&self) -> bool {
        self.is_connected.load(Ordering::Relaxed)
    }

    fn warn(&self, problem: std::fmt::Arguments<'_>) {
        if self.warnings.allows(WARNING_INTERVAL) {
            tracing::warn!(%problem, "a request to the API server failed");
        }
    }

    /// Reloads the kubeconfig to pick up renewed credentials. An expired certificate causes a
    /// handshake error; an expired token causes a 401.
    fn reload(&self) {
        if self.reloads.allows(RELOAD_INTERVAL) {
            match connect(&self.kubeconfig) {
                Ok(transport) => *self.transport.recent().lock() = transport,
                Err(error) => {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "cannot read the kubeconfig again"
                    );
                }
            }
        }
    }

    fn empty_list(&self, path: &str) -> Response<ResponseBody> {
        if self.unserved.lock().insert(path.to_owned()) {
            tracing::info!(
                path,
                "the API server does not serve this resource; treating it as empty until it does"
            );
        }
        Response::new(
            Full::new(Bytes::from_static(br#"{"items":[]}"#))
                .map_err(|never| match never {})
                .boxed_unsync(),
        )
    }
}

#[async_trait]
impl Transport for Connection {
    async fn send(&self, request: Request<Bytes>) -> Result<Response<ResponseBody>, Error> {
        let is_read = request.method() == Method::GET;
        let uri = request.uri().clone();
        let transport = Arc::clone(&self.transport.recent().lock());
        let result = transport.send(request).await;
        let status = result.as_ref().ok().map(Response::status);
        let is_connected = status.is_some_and(|status| status != StatusCode::UNAUTHORIZED);
        self.is_connected.store(is_connected, Ordering::Relaxed);
        if !is_connected {
            self.reload();
        }
        match (&result, status) {
            (Err(error), _) => self.warn(format_args!("{error}")),
            // Log rejected reads, because informers retry them silently. Writes are not logged: a
            // 403 is normal for them, for example from a quota.
            (_, Some(status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN))) if is_read => {
                self.warn(format_args!("GET {}: {status}", uri.path()));
            }
            // The watch that follows fails, so the informer lists again after its backoff.
            (_, Some(StatusCode::NOT_FOUND)) if is_read && is_optional_list(&uri) => {
                return Ok(self.empty_list(uri.path()));
            }
            _ => {}
        }
        result
    }
}

/// Whether a GET is a cluster-wide list of a built-in resource that the server may not serve. The
/// core group is always served.
fn is_optional_list(uri: &Uri) -> bool {
    let is_watch =
        uri.query().unwrap_or_default().split('&').any(|parameter| parameter.starts_with("watch="));
    let segments: Vec<&str> = uri.path().split('/').collect();
    !is_watch
        && matches!(
            segments[..],
            [
                "", "apis", group, version, plural,
            ] if registry::find(group, version, plural).is_some(),
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lists_of_built_in_resources_outside_the_core_group_may_be_missing() {
        for (uri, expected) in [
            ("/apis/resource.k8s.io/v1/resourceslices?limit=500", true),
            ("/apis/resource.k8s.io/v1/resourceslices?watch=true", false),
            ("/apis/resource.k8s.io/v1/resourceslices/one", false),
            ("/apis/example.com/v1/widgets", false),
            ("/api/v1/nodes", false),
        ] {
            assert_eq!(is_optional_list(&Uri::from_static(uri)), expected, "{uri}");
        }
    }
}
