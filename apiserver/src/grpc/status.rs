//! Errors and warnings: converts a Kubernetes Status to a gRPC code with details, and warnings to
//! response metadata.

use bytes::Bytes;
use http::{HeaderMap, Response, StatusCode, header};
use kontiki_api::{protobuf, status::Status};
use kontiki_proto::api as pb;
use percent_encoding::{CONTROLS, utf8_percent_encode};
use prost::Message;
use serde_json::Value;
use tonic::Code;

use super::reply::MEDIA_TYPE;
use crate::{
    response::{self, Body},
    warnings,
};

/// Type URL of the detail that holds the Kubernetes Status.
const DETAIL_TYPE_URL: &str = "type.googleapis.com/kontiki.api.v1.KubernetesStatus";
/// Size limit of an error's metadata. gRPC libraries reject more than 8 KiB in total, which would
/// hide the error.
const ERROR_BYTES_MAX: usize = 6 << 10;
/// Size limit of the warnings that accompany an error.
const WARNING_BYTES_MAX: usize = 1 << 10;
/// Length to which the gRPC message is truncated when an error exceeds [`ERROR_BYTES_MAX`].
const SUMMARY_BYTES: usize = 256;

pub(super) fn deadline_exceeded() -> Status {
    Status::timeout("the call's deadline was exceeded", 0)
}

pub(super) fn shutting_down() -> Status {
    Status::service_unavailable("the server is shutting down")
}

pub(super) fn unimplemented(message: impl Into<String>) -> Status {
    Status::failure(501, "NotImplemented", message)
}

/// The error returned when a handler's or backend's response cannot be decoded.
pub(super) fn malformed(error: impl std::fmt::Display) -> Status {
    Status::internal_error(format!("cannot decode the response: {error}"))
}

/// The Status of a failed REST response. Kubelets and aggregated API servers may respond with plain
/// text.
pub(super) fn from_rest(code: StatusCode, body: &[u8]) -> Status {
    let value = if protobuf::is_protobuf(body) {
        protobuf::decode(body).ok()
    } else {
        serde_json::from_slice(body).ok()
    };
    let value = value.filter(|value: &Value| value["kind"] == "Status");
    match value.and_then(|value| serde_json::from_value::<Status>(value).ok()) {
        Some(status) if status.code == 0 => Status { code: code.as_u16(), ..status },
        Some(status) => status,
        None => {
            let reason = if code == StatusCode::INTERNAL_SERVER_ERROR {
                Some("InternalError")
            } else {
                code.canonical_reason()
            };
            Status::failure(
                code.as_u16(),
                &reason.unwrap_or_default().replace(' ', ""),
                String::from_utf8_lossy(body).trim(),
            )
        }
    }
}

fn code(status: &Status) -> Code {
    match status.code {
        400 | 406 | 415 | 422 => Code::InvalidArgument,
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 => Code::NotFound,
        405 | 501 => Code::Unimplemented,
        409 if status.reason == "AlreadyExists" => Code::AlreadyExists,
        409 => Code::Aborted,
        410 => Code::OutOfRange,
        412 => Code::FailedPrecondition,
        413 | 429 => Code::ResourceExhausted,
        502 | 503 => Code::Unavailable,
        504 => Code::DeadlineExceeded,
        _ => Code::Internal,
    }
}

/// The complete error, as a `google.rpc.Status`.
pub(super) fn details(status: &Status) -> pb::ErrorDetails {
    let json = serde_json::to_vec(status).unwrap_or_default().into();
    let detail = pb::Detail {
        type_url: DETAIL_TYPE_URL.to_owned(),
        value: pb::KubernetesStatus { json }.encode_to_vec().into(),
    };
    pb::ErrorDetails {
        code: code(status).into(),
        message: status.message.clone(),
        details: vec![detail],
    }
}

/// Encodes an error as gRPC trailers. If they exceed the size limit, first shortens the gRPC
/// message, then drops the Status's causes, then shortens its message, and finally drops its
/// details.
pub(crate) fn trailers(status: &Status) -> HeaderMap {
    let mut status = status.clone();
    let mut summary = None::<String>;
    loop {
        let mut details = details(&status);
        if let Some(summary) = &summary {
            details.message.clone_from(summary);
        }
        let encoded = details.encode_to_vec();
        let mut trailers = HeaderMap::new();
        // The message is percent-encoded and the details are base64, so both are valid header
        // values.
        let _ = tonic::Status::with_details(code(&status), details.message, encoded.into())
            .add_header(&mut trailers);
        if trailers.values().map(http::HeaderValue::len).sum::<usize>() <= ERROR_BYTES_MAX {
            return trailers;
        }
        match &mut status.details {
            _ if summary.is_none() => summary = Some(truncate_text(&status.message, SUMMARY_BYTES)),
            Some(details) if !details.causes.is_empty() => {
                details.causes.truncate(details.causes.len() * 3 / 4);
            }
            _ if status.message.len() > 2 * SUMMARY_BYTES => {
                status.message = truncate_text(&status.message, status.message.len() / 2);
            }
            Some(_) => status.details = None,
            None => return trailers,
        }
    }
}

fn truncate_text(text: &str, bytes: usize) -> String {
    if text.len() <= bytes {
        text.to_owned()
    } else {
        format!("{}...", &text[..text.floor_char_boundary(bytes)])
    }
}

/// The response of a call that fails before its first message.
pub(crate) fn response(status: &Status) -> Response<Body> {
    response_with_warnings(status, &[])
}

pub(super) fn response_with_warnings(status: &Status, warnings: &[String]) -> Response<Body> {
    let mut response = Response::new(response::full(Bytes::new()));
    *response.headers_mut() = trailers(status);
    response.headers_mut().insert(header::CONTENT_TYPE, MEDIA_TYPE);
    write_warnings(response.headers_mut(), warnings, WARNING_BYTES_MAX);
    response
}

/// Adds `Warning` headers, formatted as for REST, up to `bytes_left` in total. Non-ASCII characters
/// are percent-encoded because gRPC metadata must be ASCII.
pub(super) fn write_warnings(headers: &mut HeaderMap, texts: &[String], mut bytes_left: usize) {
    for text in texts {
        let text = utf8_percent_encode(text, CONTROLS).to_string();
        let Some(left) = bytes_left.checked_sub(text.len()) else { return };
        bytes_left = left;
        warnings::write(headers, &[&text]);
    }
}

/// The texts of a REST response's `Warning` headers, which look like `299 - "text"`.
pub(super) fn read_warnings(headers: &HeaderMap) -> impl Iterator<Item = String> {
    headers.get_all(header::WARNING).iter().filter_map(|value| {
        let mut quoted = str::from_utf8(value.as_bytes()).ok()?.split_once('"')?.1.chars();
        let mut text = String::new();
        loop {
            match quoted.next()? {
                '"' => return Some(text),
                '\\' => text.push(quoted.next()?),
                other => text.push(other),
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use kontiki_api::field::FieldError;

    use super::*;

    fn round_trip(status: &Status) -> (tonic::Status, Status) {
        let trailers = trailers(status);
        assert!(trailers.values().map(http::HeaderValue::len).sum::<usize>() <= ERROR_BYTES_MAX);
        let error = tonic::Status::from_header_map(&trailers).unwrap();
        let details = pb::ErrorDetails::decode(error.details()).unwrap();
        assert_eq!(
            (details.code, details.message.as_str()),
            (error.code() as i32, error.message())
        );
        let inner = pb::KubernetesStatus::decode(details.details[0].value.clone()).unwrap();
        (error, serde_json::from_slice(&inner.json).unwrap())
    }

    #[test]
    fn grpc_error_details_contain_the_kubernetes_status() {
        let status = Status::already_exists("", "pods", "x");
        let (error, inner) = round_trip(&status);
        assert_eq!(
            (error.code(), error.message(), &inner),
            (Code::AlreadyExists, status.message.as_str(), &status)
        );
    }

    #[test]
    fn long_error_is_truncated_to_the_metadata_limit() {
        let invalid = |count: usize| {
            let errors: Vec<_> = (0..count)
                .map(|index| FieldError::required(format!("spec.ports[{index}].é"), ""))
                .collect();
            Status::invalid("", "Service", "x", &errors)
        };
        assert_eq!(round_trip(&invalid(40)).1.message, invalid(40).message);
        let (error, inner) = round_trip(&invalid(5000));
        assert!(
            error.message().starts_with("Service \"x\" is invalid")
                && inner.message.ends_with("...")
        );
        assert_eq!((error.code(), inner.reason.as_str()), (Code::InvalidArgument, "Invalid"));
        assert_eq!(
            round_trip(&Status::not_found("", "pods", &"x".repeat(20_000))).0.code(),
            Code::NotFound
        );
    }

    #[test]
    fn plain_text_error_response_is_converted_to_status() {
        let status = from_rest(StatusCode::SERVICE_UNAVAILABLE, b"service unavailable\n");
        assert_eq!(status, Status::service_unavailable("service unavailable"));
    }

    #[test]
    fn warnings_round_trip_through_headers() {
        let texts = ["unknown field \"a\\b\"", "é"];
        let mut headers = HeaderMap::new();
        warnings::write(&mut headers, &texts);
        assert_eq!(read_warnings(&headers).collect::<Vec<_>>(), texts);
    }
}
