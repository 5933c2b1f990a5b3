//! Validation of a conversion webhook's CA bundle.
//!
//! Takes `caBundle` (base64-encoded PEM certificates) and returns the reason why it cannot be used
//! to verify a server, with the error text of Kubernetes' clients.

use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::Value;

use crate::object::Pointer;

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";

/// The error for an invalid CA bundle in `spec.conversion`. An absent bundle is valid.
#[must_use]
pub fn validation_error(conversion: &Value) -> Option<String> {
    let bundle = conversion
        .at("/webhook/clientConfig/caBundle")?
        .as_str()
        .filter(|bundle| !bundle.is_empty())?;
    let bundle = BASE64_STANDARD.decode(bundle).unwrap_or_default();
    let text = String::from_utf8_lossy(&bundle);
    let mut rest = &*text;
    let mut first_error = None;
    while !rest.is_empty() {
        let Some(PemBlock { label, contents, remainder }) = next_block(rest) else {
            first_error = first_error.or(Some("unable to parse bytes as PEM block"));
            break;
        };
        rest = remainder;
        if label == "CERTIFICATE" && !contents.contains(':') {
            if is_certificate(contents) {
                return None;
            }
            first_error =
                first_error.or(Some("failed to parse certificate: x509: malformed certificate"));
        }
    }
    let error = first_error.unwrap_or("no valid certificate authority data seen");
    Some(format!("unable to load root certificates: {error}"))
}

struct PemBlock<'a> {
    label: &'a str,
    contents: &'a str,
    /// The text after the block.
    remainder: &'a str,
}

/// Finds the next PEM block. Skips text between blocks, and blocks with a mismatched END label.
fn next_block(text: &str) -> Option<PemBlock<'_>> {
    let mut rest = text;
    loop {
        let start = rest.find(BEGIN)?;
        let is_at_line_start = start == 0 || rest[..start].ends_with('\n');
        rest = &rest[start + BEGIN.len()..];
        if !is_at_line_start {
            continue;
        }
        let (label, after) = rest.split_once(DASHES)?;
        let (contents, end) = after.split_once(END)?;
        rest = end;
        if let Some(after_end) = end.strip_prefix(label).and_then(|end| end.strip_prefix(DASHES)) {
            let remainder = after_end.split_once('\n').map_or("", |(_, remainder)| remainder);
            return Some(PemBlock { label, contents, remainder });
        }
    }
}

/// Whether the base64 decodes to a certificate's outer structure: a single DER SEQUENCE whose first
/// element is also a SEQUENCE. The TLS client validates the contents.
fn is_certificate(contents: &str) -> bool {
    let encoded: String = contents.split_ascii_whitespace().collect();
    let bytes = BASE64_STANDARD.decode(encoded).unwrap_or_default();
    match split_sequence(&bytes) {
        Some((tbs_certificate, [])) => split_sequence(tbs_certificate).is_some(),
        _ => false,
    }
}

/// Splits DER into the contents of its leading SEQUENCE and the remaining bytes.
fn split_sequence(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    const SEQUENCE: u8 = 0x30;
    let [SEQUENCE, length, rest @ ..] = bytes else { return None };
    let (length, rest) = match length {
        0..=0x7f => (usize::from(*length), rest),
        // Long form: the low bits give the number of length bytes.
        0x81..=0x84 => {
            let (digits, rest) = rest.split_at_checked(usize::from(length - 0x80))?;
            (digits.iter().fold(0, |sum, digit| (sum << 8) | usize::from(*digit)), rest)
        }
        _ => return None,
    };
    rest.split_at_checked(length)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ca_bundle_must_contain_a_certificate() {
        let pem = |label: &str, der: &[u8]| {
            format!(
                "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
                BASE64_STANDARD.encode(der)
            )
        };
        let certificate = [0x30, 4, 0x30, 2, 5, 0];
        for (bundle, expected) in [
            (String::new(), None),
            (pem("CERTIFICATE", &certificate), None),
            (format!("text\n{}{}", pem("KEY", &[1]), pem("CERTIFICATE", &certificate)), None),
            ("\n".to_owned(), Some("unable to parse bytes as PEM block")),
            (pem("KEY", &certificate), Some("no valid certificate authority data seen")),
            (
                pem("CERTIFICATE", &certificate[..5]),
                Some("failed to parse certificate: x509: malformed certificate"),
            ),
        ] {
            let conversion =
                json!({"webhook": {"clientConfig": {"caBundle": BASE64_STANDARD.encode(&bundle)}}});
            let expected =
                expected.map(|expected| format!("unable to load root certificates: {expected}"));
            assert_eq!(validation_error(&conversion), expected, "{bundle}");
        }
        assert_eq!(validation_error(&json!({"strategy": "None"})), None);
    }
}
