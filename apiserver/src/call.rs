//! [`Call`]: an authenticated request and the state that accompanies it through authorization, admission and its handler.

use std::{net::IpAddr, sync::Arc};

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use hyper::body::Incoming;
use kontiki_api::{field::FieldError, object::Handoff, status::Status};
use kontiki_proto::api::{Encoding, Outcome};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    audit,
    auth::{UserInfo, streams::Lifetime},
    request::RequestInfo,
    warnings::Warnings,
};

/// An authenticated request.
pub struct Call {
    /// The authenticated user, or the impersonated one.
    pub user: Arc<UserInfo>,
    /// Verb, resource and query.
    pub info: RequestInfo,
    pub headers: HeaderMap,
    /// The size-limited body; empty until the request is authorized.
    pub body: Bytes,
    /// The unread body. Proxied requests stream it to their backend.
    pub unread_body: Mutex<Option<Incoming>>,
    /// The pending HTTP upgrade, for a request that takes over the connection.
    pub upgrade: Mutex<Option<hyper::upgrade::OnUpgrade>>,
    /// The client's address.
    pub peer: Option<IpAddr>,
    /// The audit event, if the request is audited.
    pub audit_entry: Option<Arc<audit::Entry>>,
    /// Warnings for the response.
    pub warnings: Warnings,
    /// The deadline; streaming sessions have none.
    pub deadline: Option<Instant>,
    /// Set for a gRPC call: the encoding of the objects in the response.
    pub grpc: Option<Encoding>,
    /// Set for a list or watch of an informer in this process.
    pub handoff: Option<Handoff>,
    /// Set for a stream that a bearer token opened.
    pub lifetime: Option<Lifetime>,
}

impl Call {
    /// A request with a parsed URL and no body.
    #[must_use]
    pub fn new(
        user: Arc<UserInfo>,
        info: RequestInfo,
        mut head: http::request::Parts,
        peer: Option<IpAddr>,
    ) -> Self {
        let upgrade = Mutex::new(head.extensions.remove());
        Self {
            upgrade,
            lifetime: head.extensions.remove(),
            ..Self::with_headers(user, info, head.headers, peer)
        }
    }

    /// A request that cannot upgrade a connection.
    pub(crate) fn with_headers(
        user: Arc<UserInfo>,
        info: RequestInfo,
        headers: HeaderMap,
        peer: Option<IpAddr>,
    ) -> Self {
        Self {
            user,
            info,
            headers,
            body: Bytes::new(),
            unread_body: Mutex::default(),
            upgrade: Mutex::default(),
            peer,
            audit_entry: None,
            warnings: Warnings::default(),
            deadline: None,
            grpc: None,
            handoff: None,
            lifetime: None,
        }
    }

    /// A request from the API server's own user.
    #[must_use]
    pub fn internal(method: http::Method, path: http::Uri, body: &serde_json::Value) -> Self {
        let (head, ()) = Request::new(()).into_parts();
        let call =
            Self::new(UserInfo::apiserver().into(), RequestInfo::parse(&method, &path), head, None);
        Self { body: Bytes::from(body.to_string()), ..call }
    }

    /// Spawns the task that serves an upgraded connection after the response, until its token is
    /// invalid. The audit event completes when the task ends.
    pub fn spawn_session(&self, task: impl Future<Output = ()> + Send + 'static) {
        let entry = self.audit_entry.clone();
        let lifetime = self.lifetime.clone();
        let task = Box::pin(task);
        tokio::spawn(async move {
            match lifetime {
                Some(lifetime) => lifetime.run(task).await.unwrap_or_default(),
                None => task.await,
            }
            drop(entry);
        });
    }

    /// Records the response's Status in the audit event.
    pub fn record_status(&self, status: &Status) {
        if let Some(entry) = &self.audit_entry {
            entry.record_status(status);
        }
    }

    /// Attaches the outcome of an update to its response, for gRPC to return.
    #[must_use]
    pub fn with_outcome<B>(&self, outcome: Outcome, mut response: Response<B>) -> Response<B> {
        if self.grpc.is_some() {
            response.extensions_mut().insert(outcome);
        }
        response
    }

    /// Whether the `dryRun` query parameter is set.
    pub fn dry_run_option(&self) -> Result<bool, FieldError> {
        let values: Vec<&str> = self.info.parameter_values("dryRun").collect();
        check_dry_run(&values).map(|()| !values.is_empty())
    }

    /// Whether the request is a dry run.
    ///
    /// # Errors
    /// 422 if `dryRun` has a value other than `All`. The Status names the verb's options kind, such
    /// as `CreateOptions`.
    pub fn is_dry_run(&self) -> Result<bool, Status> {
        let kind = match self.info.verb.as_str() {
            "create" => "CreateOptions",
            "update" => "UpdateOptions",
            "patch" => "PatchOptions",
            _ => "DeleteOptions",
        };
        self.dry_run_option().map_err(|error| Status::invalid("meta.k8s.io", kind, "", &[error]))
    }
}

/// Validates the values of a `dryRun` option.
pub fn check_dry_run(values: &[&str]) -> Result<(), FieldError> {
    if values.iter().all(|value| *value == "All") {
        return Ok(());
    }
    Err(FieldError::not_supported("dryRun", &values.into(), &["All"]))
}
