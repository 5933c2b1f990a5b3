//! Certificate expiry. The process that presents a certificate logs its expiry, because the other
//! side reports only a rejection.

use rustls::sign::CertifiedKey;
use rustls_pki_types::UnixTime;
use x509_parser::prelude::{FromDer, X509Certificate};

/// A certificate is due for renewal in the last 1/`LAST_PART` of its lifetime.
const LAST_PART: u64 = 10;

/// A certificate's expiry status: valid, due for renewal or expired.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ExpiryStatus {
    #[default]
    Good,
    Late,
    Over,
}

/// The times at which a certificate is due for renewal and expires, in seconds since the epoch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Validity {
    late: u64,
    over: u64,
}

impl Validity {
    /// An unparsable certificate is treated as never expiring; validating it is left to the remote
    /// side.
    pub(super) fn of(identity: &CertifiedKey) -> Self {
        let parsed = identity
            .end_entity_cert()
            .ok()
            .and_then(|certificate| X509Certificate::from_der(certificate).ok());
        let seconds = |time: i64| u64::try_from(time).unwrap_or_default();
        parsed.map_or(Self { late: u64::MAX, over: u64::MAX }, |(_, parsed)| {
            let validity = parsed.validity();
            Self::between(
                seconds(validity.not_before.timestamp()),
                seconds(validity.not_after.timestamp()),
            )
        })
    }

    fn between(begin: u64, over: u64) -> Self {
        Self { late: over - over.saturating_sub(begin) / LAST_PART, over }
    }

    pub(super) fn age(self, now: UnixTime) -> ExpiryStatus {
        match now.as_secs() {
            now if now > self.over => ExpiryStatus::Over,
            now if now >= self.late => ExpiryStatus::Late,
            _ => ExpiryStatus::Good,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn certificate_is_due_for_renewal_in_last_tenth_of_lifetime() {
        let life = Validity::between(1000, 2000);
        let ages = [1000, 1899, 1900, 2000, 2001]
            .map(|now| life.age(UnixTime::since_unix_epoch(Duration::from_secs(now))));
        assert_eq!(
            ages,
            [
                ExpiryStatus::Good,
                ExpiryStatus::Good,
                ExpiryStatus::Late,
                ExpiryStatus::Late,
                ExpiryStatus::Over
            ]
        );
    }
}
