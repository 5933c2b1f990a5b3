//! Typed requests over any [`Transport`].

use std::{borrow::Cow, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Method, Request, header};
use http_body_util::BodyExt;
use kontiki_api::{object::Handoff, resources::ResourceKey, status::Status};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::Instant;

use crate::{
    error::Error,
    metrics,
    params::{DeleteOptions, List, ListParams, Patch, push_parameter},
    retry,
    transport::{ControllerName, ResponseBody, Transport},
    watch::{WatchParams, WatchStream},
};

/// Deadline of a non-watch request, including retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of retries after 429 responses.
const RETRIES_MAX: u32 = 10;

/// A client of one cluster with one identity. Cheap to clone. A response of type `()` is not
/// parsed.
///
/// ```no_run
/// # async fn example(client: kontiki_client::Client) -> Result<(), kontiki_client::Error> {
/// let pod: serde_json::Value = client.get(kontiki_api::resources::PODS, "default", "web").await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Client {
    transport: Arc<dyn Transport>,
    user_agent: Arc<str>,
    controller: Option<ControllerName>,
    view: &'static str,
    handoff: Option<Handoff>,
}

impl Client {
    /// Creates a client that sends `user_agent` as its `User-Agent` header.
    #[must_use]
    pub fn new(transport: Arc<dyn Transport>, user_agent: &str) -> Self {
        Self { transport, user_agent: user_agent.into(), controller: None, view: "", handoff: None }
    }

    /// Returns a copy of this client whose requests carry a [`ControllerName`]. It shares the
    /// transport, and with it the fencing of leader election.
    #[must_use]
    pub fn for_controller(&self, name: &'static str) -> Self {
        Self { controller: Some(ControllerName(name)), ..self.clone() }
    }

    /// Returns a copy of this client whose lists and watches request a reduced view, such as
    /// `routing` of Nodes. A server that lacks the view returns whole objects.
    #[must_use]
    pub fn with_view(&self, view: &'static str) -> Self {
        Self { view, ..self.clone() }
    }

    /// Returns a client for one list or watch, and the queue in which a server in this process puts
    /// the objects.
    pub(crate) fn with_handoff(&self) -> (Self, Handoff) {
        let handoff = Handoff::default();
        (Self { handoff: Some(handoff.clone()), ..self.clone() }, handoff)
    }

    /// Returns a copy of this client with its transport wrapped by `wrap`.
    pub(crate) fn wrap_transport(
        &self,
        wrap: impl FnOnce(Arc<dyn Transport>) -> Arc<dyn Transport>,
    ) -> Self {
        Self { transport: wrap(Arc::clone(&self.transport)), ..self.clone() }
    }

    /// A client with its own connections to one or more API servers.
    pub fn https(config: crate::https::HttpsConfig, user_agent: &str) -> Result<Self, Error> {
        Ok(Self::new(Arc::new(crate::https::HttpsTransport::new(config)?), user_agent))
    }

    /// Reads one object. `namespace` is empty for cluster-scoped resources.
    pub async fn get<T: DeserializeOwned>(
        &self,
        resource: ResourceKey,
        namespace: &str,
        name: &str,
    ) -> Result<T, Error> {
        self.request_json(Method::GET, object_path(resource, namespace, name)?, "", Bytes::new())
            .await
    }

    /// Reads a subresource, such as `scale`.
    pub async fn get_subresource<T: DeserializeOwned>(
        &self,
        resource: ResourceKey,
        namespace: &str,
        name: &str,
        subresource: &str,
    ) -> Result<T, Error> {
        let path = format!("{}/{subresource}", object_path(resource, namespace, name)?);
        self.request_json(Method::GET, path, "", Bytes::new()).await
    }

    /// Lists objects; an empty `namespace` means all namespaces.
    pub async fn list<T: DeserializeOwned>(
        &self,
        resource: ResourceKey,
        namespace: &str,
        params: &ListParams,
    ) -> Result<List<T>, Error> {
        let path = with_query(collection_path(resource, namespace)?, params.query(), self.view);
        self.request_json(Method::GET, path, "", Bytes::new()).await
    }

    /// Creates an object.
    pub async fn create<T: DeserializeOwned>(
        &self,
        resource: ResourceKey,
        namespace: &str,
        body: &impl Serialize,
    ) -> Result<T, Error> {
        let path = collection_path(resource, namespace)?;
        let body = encode(&path, body)?;
        self.request_json(Method::POST, path, JSON_CONTENT_TYPE, body).await
    }

    /// Replaces an object; its `metadata.resourceVersion`, if set, must be the current one.
    pub async fn update<T: DeserializeOwned>(
        &self,
        resource: ResourceKey,
        namespace: &str,
        name: &str,
        body: &impl Serialize,
    ) -> Result<T, Error> {
        let path = object_path(resource, namespace, name)?;
        let body = encode(&path, body)?;
        self.request_json(Method::PUT, path, JSON_CONTENT_TYPE, body).await
    }

    /// Replaces an object's status.
    pub async fn update_status<T: DeserializeOwned>(
        &self,
        resource: ResourceKey,
        namespace: &str,
        name: &str,
        body: &impl Serialize,
    ) -> Result<T, Error> {
        self.update_subresource(resource, namespace, name, "status", body).await
    }

    /// Replaces a subresource, such as `status` or `finalize`.
    pub async fn update_subresource<T: DeserializeOwned>(
        &self,
        resource: ResourceKey,
        namespace: &str,
        name: &str,
        subresource: &str,
        body: &impl Serialize,
    ) -> Result<T, Error> {
        let path = format!("{}/{subresource}", object_path(resource, namespace, name)?);
        let body = encode(&path, body)?;
        self.request_json(Method::PUT, path, JSON_CONTENT_TYPE, body).await
    }

    /// Patches an object or one of its subresources.
    pub async fn patch<T: DeserializeOwned>(
        &self,
        resource: ResourceKey,
        namespace: &str,
        name: &str,
        subresource: Option<&str>,
        patch: Patch,
    ) -> Result<T, Error> {
        let mut path = object_path(resource, namespace, name)?;
        if let Some(subresource) = subresource {
            path.push('/');
            path.push_str(subresource);
        }
        let body = encode(&path, patch.body())?;
        self.request_json(Method::PATCH, path, patch.content_type(), body).await
    }

    /// Deletes an object. Does not wait for its finalizers or grace period.
    pub async fn delete(
        &self,
        resource: ResourceKey,
        namespace: &str,
        name: &str,
        options: &DeleteOptions,
    ) -> Result<(), Error> {
        let path = object_path(resource, namespace, name)?;
        let body = encode(&path, options)?;
        self.request(Method::DELETE, path, JSON_CONTENT_TYPE, body).await.map(drop)
    }

    /// Creates a subresource, such as `binding` or `token`.
    pub async fn create_subresource<T: DeserializeOwned>(
        &self,
        resource: ResourceKey,
        namespace: &str,
        name: &str,
        subresource: &str,
        body: &impl Serialize,
    ) -> Result<T, Error> {
        let path = format!("{}/{subresource}", object_path(resource, namespace, name)?);
        let body = encode(&path, body)?;
        self.request_json(Method::POST, path, JSON_CONTENT_TYPE, body).await
    }

    /// Starts a watch. The stream does not resume; see [`crate::list_watch`] for that.
    pub async fn watch(
        &self,
        resource: ResourceKey,
        namespace: &str,
        params: &WatchParams,
    ) -> Result<WatchStream, Error> {
        let path = with_query(collection_path(resource, namespace)?, params.query(), self.view);
        let response = self.send(Method::GET, &path, "", Bytes::new()).await?;
        if !response.status().is_success() {
            return Err(error_from_response(&path, response).await);
        }
        Ok(WatchStream::new(path, response.into_body()))
    }

    /// Sends an arbitrary request and returns the body of a successful response. A 429 with
    /// `Retry-After` is retried after that delay, within the request's deadline.
    pub async fn request(
        &self,
        method: Method,
        path: String,
        content_type: &str,
        body: Bytes,
    ) -> Result<Bytes, Error> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let delay = |error: &Error, retries| {
            retry::retry_after(error.status()?).filter(|_| retries < RETRIES_MAX)
        };
        retry::until_deadline(
            deadline,
            || self.attempt(&method, &path, content_type, body.clone(), deadline),
            delay,
        )
        .await
    }

    async fn attempt(
        &self,
        method: &Method,
        path: &str,
        content_type: &str,
        body: Bytes,
        deadline: Instant,
    ) -> Result<Bytes, Error> {
        let exchange = async {
            let response = self.send(method.clone(), path, content_type, body).await?;
            if !response.status().is_success() {
                return Err(error_from_response(path, response).await);
            }
            collect(path, response.into_body()).await
        };
        let started_at = Instant::now();
        let result = tokio::time::timeout_at(deadline, exchange).await;
        let timeout = |_| Error::Timeout {
            method: method.to_string(),
            path: path.to_owned(),
            deadline: REQUEST_TIMEOUT,
        };
        let result = result.map_err(timeout).flatten();
        metrics::count_request(method, &result, started_at.elapsed());
        result
    }

    async fn request_json<T: DeserializeOwned>(
        &self,
        method: Method,
        path: String,
        content_type: &str,
        body: Bytes,
    ) -> Result<T, Error> {
        let bytes = self.request(method, path.clone(), content_type, body).await?;
        if size_of::<T>() == 0
            && let Ok(discarded) = T::deserialize(serde_json::Value::Null)
        {
            return Ok(discarded);
        }
        serde_json::from_slice(&bytes)
            .map_err(|error| Error::Decode { path, message: error.to_string() })
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: Bytes,
    ) -> Result<http::Response<ResponseBody>, Error> {
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::USER_AGENT, &*self.user_agent)
            .header(header::ACCEPT, JSON_CONTENT_TYPE);
        if !content_type.is_empty() {
            request = request.header(header::CONTENT_TYPE, content_type);
        }
        if let Some(controller) = self.controller {
            request = request.extension(controller);
        }
        if let Some(handoff) = &self.handoff {
            request = request.extension(handoff.clone());
        }
        let request = request
            .body(body)
            .map_err(|error| Error::Encode { path: path.to_owned(), message: error.to_string() })?;
        self.transport.send(request).await
    }
}

const JSON_CONTENT_TYPE: &str = "application/json";

/// Characters that are percent-encoded in a path segment.
const PATH_SEGMENT_ESCAPES: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b':');

/// Percent-encodes a name as a path segment, or returns why it is invalid. Names are untrusted
/// input, as in owner references, and must not address another path: an empty name would address
/// the collection, and servers treat `%2F` as a slash.
pub fn path_segment(name: &str) -> Result<Cow<'_, str>, String> {
    if name.contains('/') || matches!(name, "" | "." | "..") {
        return Err(format!("invalid resource name {name:?}"));
    }
    Ok(utf8_percent_encode(name, PATH_SEGMENT_ESCAPES).into())
}

fn encode_segment(resource: ResourceKey, name: &str) -> Result<Cow<'_, str>, Error> {
    path_segment(name)
        .map_err(|message| Error::Encode { path: resource.plural.to_owned(), message })
}

/// The path of a collection.
fn collection_path(resource: ResourceKey, namespace: &str) -> Result<String, Error> {
    let namespace =
        if namespace.is_empty() { Cow::Borrowed("") } else { encode_segment(resource, namespace)? };
    Ok(resource.path(&namespace, ""))
}

/// The path of an object.
fn object_path(resource: ResourceKey, namespace: &str, name: &str) -> Result<String, Error> {
    Ok(format!("{}/{}", collection_path(resource, namespace)?, encode_segment(resource, name)?))
}

fn with_query(mut path: String, mut query: String, view: &str) -> String {
    push_parameter(&mut query, "view", view);
    if !query.is_empty() {
        path.push('?');
        path.push_str(&query);
    }
    path
}

fn encode(path: &str, body: &impl Serialize) -> Result<Bytes, Error> {
    match serde_json::to_vec(body) {
        Ok(bytes) => Ok(Bytes::from(bytes)),
        Err(error) => Err(Error::Encode { path: path.to_owned(), message: error.to_string() }),
    }
}

async fn collect(path: &str, body: ResponseBody) -> Result<Bytes, Error> {
    match body.collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) => Err(Error::Decode { path: path.to_owned(), message: error.to_string() }),
    }
}

/// Converts a failed response to an error. If the body is not a Status, one is built from the
/// status code and `Retry-After`.
async fn error_from_response(path: &str, response: http::Response<ResponseBody>) -> Error {
    let code = response.status();
    let retry_after = response
        .headers()
        .get(header::RETRY_AFTER)
        .and_then(|value| value.to_str().ok()?.parse::<u32>().ok());
    let body = match collect(path, response.into_body()).await {
        Ok(body) => body,
        Err(error) => return error,
    };
    match serde_json::from_slice::<Status>(&body) {
        Ok(status) if status.kind == "Status" => Error::Status(Box::new(status)),
        _ => {
            let reason = code.canonical_reason().unwrap_or_default().replace(' ', "");
            let status = Status::failure(code.as_u16(), &reason, String::from_utf8_lossy(&body));
            Error::Status(Box::new(match retry_after {
                Some(seconds) => status.with_retry_after(seconds),
                None => status,
            }))
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::atomic::{AtomicUsize, Ordering};

    use async_trait::async_trait;
    use http_body_util::Full;
    use kontiki_api::resources::PODS;

    use super::*;

    /// Responds with the request's URI.
    struct Echo;

    #[async_trait]
    impl Transport for Echo {
        async fn send(
            &self,
            request: Request<Bytes>,
        ) -> Result<http::Response<ResponseBody>, Error> {
            let body = serde_json::to_vec(&request.uri().to_string()).unwrap();
            Ok(http::Response::new(Full::new(Bytes::from(body)).map_err(Into::into).boxed_unsync()))
        }
    }

    #[tokio::test]
    async fn names_are_escaped_and_path_traversal_is_rejected() {
        let client = Client::new(Arc::new(Echo), "test");
        for (name, sent) in [
            ("a-b.c:d", "a-b.c:d"),
            ("a b", "a%20b"),
            ("a?b#c", "a%3Fb%23c"),
            ("a%2Flog", "a%252Flog"),
        ] {
            assert_eq!(
                client.get::<String>(PODS, "n", name).await.unwrap(),
                format!("/api/v1/namespaces/n/pods/{sent}")
            );
        }
        for (namespace, name) in [("n", "a/proxy/admin"), ("n", ".."), ("n/secrets", "a")] {
            let result = client.get::<String>(PODS, namespace, name).await;
            assert!(matches!(result, Err(Error::Encode { .. })), "{result:?}");
        }
    }

    #[tokio::test]
    async fn discarded_response_is_not_parsed() {
        Client::new(Arc::new(Echo), "test").get::<()>(PODS, "n", "p").await.unwrap();
    }

    #[tokio::test]
    async fn delete_with_empty_name_is_rejected() {
        let result = Client::new(Arc::new(Echo), "test")
            .delete(PODS, "n", "", &DeleteOptions::default())
            .await;
        assert!(matches!(result, Err(Error::Encode { .. })), "{result:?}");
    }

    /// Rejects the first `rejections` requests with a 429 whose body is not a Status, as
    /// kube-apiserver does.
    struct Throttling {
        rejections: usize,
        retry_after: Option<u32>,
        calls: AtomicUsize,
    }

    #[async_trait]
    impl Transport for Throttling {
        async fn send(
            &self,
            request: Request<Bytes>,
        ) -> Result<http::Response<ResponseBody>, Error> {
            let mut response = Echo.send(request).await?;
            if self.calls.fetch_add(1, Ordering::Relaxed) < self.rejections {
                *response.status_mut() = http::StatusCode::TOO_MANY_REQUESTS;
                if let Some(retry_after) = self.retry_after {
                    response
                        .headers_mut()
                        .insert(header::RETRY_AFTER, http::HeaderValue::from(retry_after));
                }
            }
            Ok(response)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn throttled_requests_honour_retry_after_with_bounded_retries() {
        for (rejections, retry_after, expected) in [
            (2, Some(3), (None, 3, 6)),
            (99, None, (Some(429), 1, 0)),
            (99, Some(1), (Some(429), 11, 10)),
            (99, Some(20), (Some(429), 2, 20)),
        ] {
            let server =
                Arc::new(Throttling { rejections, retry_after, calls: AtomicUsize::new(0) });
            let started_at = tokio::time::Instant::now();
            let result = Client::new(server.clone(), "test").get::<String>(PODS, "n", "p").await;
            let code = result.err().map(|error| error.status().unwrap().code);
            assert_eq!(
                (code, server.calls.load(Ordering::Relaxed), started_at.elapsed().as_secs()),
                expected
            );
        }
    }
}
