//! [`Call`]: an authenticated request and the state that accompanies it through authorization, admission and its handler.

use std::{net::IpAddr, sync::Arc};

use bytes::Bytes;
use http::{HeaderMap, Request};
use hyper::body::Incoming;
use kontiki_api::{field::FieldError, status::Status};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{audit, auth::UserInfo, request::RequestInfo, warnings::Warnings};

/// A request on its way, authenticated.
pub struct Call {
    /// Who asks.
    pub user: Arc<UserInfo>,
    /// What is asked.
    pub info: RequestInfo,
    /// Headers.
    pub headers: HeaderMap,
    /// Body, within the limit; nothing until its user was let in.
    pub body: Bytes,
    /// The body that is still on its way. Whoever answers in this server's place gets it as it comes.
    pub coming: Mutex<Option<Incoming>>,
    /// The connection itself, for a request that takes it over.
    pub upgrade: Mutex<Option<hyper::upgrade::OnUpgrade>>,
    /// Who is at the other end of the connection.
    pub peer: Option<IpAddr>,
    /// Its entry in the audit log, where it gets one.
    pub entry: Option<Arc<audit::Entry>>,
    /// What its client is warned of.
    pub warnings: Warnings,
    /// When its time is up; a session has as much as it likes.
    pub until: Option<Instant>,
}

impl Call {
    /// A request whose address was read already, without a body.
    #[must_use]
    pub fn new(user: Arc<UserInfo>, info: RequestInfo, mut head: http::request::Parts, peer: Option<IpAddr>) -> Self {
        let upgrade = Mutex::new(head.extensions.remove());
        Self {
            user,
            info,
            headers: head.headers,
            body: Bytes::new(),
            coming: Mutex::default(),
            upgrade,
            peer,
            entry: None,
            warnings: Warnings::default(),
            until: None,
        }
    }

    /// What this server asks of itself.
    #[must_use]
    pub fn of_itself(method: http::Method, path: http::Uri, body: &serde_json::Value) -> Self {
        let (head, ()) = Request::new(()).into_parts();
        let call = Self::new(UserInfo::apiserver().into(), RequestInfo::parse(&method, &path), head, None);
        Self { body: Bytes::from(body.to_string()), ..call }
    }

    /// Does what goes on with the connection after the answer: until then the request has not ended.
    pub fn go_on(&self, task: impl Future<Output = ()> + Send + 'static) {
        let entry = self.entry.clone();
        tokio::spawn(async move {
            task.await;
            drop(entry);
        });
    }

    /// Takes note of a Status that is the answer.
    pub fn told(&self, status: &Status) {
        if let Some(entry) = &self.entry {
            entry.told(status);
        }
    }

    /// Whether the `dryRun` query parameter is set.
    ///
    /// # Errors
    /// It has a value other than `All`.
    pub fn dry_run_option(&self) -> Result<bool, FieldError> {
        let given: Vec<&str> = self.info.every("dryRun").collect();
        check_dry_run(&given).map(|()| !given.is_empty())
    }

    /// Whether the request is a dry run.
    ///
    /// # Errors
    /// 422 for the options of the request's verb if `dryRun` has a value other than `All`.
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
///
/// # Errors
/// A value other than `All`.
pub fn check_dry_run(given: &[&str]) -> Result<(), FieldError> {
    if given.iter().all(|value| *value == "All") {
        return Ok(());
    }
    Err(FieldError::not_supported("dryRun", &given.into(), &["All"]))
}
