//! Runs the operations of a gRPC call through the request path that gRPC shares with REST.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, Uri};
use http_body_util::BodyExt;
use jiff::Timestamp;
use kontiki_api::status::Status;
use parking_lot::Mutex;

use super::{operation::Operation, status};
use crate::{
    audit::EarlyAnnotations,
    auth::{Peer, UserInfo},
    request::RequestInfo,
    response::Body,
    service::{ApiServer, Handle},
};

/// Maximum size of a non-streaming response.
const RESPONSE_BYTES_MAX: usize = 256 << 20;
const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");

/// The client of a call, on whose behalf operations run.
pub(super) struct Caller {
    handle: Handle,
    pub user: Arc<UserInfo>,
    audit_annotations: EarlyAnnotations,
    /// The gRPC metadata that applies to each operation.
    headers: HeaderMap,
    peer: Option<IpAddr>,
    /// Warnings that have not been returned to the client yet.
    warnings: Mutex<Vec<String>>,
}

impl Caller {
    pub fn new(handle: Handle, user: Arc<UserInfo>, head: &mut http::request::Parts) -> Self {
        let mut headers = HeaderMap::new();
        for (name, value) in &head.headers {
            let text = name.as_str();
            if matches!(text, "user-agent" | "audit-id" | "x-forwarded-for" | "x-real-ip")
                || text.starts_with("impersonate-")
            {
                headers.append(name, value.clone());
            }
        }
        let peer = head.extensions.get::<SocketAddr>().map(SocketAddr::ip);
        Self {
            handle,
            user,
            audit_annotations: head.extensions.remove().unwrap_or_default(),
            headers,
            peer,
            warnings: Mutex::default(),
        }
    }

    /// Clones the caller with an empty list of warnings.
    pub fn duplicate(&self) -> Self {
        let handle = self.handle.clone();
        let user = Arc::clone(&self.user);
        let audit_annotations = self.audit_annotations.clone();
        Self {
            handle,
            user,
            audit_annotations,
            headers: self.headers.clone(),
            peer: self.peer,
            warnings: Mutex::default(),
        }
    }

    /// Clones the caller for one of a call's several operations, appending `-INDEX` to the audit
    /// ID.
    pub fn for_operation(&self, index: u64) -> Self {
        let mut caller = self.duplicate();
        if let Some(id) = caller.headers.remove(AUDIT_ID)
            && let Ok(id) =
                HeaderValue::from_bytes(&[id.as_bytes(), format!("-{index}").as_bytes()].concat())
        {
            caller.headers.insert(AUDIT_ID, id);
        }
        caller
    }

    /// Reauthenticates the caller for the method at `path`. A failure is audited like any other
    /// authentication failure.
    pub async fn authenticate(
        &mut self,
        peer: &Peer,
        path: &'static str,
        headers: &HeaderMap,
    ) -> Result<(), Status> {
        let server = self.handle.server();
        let authenticated = server
            .authenticator
            .authenticate(peer, path, headers, Timestamp::now())
            .await
            .inspect_err(|status| {
                server.record_unauthenticated(
                    &RequestInfo::parse(&Method::POST, &Uri::from_static(path)),
                    headers,
                    self.peer,
                    status,
                );
            })?;
        self.user = authenticated.user;
        self.audit_annotations = authenticated.audit_annotations;
        Ok(())
    }

    pub fn server(&self) -> &Arc<ApiServer> {
        self.handle.server()
    }

    pub fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut *self.warnings.lock())
    }

    /// Runs a request and returns its response, or its Status if it failed.
    pub async fn send(&self, request: Operation) -> Result<Response<Body>, Status> {
        let mut call =
            Box::new(request.into_call(Arc::clone(&self.user), self.headers.clone(), self.peer)?);
        let (mut response, _) =
            Box::pin(self.server().execute(&mut call, self.audit_annotations.clone())).await;
        // Only a kubelet or an aggregated API server returns warnings as headers, and errors as a
        // body.
        self.warnings
            .lock()
            .extend(status::read_warnings(response.headers()).chain(call.warnings.texts()));
        if let Some(status) = response.extensions_mut().remove::<Status>() {
            return Err(status);
        }
        let code = response.status();
        if code.as_u16() < 300 {
            Ok(response)
        } else {
            Err(status::from_rest(code, &collect(response.into_body()).await?))
        }
    }

    /// Runs a request and returns the body of its response.
    pub async fn fetch(&self, request: Operation) -> Result<Bytes, Status> {
        let body = self.send(request).await?.into_body();
        collect(body).await
    }
}

/// Reads the next chunk of a response.
pub(super) async fn next_chunk(body: &mut Body) -> Result<Option<Bytes>, Status> {
    match body.frame().await {
        Some(Ok(frame)) => Ok(Some(frame.into_data().unwrap_or_default())),
        Some(Err(error)) => {
            Err(Status::service_unavailable(format!("the response was interrupted: {error}")))
        }
        None => Ok(None),
    }
}

/// Reads a whole response body. A single-chunk body, such as a cached object, is not copied.
pub(super) async fn collect(mut body: Body) -> Result<Bytes, Status> {
    let too_large = || {
        Status::failure(413, "RequestEntityTooLarge", "the response is too large: use pagination")
    };
    let size_hint =
        usize::try_from(http_body::Body::size_hint(&body).lower()).unwrap_or(usize::MAX);
    if size_hint > RESPONSE_BYTES_MAX {
        return Err(too_large());
    }
    let first = next_chunk(&mut body).await?.unwrap_or_default();
    let mut buffer = Vec::new();
    while let Some(chunk) = next_chunk(&mut body).await? {
        if buffer.is_empty() {
            buffer.reserve(size_hint);
            buffer.extend_from_slice(&first);
        }
        if buffer.len() + chunk.len() > RESPONSE_BYTES_MAX {
            return Err(too_large());
        }
        buffer.extend_from_slice(&chunk);
    }
    Ok(if buffer.is_empty() { first } else { buffer.into() })
}
