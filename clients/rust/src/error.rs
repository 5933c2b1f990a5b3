//! The errors that a request can return.

use std::time::Duration;

use kontiki_api::status::Status;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The server returned an error response.
    #[error("{0}")]
    Status(Box<Status>),
    /// No server could be reached, or the connection broke.
    #[error("{method} {path}: {message}")]
    Transport {
        /// HTTP method.
        method: String,
        /// Path of the request.
        path: String,
        /// The underlying error's message.
        message: String,
    },
    /// The server did not respond in time: the request may or may not have taken effect.
    #[error("{method} {path}: no response within {deadline:?}")]
    Timeout {
        /// HTTP method.
        method: String,
        /// Path of the request.
        path: String,
        /// The timeout that elapsed.
        deadline: Duration,
    },
    /// The response body could not be read or decoded.
    #[error("cannot decode the response to {path}: {message}")]
    Decode {
        /// Path of the request.
        path: String,
        /// The read or decoding error.
        message: String,
    },
    /// The request could not be built and was not sent.
    #[error("cannot encode the request for {path}: {message}")]
    Encode {
        /// Path of the request.
        path: String,
        /// The validation or encoding error.
        message: String,
    },
    /// Keys, certificates or addresses that cannot be used.
    #[error("client configuration: {0}")]
    Configuration(String),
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

    fn has_reason(&self, reason: &str) -> bool {
        self.status().is_some_and(|status| status.reason == reason)
    }

    /// 404 `NotFound`.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        self.has_reason("NotFound")
    }

    /// 409 `Conflict`: read again and retry.
    #[must_use]
    pub fn is_conflict(&self) -> bool {
        self.has_reason("Conflict")
    }

    /// 409 `AlreadyExists`.
    #[must_use]
    pub fn is_already_exists(&self) -> bool {
        self.has_reason("AlreadyExists")
    }

    /// 422 for a patch whose UID does not match: the object was deleted and recreated under the
    /// same name.
    #[must_use]
    pub fn is_replaced(&self) -> bool {
        self.status()
            .and_then(|status| status.details.as_ref())
            .is_some_and(|details| details.causes.iter().any(|cause| cause.field == "metadata.uid"))
    }

    /// 410: the resource version is gone; list again.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        self.status().is_some_and(|status| status.code == 410)
    }

    /// 403 because the namespace is terminating; retrying cannot succeed.
    #[must_use]
    pub fn is_namespace_terminating(&self) -> bool {
        self.status().and_then(|status| status.details.as_ref()).is_some_and(|details| {
            details.causes.iter().any(|cause| cause.reason == "NamespaceTerminating")
        })
    }
}
