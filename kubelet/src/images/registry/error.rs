//! Errors of registry requests. Their messages appear in events, so URLs are shown without userinfo
//! and query.

use std::{error::Error, io};

use http::{Method, StatusCode, header};
use reqwest::Response;
use serde_json::Value;
use url::Url;

use super::transport::{REDIRECTS_MAX, read_body};

/// Maximum size of an error body that is read.
const ERROR_BYTES_MAX: usize = 4 << 10;
/// Error codes of the distribution API that mean "not found" with any status.
const NOT_FOUND_CODES: [&str; 4] =
    ["BLOB_UNKNOWN", "MANIFEST_UNKNOWN", "NAME_UNKNOWN", "NOT_FOUND"];

/// Why an endpoint did not return a manifest or a blob.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// The connection failed, broke or timed out.
    #[error("{0}")]
    Transport(String),
    #[error("not found")]
    NotFound,
    /// An error status of the registry or of its token service.
    #[error("{1}")]
    Status(StatusCode, String),
    /// The response cannot be used.
    #[error("{0}")]
    Invalid(String),
    /// The download cannot be stored.
    #[error("{0}")]
    Io(#[from] io::Error),
}

impl RegistryError {
    pub(super) fn transport(url: &Url, error: reqwest::Error) -> Self {
        let error = error.without_url();
        let mut message = format!("request to {} failed", redacted(url));
        for cause in
            std::iter::successors(Some(error.source().unwrap_or(&error)), |cause| (*cause).source())
        {
            let cause = cause.to_string();
            if !message.contains(&cause) {
                message = format!("{message}: {cause}");
            }
        }
        Self::Transport(message)
    }

    pub(super) fn too_many_redirects(url: &Url) -> Self {
        Self::Invalid(format!("stopped after {REDIRECTS_MAX} redirects at {}", redacted(url)))
    }

    pub(super) async fn from_response(method: &Method, response: Response) -> Self {
        let status = response.status();
        let mut message = format!(
            "unexpected status from {method} request to {}: {status}",
            redacted(response.url())
        );
        if let Some(wait) =
            response.headers().get(header::RETRY_AFTER).and_then(|wait| wait.to_str().ok())
        {
            message = format!("{message} (Retry-After: {wait:.40})");
        }
        let body = read_body(response, ERROR_BYTES_MAX).await.unwrap_or_default();
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        let errors = body["errors"].as_array().map(Vec::as_slice).unwrap_or_default();
        if status == StatusCode::NOT_FOUND
            || errors.iter().any(|error| NOT_FOUND_CODES.iter().any(|code| error["code"] == *code))
        {
            return Self::NotFound;
        }
        for detail in errors.iter().filter_map(|error| error["message"].as_str()) {
            message = format!("{message}: {detail}");
        }
        if status == StatusCode::UNAUTHORIZED {
            message = format!(
                "pull access denied, repository does not exist or may require authorization: \
                 {message}"
            );
        }
        Self::Status(status, message)
    }

    /// Whether the error may be caused by an HTTP/HTTPS mismatch. HTTPS servers respond to plain
    /// HTTP with 400, and proxies report a broken connection as 502.
    pub(super) fn may_be_wrong_scheme(&self) -> bool {
        matches!(
            self,
            Self::Transport(_) | Self::Status(StatusCode::BAD_REQUEST | StatusCode::BAD_GATEWAY, _)
        )
    }

    /// Whether the endpoint cannot be reached or is overloaded, so that a further request is
    /// pointless.
    pub fn is_unavailable(&self) -> bool {
        use StatusCode as Code;
        matches!(
            self,
            Self::Transport(_)
                | Self::Status(
                    Code::TOO_MANY_REQUESTS | Code::BAD_GATEWAY | Code::GATEWAY_TIMEOUT,
                    _
                )
        )
    }

    /// Priority for choosing which endpoint's error to report. Errors from later stages of a
    /// request are more informative and rank higher.
    pub fn relevance(&self) -> u8 {
        match self {
            Self::Transport(_)
            | Self::Status(StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT, _) => 0,
            Self::NotFound => 1,
            Self::Status(..) => 2,
            Self::Invalid(_) => 3,
            Self::Io(_) => 4,
        }
    }
}

/// A URL without its userinfo and its query, which holds the signature of a pre-signed URL.
pub fn redacted(url: &Url) -> String {
    format!("{}{:.500}", url.origin().ascii_serialization(), url.path())
}
