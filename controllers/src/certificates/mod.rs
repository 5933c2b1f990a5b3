//! The CertificateSigningRequest (CSR) controllers: approve kubelet requests that are authorized,
//! sign approved requests with the cluster CA or the node CA, and delete old requests.
//! <https://kubernetes.io/docs/reference/access-authn-authz/certificate-signing-requests/>

mod cleaner;
mod csr;
mod key;
mod request;
mod revocations;
mod sign;
mod subject;

use std::{sync::Arc, time::Duration};

use jiff::Timestamp;
use kontiki_api::{
    object::meta, registry::reviews::SUBJECT_ACCESS_REVIEWS,
    resources::CERTIFICATE_SIGNING_REQUESTS,
};
use kontiki_client::{
    Client, DeleteOptions, Error,
    queue::WorkQueue,
    reflector::{Change, ObjectKey, Reflector, ReflectorOptions},
};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use self::csr::{Csr, CsrConditionType};
use crate::run::ignore_not_found;
pub use sign::{Signer, SignerError, Signers};

/// Interval at which each CSR is checked for expiry.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(600);
/// Minimum delay before authorization of a kubelet's CSR is retried. The delay grows with the CSR's
/// age.
const MIN_AUTHORIZATION_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Starts the CSR controllers.
pub fn start(
    context: &std::sync::Arc<crate::context::BaseContext>,
    cancel: CancellationToken,
) -> futures::future::BoxFuture<'static, ()> {
    Box::pin(run(context.options.client.clone(), context.options.signers.clone(), cancel))
}

/// Approves, signs and deletes CSRs until `cancel` is cancelled. Without a signer, nothing is
/// signed.
async fn run(client: Client, signers: Signers, cancel: CancellationToken) {
    let queue = Arc::new(WorkQueue::new("certificate"));
    let change_queue = Arc::clone(&queue);
    let on_change = move |change: &Change<Value>| change_queue.add(change.key.clone());
    let requests = Reflector::start(
        client.clone(),
        CERTIFICATE_SIGNING_REQUESTS,
        ReflectorOptions::default(),
        on_change,
        cancel.clone(),
    );
    requests.synced().await;
    let reconcile = move |key: ObjectKey| {
        let client = client.clone();
        let signers = signers.clone();
        let object = requests.get("", &key.name);
        async move {
            match object {
                Some(object) => reconcile(&client, &signers, &object).await,
                None => Ok(None),
            }
        }
    };
    crate::run::run(queue, "certificate", cancel, reconcile).await;
}

async fn reconcile(
    client: &Client,
    signers: &Signers,
    object: &Value,
) -> Result<Option<Duration>, Error> {
    let csr = Csr::decode(object);
    let name = meta::name(object);
    let now = Timestamp::now();
    if cleaner::is_expired(&csr, now) {
        let options = DeleteOptions::with_uid(meta::uid(object));
        return ignore_not_found(
            client.delete(CERTIFICATE_SIGNING_REQUESTS, "", name, &options).await,
        )
        .map(|()| None);
    }
    if !csr.is_approved_or_denied() {
        return approve(client, &csr, object, now).await.map(Some);
    }
    if csr.needs_signing()
        && let Some(signer) = signers.for_csr(&csr)
    {
        let mut object = object.clone();
        let earliest =
            revocations::CsrRevocations::read(client, &csr).await?.earliest_not_before(&csr);
        match earliest.and_then(|earliest| signer.issue(&csr, now, earliest)) {
            Ok(certificate) => object["status"]["certificate"] = json!(certificate),
            // The CSR is valid, and a Failed condition would be permanent, so retry instead.
            Err(error @ SignerError::Expired(_)) => {
                return Err(Error::Configuration(error.to_string()));
            }
            Err(error) => add_condition(
                &mut object,
                &CsrConditionType::Failed,
                "SignerValidationFailure",
                &error.to_string(),
                now,
            ),
        }
        client.update_status::<()>(CERTIFICATE_SIGNING_REQUESTS, "", name, &object).await?;
    }
    Ok(Some(CLEANUP_INTERVAL))
}

/// Approves a kubelet's client CSR if a SubjectAccessReview allows it. Returns the requeue delay.
async fn approve(
    client: &Client,
    csr: &Csr,
    object: &Value,
    now: Timestamp,
) -> Result<Duration, Error> {
    let Some(permissions) = request::kubelet_permissions(csr) else { return Ok(CLEANUP_INTERVAL) };
    for request::Permission { subresource, message } in permissions {
        let spec = &object["spec"];
        let review = json!({
            "apiVersion": "authorization.k8s.io/v1",
            "kind": "SubjectAccessReview",
            "spec": {
                "user": spec["username"],
                "uid": spec["uid"].as_str().unwrap_or_default(),
                "groups": spec["groups"].as_array().cloned().unwrap_or_default(),
                "extra": spec["extra"].as_object().cloned().unwrap_or_default(),
                "resourceAttributes": {
                    "group": "certificates.k8s.io",
                    "resource": "certificatesigningrequests",
                    "verb": "create",
                    "version": "*",
                    "subresource": subresource,
                },
            },
        });
        let response: Value = client.create(SUBJECT_ACCESS_REVIEWS, "", &review).await?;
        if response["status"]["allowed"] == true {
            let mut object = object.clone();
            add_condition(&mut object, &CsrConditionType::Approved, "AutoApproved", message, now);
            let key = CERTIFICATE_SIGNING_REQUESTS;
            client
                .update_subresource::<()>(key, "", meta::name(&object), "approval", &object)
                .await?;
            return Ok(CLEANUP_INTERVAL);
        }
    }
    // The ClusterRoleBinding that lets nodes join may be created just after the first CSR.
    let created = csr.metadata.creation_timestamp.unwrap_or(now);
    Ok(Duration::try_from(now.duration_since(created))
        .unwrap_or_default()
        .clamp(MIN_AUTHORIZATION_RETRY_DELAY, CLEANUP_INTERVAL))
}

fn add_condition(
    object: &mut Value,
    kind: &CsrConditionType,
    reason: &str,
    message: &str,
    now: Timestamp,
) {
    let time = meta::time(now);
    let condition = json!({
        "type": kind, "status": "True", "reason": reason, "message": message,
        "lastUpdateTime": time, "lastTransitionTime": time,
    });
    let mut conditions = object["status"]["conditions"].as_array().cloned().unwrap_or_default();
    conditions.push(condition);
    object["status"]["conditions"] = Value::Array(conditions);
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use base64::{Engine, prelude::BASE64_STANDARD};
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::*;
    use crate::testing;

    #[tokio::test(start_paused = true)]
    async fn unauthorized_kubelet_csr_is_retried_promptly() {
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name.push(DnType::OrganizationName, "system:nodes");
        parameters.distinguished_name.push(DnType::CommonName, "system:node:a");
        let pem =
            parameters.serialize_request(&KeyPair::generate().unwrap()).unwrap().pem().unwrap();
        let csr = json!({
            "apiVersion": "certificates.k8s.io/v1",
            "kind": "CertificateSigningRequest",
            "metadata": {"name": "a"},
            "spec": {
                "request": BASE64_STANDARD.encode(pem),
                "signerName": request::KUBELET_CLIENT_SIGNER,
                "username": "stranger",
                "usages": ["digital signature", "client auth"],
            },
        });
        let reviews = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
        assert!(
            testing::count_requests(&[start], [csr], [], Duration::from_secs(10), reviews).await
                > 1
        );
    }
}
