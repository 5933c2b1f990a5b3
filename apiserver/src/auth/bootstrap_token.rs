//! Bootstrap tokens, which nodes use to join: `ID.SECRET`, valid while a matching Secret in
//! `kube-system` allows it.
//!
//! <https://kubernetes.io/docs/reference/access-authn-authz/bootstrap-tokens/>

use base64::{Engine, prelude::BASE64_STANDARD};
use jiff::Timestamp;
use kontiki_api::{resources::SECRETS, status::Status};
use kontiki_cel::Instant;
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::{Objects, UserInfo};

/// Namespace of bootstrap token Secrets.
const NAMESPACE: &str = "kube-system";
/// Type of bootstrap token Secrets.
const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";
/// Group of all bootstrap token users, and the required prefix of `auth-extra-groups`.
const GROUP: &str = "system:bootstrappers";

/// The user of a valid bootstrap token. A rejection is confirmed with the store, because the cache
/// may be stale or empty.
pub(super) async fn user(
    objects: &dyn Objects,
    token: &str,
    now: Timestamp,
) -> Result<Option<UserInfo>, Status> {
    let Some((id, secret)) = token.split_once('.') else { return Ok(None) };
    let is_part = |part: &str, length| {
        part.len() == length
            && part.bytes().all(|byte| byte.is_ascii_digit() || byte.is_ascii_lowercase())
    };
    if !is_part(id, 6) || !is_part(secret, 16) {
        return Ok(None);
    }
    let name = format!("bootstrap-token-{id}");
    let user = |stored: Value| user_from_secret(&stored, id, secret, now);
    if let Some(user) = objects.get_cached(&SECRETS, NAMESPACE, &name).and_then(user) {
        return Ok(Some(user));
    }
    Ok(objects.get_latest(&SECRETS, NAMESPACE, &name).await?.and_then(user))
}

fn user_from_secret(stored: &Value, id: &str, secret: &str, now: Timestamp) -> Option<UserInfo> {
    let data = |key: &str| {
        let value = BASE64_STANDARD.decode(stored["data"][key].as_str()?).ok()?;
        String::from_utf8(value).ok()
    };
    // Compare hashes, so that timing does not leak the secret.
    let secret_matches = data("token-secret")
        .is_some_and(|expected| Sha256::digest(expected) == Sha256::digest(secret));
    let has_passed = |expiration: &str| {
        Instant::parse(expiration)
            .is_none_or(|(expiration, _)| expiration.as_second() <= now.as_second())
    };
    let is_expired = data("expiration").is_some_and(|expiration| has_passed(&expiration));
    let is_usable = stored["type"] == SECRET_TYPE
        && stored["metadata"]["deletionTimestamp"].is_null()
        && data("token-id").as_deref() == Some(id)
        && data("usage-bootstrap-authentication").as_deref() == Some("true");
    if !is_usable || !secret_matches || is_expired {
        return None;
    }
    let extra_groups = data("auth-extra-groups").unwrap_or_default();
    let extra_groups: Vec<&str> =
        extra_groups.split(',').filter(|group| !group.is_empty()).collect();
    let is_allowed = |group: &&str| {
        group.strip_prefix(GROUP).is_some_and(|rest| rest.len() > 1 && rest.starts_with(':'))
    };
    if !extra_groups.iter().all(is_allowed) {
        return None;
    }
    Some(UserInfo::authenticated(
        format!("system:bootstrap:{id}"),
        std::iter::once(GROUP).chain(extra_groups),
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    fn user_with(overrides: &[(&str, &str)]) -> Option<UserInfo> {
        let mut secret = json!({"type": SECRET_TYPE, "metadata": {}, "data": {}});
        let valid = [
            ("token-id", "abcdef"),
            ("token-secret", "0123456789abcdef"),
            ("usage-bootstrap-authentication", "true"),
        ];
        for (key, value) in valid.iter().chain(overrides) {
            secret["data"][key] = json!(BASE64_STANDARD.encode(value));
        }
        user_from_secret(
            &secret,
            "abcdef",
            "0123456789abcdef",
            "2026-01-01T00:00:00Z".parse().unwrap(),
        )
    }

    #[test]
    fn bootstrap_token_requires_valid_matching_secret() {
        let user = user_with(&[
            ("auth-extra-groups", "system:bootstrappers:worker"),
            ("expiration", "2026-01-01T00:00:01Z"),
        ])
        .unwrap();
        assert_eq!(user.name, "system:bootstrap:abcdef");
        assert_eq!(
            user.groups,
            ["system:bootstrappers", "system:bootstrappers:worker", "system:authenticated"]
        );
        assert!(user_with(&[("expiration", "9999-12-31T23:59:59Z")]).is_some());
        for (key, value) in [
            ("token-id", "abcdeg"),
            ("token-secret", "0123456789abcdee"),
            ("usage-bootstrap-authentication", "false"),
            ("expiration", "2026-01-01T00:00:00Z"),
            ("expiration", "tomorrow"),
            ("auth-extra-groups", "system:masters"),
        ] {
            assert_eq!(user_with(&[(key, value)]), None, "{key} {value}");
        }
    }
}
