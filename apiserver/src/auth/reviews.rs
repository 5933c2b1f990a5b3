//! TokenReview and SelfSubjectReview: requests that return the identity of a token or of the
//! caller.

use jiff::Timestamp;
use kontiki_api::{
    registry::reviews::{SELF_SUBJECT_REVIEWS, TOKEN_REVIEWS},
    resources::ResourceKey,
    status::Status,
};
use serde_json::{Value, json};

use super::{Authenticator, TokenError, UserInfo};

/// Evaluates a review and returns it with its status set.
pub async fn evaluate(
    authenticator: &Authenticator,
    key: &ResourceKey,
    user: &UserInfo,
    mut review: Value,
    now: Timestamp,
) -> Result<Value, Status> {
    let status = match *key {
        SELF_SUBJECT_REVIEWS => json!({"userInfo": user}),
        TOKEN_REVIEWS => token_status(authenticator, &review["spec"], now).await?,
        _ => return Err(Status::no_such_path()),
    };
    review["kind"] = json!(key.kind);
    review["apiVersion"] = json!(key.api_version());
    if !review["metadata"].is_object() {
        review["metadata"] = json!({});
    }
    if *key == SELF_SUBJECT_REVIEWS {
        review["metadata"]["creationTimestamp"] = json!(format!("{now:.0}"));
    }
    review["status"] = status;
    Ok(review)
}

async fn token_status(
    authenticator: &Authenticator,
    spec: &Value,
    now: Timestamp,
) -> Result<Value, Status> {
    let token = spec["token"].as_str().unwrap_or_default();
    if token.is_empty() {
        return Err(Status::bad_request("token is required for TokenReview in authentication"));
    }
    let requested: Vec<String> = spec["audiences"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect();
    let audiences = if requested.is_empty() { authenticator.audiences() } else { &requested };
    // Bootstrap, static and OIDC tokens are valid only for the audiences of this server.
    let api_audiences = audiences
        .iter()
        .filter(|audience| authenticator.audiences().contains(audience))
        .collect::<Vec<_>>();
    if let Some(user) = authenticator.authenticate_user_token(token, now).await {
        return Ok(match user {
            Ok(authenticated) if !api_audiences.is_empty() => {
                json!({
                    "authenticated": true,
                    "user": *authenticated.user,
                    "audiences": api_audiences,
                })
            }
            Ok(_) => json!({"user": {}, "error": "token audiences do not match"}),
            Err(TokenError::Invalid(reason)) => json!({"user": {}, "error": reason}),
            Err(TokenError::Unavailable(status)) => return Err(*status),
        });
    }
    Ok(match authenticator.validate_service_account_token(token, audiences, now).await {
        Ok(token) => {
            let claims = &token.claims;
            let token_audiences: Vec<&String> =
                audiences.iter().filter(|audience| claims.aud.contains(audience)).collect();
            json!({"authenticated": true, "user": claims.user(), "audiences": token_audiences})
        }
        Err(TokenError::Invalid(reason)) => {
            match authenticator.webhook_user(token, audiences).await? {
                Some(reviewed) => {
                    json!({
                        "authenticated": true,
                        "user": reviewed.user,
                        "audiences": reviewed.audiences,
                    })
                }
                None => json!({"user": {}, "error": reason}),
            }
        }
        Err(TokenError::Unavailable(status)) => return Err(*status),
    })
}
