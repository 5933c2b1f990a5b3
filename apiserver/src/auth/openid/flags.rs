//! Builds an issuer from kube-apiserver's `--oidc-*` flags. Pure.

use super::issuer::{ALGORITHMS, Issuer, Source, default_discovery_url, url_error};

/// The values of the `--oidc-*` flags.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// `--oidc-issuer-url`.
    pub issuer_url: String,
    /// `--oidc-client-id`.
    pub client_id: String,
    /// PEM contents of `--oidc-ca-file`; if empty, the system's root CAs are used.
    pub ca_bundle: Vec<u8>,
    /// `--oidc-username-claim`.
    pub username_claim: String,
    /// `--oidc-username-prefix`.
    pub username_prefix: String,
    /// `--oidc-groups-claim`.
    pub groups_claim: String,
    /// `--oidc-groups-prefix`.
    pub groups_prefix: String,
    /// `--oidc-required-claim`: each `KEY=VALUE`.
    pub required_claims: Vec<String>,
    /// `--oidc-signing-algs`.
    pub signing_algorithms: Vec<String>,
}

impl Issuer {
    /// Builds an issuer from the flags; `None` if they configure none.
    ///
    /// # Errors
    /// Returns all validation errors, each naming its flag.
    pub fn from_flags(settings: Settings) -> Result<Option<Self>, Vec<String>> {
        if settings.issuer_url.is_empty() && settings.client_id.is_empty() {
            return Ok(None);
        }
        let mut errors = Vec::new();
        if settings.issuer_url.is_empty() || settings.client_id.is_empty() {
            errors.push(
                "--oidc-issuer-url and --oidc-client-id must be specified together".to_owned(),
            );
        } else if let Some(detail) = url_error(&settings.issuer_url) {
            errors.push(format!("--oidc-issuer-url: {detail}"));
        }
        let mut algorithms = Vec::new();
        for name in &settings.signing_algorithms {
            match ALGORITHMS.iter().find(|(supported, _)| supported == name) {
                Some((_, algorithm)) => algorithms.push(*algorithm),
                None => {
                    errors.push(format!("--oidc-signing-algs: unsupported signing alg: {name:?}"));
                }
            }
        }
        let mut required = Vec::new();
        for claim in &settings.required_claims {
            match claim.split_once('=') {
                Some((name, value)) => required.push((name.to_owned(), value.to_owned())),
                None => errors.push(format!("--oidc-required-claim {claim:?}: expected KEY=VALUE")),
            }
        }
        if !errors.is_empty() {
            return Err(errors);
        }
        // The default prefix prevents name collisions between issuers; email addresses are already
        // unique.
        let prefix = match settings.username_prefix.as_str() {
            "-" => String::new(),
            "" if settings.username_claim != "email" => format!("{}#", settings.issuer_url),
            prefix => prefix.to_owned(),
        };
        let groups =
            Source::Claim { name: settings.groups_claim.clone(), prefix: settings.groups_prefix };
        Ok(Some(Self {
            discovery_url: default_discovery_url(&settings.issuer_url),
            url: settings.issuer_url,
            ca_bundle: settings.ca_bundle,
            algorithms,
            audiences: vec![settings.client_id],
            username: Source::Claim { name: settings.username_claim, prefix },
            groups: (!settings.groups_claim.is_empty()).then_some(groups),
            uid: None,
            extra: Vec::new(),
            required_claims: required,
            claim_rules: Vec::new(),
            user_rules: Vec::new(),
        }))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use jiff::Timestamp;
    use serde_json::{Value, json};

    use super::*;
    use crate::auth::user;

    fn settings() -> Settings {
        Settings {
            issuer_url: "https://id.example".into(),
            client_id: "kube".into(),
            username_claim: "sub".into(),
            groups_claim: "groups".into(),
            groups_prefix: "id:".into(),
            required_claims: vec!["team=a".into()],
            signing_algorithms: vec!["RS256".into()],
            ..Settings::default()
        }
    }

    #[test]
    fn claims_are_validated_and_mapped_to_user() {
        let issuer = Issuer::from_flags(settings()).unwrap().unwrap();
        let valid = json!({
            "exp": 100,
            "aud": ["x", "kube"],
            "sub": "ann",
            "groups": "dev",
            "team": "a",
            "jti": "7",
        });
        let user = |overrides: Value| {
            let mut claims = valid.as_object().unwrap().clone();
            claims.extend(overrides.as_object().unwrap().clone());
            issuer.user(&claims, Timestamp::from_second(50).unwrap())
        };
        let ann = user(json!({})).unwrap();
        assert_eq!(ann.name, "https://id.example#ann");
        assert_eq!(ann.groups, ["id:dev", "system:authenticated"]);
        assert_eq!(ann.extra[user::CREDENTIAL_ID], ["JTI=7"]);
        for invalid in [
            json!({"exp": 50}),
            json!({"exp": null}),
            json!({"nbf": 60}),
            json!({"aud": "x"}),
            json!({"sub": 1}),
            json!({"team": "b"}),
        ] {
            assert!(user(invalid.clone()).is_err(), "{invalid}");
        }
        let by_email =
            Settings { username_claim: "email".into(), required_claims: Vec::new(), ..settings() };
        let email_issuer = Issuer::from_flags(by_email).unwrap().unwrap();
        let user = |verified: Value| {
            let claims = json!({
                "exp": 100,
                "aud": "kube",
                "email": "ann@example.com",
                "email_verified": verified,
            });
            email_issuer
                .user(claims.as_object().unwrap(), Timestamp::UNIX_EPOCH)
                .map(|user| user.name)
        };
        assert_eq!(user(json!(true)).unwrap(), "ann@example.com");
        assert!(user(json!(false)).is_err());
    }

    #[test]
    fn all_flag_errors_are_reported_together() {
        assert!(Issuer::from_flags(Settings::default()).unwrap().is_none());
        let invalid = Settings {
            issuer_url: "http://id.example".into(),
            required_claims: vec!["team".into()],
            signing_algorithms: vec!["HS256".into()],
            ..settings()
        };
        assert_eq!(Issuer::from_flags(invalid).unwrap_err().len(), 3);
        assert_eq!(
            Issuer::from_flags(Settings { client_id: String::new(), ..settings() })
                .unwrap_err()
                .len(),
            1
        );
    }
}
