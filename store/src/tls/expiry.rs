//! Certificate expiry. The process that presents a certificate logs its expiry, because the other
//! side reports only a rejection.

use rustls::sign::CertifiedKey;
use rustls_pki_types::UnixTime;
use x509_parser::prelude::{FromDer, X509Certificate};

/// A certificate is due for renewal in the last 1/`RENEWAL_DIVISOR` of its lifetime.
const RENEWAL_DIVISOR: u64 = 10;

/// A certificate's expiry status: valid, due for renewal or expired.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ExpiryStatus {
    #[default]
    Valid,
    RenewalDue,
    Expired,
}

/// The times at which a certificate is due for renewal and expires, in seconds since the epoch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Validity {
    renew_at: u64,
    expires_at: u64,
}

impl Validity {
    /// An unparsable certificate is treated as never expiring; validating it is left to the remote
    /// side.
    pub(super) fn from_key(identity: &CertifiedKey) -> Self {
        let parsed = identity
            .end_entity_cert()
            .ok()
            .and_then(|certificate| X509Certificate::from_der(certificate).ok());
        let seconds = |time: i64| u64::try_from(time).unwrap_or_default();
        parsed.map_or(Self { renew_at: u64::MAX, expires_at: u64::MAX }, |(_, parsed)| {
            let validity = parsed.validity();
            Self::between(
                seconds(validity.not_before.timestamp()),
                seconds(validity.not_after.timestamp()),
            )
        })
    }

    fn between(not_before: u64, expires_at: u64) -> Self {
        Self {
            renew_at: expires_at - expires_at.saturating_sub(not_before) / RENEWAL_DIVISOR,
            expires_at,
        }
    }

    pub(super) fn status(self, now: UnixTime) -> ExpiryStatus {
        match now.as_secs() {
            now if now > self.expires_at => ExpiryStatus::Expired,
            now if now >= self.renew_at => ExpiryStatus::RenewalDue,
            _ => ExpiryStatus::Valid,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn certificate_is_due_for_renewal_in_last_tenth_of_lifetime() {
        let validity = Validity::between(1000, 2000);
        let statuses = [1000, 1899, 1900, 2000, 2001]
            .map(|now| validity.status(UnixTime::since_unix_epoch(Duration::from_secs(now))));
        assert_eq!(
            statuses,
            [
                ExpiryStatus::Valid,
                ExpiryStatus::Valid,
                ExpiryStatus::RenewalDue,
                ExpiryStatus::RenewalDue,
                ExpiryStatus::Expired
            ]
        );
    }
}
