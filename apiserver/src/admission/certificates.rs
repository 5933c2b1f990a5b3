//! `CertificateApproval`, `CertificateSigning` and `CertificateSubjectRestriction`. Also validates
//! issued certificates and records the requester of a CertificateSigningRequest, which only the
//! server may set.
//! <https://kubernetes.io/docs/reference/access-authn-authz/certificate-signing-requests/>

use async_trait::async_trait;
use kontiki_api::{
    field::FieldError,
    object::{Pointer, meta, text},
    resources::CERTIFICATE_SIGNING_REQUESTS,
    status::Status,
};
use serde_json::{Value, json};

use super::{Context, Operation, Plugin, Request};
use crate::{
    auth::{UserInfo, signing_request},
    authorization::Attributes,
};

const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";

/// Records the requesting user in the CSR's spec.
pub struct CertificateRequester;

#[async_trait]
impl Plugin for CertificateRequester {
    fn name(&self) -> &'static str {
        "CertificateRequester"
    }

    fn is_mandatory(&self) -> bool {
        true
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.operation == Operation::Create && request.is(&CERTIFICATE_SIGNING_REQUESTS)
    }

    async fn mutate(
        &self,
        _: &Context,
        request: &Request<'_>,
        object: &mut Value,
        _: &Value,
    ) -> Result<(), Status> {
        record_requester(request.user, object);
        Ok(())
    }
}

fn record_requester(user: &UserInfo, object: &mut Value) {
    let spec = &mut object["spec"];
    spec["username"] = json!(user.name);
    spec["groups"] = json!(user.groups);
    let optional = [
        ("uid", (!user.uid.is_empty()).then(|| json!(user.uid))),
        ("extra", (!user.extra.is_empty()).then(|| json!(user.extra))),
    ];
    for (field, value) in optional {
        match (value, spec.as_object_mut()) {
            (Some(value), _) => spec[field] = value,
            (None, Some(spec)) => {
                spec.remove(field);
            }
            (None, None) => {}
        }
    }
}

/// Parses and validates PEM requests and certificates, which the kind's own validation does not
/// cover.
pub struct CertificateContents;

#[async_trait]
impl Plugin for CertificateContents {
    fn name(&self) -> &'static str {
        "CertificateContents"
    }

    fn is_mandatory(&self) -> bool {
        true
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        match request.operation {
            Operation::Create => request.is(&CERTIFICATE_SIGNING_REQUESTS),
            Operation::Update => request.is_subresource(&CERTIFICATE_SIGNING_REQUESTS, "status"),
            _ => false,
        }
    }

    async fn validate(
        &self,
        _: &Context,
        _: &Request<'_>,
        new: &Value,
        old: &Value,
    ) -> Result<(), Status> {
        let key = &CERTIFICATE_SIGNING_REQUESTS;
        validation_error(new, old).map_or(Ok(()), |error| {
            Err(Status::invalid(key.group, key.kind, meta::name(new), &[error]))
        })
    }
}

/// Validates `spec.request` on create, and a changed `status.certificate` on update.
fn validation_error(new: &Value, old: &Value) -> Option<FieldError> {
    if old.is_null() {
        let request = &new["spec"]["request"];
        let error = signing_request::verify(request.as_str().unwrap_or_default()).err()?;
        return Some(FieldError::invalid("spec.request", request, error.to_string()));
    }
    let certificate = text(new, "/status/certificate");
    if certificate.is_empty() || certificate == text(old, "/status/certificate") {
        return None;
    }
    let error = signing_request::check_certificates(certificate).err()?;
    Some(FieldError::invalid("status.certificate", &json!("<certificate data>"), error.to_string()))
}

/// Whether the user is authorized for `verb` on the signer, by its name or its `domain/*` wildcard.
async fn is_authorized_for_signer(
    context: &Context,
    user: &UserInfo,
    verb: &str,
    signer: &str,
) -> Result<bool, Status> {
    let domain = signer.split_once('/').map_or(signer, |(domain, _)| domain);
    for name in [signer.to_owned(), format!("{domain}/*")] {
        let attributes = Attributes {
            verb: verb.to_owned(),
            group: "certificates.k8s.io".to_owned(),
            version: "*".to_owned(),
            resource: "signers".to_owned(),
            name,
            ..Attributes::default()
        };
        if context.access.decide(user, &attributes).await?.is_allowed() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Requires the `approve` permission on the signer to update a CSR's approval.
pub struct CertificateApproval;

#[async_trait]
impl Plugin for CertificateApproval {
    fn name(&self) -> &'static str {
        "CertificateApproval"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.operation == Operation::Update
            && request.is_subresource(&CERTIFICATE_SIGNING_REQUESTS, "approval")
    }

    async fn validate(
        &self,
        context: &Context,
        request: &Request<'_>,
        _: &Value,
        old: &Value,
    ) -> Result<(), Status> {
        let signer = text(old, "/spec/signerName");
        if is_authorized_for_signer(context, request.user, "approve", signer).await? {
            return Ok(());
        }
        Err(request.forbidden(format!(
            "user not permitted to approve requests with signerName {signer:?}"
        )))
    }
}

/// Requires the `sign` permission on the signer to change a CSR's certificate or conditions through
/// `status`.
pub struct CertificateSigning;

#[async_trait]
impl Plugin for CertificateSigning {
    fn name(&self) -> &'static str {
        "CertificateSigning"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.operation == Operation::Update
            && request.is_subresource(&CERTIFICATE_SIGNING_REQUESTS, "status")
    }

    async fn validate(
        &self,
        context: &Context,
        request: &Request<'_>,
        new: &Value,
        old: &Value,
    ) -> Result<(), Status> {
        let signer = text(old, "/spec/signerName");
        if !changes_certificate_or_conditions(new, old)
            || is_authorized_for_signer(context, request.user, "sign", signer).await?
        {
            return Ok(());
        }
        Err(request
            .forbidden(format!("user not permitted to sign requests with signerName {signer:?}")))
    }
}

/// Whether a status update changes the certificate or the conditions.
fn changes_certificate_or_conditions(new: &Value, old: &Value) -> bool {
    new.at("/status/certificate") != old.at("/status/certificate")
        || new.at("/status/conditions") != old.at("/status/conditions")
}

/// Rejects CSRs for an API server client certificate in the `system:masters` group.
pub struct CertificateSubjectRestriction;

#[async_trait]
impl Plugin for CertificateSubjectRestriction {
    fn name(&self) -> &'static str {
        "CertificateSubjectRestriction"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.operation == Operation::Create && request.is(&CERTIFICATE_SIGNING_REQUESTS)
    }

    async fn validate(
        &self,
        _: &Context,
        request: &Request<'_>,
        object: &Value,
        _: &Value,
    ) -> Result<(), Status> {
        if text(object, "/spec/signerName") != CLIENT_SIGNER {
            return Ok(());
        }
        let parsed = signing_request::parse(text(object, "/spec/request"))
            .map_err(|error| request.forbidden(format!("failed to parse CSR: {error}")))?;
        if parsed.organizations.iter().any(|group| group == "system:masters") {
            let message =
                format!("use of {CLIENT_SIGNER} signer with system:masters group is not allowed");
            return Err(request.forbidden(message));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use base64::{Engine, prelude::BASE64_STANDARD};
    use http::Method;

    use super::*;
    use crate::{service::Handle, testing};

    const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";

    /// Creates a CSR for `signer` with `group` as the subject's organization.
    async fn create_csr(
        handle: &Handle,
        name: &str,
        signer: &str,
        group: &str,
    ) -> (http::StatusCode, Value) {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::OrganizationName, group);
        let pem = params.serialize_request(&key).unwrap().pem().unwrap();
        let spec = json!({
            "request": BASE64_STANDARD.encode(pem),
            "signerName": signer,
            "usages": ["client auth"],
        });
        let csr = json!({"metadata": {"name": name}, "spec": spec});
        testing::call(handle, &UserInfo::apiserver(), Method::POST, REQUESTS, &csr).await
    }

    /// Grants the user `jane` one verb on the named object of `resources`.
    async fn grant(handle: &Handle, verb: &str, resources: &[&str], name: &str) {
        let rule = json!({
            "verbs": [verb],
            "apiGroups": ["certificates.k8s.io"],
            "resources": resources,
            "resourceNames": [name],
        });
        let role =
            json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": verb});
        let jane = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "jane"});
        for (kind, object) in [
            ("clusterroles", json!({"metadata": {"name": verb}, "rules": [rule]})),
            (
                "clusterrolebindings",
                json!({"metadata": {"name": verb}, "roleRef": role, "subjects": [jane]}),
            ),
        ] {
            let path = format!("/apis/rbac.authorization.k8s.io/v1/{kind}");
            let (code, body) =
                testing::call(handle, &UserInfo::apiserver(), Method::POST, &path, &object).await;
            assert_eq!(code, 201, "{body}");
        }
    }

    #[tokio::test]
    async fn approving_and_signing_each_need_a_permission_on_the_signer() {
        let handle = testing::server().await;
        let jane = UserInfo::authenticated("jane", [""; 0]);
        assert_eq!(create_csr(&handle, "a", "example.com/a", "dev").await.0, 201);
        grant(
            &handle,
            "patch",
            &["certificatesigningrequests/approval", "certificatesigningrequests/status"],
            "a",
        )
        .await;
        let approved = json!({"type": "Approved", "status": "True"});
        let failed = json!({"type": "Failed", "status": "True"});
        for (subresource, verb, conditions) in [
            ("approval", "approve", json!([approved])),
            ("status", "sign", json!([approved, failed])),
        ] {
            let path = format!("{REQUESTS}/a/{subresource}");
            let patch = json!({"status": {"conditions": conditions}});
            let (code, body) = testing::call(&handle, &jane, Method::PATCH, &path, &patch).await;
            let message =
                format!("user not permitted to {verb} requests with signerName \"example.com/a\"");
            assert!(code == 403 && text(&body, "/message").ends_with(&message), "{body}");
            grant(&handle, verb, &["signers"], "example.com/a").await;
            let (code, body) = testing::call(&handle, &jane, Method::PATCH, &path, &patch).await;
            assert_eq!(code, 200, "{body}");
        }
    }

    #[tokio::test]
    async fn client_csr_for_system_masters_is_rejected() {
        let handle = testing::server().await;
        let (code, body) = create_csr(&handle, "a", CLIENT_SIGNER, "system:masters").await;
        let message = "use of kubernetes.io/kube-apiserver-client signer with system:masters \
                       group is not allowed";
        assert!(code == 403 && text(&body, "/message").ends_with(message), "{body}");
        for (name, signer, group) in
            [("b", CLIENT_SIGNER, "dev"), ("c", "example.com/a", "system:masters")]
        {
            let (code, body) = create_csr(&handle, name, signer, group).await;
            assert_eq!(code, 201, "{body}");
        }
    }

    #[tokio::test]
    async fn signer_permission_supports_domain_wildcard() {
        let handle = testing::server().await;
        let post = async |kind: &str, object: Value| {
            let path = format!("/apis/rbac.authorization.k8s.io/v1/{kind}");
            let (code, body) =
                testing::call(&handle, &UserInfo::apiserver(), Method::POST, &path, &object).await;
            assert_eq!(code, 201, "{body}");
        };
        for (name, signer) in [("one", "a.io/b"), ("domain", "c.io/*")] {
            let rule = json!({
                "verbs": ["approve"],
                "apiGroups": ["certificates.k8s.io"],
                "resources": ["signers"],
                "resourceNames": [signer],
            });
            post("clusterroles", json!({"metadata": {"name": name}, "rules": [rule]})).await;
            let role = json!({
                "apiGroup": "rbac.authorization.k8s.io",
                "kind": "ClusterRole",
                "name": name,
            });
            let jane =
                json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "jane"});
            post(
                "clusterrolebindings",
                json!({"metadata": {"name": name}, "roleRef": role, "subjects": [jane]}),
            )
            .await;
        }
        let jane = UserInfo::authenticated("jane", [""; 0]);
        for (verb, signer, expected) in [
            ("approve", "a.io/b", true),
            ("approve", "a.io/x", false),
            ("approve", "c.io/x", true),
            ("sign", "a.io/b", false),
        ] {
            assert_eq!(
                is_authorized_for_signer(handle.server().admission.context(), &jane, verb, signer)
                    .await,
                Ok(expected),
                "{verb} {signer}"
            );
        }
    }

    #[test]
    fn invalid_pem_is_rejected_unless_unchanged() {
        let csr_with = |certificate: &str| {
            json!({
                "spec": {"request": "eA=="},
                "status": {"certificate": certificate},
            })
        };
        assert_eq!(
            validation_error(&csr_with(""), &Value::Null).map(|error| error.field).as_deref(),
            Some("spec.request")
        );
        assert_eq!(
            validation_error(&csr_with("eA=="), &csr_with("")).map(|error| error.field).as_deref(),
            Some("status.certificate")
        );
        assert_eq!(validation_error(&csr_with("eA=="), &csr_with("eA==")), None);
    }

    #[test]
    fn requester_overwrites_client_supplied_identity() {
        let mut object = json!({"spec": {"username": "root", "uid": "0", "extra": {"a": ["b"]}}});
        record_requester(&UserInfo::authenticated("jane", ["dev"]), &mut object);
        assert_eq!(
            object["spec"],
            json!({"username": "jane", "groups": ["dev", "system:authenticated"]})
        );
    }

    #[tokio::test]
    async fn approval_rejects_invalid_metadata() {
        let handle = testing::server().await;
        let user = UserInfo::apiserver();
        let (code, body) = create_csr(&handle, "a", "example.com/a", "dev").await;
        assert_eq!(code, 201, "{body}");
        let path = format!("{REQUESTS}/a/approval");
        for (label, expected) in [("no label", 422), ("label", 200)] {
            let status = json!({"conditions": [{"type": "Approved", "status": "True"}]});
            let patch = json!({"metadata": {"labels": {"a": label}}, "status": status});
            let (code, body) = testing::call(&handle, &user, Method::PATCH, &path, &patch).await;
            assert_eq!(code, expected, "{body}");
        }
    }
}
