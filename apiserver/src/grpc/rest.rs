//! Builds the REST request that is equivalent to a call, and runs it through the server's request path.
//!
//! Invariant: the request is authorized for exactly the resource, namespace, name and subresource that the message names.
//! No field of a message can add a path segment or a query parameter.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, Uri, header};
use http_body_util::BodyExt;
use jiff::Timestamp;
use kontiki_api::{names, status::Status};
use kontiki_proto::api as pb;
use parking_lot::Mutex;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::{object, status};
use crate::{
    audit::EarlyAnnotations,
    auth::{Peer, UserInfo},
    request::RequestInfo,
    response::Body,
    service::{ApiServer, Call, Handle},
};

/// Maximum size of a non-streaming response.
const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// Characters that are escaped in a path segment.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b':');
const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");

/// A REST request under construction.
pub(super) struct RestRequest<'a> {
    method: Method,
    /// The path and, after a `?`, the query.
    uri: String,
    /// The resource and name that parsing the path must yield; `None` for a non-resource path.
    subject: Option<(&'a pb::Resource, &'a str)>,
    headers: Vec<(HeaderName, HeaderValue)>,
    body: Bytes,
    encoding: pb::Encoding,
}

impl<'a> RestRequest<'a> {
    /// A GET of a non-resource path.
    pub fn path(path: &'static str) -> Self {
        Self::new(Method::GET, path.to_owned(), None)
    }

    /// A request for a collection.
    pub fn collection(method: Method, resource: Option<&'a pb::Resource>) -> Result<Self, Status> {
        let resource = required(resource)?;
        if !resource.subresource.is_empty() {
            return Err(Status::bad_request("a subresource requires the name of an object"));
        }
        Ok(Self::new(method, path(resource, "")?, Some((resource, ""))))
    }

    /// A request for an object or one of its subresources. Rejects `proxy` and the streaming subresources.
    pub fn object(method: Method, resource: Option<&'a pb::Resource>, name: &'a str) -> Result<Self, Status> {
        let resource = required(resource)?;
        match (resource.group.as_str(), resource.subresource.as_str()) {
            ("", "proxy") => Err(Status::bad_request("the proxy subresource is only available over REST")),
            ("", stream @ ("log" | "exec" | "attach" | "portforward")) => {
                Err(Status::bad_request(format!("the {stream} subresource is a stream: use the service kontiki.api.v1.Pods")))
            }
            _ => Self::stream(method, resource, name),
        }
    }

    /// A request for any subresource of an object, including the streaming subresources.
    pub fn stream(method: Method, resource: &'a pb::Resource, name: &'a str) -> Result<Self, Status> {
        if name.is_empty() {
            return Err(Status::bad_request("name is required"));
        }
        Ok(Self::new(method, path(resource, name)?, Some((resource, name))))
    }

    fn new(method: Method, uri: String, subject: Option<(&'a pb::Resource, &'a str)>) -> Self {
        Self { method, uri, subject, headers: Vec::new(), body: Bytes::new(), encoding: pb::Encoding::Json }
    }

    /// Adds a query parameter, even an empty one.
    pub fn argument(mut self, name: &'static str, value: &str) -> Self {
        self.uri.push(if self.uri.contains('?') { '&' } else { '?' });
        self.uri.extend([name, "="].into_iter().chain(url::form_urlencoded::byte_serialize(value.as_bytes())));
        self
    }

    /// Adds a query parameter unless it is empty.
    pub fn parameter(self, name: &'static str, value: &str) -> Self {
        if value.is_empty() { self } else { self.argument(name, value) }
    }

    /// Adds a query parameter if it is true.
    pub fn flag(self, name: &'static str, value: bool) -> Self {
        if value { self.argument(name, "true") } else { self }
    }

    /// Adds a query parameter if it is set.
    pub fn number(self, name: &'static str, value: Option<i64>) -> Self {
        match value {
            Some(value) => self.argument(name, itoa::Buffer::new().format(value)),
            None => self,
        }
    }

    pub fn header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.push((name, value));
        self
    }

    pub fn body(self, media_type: &'static str, body: Bytes) -> Self {
        Self { body, ..self.header(header::CONTENT_TYPE, HeaderValue::from_static(media_type)) }
    }

    /// Sets the encoding of the objects in the response, and the corresponding `Accept` header.
    pub fn encoding(self, encoding: pb::Encoding) -> Self {
        Self { encoding, ..self.header(header::ACCEPT, object::accept(encoding)) }
    }

    /// Parses the request as the server will, and verifies that it addresses its subject.
    fn info(&mut self) -> Result<RequestInfo, Status> {
        let uri = Uri::try_from(std::mem::take(&mut self.uri));
        let uri = uri.map_err(|error| Status::bad_request(format!("the request has no valid REST equivalent: {error}")))?;
        let info = RequestInfo::parse(&self.method, &uri);
        // The path parser treats some segments specially, such as `watch` in place of a resource, or `pods` in place of a
        // Namespace's subresource.
        let is_addressed = self.subject.is_none_or(|(resource, name)| {
            info.resource == resource.resource
                && info.name == name
                && info.subresource == resource.subresource
                && (resource.namespace.is_empty() || info.namespace == resource.namespace)
        });
        if is_addressed { Ok(info) } else { Err(Status::no_such_path()) }
    }
}

fn required(resource: Option<&pb::Resource>) -> Result<&pb::Resource, Status> {
    let resource = resource.filter(|resource| !resource.version.is_empty() && !resource.resource.is_empty());
    resource.ok_or_else(|| Status::bad_request("resource and its version are required"))
}

fn path(resource: &pb::Resource, name: &str) -> Result<String, Status> {
    let pb::Resource { group, version, resource, namespace, subresource } = resource;
    let root = if group.is_empty() { "api" } else { "apis" };
    let scope = if namespace.is_empty() { "" } else { "namespaces" };
    let mut path = String::with_capacity(128);
    for segment in [root, group, version, scope, namespace, resource, name, subresource] {
        if let Some(error) = names::path_segment(segment).first() {
            return Err(Status::bad_request(format!("{segment:?} {error}")));
        }
        if !segment.is_empty() {
            path.push('/');
            path.extend(utf8_percent_encode(segment, ESCAPED));
        }
    }
    Ok(path)
}

/// The client of a call, on whose behalf REST requests are made.
pub(super) struct Caller {
    handle: Handle,
    pub user: Arc<UserInfo>,
    notes: EarlyAnnotations,
    /// The gRPC metadata that is forwarded as REST request headers.
    headers: HeaderMap,
    peer: Option<IpAddr>,
    /// Warnings from the REST requests that have not been returned to the client yet.
    warnings: Mutex<Vec<String>>,
}

impl Caller {
    pub fn new(handle: Handle, user: Arc<UserInfo>, head: &mut http::request::Parts) -> Self {
        let mut headers = HeaderMap::new();
        for (name, value) in &head.headers {
            let text = name.as_str();
            if matches!(text, "user-agent" | "audit-id" | "x-forwarded-for" | "x-real-ip") || text.starts_with("impersonate-") {
                headers.append(name, value.clone());
            }
        }
        let peer = head.extensions.get::<SocketAddr>().map(SocketAddr::ip);
        Self { handle, user, notes: head.extensions.remove().unwrap_or_default(), headers, peer, warnings: Mutex::default() }
    }

    /// Clones the caller with an empty list of warnings.
    pub fn duplicate(&self) -> Self {
        let (handle, user, notes) = (self.handle.clone(), Arc::clone(&self.user), self.notes.clone());
        Self { handle, user, notes, headers: self.headers.clone(), peer: self.peer, warnings: Mutex::default() }
    }

    /// Clones the caller for one of a call's several REST requests, appending `-INDEX` to the audit ID.
    pub fn numbered(&self, index: u64) -> Self {
        let mut caller = self.duplicate();
        if let Some(id) = caller.headers.remove(AUDIT_ID)
            && let Ok(id) = HeaderValue::from_bytes(&[id.as_bytes(), format!("-{index}").as_bytes()].concat())
        {
            caller.headers.insert(AUDIT_ID, id);
        }
        caller
    }

    /// Reauthenticates the caller for the method at `path`. A failure is audited like any other authentication failure.
    pub async fn authenticate(&mut self, peer: &Peer, path: &'static str, headers: &HeaderMap) -> Result<(), Status> {
        let server = self.handle.server();
        let authenticated = server.authenticator.authenticate(peer, path, headers, Timestamp::now()).await.inspect_err(|_| {
            server.record_unauthenticated(&RequestInfo::parse(&Method::POST, &Uri::from_static(path)), headers, self.peer);
        })?;
        (self.user, self.notes) = (authenticated.user, authenticated.notes);
        Ok(())
    }

    pub fn server(&self) -> &Arc<ApiServer> {
        self.handle.server()
    }

    pub fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut *self.warnings.lock())
    }

    /// Runs a request and returns its response, or its Status if it failed.
    pub async fn send(&self, request: RestRequest<'_>) -> Result<Response<Body>, Status> {
        let response = Box::pin(self.server().handle(self.call(request)?, self.notes.clone())).await;
        self.warnings.lock().extend(status::read_warnings(response.headers()));
        let code = response.status();
        if code.as_u16() < 300 { Ok(response) } else { Err(status::from_rest(code, &collect(response.into_body()).await?)) }
    }

    /// Runs a request and returns the body of its response.
    pub async fn fetch(&self, request: RestRequest<'_>) -> Result<Bytes, Status> {
        let body = self.send(request).await?.into_body();
        collect(body).await
    }

    fn call(&self, mut request: RestRequest<'_>) -> Result<Call, Status> {
        let info = request.info()?;
        let (mut head, ()) = http::Request::new(()).into_parts();
        head.headers = self.headers.clone();
        head.headers.extend(request.headers);
        Ok(Call { body: request.body, grpc: Some(request.encoding), ..Call::new(Arc::clone(&self.user), info, head, self.peer) })
    }
}

/// Reads the next chunk of a response.
pub(super) async fn next_chunk(body: &mut Body) -> Result<Option<Bytes>, Status> {
    match body.frame().await {
        Some(Ok(frame)) => Ok(Some(frame.into_data().unwrap_or_default())),
        Some(Err(error)) => Err(Status::service_unavailable(format!("the response was interrupted: {error}"))),
        None => Ok(None),
    }
}

/// Reads a whole response body. A single-chunk body, such as a cached object, is not copied.
pub(super) async fn collect(mut body: Body) -> Result<Bytes, Status> {
    let too_large = || Status::failure(413, "RequestEntityTooLarge", "the response is too large: use pagination");
    let announced = usize::try_from(http_body::Body::size_hint(&body).lower()).unwrap_or(usize::MAX);
    if announced > RESPONSE_BYTES_MAX {
        return Err(too_large());
    }
    let first = next_chunk(&mut body).await?.unwrap_or_default();
    let mut whole = Vec::new();
    while let Some(chunk) = next_chunk(&mut body).await? {
        if whole.is_empty() {
            whole.reserve(announced);
            whole.extend_from_slice(&first);
        }
        if whole.len() + chunk.len() > RESPONSE_BYTES_MAX {
            return Err(too_large());
        }
        whole.extend_from_slice(&chunk);
    }
    Ok(if whole.is_empty() { first } else { whole.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resource(namespace: &str, resource: &str, subresource: &str) -> pb::Resource {
        let (namespace, resource, subresource) = (namespace.into(), resource.into(), subresource.into());
        pb::Resource { group: String::new(), version: "v1".into(), resource, namespace, subresource }
    }

    #[test]
    fn message_fields_cannot_inject_path_segments() {
        for (resource, name, code) in [
            (resource("a", "pods", ""), "", 400),
            (resource("a", "pods", ""), "b/status", 400),
            (resource("a", "pods", ""), "b%2Fstatus", 400),
            (resource("a", "pods", ""), "..", 400),
            (resource("a/secrets", "pods", ""), "b", 400),
            (resource("a", "pods", "exec"), "b", 400),
            (resource("a", "services", "proxy"), "b", 400),
            (resource("", "watch", ""), "pods", 404),
            (resource("", "namespaces", "secrets"), "a", 404),
        ] {
            let info = RestRequest::object(Method::DELETE, Some(&resource), name).and_then(|mut request| request.info());
            assert_eq!(info.unwrap_err().code, code, "{resource:?} {name}");
        }
        assert_eq!(
            RestRequest::collection(Method::GET, Some(&resource("a", "status", ""))).unwrap().info().unwrap_err().code,
            404
        );
    }

    #[test]
    fn message_fields_cannot_inject_query_parameters() {
        let (pods, odd) = (resource("a", "pods", ""), "?watch=true&b=# +é");
        let info = RestRequest::object(Method::GET, Some(&pods), odd).unwrap().parameter("x", odd).info().unwrap();
        assert_eq!((info.verb.as_str(), info.name.as_str()), ("get", odd));
        assert_eq!(info.repeated, [("x".to_owned(), odd.to_owned())]);
    }
}
