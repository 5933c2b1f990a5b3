//! TokenRequest (`serviceaccounts/NAME/token`): issues a token.
//!
//! Kubelets renew pod tokens every hour. Because some programs read their token only once, these
//! tokens are extended to a year by default; any use after the first hour is recorded.

use std::time::Duration;

use jiff::Timestamp;
use kontiki_api::{
    field::FieldError,
    object::meta,
    resources::{self, ResourceKey},
    status::Status,
};
use serde::Deserialize;
use serde_json::{Value, json};
use uuid::Uuid;

use super::{
    Authenticator,
    claims::{BoundObjects, Claims, Reference},
    controllers, user,
};

/// Audit annotation with the credential ID of the issued token.
pub const ISSUED_CREDENTIAL_ANNOTATION: &str = "authentication.kubernetes.io/issued-credential-id";
const GROUP: &str = "authentication.k8s.io";
const KIND: &str = "TokenRequest";
const EXPIRATION_SECONDS_DEFAULT: i64 = 3600;
const EXPIRATION_SECONDS_MIN: i64 = 600;
const EXPIRATION_SECONDS_MAX: i64 = 1 << 32;
/// The lifetime that admission sets for auto-mounted tokens. It marks a token for extension: late
/// use is audited instead of rejected.
const POD_TOKEN_EXPIRATION_SECONDS: i64 = 3607;

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    audiences: Vec<String>,
    expiration_seconds: i64,
    bound_object_ref: Option<BoundObject>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct BoundObject {
    api_version: String,
    kind: String,
    name: String,
    uid: String,
}

/// Defaults `spec.expirationSeconds`.
pub fn set_defaults(request: &mut Value) {
    if !request["spec"].is_object() {
        request["spec"] = json!({});
    }
    if request["spec"]["expirationSeconds"].is_null() {
        request["spec"]["expirationSeconds"] = json!(EXPIRATION_SECONDS_DEFAULT);
    }
}

/// Defaults the expiration, `metadata.name` and the audiences.
pub fn set_server_defaults(authenticator: &Authenticator, name: &str, request: &mut Value) {
    set_defaults(request);
    if meta::name(request).is_empty() {
        meta::set(request, "name", name);
    }
    if request["spec"]["audiences"].as_array().is_none_or(Vec::is_empty) {
        request["spec"]["audiences"] = json!(authenticator.audiences());
    }
}

/// Caps the requested lifetime at `max`, unless that is zero. Returns a warning for the client
/// if it was shortened.
pub fn cap_expiration(request: &mut Value, max: Duration) -> Option<String> {
    let max = i64::try_from(max.as_secs()).ok().filter(|seconds| *seconds > 0)?;
    let requested =
        request["spec"]["expirationSeconds"].as_i64().filter(|seconds| *seconds > max)?;
    request["spec"]["expirationSeconds"] = json!(max);
    Some(format!("requested expiration of {requested} seconds shortened to {max} seconds"))
}

/// The result of a TokenRequest.
#[derive(Debug)]
pub struct IssuedToken {
    /// The TokenRequest with its status set.
    pub response: Value,
    pub credential_id: String,
}

/// Issues a ServiceAccount token.
pub async fn issue(
    authenticator: &Authenticator,
    namespace: &str,
    name: &str,
    mut request: Value,
    now: Timestamp,
) -> Result<IssuedToken, Status> {
    if authenticator.is_reserved(&user::service_account_name(namespace, name)) {
        return Err(Status::forbidden("", "serviceaccounts", name, controllers::RESERVED));
    }
    set_server_defaults(authenticator, name, &mut request);
    let spec = Spec::deserialize(&request["spec"])
        .map_err(|error| Status::bad_request(error.to_string()))?;
    let seconds = spec.expiration_seconds;
    let requested_name = meta::name(&request);
    if requested_name != name {
        let detail = "must match the service account name if specified";
        return Err(Status::invalid(
            GROUP,
            KIND,
            name,
            &[FieldError::invalid("metadata.name", &json!(requested_name), detail)],
        ));
    }
    let service_account =
        get_latest(authenticator, &resources::SERVICE_ACCOUNTS, namespace, name).await?;
    let requested_uid = meta::uid(&request);
    let actual_uid = uid(&service_account);
    if !requested_uid.is_empty() && requested_uid != actual_uid {
        let message = format!(
            "the UID in the token request ({requested_uid}) does not match the UID of the service \
             account ({actual_uid})"
        );
        return Err(Status::conflict(GROUP, KIND, name, &message));
    }
    check_expiration(seconds)?;
    let mut bound = BoundObjects {
        namespace: namespace.to_owned(),
        serviceaccount: Reference { name: name.to_owned(), uid: actual_uid.clone() },
        ..BoundObjects::default()
    };
    if let Some(object) = &spec.bound_object_ref {
        bind(authenticator, object, &mut bound).await?;
    }
    let issued_at = now.as_second();
    let is_for_api =
        spec.audiences.iter().all(|audience| authenticator.audiences().contains(audience));
    let is_pod_token = bound.pod.is_some() && seconds == POD_TOKEN_EXPIRATION_SECONDS && is_for_api;
    let extended = authenticator.extended_token_lifetime().filter(|_| is_pod_token);
    let extended = extended.and_then(|lifetime| i64::try_from(lifetime.as_secs()).ok());
    bound.warnafter = extended.map(|_| issued_at + seconds);
    let claims = Claims {
        aud: spec.audiences,
        exp: issued_at + extended.unwrap_or(seconds),
        iat: issued_at,
        iss: authenticator.issuer().to_owned(),
        jti: Uuid::new_v4().to_string(),
        nbf: issued_at,
        sub: user::service_account_name(namespace, name),
        bound,
    };
    let token = authenticator.keys().issue(&claims).await;
    let token = token
        .map_err(|error| Status::internal_error(format!("failed to generate token: {error:#}")))?;
    let expires = Timestamp::from_second(issued_at + seconds)
        .map_err(|error| Status::internal_error(error.to_string()))?;
    request["kind"] = json!(KIND);
    request["apiVersion"] = json!(format!("{GROUP}/v1"));
    request["metadata"] = json!({
        "name": name,
        "namespace": namespace,
        "uid": actual_uid,
        "creationTimestamp": format!("{now:.0}"),
    });
    request["spec"]["boundObjectRef"] =
        request["spec"].get("boundObjectRef").cloned().unwrap_or_default();
    request["status"] = json!({"token": token, "expirationTimestamp": format!("{expires:.0}")});
    Ok(IssuedToken { response: request, credential_id: format!("JTI={}", claims.jti) })
}

fn check_expiration(seconds: i64) -> Result<(), Status> {
    let detail = if seconds < EXPIRATION_SECONDS_MIN {
        "may not specify a duration less than 10 minutes"
    } else if seconds > EXPIRATION_SECONDS_MAX {
        "may not specify a duration larger than 2^32 seconds"
    } else {
        return Ok(());
    };
    let error = FieldError::invalid("spec.expirationSeconds", &json!(seconds), detail);
    Err(Status::invalid(GROUP, KIND, "", &[error]))
}

/// Binds a token to a pod (with its node), a node or a secret.
async fn bind(
    authenticator: &Authenticator,
    object: &BoundObject,
    bound: &mut BoundObjects,
) -> Result<(), Status> {
    // The version is ignored and may be omitted.
    let (group, version) = object.api_version.split_once('/').unwrap_or(("", &object.api_version));
    let key = match (group, object.kind.as_str()) {
        ("", "Pod") => resources::PODS,
        ("", "Node") => resources::NODES,
        ("", "Secret") => resources::SECRETS,
        (_, kind) => {
            return Err(Status::bad_request(format!(
                "cannot bind token to object of type {group}/{version}, Kind={kind}"
            )));
        }
    };
    if object.name.is_empty() {
        return Err(Status::bad_request("Name parameter required."));
    }
    let namespace = if key.namespaced { bound.namespace.clone() } else { String::new() };
    let stored = get_latest(authenticator, &key, &namespace, &object.name).await?;
    if key == resources::PODS {
        let service_account = &bound.serviceaccount.name;
        if stored["spec"]["serviceAccountName"].as_str() != Some(service_account) {
            return Err(Status::bad_request(format!(
                "cannot bind token for serviceaccount {service_account:?} to pod running with \
                 different serviceaccount name."
            )));
        }
        if let Some(node) = stored["spec"]["nodeName"].as_str().filter(|node| !node.is_empty()) {
            let stored_node =
                get_cached_or_latest(authenticator, &resources::NODES, "", node).await?;
            bound.node = Some(Reference {
                name: node.to_owned(),
                uid: stored_node.as_ref().map(uid).unwrap_or_default(),
            });
        }
    }
    let reference = Reference { name: object.name.clone(), uid: uid(&stored) };
    if !object.uid.is_empty() && object.uid != reference.uid {
        return Err(Status::conflict(
            "",
            &object.kind,
            &object.name,
            &format!(
                "the UID in the bound object reference ({}) does not match the UID in record. The \
                 object might have been deleted and then recreated",
                object.uid
            ),
        ));
    }
    match key {
        resources::PODS => bound.pod = Some(reference),
        resources::NODES => bound.node = Some(reference),
        _ => bound.secret = Some(reference),
    }
    Ok(())
}

fn uid(object: &Value) -> String {
    object["metadata"]["uid"].as_str().unwrap_or_default().to_owned()
}

async fn get_cached_or_latest(
    authenticator: &Authenticator,
    key: &ResourceKey,
    namespace: &str,
    name: &str,
) -> Result<Option<Value>, Status> {
    match authenticator.objects().get_cached(key, namespace, name) {
        Some(object) => Ok(Some(object)),
        None => authenticator.objects().get_latest(key, namespace, name).await,
    }
}

/// Reads an object consistently: a token bound to a stale UID from the cache would be unusable.
async fn get_latest(
    authenticator: &Authenticator,
    key: &ResourceKey,
    namespace: &str,
    name: &str,
) -> Result<Value, Status> {
    authenticator
        .objects()
        .get_latest(key, namespace, name)
        .await?
        .ok_or_else(|| Status::not_found(key.group, key.plural, name))
}
