//! Parses a CSR, reads its approval state, and validates it against the rules of its signer.

use std::net::IpAddr;

use base64::{Engine, prelude::BASE64_STANDARD};
use rcgen::SanType;
use rustls_pki_types::{CertificateSigningRequestDer, pem::PemObject};
use serde_json::Value;
use x509_parser::{
    certification_request::X509CertificationRequest,
    extensions::{GeneralName, ParsedExtension},
    prelude::FromDer,
    x509::AttributeTypeAndValue,
};

pub const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
pub const KUBELET_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
pub const KUBELET_SERVING: &str = "kubernetes.io/kubelet-serving";
pub const LEGACY: &str = "kubernetes.io/legacy-unknown";
/// Key usages, as opposed to extended key usages.
const KEY_USAGES: [&str; 2] = ["digital signature", "key encipherment"];

/// The contents of a CSR whose signature has been verified.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ParsedRequest {
    /// The subject's original DER.
    pub subject: Vec<u8>,
    /// The original DER of the SubjectPublicKeyInfo.
    pub key: Vec<u8>,
    pub common_name: String,
    pub organizations: Vec<String>,
    /// SANs of the types that Kubernetes supports. Other SANs and extensions are not signed.
    pub names: Vec<SanType>,
}

impl ParsedRequest {
    /// The SAN types present, with upstream's names and in its validation order.
    fn san_types(&self) -> Vec<&'static str> {
        let kind = |name: &SanType| match name {
            SanType::DnsName(_) => "DNS",
            SanType::Rfc822Name(_) => "Email",
            SanType::IpAddress(_) => "IP",
            _ => "URI",
        };
        ["DNS", "Email", "IP", "URI"]
            .into_iter()
            .filter(|wanted| self.names.iter().any(|name| kind(name) == *wanted))
            .collect()
    }
}

/// The request's DER, used for both validation and signing. Returns `None` unless there is exactly
/// one PEM block, because parsers could disagree on which block to use.
pub fn der(object: &Value) -> Option<CertificateSigningRequestDer<'static>> {
    let pem = BASE64_STANDARD.decode(object["spec"]["request"].as_str()?).ok()?;
    let blocks = std::str::from_utf8(&pem).ok()?.matches("-----BEGIN ").count();
    CertificateSigningRequestDer::from_pem_slice(&pem).ok().filter(|_| blocks == 1)
}

/// Parses a CSR and verifies its signature. The error is the reason for rejecting it.
pub fn read(der: &CertificateSigningRequestDer<'_>) -> Result<ParsedRequest, &'static str> {
    let (_, parsed) =
        X509CertificationRequest::from_der(der).map_err(|_| "asn1: structure error")?;
    parsed.verify_signature().map_err(|_| "unable to verify certificate request signature")?;
    let subject = &parsed.certification_request_info.subject;
    // With several common names, an authenticator could use one that was not validated here, and so
    // authenticate a different user.
    if subject.iter_common_name().count() > 1 {
        return Err("the subject must not have more than one common name");
    }
    if subject.iter_attributes().any(|attribute| attribute.as_str().is_err()) {
        return Err("the subject has an attribute that is not a string, use UTF8String");
    }
    let text = |attribute: &AttributeTypeAndValue<'_>| attribute.as_str().map(str::to_owned).ok();
    let mut csr = ParsedRequest {
        subject: subject.as_raw().to_vec(),
        key: parsed.certification_request_info.subject_pki.raw.to_vec(),
        common_name: subject.iter_common_name().find_map(text).unwrap_or_default(),
        organizations: subject.iter_organization().filter_map(text).collect(),
        names: Vec::new(),
    };
    for extension in parsed.requested_extensions().into_iter().flatten() {
        let ParsedExtension::SubjectAlternativeName(alternative) = extension else { continue };
        for name in &alternative.general_names {
            csr.names.extend(known_name(name)?);
        }
    }
    Ok(csr)
}

fn known_name(name: &GeneralName<'_>) -> Result<Option<SanType>, &'static str> {
    let ascii = |text: &str| text.try_into().map_err(|_| "a subject alternative name is not ASCII");
    Ok(Some(match *name {
        GeneralName::DNSName(text) => SanType::DnsName(ascii(text)?),
        GeneralName::RFC822Name(text) => SanType::Rfc822Name(ascii(text)?),
        GeneralName::URI(text) => SanType::URI(ascii(text)?),
        GeneralName::IPAddress(bytes) => {
            let address = <[u8; 4]>::try_from(bytes)
                .map(IpAddr::from)
                .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
            SanType::IpAddress(
                address.map_err(|_| "a subject alternative name is not a valid IP address")?,
            )
        }
        _ => return Ok(None),
    }))
}

fn has_condition(object: &Value, kinds: &[&str]) -> bool {
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| kinds.iter().any(|kind| condition["type"] == *kind))
}

/// Whether the CSR is approved or denied.
pub fn is_decided(object: &Value) -> bool {
    has_condition(object, &["Approved", "Denied"])
}

/// Whether the CSR is approved and awaits a certificate from a built-in signer.
pub fn wants_certificate(object: &Value) -> bool {
    let signed =
        object["status"]["certificate"].as_str().is_some_and(|certificate| !certificate.is_empty());
    let ours = [CLIENT, KUBELET_CLIENT, KUBELET_SERVING, LEGACY];
    let signer = object["spec"]["signerName"].as_str().unwrap_or_default();
    has_condition(object, &["Approved"])
        && !has_condition(object, &["Denied", "Failed"])
        && !signed
        && ours.contains(&signer)
}

pub fn usages(object: &Value) -> Vec<&str> {
    object["spec"]["usages"].as_array().into_iter().flatten().filter_map(Value::as_str).collect()
}

/// Validates a CSR against its signer's rules. Returns the violation, if any.
pub fn refuse(object: &Value, parsed: &ParsedRequest) -> Option<String> {
    let usages = usages(object);
    let kinds = parsed.san_types();
    let is_host = |kind: &str| matches!(kind, "DNS" | "IP");
    let not_allowed = |kind: &&str| format!("{kind} subjectAltNames are not allowed");
    let no_node = || {
        let is_node = parsed.common_name.starts_with("system:node:");
        (!is_node).then(|| "subject common name does not begin with system:node:".to_owned())
    };
    match object["spec"]["signerName"].as_str().unwrap_or_default() {
        CLIENT => match usages
            .iter()
            .find(|usage| **usage != "client auth" && !KEY_USAGES.contains(usage))
        {
            Some(other) => Some(format!("invalid usage for client certificate: {other}")),
            None => (!usages.contains(&"client auth"))
                .then(|| "missing required usage for client certificate: client auth".to_owned()),
        },
        KUBELET_CLIENT | KUBELET_SERVING if parsed.organizations != ["system:nodes"] => {
            Some("subject organization is not system:nodes".to_owned())
        }
        KUBELET_CLIENT => kinds
            .first()
            .map(not_allowed)
            .or_else(no_node)
            .or_else(|| mismatch(&usages, "client auth")),
        KUBELET_SERVING if !kinds.iter().any(|kind| is_host(kind)) => {
            Some("DNS or IP subjectAltName is required".to_owned())
        }
        KUBELET_SERVING => kinds
            .iter()
            .find(|kind| !is_host(kind))
            .map(not_allowed)
            .or_else(|| mismatch(&usages, "server auth"))
            .or_else(no_node),
        _ => None,
    }
}

/// Returns an error unless `usages` are exactly digital signature and `purpose`, plus optionally
/// key encipherment, which only RSA keys support.
fn mismatch(usages: &[&str], purpose: &str) -> Option<String> {
    let mut allowed = [KEY_USAGES[0], KEY_USAGES[1], purpose];
    allowed.sort_unstable();
    let fits = usages.iter().all(|usage| allowed.contains(usage))
        && usages.contains(&KEY_USAGES[0])
        && usages.contains(&purpose);
    (!fits).then(|| format!("usages did not match [{}]", allowed.join(" ")))
}

/// Returns the (subresource, approval message) pairs for auto-approving a kubelet's client CSR. The
/// requester needs permission to create any one of the subresources. `None` if the CSR needs manual
/// approval.
pub fn kubelet_permissions(object: &Value) -> Option<Vec<(&'static str, &'static str)>> {
    if object["spec"]["signerName"] != KUBELET_CLIENT {
        return None;
    }
    let parsed = read(&der(object)?).ok().filter(|parsed| refuse(object, parsed).is_none())?;
    let mut permissions = Vec::new();
    if object["spec"]["username"] == parsed.common_name.as_str() {
        let message = "Auto approving self kubelet client certificate after SubjectAccessReview.";
        permissions.push(("selfnodeclient", message));
    }
    permissions.push((
        "nodeclient",
        "Auto approving kubelet client certificate after SubjectAccessReview.",
    ));
    Some(permissions)
}
