//! Decides which CertificateSigningRequests are old enough to delete.

use jiff::{SignedDuration, Timestamp};
use kontiki_api::object::text;
use serde_json::Value;

use super::sign;

const WAITING: SignedDuration = SignedDuration::from_hours(24);
const ENDED: SignedDuration = SignedDuration::from_hours(1);

/// Whether a CSR has waited a day for approval or signing, was issued, denied or failed an hour
/// ago, or has an expired certificate.
pub fn is_old(object: &Value, now: Timestamp) -> bool {
    let passed = |time: &Value, span: SignedDuration| {
        time.as_str()
            .and_then(|text| text.parse().ok())
            .is_some_and(|since| now.duration_since(since) > span)
    };
    let certificate = text(object, "/status/certificate");
    let conditions =
        object["status"]["conditions"].as_array().map(Vec::as_slice).unwrap_or_default();
    let has_had_its_time = |condition: &Value| match text(condition, "/type") {
        "Approved" if certificate.is_empty() => passed(&condition["lastUpdateTime"], WAITING),
        "Approved" => {
            passed(&condition["lastUpdateTime"], ENDED)
                || sign::expiry(certificate).is_some_and(|end| end < now)
        }
        "Denied" | "Failed" => passed(&condition["lastUpdateTime"], ENDED),
        _ => false,
    };
    conditions.iter().any(has_had_its_time)
        || conditions.is_empty() && passed(&object["metadata"]["creationTimestamp"], WAITING)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn pending_csr_expires_after_a_day_and_denied_csr_after_an_hour() {
        let at = |text: &str| text.parse::<Timestamp>().unwrap();
        let pending = json!({"metadata": {"creationTimestamp": "2026-01-01T00:00:00Z"}});
        assert!(!is_old(&pending, at("2026-01-01T23:00:00Z")));
        assert!(is_old(&pending, at("2026-01-02T00:00:01Z")));
        let mut denied = pending;
        denied["status"]["conditions"] =
            json!([{"type": "Denied", "status": "True", "lastUpdateTime": "2026-01-01T01:00:00Z"}]);
        assert!(!is_old(&denied, at("2026-01-01T02:00:00Z")));
        assert!(is_old(&denied, at("2026-01-01T02:00:01Z")));
    }

    #[test]
    fn approved_csr_expires_after_a_day_or_an_hour_if_issued() {
        let at = |text: &str| text.parse::<Timestamp>().unwrap();
        let mut request = json!({
            "status": {
                "conditions": [{"type": "Approved", "lastUpdateTime": "2026-01-01T00:00:00Z"}],
            },
        });
        assert!(!is_old(&request, at("2026-01-01T23:00:00Z")));
        assert!(is_old(&request, at("2026-01-02T00:00:01Z")));
        request["status"]["certificate"] = json!("c29tZQ==");
        assert!(is_old(&request, at("2026-01-01T01:00:01Z")));
    }
}
