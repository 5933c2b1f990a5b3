//! Decides which CertificateSigningRequests are old enough to delete.

use jiff::{SignedDuration, Timestamp};

use super::{
    csr::{Csr, CsrCondition, CsrConditionType},
    sign,
};

const PENDING_TTL: SignedDuration = SignedDuration::from_hours(24);
const FINISHED_TTL: SignedDuration = SignedDuration::from_hours(1);

/// Whether a CSR has waited a day for approval or signing, was issued, denied or failed an hour
/// ago, or has an expired certificate.
pub fn is_expired(csr: &Csr, now: Timestamp) -> bool {
    let has_elapsed = |since: Option<Timestamp>, ttl: SignedDuration| {
        since.is_some_and(|since| now.duration_since(since) > ttl)
    };
    let certificate = &csr.status.certificate;
    let conditions = &csr.status.conditions;
    let has_expired = |condition: &CsrCondition| match condition.r#type {
        CsrConditionType::Approved if certificate.is_empty() => {
            has_elapsed(condition.last_update_time, PENDING_TTL)
        }
        CsrConditionType::Approved => {
            has_elapsed(condition.last_update_time, FINISHED_TTL)
                || sign::expiry(certificate).is_some_and(|not_after| not_after < now)
        }
        CsrConditionType::Denied | CsrConditionType::Failed => {
            has_elapsed(condition.last_update_time, FINISHED_TTL)
        }
        CsrConditionType::Other(_) => false,
    };
    conditions.iter().any(has_expired)
        || conditions.is_empty() && has_elapsed(csr.metadata.creation_timestamp, PENDING_TTL)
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
        assert!(!is_expired(&Csr::decode(&pending), at("2026-01-01T23:00:00Z")));
        assert!(is_expired(&Csr::decode(&pending), at("2026-01-02T00:00:01Z")));
        let mut denied = pending;
        denied["status"]["conditions"] =
            json!([{"type": "Denied", "status": "True", "lastUpdateTime": "2026-01-01T01:00:00Z"}]);
        assert!(!is_expired(&Csr::decode(&denied), at("2026-01-01T02:00:00Z")));
        assert!(is_expired(&Csr::decode(&denied), at("2026-01-01T02:00:01Z")));
    }

    #[test]
    fn approved_csr_expires_after_a_day_or_an_hour_if_issued() {
        let at = |text: &str| text.parse::<Timestamp>().unwrap();
        let mut request = json!({
            "status": {
                "conditions": [{"type": "Approved", "lastUpdateTime": "2026-01-01T00:00:00Z"}],
            },
        });
        assert!(!is_expired(&Csr::decode(&request), at("2026-01-01T23:00:00Z")));
        assert!(is_expired(&Csr::decode(&request), at("2026-01-02T00:00:01Z")));
        request["status"]["certificate"] = json!("c29tZQ==");
        assert!(is_expired(&Csr::decode(&request), at("2026-01-01T01:00:01Z")));
    }
}
