//! A minimal `grpc.health.v1.Health/Check` client directly on HTTP/2. The request and the response
//! have one field each.
//!
//! <https://github.com/grpc/grpc/blob/master/doc/health-checking.md>

use std::{net::SocketAddr, time::Duration};

use anyhow::{Result, anyhow, bail};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::{HeaderMap, Request};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;

/// Size limit of a response body.
const RESPONSE_BYTES_MAX: usize = 4 * 1024;
/// Protobuf tags of field 1 as a string and as a varint.
const STRING_FIELD_TAG: u8 = 0x0a;
const VARINT_FIELD_TAG: u8 = 0x08;
const SERVING: u64 = 1;

/// `ServingStatus` names, indexed by value.
const SERVING_STATUS_NAMES: [&str; 4] = ["UNKNOWN", "SERVING", "NOT_SERVING", "SERVICE_UNKNOWN"];

/// Encodes a `HealthCheckRequest` as a gRPC frame.
fn request(service: &str) -> Bytes {
    let mut message = BytesMut::new();
    if !service.is_empty() {
        message.put_u8(STRING_FIELD_TAG);
        put_varint(service.len() as u64, &mut message);
        message.put_slice(service.as_bytes());
    }
    let mut frame = BytesMut::with_capacity(message.len() + 5);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(message.len()).unwrap_or(0));
    frame.put_slice(&message);
    frame.freeze()
}

fn put_varint(mut value: u64, buffer: &mut BytesMut) {
    while value >= 0x80 {
        buffer.put_u8((value & 0x7f) as u8 | 0x80);
        value >>= 7;
    }
    buffer.put_u8(value as u8);
}

/// Decodes the status from a response frame; 0 if the field is omitted.
fn status(mut frame: Bytes) -> Option<u64> {
    let compressed = frame.try_get_u8().ok()?;
    let length = frame.try_get_u32().ok()? as usize;
    if compressed != 0 || frame.len() < length {
        return None;
    }
    if length == 0 {
        return Some(0);
    }
    (frame.try_get_u8().ok()? == VARINT_FIELD_TAG)
        .then(|| frame.try_get_u8().ok().map(u64::from))
        .flatten()
}

/// Performs one health check. The error is the message for the event.
pub async fn check(address: SocketAddr, service: &str, timeout: Duration) -> Result<()> {
    let unreachable = |error: &dyn std::fmt::Display| {
        anyhow!(
            "timeout: failed to connect service {:?} within {}s: {error}",
            address.to_string(),
            timeout.as_secs()
        )
    };
    let stream = TcpStream::connect(address).await.map_err(|error| unreachable(&error))?;
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
        .await
        .map_err(|error| unreachable(&error))?;
    let connection = tokio::spawn(connection);
    let exchange = async {
        let request = Request::post(format!("http://{address}/grpc.health.v1.Health/Check"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header("user-agent", "kube-probe/1.36")
            .body(Full::new(request(service)))?;
        let response = sender
            .send_request(request)
            .await
            .map_err(|error| anyhow!("error: health rpc probe failed: {error}"))?;
        let (head, body) = response.into_parts();
        let collected = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
        let collected =
            collected.map_err(|error| anyhow!("error: health rpc probe failed: {error}"))?;
        let trailers = collected.trailers().cloned().unwrap_or_default();
        check_response(&head.headers, &trailers, collected.to_bytes(), service)
    };
    let result = exchange.await;
    connection.abort();
    result
}

fn check_response(
    headers: &HeaderMap,
    trailers: &HeaderMap,
    body: Bytes,
    service: &str,
) -> Result<()> {
    let metadata = |name: &str| {
        trailers
            .get(name)
            .or(headers.get(name))
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    };
    match metadata("grpc-status") {
        "0" => {}
        "12" => {
            bail!(
                "error: this server does not implement the grpc health protocol \
                        (grpc.health.v1.Health)"
            );
        }
        code => {
            let message = metadata("grpc-message");
            bail!("error: health rpc probe failed: rpc error: code = {code} desc = {message}");
        }
    }
    match status(body) {
        Some(SERVING) => Ok(()),
        Some(other) => {
            let name = usize::try_from(other)
                .ok()
                .and_then(|other| SERVING_STATUS_NAMES.get(other))
                .copied()
                .unwrap_or("UNKNOWN");
            Err(anyhow!("service unhealthy (responded with {name:?})"))
        }
        None => Err(anyhow!("error: health rpc probe failed: malformed response for {service:?}")),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn request_is_encoded_and_response_is_decoded() {
        assert_eq!(request(""), &b"\0\0\0\0\0"[..]);
        assert_eq!(request("ab"), &b"\0\0\0\0\x04\x0a\x02ab"[..]);
        assert_eq!(status(Bytes::from_static(b"\0\0\0\0\x02\x08\x01")), Some(1));
        assert_eq!(status(Bytes::from_static(b"\0\0\0\0\0")), Some(0));
        assert_eq!(status(Bytes::from_static(b"\0\0")), None);
        let mut long = BytesMut::new();
        put_varint(300, &mut long);
        assert_eq!(long, &b"\xac\x02"[..]);
    }

    #[test]
    fn result_depends_on_grpc_status_and_serving_status() {
        let headers = |code: &str| {
            HeaderMap::from_iter([("grpc-status".parse().unwrap(), code.parse().unwrap())])
        };
        let none = HeaderMap::new();
        let body = |status: &'static [u8]| Bytes::from_static(status);
        assert!(check_response(&none, &headers("0"), body(b"\0\0\0\0\x02\x08\x01"), "").is_ok());
        let unhealthy = check_response(&none, &headers("0"), body(b"\0\0\0\0\x02\x08\x02"), "")
            .unwrap_err()
            .to_string();
        assert_eq!(unhealthy, "service unhealthy (responded with \"NOT_SERVING\")");
        assert!(
            check_response(&headers("12"), &none, Bytes::new(), "")
                .unwrap_err()
                .to_string()
                .contains("does not implement")
        );
        assert!(
            check_response(&headers("5"), &none, Bytes::new(), "x")
                .unwrap_err()
                .to_string()
                .contains("code = 5")
        );
    }
}
