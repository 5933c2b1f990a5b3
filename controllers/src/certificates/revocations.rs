//! Applies the cluster's revocations to a CSR: one from before a revocation is refused, and a later
//! one is backdated less.

use jiff::{SignedDuration, Timestamp};
use kontiki_api::{
    resources::SECRETS,
    revocation::{NAMESPACE, Revocation, SECRET_PREFIX, SECRET_TYPE, key},
};
use kontiki_client::{Client, Error};
use serde_json::Value;

use super::{SignerError, csr::Csr, request};

/// How long after the cutoff a server may still have accepted the revoked certificate, with a
/// margin.
const PROPAGATION_DELAY: SignedDuration = SignedDuration::from_secs(10);

/// The revocations that concern a CSR.
pub struct CsrRevocations {
    subject: Option<Revocation>,
    requester: Option<Revocation>,
}

impl CsrRevocations {
    /// Reads without a cache, so that a certificate that is requested right after a revocation
    /// works.
    pub async fn read(client: &Client, csr: &Csr) -> Result<Self, Error> {
        let subject = request::der(csr)
            .and_then(|der| request::parse(&der).ok())
            .unwrap_or_default()
            .common_name;
        let requester = &csr.spec.username;
        Ok(Self {
            subject: get_revocation(client, &subject).await?,
            requester: get_revocation(client, requester).await?,
        })
    }

    /// The earliest `notBefore` of the certificate, or the reason for refusing the CSR.
    pub fn earliest_not_before(&self, csr: &Csr) -> Result<Option<Timestamp>, SignerError> {
        let created = csr.metadata.creation_timestamp.unwrap_or(Timestamp::UNIX_EPOCH);
        let margin =
            if self.subject == self.requester { PROPAGATION_DELAY } else { SignedDuration::ZERO };
        match self
            .subject
            .iter()
            .chain(&self.requester)
            .find(|revocation| created.duration_since(revocation.cutoff) <= margin)
        {
            Some(Revocation { user, cutoff }) => Err(SignerError::Rejected(format!(
                "{user} was revoked at {cutoff}, which voids this request; create a new one"
            ))),
            None => Ok(self.subject.as_ref().map(Revocation::earliest_not_before)),
        }
    }
}

async fn get_revocation(client: &Client, user: &str) -> Result<Option<Revocation>, Error> {
    let name = format!("{SECRET_PREFIX}{}", key(user));
    match client.get::<Value>(SECRETS, NAMESPACE, &name).await {
        Ok(secret) if secret["type"] == SECRET_TYPE => {
            let corrupt =
                || Error::Configuration(format!("the Secret {name} in {NAMESPACE} is damaged"));
            Revocation::from_secret(&secret).map(Some).ok_or_else(corrupt)
        }
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_csr_from_after_the_revocation_is_signed() {
        let at = |second: i64| Timestamp::from_second(1_800_000_000 + second).unwrap();
        let carol = |is_revoked: bool| is_revoked.then(|| Revocation::new("carol", None, at(0)));
        for (subject, requester, created, expected) in [
            (false, false, 0, Some(None)),
            (true, false, 0, None),
            (true, false, 1, Some(Some(at(1)))),
            (false, true, 0, None),
            (false, true, 1, Some(None)),
            (true, true, 2, None),
            (true, true, 11, Some(Some(at(1)))),
        ] {
            let csr = json!({ "metadata": { "creationTimestamp": at(created).to_string() } });
            let revocations =
                CsrRevocations { subject: carol(subject), requester: carol(requester) };
            assert_eq!(
                revocations.earliest_not_before(&Csr::decode(&csr)).ok(),
                expected,
                "{subject} {requester} {created}"
            );
        }
    }
}
