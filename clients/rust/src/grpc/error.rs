//! The errors of a gRPC call, and their conversion from a gRPC status.

use std::{error::Error as _, time::Duration};

use prost::Message;
use tonic::Code;

use super::{Status, proto};

const STATUS_TYPE_URL: &str = "type.googleapis.com/kontiki.api.v1.KubernetesStatus";

/// Why a call failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The server returned an error. The Status has the HTTP code, reason, message and causes that
    /// REST returns.
    #[error("{}", .0.message)]
    Status(Box<Status>),
    /// No server could be reached. The request was not processed.
    #[error("cannot connect to {server}: {message}")]
    Connect {
        /// URL of the server.
        server: String,
        /// The cause.
        message: String,
    },
    /// The connection broke during the call. A write may or may not have taken effect.
    #[error("lost the connection to {server}: {message}")]
    Disconnected {
        /// URL of the server.
        server: String,
        /// The cause.
        message: String,
    },
    /// The deadline passed. A write may or may not have taken effect.
    #[error("no response from the API server within {0:?}")]
    Timeout(Duration),
    /// The server is not Kontiki, or is too old for this call.
    #[error(
        "{server} does not serve Kontiki's gRPC API, or not this call ({message}); use kubectl \
         for this cluster"
    )]
    Unsupported {
        /// URL of the server.
        server: String,
        /// Description of the server's response.
        message: String,
    },
    /// The kubeconfig or another setting cannot be used.
    #[error("{0}")]
    Configuration(String),
    /// An object cannot be converted to or from the caller's type.
    #[error("cannot convert the object: {0}")]
    Conversion(String),
}

impl Error {
    /// The Kubernetes Status, if the server returned an error.
    #[must_use]
    pub fn status(&self) -> Option<&Status> {
        match self {
            Self::Status(status) => Some(status),
            _ => None,
        }
    }

    /// The Status' reason, such as `Forbidden`; empty for other errors.
    #[must_use]
    pub fn reason(&self) -> &str {
        self.status().map_or("", |status| &status.reason)
    }

    /// 404 `NotFound`.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        self.reason() == "NotFound"
    }

    /// 409 `Conflict`: the object has changed, or another field manager owns a field.
    #[must_use]
    pub fn is_conflict(&self) -> bool {
        self.reason() == "Conflict"
    }

    /// 409 `AlreadyExists`.
    #[must_use]
    pub fn is_already_exists(&self) -> bool {
        self.reason() == "AlreadyExists"
    }

    /// 410: the resource version or continue token has expired; list again.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        self.status().is_some_and(|status| status.code == 410)
    }

    /// Whether the same call may succeed later: the server is unreachable, overloaded or without a
    /// quorum.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Status(status) => matches!(status.code, 429 | 500 | 502..=504),
            Self::Connect { .. } | Self::Disconnected { .. } | Self::Timeout(_) => true,
            Self::Unsupported { .. } | Self::Configuration(_) | Self::Conversion(_) => false,
        }
    }

    pub(super) fn from_grpc(status: &tonic::Status, server: &str) -> Self {
        let server = server.to_owned();
        // A status has a source error only if the client created it, rather than receiving it from
        // the server.
        if let Some(source) = status.source() {
            return source
                .downcast_ref()
                .cloned()
                .unwrap_or_else(|| Self::Disconnected { server, message: root_cause(source) });
        }
        let details = proto::ErrorDetails::decode(status.details()).unwrap_or_default();
        match (kubernetes_status(&details), status.code()) {
            (Some(status), _) => status.into(),
            (None, Code::Unimplemented) => {
                Self::Unsupported { server, message: "the method is not implemented".to_owned() }
            }
            // The stream was reset, or ended without trailers.
            (None, Code::Unknown | Code::Cancelled) => {
                Self::Disconnected { server, message: status.message().to_owned() }
            }
            (None, code) => equivalent_status(code, status.message()).into(),
        }
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self::Status(Box::new(status))
    }
}

/// The error of one object in [`Client::apply_many`](super::Client::apply_many).
impl From<proto::ErrorDetails> for Error {
    fn from(details: proto::ErrorDetails) -> Self {
        kubernetes_status(&details)
            .unwrap_or_else(|| equivalent_status(details.code.into(), &details.message))
            .into()
    }
}

fn kubernetes_status(details: &proto::ErrorDetails) -> Option<Status> {
    let detail = details.details.iter().find(|detail| detail.type_url == STATUS_TYPE_URL)?;
    serde_json::from_slice(&proto::KubernetesStatus::decode(detail.value.clone()).ok()?.json).ok()
}

/// Builds a Kubernetes Status for a gRPC-level error that has no Status in its details.
fn equivalent_status(code: Code, message: &str) -> Status {
    let (code, reason) = match code {
        Code::InvalidArgument | Code::FailedPrecondition => (400, "BadRequest"),
        Code::Unauthenticated => (401, "Unauthorized"),
        Code::PermissionDenied => (403, "Forbidden"),
        Code::NotFound => (404, "NotFound"),
        Code::AlreadyExists => (409, "AlreadyExists"),
        Code::Aborted => (409, "Conflict"),
        // Both codes mean that a message exceeded the size limit.
        Code::OutOfRange | Code::ResourceExhausted => (413, "RequestEntityTooLarge"),
        Code::Unavailable => (503, "ServiceUnavailable"),
        Code::DeadlineExceeded => (504, "Timeout"),
        _ => (500, "InternalError"),
    };
    Status::failure(code, reason, message)
}

/// The innermost error: the outer ones only report that the connection failed.
pub(super) fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    std::iter::successors(Some(error), |error| (*error).source())
        .last()
        .unwrap_or(error)
        .to_string()
}
