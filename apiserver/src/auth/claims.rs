//! The claims of a ServiceAccount token.
//!
//! <https://kubernetes.io/docs/reference/access-authn-authz/service-accounts-admin/#bound-service-account-tokens>

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::user::{self, UserInfo};

/// Allowed clock skew: how far the issuing server's clock may be ahead of the local clock.
const CLOCK_SKEW_SECONDS: i64 = 60;

/// JWT claims, with the same names as in Kubernetes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// Intended audiences.
    pub aud: Vec<String>,
    /// Expiry time, in Unix seconds.
    pub exp: i64,
    /// Issue time, in Unix seconds.
    pub iat: i64,
    /// Issuer.
    pub iss: String,
    /// Unique token ID.
    pub jti: String,
    #[serde(rename = "kubernetes.io")]
    pub bound: BoundObjects,
    /// Start of validity, in Unix seconds.
    pub nbf: i64,
    /// The ServiceAccount's user name.
    pub sub: String,
}

/// The objects that a token is bound to; it is valid only while they exist.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BoundObjects {
    /// Namespace of the ServiceAccount, Pod and Secret.
    pub namespace: String,
    /// The bound Node, or the node of the bound Pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<Reference>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<Reference>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<Reference>,
    pub serviceaccount: Reference,
    /// Time, in Unix seconds, after which the token is reported as stale but still accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warnafter: Option<i64>,
}

/// One object by name and UID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reference {
    pub name: String,
    /// Distinguishes the object from a recreated one with the same name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uid: String,
}

/// The reason why a correctly signed token is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClaimsError {
    #[error("token has an unexpected issuer")]
    UnexpectedIssuer,
    #[error("service account token has expired")]
    Expired,
    #[error("service account token is not valid yet")]
    NotValidYet,
    #[error("token audiences do not match")]
    AudienceMismatch,
    #[error("token subject does not match its service account")]
    SubjectMismatch,
}

impl Claims {
    /// Validates the issuer, validity period, audiences and subject.
    pub fn validate(
        &self,
        issuer: &str,
        audiences: &[String],
        now: Timestamp,
    ) -> Result<(), ClaimsError> {
        let now = now.as_second();
        if self.iss != issuer {
            return Err(ClaimsError::UnexpectedIssuer);
        }
        if now >= self.exp {
            return Err(ClaimsError::Expired);
        }
        if now + CLOCK_SKEW_SECONDS < self.nbf {
            return Err(ClaimsError::NotValidYet);
        }
        if !self.aud.iter().any(|audience| audiences.contains(audience)) {
            return Err(ClaimsError::AudienceMismatch);
        }
        let name =
            user::service_account_name(&self.bound.namespace, &self.bound.serviceaccount.name);
        if self.sub != name { Err(ClaimsError::SubjectMismatch) } else { Ok(()) }
    }

    /// The user that the token authenticates.
    #[must_use]
    pub fn user(&self) -> UserInfo {
        let service_account = &self.bound.serviceaccount;
        let mut user = UserInfo::service_account(
            &self.bound.namespace,
            &service_account.name,
            &service_account.uid,
        );
        let mut add = |name: &str, value: String| {
            user.extra.insert(format!("authentication.kubernetes.io/{name}"), vec![value]);
        };
        if !self.jti.is_empty() {
            add("credential-id", format!("JTI={}", self.jti));
        }
        for (kind, reference) in [("pod", &self.bound.pod), ("node", &self.bound.node)] {
            if let Some(reference) = reference {
                add(&format!("{kind}-name"), reference.name.clone());
                // A pod may be bound to a node that does not exist yet.
                if !reference.uid.is_empty() {
                    add(&format!("{kind}-uid"), reference.uid.clone());
                }
            }
        }
        user
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn claims() -> Claims {
        Claims {
            aud: vec!["api".into()],
            exp: 200,
            iat: 100,
            iss: "issuer".into(),
            jti: "1".into(),
            nbf: 100,
            sub: "system:serviceaccount:a:b".into(),
            bound: BoundObjects {
                namespace: "a".into(),
                serviceaccount: Reference { name: "b".into(), uid: "u".into() },
                pod: Some(Reference { name: "p".into(), uid: "v".into() }),
                node: Some(Reference { name: "n".into(), uid: String::new() }),
                ..BoundObjects::default()
            },
        }
    }

    #[test]
    fn check_validates_time_issuer_audience_and_subject() {
        let cases: [(i64, &str, &str, bool); 6] = [
            (100, "issuer", "api", true),
            (199, "issuer", "api", true),
            (39, "issuer", "api", false),
            (200, "issuer", "api", false),
            (150, "other", "api", false),
            (150, "issuer", "vault", false),
        ];
        for (second, issuer, audience, is_valid) in cases {
            let now = Timestamp::from_second(second).unwrap();
            assert_eq!(
                claims().validate(issuer, &[audience.to_owned()], now).is_ok(),
                is_valid,
                "{second} {issuer} {audience}"
            );
        }
        let forged = Claims { sub: "system:serviceaccount:kube-system:admin".into(), ..claims() };
        assert!(
            forged
                .validate("issuer", &["api".into()], Timestamp::from_second(150).unwrap())
                .is_err()
        );
    }

    #[test]
    fn user_extra_includes_bound_objects() {
        let user = claims().user();
        assert_eq!(user.uid, "u");
        let extra: Vec<_> =
            user.extra.iter().map(|(name, values)| (name.as_str(), values[0].as_str())).collect();
        let expected = [
            ("authentication.kubernetes.io/credential-id", "JTI=1"),
            ("authentication.kubernetes.io/node-name", "n"),
            ("authentication.kubernetes.io/pod-name", "p"),
            ("authentication.kubernetes.io/pod-uid", "v"),
        ];
        assert_eq!(extra, expected);
    }

    #[test]
    fn not_before_tolerates_clock_skew() {
        for second in [99, 40] {
            assert_eq!(
                claims().validate(
                    "issuer",
                    &["api".into()],
                    Timestamp::from_second(second).unwrap()
                ),
                Ok(()),
                "{second}"
            );
        }
    }
}
