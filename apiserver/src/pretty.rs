//! Pretty-printed JSON, for `?pretty=true` and for interactive clients such as curl and browsers.
//!
//! Handlers produce compact JSON. It is indented just before the response is sent, preserving the
//! field order.

use bytes::Bytes;
use http::{HeaderMap, Response, header};
use http_body_util::BodyExt;
use hyper::body::Body as _;

use crate::{
    request::RequestInfo,
    response::{self, Body},
};

/// Larger responses are never pretty-printed, even on request.
const BYTES_MAX: u64 = 16 << 20;
/// User-Agent prefixes that get pretty-printed output by default.
const PRETTY_USER_AGENTS: [&str; 3] = ["curl", "Wget", "Mozilla/5.0"];

/// Whether the response should be pretty-printed.
#[must_use]
pub fn is_requested(info: &RequestInfo, headers: &HeaderMap) -> bool {
    match info.parameter("pretty") {
        "" => {
            let agent = headers
                .get(header::USER_AGENT)
                .and_then(|value| value.to_str().ok())
                .unwrap_or_default();
            PRETTY_USER_AGENTS.iter().any(|program| agent.starts_with(program))
        }
        requested => matches!(requested, "1" | "t" | "T" | "true" | "TRUE" | "True"),
    }
}

/// Indents the response if it is fully buffered JSON.
pub async fn indent_response(response: Response<Body>) -> Response<Body> {
    let is_json = response
        .headers()
        .get(header::CONTENT_TYPE)
        .is_some_and(|media| media == "application/json");
    if !is_json || response.body().size_hint().exact().is_none_or(|length| length > BYTES_MAX) {
        return response;
    }
    let (mut head, body) = response.into_parts();
    // Collecting a fully buffered body cannot fail.
    let body = body.collect().await.map(http_body_util::Collected::to_bytes).unwrap_or_default();
    head.headers.remove(header::CONTENT_LENGTH);
    head.extensions.remove::<response::UncompressedChunks>();
    Response::from_parts(head, response::full(Bytes::from(indent(body.trim_ascii_end()))))
}

/// Re-indents JSON with two spaces. Does not panic on invalid JSON.
fn indent(json: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(json.len() * 2);
    let mut depth = 0usize;
    let mut in_string = false;
    let mut escaped = false;
    let newline = |out: &mut Vec<u8>, depth: usize| {
        out.push(b'\n');
        out.extend(std::iter::repeat_n(b' ', depth * 2));
    };
    for (index, &byte) in json.iter().enumerate() {
        if in_string {
            out.push(byte);
            in_string = escaped || byte != b'"';
            escaped = byte == b'\\' && !escaped;
            continue;
        }
        let is_empty = |open: u8| index > 0 && json.get(index - 1) == Some(&open);
        match byte {
            b'"' => {
                in_string = true;
                out.push(byte);
            }
            b'{' | b'[' => {
                depth += 1;
                out.push(byte);
                let close = if byte == b'{' { b'}' } else { b']' };
                if json.get(index + 1) != Some(&close) {
                    newline(&mut out, depth);
                }
            }
            b'}' | b']' => {
                depth = depth.saturating_sub(1);
                if !is_empty(if byte == b'}' { b'{' } else { b'[' }) {
                    newline(&mut out, depth);
                }
                out.push(byte);
            }
            b',' => {
                out.push(byte);
                newline(&mut out, depth);
            }
            b':' => out.extend_from_slice(b": "),
            b' ' | b'\n' => {}
            _ => out.push(byte),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::Method;
    use serde_json::json;

    use super::*;
    use crate::testing;

    #[test]
    fn indentation_matches_serde_json() {
        let value = json!({
            "a": {},
            "b": [],
            "c": [1, [2.5, null], {"d": true}],
            "text": "{\"quoted\": [1,2]}\\",
            "é": "\u{1F600}: \n",
        });
        let expected = serde_json::to_string_pretty(&value).unwrap();
        for text in [value.to_string(), expected.clone()] {
            assert_eq!(String::from_utf8(indent(text.as_bytes())).unwrap(), expected);
        }
        for text in ["", "\"", "]]]}", "{\"a", "\\\"[", ",:"] {
            indent(text.as_bytes());
        }
    }

    #[tokio::test]
    async fn pretty_printing_depends_on_query_and_user_agent() {
        let handle = testing::server().await;
        let path = "/api/v1/namespaces/default";
        let agents: [(&str, &str, bool); 5] = [
            (path, "kubectl/v1.33", false),
            (path, "curl/8.0", true),
            ("/api/v1/namespaces/default?pretty=true", "", true),
            ("/api/v1/namespaces/default?pretty=false", "curl/8.0", false),
            ("/api/v1/namespaces/missing?pretty=1", "", true),
        ];
        for (path, agent, lines) in agents {
            let response =
                testing::send(&handle, Method::GET, path, &[("user-agent", agent)], Bytes::new())
                    .await;
            assert_eq!(
                response.body.starts_with(b"{\n  \"kind\"")
                    || response.body.starts_with(b"{\n  \"apiVersion\""),
                lines,
                "{path} {agent}"
            );
            assert!(response.json()["kind"].is_string());
        }
    }
}
