//! Authenticates and authorizes a request for metrics by delegating both to the API server.

use http::{HeaderMap, Method, StatusCode, header};
use kontiki_client::Client;
use rustls::ServerConnection;
use serde_json::{Value, json};
use x509_parser::prelude::{FromDer, X509Certificate};

/// HTTP status and body of an error response.
pub(super) type Rejection = (StatusCode, String);

/// The `UserInfo` of a connection's client certificate, which the handshake has verified.
pub(super) fn certificate_user(connection: &ServerConnection) -> Option<Value> {
    let (_, certificate) =
        X509Certificate::from_der(connection.peer_certificates()?.first()?).ok()?;
    let subject = certificate.subject();
    let name = subject.iter_common_name().next()?.as_str().ok().filter(|name| !name.is_empty())?;
    let groups: Vec<&str> = subject
        .iter_organization()
        .filter_map(|group| group.as_str().ok())
        .chain(["system:authenticated"])
        .collect();
    Some(json!({ "username": name, "groups": groups }))
}

/// Checks that the caller may `get` the non-resource URL `path`. `user` comes from the client
/// certificate; if it is `None`, the bearer token is used.
pub(super) async fn authorize(
    client: &Client,
    user: Option<Value>,
    headers: &HeaderMap,
    path: &str,
) -> Result<(), Rejection> {
    let user = match user {
        Some(user) => user,
        None => token_user(client, headers).await?,
    };
    let spec = json!({
        "user": user["username"],
        "uid": user["uid"],
        "groups": user["groups"],
        "extra": user["extra"],
        "nonResourceAttributes": { "verb": "get", "path": path },
    });
    if review(client, "authorization.k8s.io/v1", "SubjectAccessReview", spec).await?["allowed"]
        == true
    {
        return Ok(());
    }
    Err((
        StatusCode::FORBIDDEN,
        format!("forbidden: User {} cannot get path {path:?}", user["username"]),
    ))
}

async fn token_user(client: &Client, headers: &HeaderMap) -> Result<Value, Rejection> {
    let unauthorized = || (StatusCode::UNAUTHORIZED, "Unauthorized".to_owned());
    let token = headers
        .get(header::AUTHORIZATION)
        .and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
    let token = token.map(str::trim).filter(|token| !token.is_empty()).ok_or_else(unauthorized)?;
    let status =
        review(client, "authentication.k8s.io/v1", "TokenReview", json!({ "token": token }))
            .await?;
    if status["authenticated"] == true { Ok(status["user"].clone()) } else { Err(unauthorized()) }
}

/// Creates a review and returns its status, which is null if the response is malformed.
async fn review(
    client: &Client,
    api_version: &str,
    kind: &str,
    spec: Value,
) -> Result<Value, Rejection> {
    let path = format!("/apis/{api_version}/{}s", kind.to_lowercase());
    let body = json!({ "apiVersion": api_version, "kind": kind, "spec": spec }).to_string();
    let response = client
        .request(Method::POST, path, "application/json", body.into())
        .await
        .map_err(|error| {
            tracing::warn!(%error, "cannot create a {kind} for a request for metrics");
            (StatusCode::SERVICE_UNAVAILABLE, "Authorization error".to_owned())
        })?;
    Ok(serde_json::from_slice::<Value>(&response).unwrap_or_default()["status"].clone())
}
