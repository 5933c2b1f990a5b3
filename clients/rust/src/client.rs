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
    params::{DeleteOptions, List, ListParams, Patch, push},
    retry,
    transport::{ControllerName, ResponseBody, Transport},
    watch::{WatchParams, WatchStream},
};

/// Deadline of a non-watch request, including retries.
const REQUEST_DEADLINE: Duration = Duration::from_secs(30);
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

    /// Returns a copy of this client with its transport wrapped by `transport`.
    pub(crate) fn over(
        &self,
        transport: impl FnOnce(Arc<dyn Transport>) -> Arc<dyn Transport>,
    ) -> Self {
        Self { transport: transport(Arc::clone(&self.transport)), ..self.clone() }
    }

    /// A client with its own connections to one or more API servers.
    pub fn https(config: crate::https::HttpsConfig, user_agent: &str) -> Result<Self, Error> {
        Ok(Self::new(Arc::new(crate::https::HttpsTransport::new(config)?), user_agent))
    }

    /// Reads one object. `namespace` is empty for cluster-scoped resources.
    pub async fn get<T: DeserializeOwned>(
        &self,
        key: ResourceKey,
        namespace: &str,
        name: &str,
    ) -> Result<T, Error> {
        self.decoded(Method::GET, path_of(key, namespace, name)?, "", Bytes::new()).await
    }

    /// Reads a subresource, such as `scale`.
    pub async fn get_subresource<T: DeserializeOwned>(
        &self,
        key: ResourceKey,
        namespace: &str,
        name: &str,
        subresource: &str,
    ) -> Result<T, Error> {
        let path = format!("{}/{subresource}", path_of(key, namespace, name)?);
        self.decoded(Method::GET, path, "", Bytes::new()).await
    }

    /// Lists objects; an empty `namespace` means all namespaces.
    pub async fn list<T: DeserializeOwned>(
        &self,
        key: ResourceKey,
        namespace: &str,
        params: &ListParams,
    ) -> Result<List<T>, Error> {
        let path = with_query(collection_of(key, namespace)?, params.query(), self.view);
        self.decoded(Method::GET, path, "", Bytes::new()).await
    }

    /// Creates an object.
    pub async fn create<T: DeserializeOwned>(
        &self,
        key: ResourceKey,
        namespace: &str,
        body: &impl Serialize,
    ) -> Result<T, Error> {
        let path = collection_of(key, namespace)?;
        let body = encode(&path, body)?;
        self.decoded(Method::POST, path, JSON, body).await
    }

    /// Replaces an object; its `metadata.resourceVersion`, if set, must be the current one.
    pub async fn update<T: DeserializeOwned>(
        &self,
        key: ResourceKey,
        namespace: &str,
        name: &str,
        body: &impl Serialize,
    ) -> Result<T, Error> {
        let path = path_of(key, namespace, name)?;
        let body = encode(&path, body)?;
        self.decoded(Method::PUT, path, JSON, body).await
    }

    /// Replaces an object's status.
    pub async fn update_status<T: DeserializeOwned>(
        &self,
        key: ResourceKey,
        namespace: &str,
        name: &str,
        body: &impl Serialize,
    ) -> Result<T, Error> {
        self.update_subresource(key, namespace, name, "status", body).await
    }

    /// Replaces a subresource, such as `status` or `finalize`.
    pub async fn update_subresource<T: DeserializeOwned>(
        &self,
        key: ResourceKey,
        namespace: &str,
        name: &str,
        subresource: &str,
        body: &impl Serialize,
    ) -> Result<T, Error> {
        let path = format!("{}/{subresource}", path_of(key, namespace, name)?);
        let body = encode(&path, body)?;
        self.decoded(Method::PUT, path, JSON, body).await
    }

    /// Patches an object or one of its subresources.
    pub async fn patch<T: DeserializeOwned>(
        &self,
        key: ResourceKey,
        namespace: &str,
        name: &str,
        subresource: Option<&str>,
        patch: Patch,
    ) -> Result<T, Error> {
        let mut path = path_of(key, namespace, name)?;
        if let Some(subresource) = subresource {
            path.push('/');
            path.push_str(subresource);
        }
        let body = encode(&path, patch.body())?;
        self.decoded(Method::PATCH, path, patch.content_type(), body).await
    }

    /// Deletes an object. Does not wait for its finalizers or grace period.
    pub async fn delete(
        &self,
        key: ResourceKey,
        namespace: &str,
        name: &str,
        options: &DeleteOptions,
    ) -> Result<(), Error> {
        let path = path_of(key, namespace, name)?;
        let body = encode(&path, options)?;
        self.request(Method::DELETE, path, JSON, body).await.map(drop)
    }

    /// Creates a subresource, such as `binding` or `token`.
    pub async fn create_subresource<T: DeserializeOwned>(
        &self,
        key: ResourceKey,
        namespace: &str,
        name: &str,
        subresource: &str,
        body: &impl Serialize,
    ) -> Result<T, Error> {
        let path = format!("{}/{subresource}", path_of(key, namespace, name)?);
        let body = encode(&path, body)?;
        self.decoded(Method::POST, path, JSON, body).await
    }

    /// Starts a watch. The stream does not resume; see [`crate::list_watch`] for that.
    pub async fn watch(
        &self,
        key: ResourceKey,
        namespace: &str,
        params: &WatchParams,
    ) -> Result<WatchStream, Error> {
        let path = with_query(collection_of(key, namespace)?, params.query(), self.view);
        let response = self.send(Method::GET, &path, "", Bytes::new()).await?;
        if !response.status().is_success() {
            return Err(failure(&path, response).await);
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
        let deadline = Instant::now() + REQUEST_DEADLINE;
        let delay = |error: &Error, retries| {
            retry::retry_after(error.status()?).filter(|_| retries < RETRIES_MAX)
        };
        retry::until(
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
        end: Instant,
    ) -> Result<Bytes, Error> {
        let work = async {
            let response = self.send(method.clone(), path, content_type, body).await?;
            if !response.status().is_success() {
                return Err(failure(path, response).await);
            }
            collect(path, response.into_body()).await
        };
        let began = Instant::now();
        let result = tokio::time::timeout_at(end, work).await;
        let timeout = |_| Error::Timeout {
            method: method.to_string(),
            path: path.to_owned(),
            deadline: REQUEST_DEADLINE,
        };
        let result = result.map_err(timeout).flatten();
        metrics::count_request(method, &result, began.elapsed());
        result
    }

    async fn decoded<T: DeserializeOwned>(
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
            .header(header::ACCEPT, JSON);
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

const JSON: &str = "application/json";

/// Characters that are percent-encoded in a path segment.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b':');

/// Percent-encodes a name as a path segment, or returns why it is invalid. Names are untrusted
/// input, as in owner references, and must not address another path: an empty name would address
/// the collection, and servers treat `%2F` as a slash.
pub fn path_segment(name: &str) -> Result<Cow<'_, str>, String> {
    if name.contains('/') || matches!(name, "" | "." | "..") {
        return Err(format!("invalid resource name {name:?}"));
    }
    Ok(utf8_percent_encode(name, ESCAPED).into())
}

fn segment_of(key: ResourceKey, name: &str) -> Result<Cow<'_, str>, Error> {
    path_segment(name).map_err(|message| Error::Encode { path: key.plural.to_owned(), message })
}

/// The path of a collection.
fn collection_of(key: ResourceKey, namespace: &str) -> Result<String, Error> {
    let namespace =
        if namespace.is_empty() { Cow::Borrowed("") } else { segment_of(key, namespace)? };
    Ok(key.path(&namespace, ""))
}

/// The path of an object.
fn path_of(key: ResourceKey, namespace: &str, name: &str) -> Result<String, Error> {
    Ok(format!("{}/{}", collection_of(key, namespace)?, segment_of(key, name)?))
}

fn with_query(mut path: String, mut query: String, view: &str) -> String {
    push(&mut query, "view", view);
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
async fn failure(path: &str, response: http::Response<ResponseBody>) -> Error {
    let code = response.status();
    let pause = response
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
            Error::Status(Box::new(match pause {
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
            let answer = client.get::<String>(PODS, namespace, name).await;
            assert!(matches!(answer, Err(Error::Encode { .. })), "{answer:?}");
        }
    }

    #[tokio::test]
    async fn discarded_response_is_not_parsed() {
        Client::new(Arc::new(Echo), "test").get::<()>(PODS, "n", "p").await.unwrap();
    }

    #[tokio::test]
    async fn delete_with_empty_name_is_rejected() {
        let answer = Client::new(Arc::new(Echo), "test")
            .delete(PODS, "n", "", &DeleteOptions::default())
            .await;
        assert!(matches!(answer, Err(Error::Encode { .. })), "{answer:?}");
    }

    /// Rejects the first `refusals` requests with a 429 whose body is not a Status, as
    /// kube-apiserver does.
    struct Busy {
        refusals: usize,
        pause: Option<u32>,
        calls: AtomicUsize,
    }

    #[async_trait]
    impl Transport for Busy {
        async fn send(
            &self,
            request: Request<Bytes>,
        ) -> Result<http::Response<ResponseBody>, Error> {
            let mut response = Echo.send(request).await?;
            if self.calls.fetch_add(1, Ordering::Relaxed) < self.refusals {
                *response.status_mut() = http::StatusCode::TOO_MANY_REQUESTS;
                if let Some(pause) = self.pause {
                    response
                        .headers_mut()
                        .insert(header::RETRY_AFTER, http::HeaderValue::from(pause));
                }
            }
            Ok(response)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn throttled_requests_honour_retry_after_with_bounded_retries() {
        for (refusals, pause, wanted) in [
            (2, Some(3), (None, 3, 6)),
            (99, None, (Some(429), 1, 0)),
            (99, Some(1), (Some(429), 11, 10)),
            (99, Some(20), (Some(429), 2, 20)),
        ] {
            let server = Arc::new(Busy { refusals, pause, calls: AtomicUsize::new(0) });
            let began = tokio::time::Instant::now();
            let answer = Client::new(server.clone(), "test").get::<String>(PODS, "n", "p").await;
            let code = answer.err().map(|error| error.status().unwrap().code);
            assert_eq!(
                (code, server.calls.load(Ordering::Relaxed), began.elapsed().as_secs()),
                wanted
            );
        }
    }
}
