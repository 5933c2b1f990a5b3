//! Continue tokens, with which a client requests the next page of a list.
//!
//! A token holds the list's revision and the key at which the next page starts. A token without a
//! revision continues from the current state; it is offered when the history has been compacted.
//! The format matches kube-apiserver, so Kontiki can continue a list that kube-apiserver started.

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use kontiki_api::status::Status;
use serde::{Deserialize, Serialize};

const VERSION: &str = "meta.k8s.io/v1";
/// Sentinel revision for the current state.
const LATEST_REVISION: i64 = -1;
/// Maximum token length. A longer token cannot hold a valid key.
const TOKEN_BYTES_MAX: usize = 4096;

#[derive(Serialize, Deserialize)]
struct TokenPayload {
    #[serde(rename = "v", default)]
    version: String,
    #[serde(rename = "rv", default)]
    revision: i64,
    #[serde(default)]
    start: String,
}

/// A decoded continue token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    /// First key of the page.
    pub start: String,
    /// Revision of the list; `None` for the current state.
    pub revision: Option<i64>,
}

/// Encodes a token for the page that begins at `start`, a key under `prefix`.
#[must_use]
pub fn encode(prefix: &str, start: &str, revision: Option<i64>) -> String {
    let start = start.strip_prefix(prefix).unwrap_or(start).to_owned();
    let payload = TokenPayload {
        version: VERSION.into(),
        revision: revision.unwrap_or(LATEST_REVISION),
        start,
    };
    BASE64_URL_SAFE_NO_PAD.encode(serde_json::to_vec(&payload).unwrap_or_default())
}

/// Decodes a token for a list of the keys under `prefix`.
///
/// # Errors
/// 400, with the same messages as Kubernetes.
pub fn decode(text: &str, prefix: &str) -> Result<Token, Status> {
    let invalid = |reason: &str| {
        Status::bad_request(format!("invalid continue token: continue key is not valid: {reason}"))
    };
    if text.len() > TOKEN_BYTES_MAX {
        return Err(invalid("it is too long"));
    }
    let bytes = BASE64_URL_SAFE_NO_PAD.decode(text).map_err(|error| invalid(&error.to_string()))?;
    let payload: TokenPayload =
        serde_json::from_slice(&bytes).map_err(|error| invalid(&error.to_string()))?;
    if payload.version != VERSION {
        let message = format!("server does not recognize this encoded version {}", payload.version);
        return Err(invalid(&message));
    }
    if payload.revision == 0 {
        return Err(invalid("incorrect encoded start resourceVersion (version meta.k8s.io/v1)"));
    }
    if payload.start.is_empty() {
        return Err(invalid("encoded start key empty (version meta.k8s.io/v1)"));
    }
    let start = payload.start.strip_prefix('/').unwrap_or(&payload.start);
    if start.split('/').any(|part| matches!(part, "" | "." | "..")) {
        return Err(invalid(start));
    }
    Ok(Token {
        start: format!("{prefix}{start}"),
        revision: (payload.revision > 0).then_some(payload.revision),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const PREFIX: &str = "/registry/pods/a/";

    #[test]
    fn token_round_trips() {
        for revision in [Some(7), None] {
            let token = decode(&encode(PREFIX, "/registry/pods/a/x\0", revision), PREFIX).unwrap();
            assert_eq!(token, Token { start: "/registry/pods/a/x\0".into(), revision });
        }
    }

    #[test]
    fn malformed_and_path_traversal_tokens_are_rejected() {
        let forged = |start: &str, revision: i64, version: &str| {
            let text =
                serde_json::json!({"v": version, "rv": revision, "start": start}).to_string();
            decode(&BASE64_URL_SAFE_NO_PAD.encode(text), PREFIX)
        };
        assert!(forged("x", 1, VERSION).is_ok());
        for (start, revision, version) in [
            ("../b/x", 1, VERSION),
            ("a//b", 1, VERSION),
            ("", 1, VERSION),
            ("x", 0, VERSION),
            ("x", 1, "v2"),
        ] {
            assert_eq!(
                forged(start, revision, version).unwrap_err().code,
                400,
                "{start} {revision} {version}"
            );
        }
        for text in ["", "%", "e30", "bm8", &"a".repeat(5000)] {
            assert_eq!(decode(text, PREFIX).unwrap_err().code, 400);
        }
    }

    #[test]
    fn negative_revision_means_current_state() {
        assert_eq!(decode(&encode(PREFIX, "x", Some(-5)), PREFIX).unwrap().revision, None);
    }

    #[test]
    fn corrupt_token_is_rejected_or_stays_within_prefix() {
        use crate::testing::corruption::corrupted_copies;
        let valid = encode(PREFIX, "a./.b/..c/d\0", Some(10));
        let outside = corrupted_copies(valid.as_bytes(), 2000)
            .into_iter()
            .map(|text| String::from_utf8_lossy(&text).into_owned());
        let inside = corrupted_copies(&BASE64_URL_SAFE_NO_PAD.decode(&valid).unwrap(), 5000);
        for text in outside.chain(inside.iter().map(|json| BASE64_URL_SAFE_NO_PAD.encode(json))) {
            match decode(&text, PREFIX) {
                Ok(Token { start, revision }) => {
                    let mut parts = start.strip_prefix(PREFIX).unwrap().split('/');
                    assert!(parts.all(|part| !matches!(part, "" | "." | "..")), "{text}");
                    assert!(revision.is_none_or(|revision| revision > 0), "{text}");
                }
                Err(status) => assert_eq!(status.code, 400, "{text}"),
            }
        }
    }
}
