//! Builds a [`Call`] from the fields of a gRPC message.
//!
//! Invariant: the call is authorized for exactly the resource, namespace, name and subresource that
//! the message names. Its path and query, which the audit log and aggregated API servers receive,
//! parse to the same attributes.

use std::{net::IpAddr, sync::Arc};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, header};
use kontiki_api::{names, status::Status};
use kontiki_proto::api as pb;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::object;
use crate::{auth::UserInfo, request::RequestInfo, service::Call};

/// Characters that are escaped in a path segment.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b':');
/// Limit for the path and the query together, as for the URL of a REST request.
const URL_BYTES_MAX: usize = 65_533;

/// An API operation under construction.
pub(super) struct Operation {
    info: RequestInfo,
    headers: Vec<(HeaderName, HeaderValue)>,
    body: Bytes,
    encoding: pb::Encoding,
}

impl Operation {
    /// A GET of a non-resource path.
    pub fn path(path: &'static str) -> Self {
        Self::new(RequestInfo {
            path: path.to_owned(),
            verb: "get".to_owned(),
            ..RequestInfo::default()
        })
    }

    /// A request for a collection.
    pub fn collection(method: Method, resource: Option<&pb::Resource>) -> Result<Self, Status> {
        let resource = required(resource)?;
        if !resource.subresource.is_empty() {
            return Err(Status::bad_request("a subresource requires the name of an object"));
        }
        attributes(method, resource, "").map(Self::new)
    }

    /// A request for an object or one of its subresources. Rejects `proxy` and the streaming
    /// subresources.
    pub fn object(
        method: Method,
        resource: Option<&pb::Resource>,
        name: &str,
    ) -> Result<Self, Status> {
        let resource = required(resource)?;
        match (resource.group.as_str(), resource.subresource.as_str()) {
            ("", "proxy") => {
                Err(Status::bad_request("the proxy subresource is only available over REST"))
            }
            ("", stream @ ("log" | "exec" | "attach" | "portforward")) => {
                Err(Status::bad_request(format!(
                    "the {stream} subresource is a stream: use the service kontiki.api.v1.Pods"
                )))
            }
            _ => Self::stream(method, resource, name),
        }
    }

    /// A request for any subresource of an object, including the streaming subresources.
    pub fn stream(method: Method, resource: &pb::Resource, name: &str) -> Result<Self, Status> {
        if name.is_empty() {
            return Err(Status::bad_request("name is required"));
        }
        attributes(method, resource, name).map(Self::new)
    }

    fn new(info: RequestInfo) -> Self {
        Self { info, headers: Vec::new(), body: Bytes::new(), encoding: pb::Encoding::Json }
    }

    /// Adds a query parameter, even an empty one.
    pub fn append_parameter(mut self, name: &'static str, value: &str) -> Self {
        let separator = if self.info.raw_query.is_empty() { "" } else { "&" };
        self.info.raw_query.extend(
            [separator, name, "="]
                .into_iter()
                .chain(url::form_urlencoded::byte_serialize(value.as_bytes())),
        );
        self.info.add_parameter(name.to_owned(), value.to_owned());
        self
    }

    /// Adds a query parameter unless it is empty.
    pub fn parameter(self, name: &'static str, value: &str) -> Self {
        if value.is_empty() { self } else { self.append_parameter(name, value) }
    }

    /// Adds a query parameter if it is true.
    pub fn flag(self, name: &'static str, value: bool) -> Self {
        if value { self.append_parameter(name, "true") } else { self }
    }

    /// Adds a query parameter if it is set.
    pub fn integer_parameter(self, name: &'static str, value: Option<i64>) -> Self {
        match value {
            Some(value) => self.append_parameter(name, itoa::Buffer::new().format(value)),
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

    /// Sets the encoding of the objects in the response.
    pub fn encoding(self, encoding: pb::Encoding) -> Self {
        Self { encoding, ..self.header(header::ACCEPT, object::accept(encoding)) }
    }

    pub fn into_call(
        self,
        user: Arc<UserInfo>,
        metadata: HeaderMap,
        peer: Option<IpAddr>,
    ) -> Result<Call, Status> {
        let Self { mut info, headers, body, encoding } = self;
        if info.path.len() + info.raw_query.len() > URL_BYTES_MAX {
            return Err(Status::bad_request(format!(
                "the names and options of the request exceed {URL_BYTES_MAX} bytes"
            )));
        }
        if info.is_resource {
            info.verb = info.verb_of(&info.method);
        }
        let mut call =
            Call { body, grpc: Some(encoding), ..Call::with_headers(user, info, metadata, peer) };
        call.headers.extend(headers);
        Ok(call)
    }
}

/// All attributes except the verb, which depends on the parameters.
fn attributes(method: Method, target: &pb::Resource, name: &str) -> Result<RequestInfo, Status> {
    let path = path(target, name)?;
    let pb::Resource { group, version, resource, mut namespace, subresource } = target.clone();
    match (namespace.is_empty(), resource.as_str(), name.is_empty()) {
        // A Namespace is authorized within itself.
        (true, "namespaces", false)
            if matches!(subresource.as_str(), "" | "status" | "finalize") =>
        {
            name.clone_into(&mut namespace);
        }
        // These paths would address something else.
        (true, "namespaces" | "watch", false) | (false, "status" | "finalize", true) => {
            return Err(Status::no_such_path());
        }
        _ => {}
    }
    let name = name.to_owned();
    Ok(RequestInfo {
        is_resource: true,
        group,
        version,
        namespace,
        resource,
        subresource,
        name,
        path,
        method,
        ..RequestInfo::default()
    })
}

fn required(resource: Option<&pb::Resource>) -> Result<&pb::Resource, Status> {
    let resource =
        resource.filter(|resource| !resource.version.is_empty() && !resource.resource.is_empty());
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

#[cfg(test)]
mod tests {
    use super::*;

    fn resource(namespace: &str, resource: &str, subresource: &str) -> pb::Resource {
        let namespace = namespace.into();
        let resource = resource.into();
        let subresource = subresource.into();
        pb::Resource {
            group: String::new(),
            version: "v1".into(),
            resource,
            namespace,
            subresource,
        }
    }

    fn info(operation: Operation) -> Result<RequestInfo, Status> {
        operation
            .into_call(UserInfo::apiserver().into(), HeaderMap::new(), None)
            .map(|call| call.info)
    }

    #[test]
    fn forwarded_url_parses_to_the_authorized_attributes() {
        const SEGMENTS: [&str; 7] =
            ["", "pods", "watch", "namespaces", "status", "finalize", "a?b&c é+"];
        let mut accepted = 0;
        for index in 0..SEGMENTS.len().pow(5) {
            let [group, namespace, plural, name, subresource] = [0, 1, 2, 3, 4]
                .map(|digit| SEGMENTS[index / SEGMENTS.len().pow(digit) % SEGMENTS.len()]);
            let target =
                pb::Resource { group: group.into(), ..resource(namespace, plural, subresource) };
            let operation = match name {
                "" => Operation::collection(Method::GET, Some(&target)),
                name => Operation::object(Method::DELETE, Some(&target), name),
            };
            let Ok(operation) = operation else { continue };
            let built = info(operation.flag("watch", group.is_empty()).append_parameter("x", name))
                .unwrap();
            let url = format!("{}?{}", built.path, built.raw_query).parse().unwrap();
            assert_eq!(built, RequestInfo::parse(&built.method, &url));
            accepted += 1;
        }
        assert!(accepted > 10_000, "{accepted}");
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
            let result = Operation::object(Method::DELETE, Some(&resource), name).and_then(info);
            assert_eq!(result.unwrap_err().code, code, "{resource:?} {name}");
        }
        assert_eq!(
            Operation::collection(Method::GET, Some(&resource("a", "status", "")))
                .and_then(info)
                .unwrap_err()
                .code,
            404
        );
    }

    #[test]
    fn message_fields_cannot_inject_query_parameters() {
        let pods = resource("a", "pods", "");
        let special = "?watch=true&b=# +é";
        let info = info(
            Operation::object(Method::GET, Some(&pods), special).unwrap().parameter("x", special),
        )
        .unwrap();
        assert_eq!((info.verb.as_str(), info.name.as_str()), ("get", special));
        assert_eq!(info.query_pairs, [("x".to_owned(), special.to_owned())]);
    }
}
