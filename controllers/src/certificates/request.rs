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
/// Usages that say what is done with the key, not for which purpose.
const OF_KEYS: [&str; 2] = ["digital signature", "key encipherment"];

/// What a request asks for, and is proved to be of whoever has its key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ParsedRequest {
    /// The subject as it was written, DER.
    pub subject: Vec<u8>,
    /// The key with its algorithm as they were written, DER.
    pub key: Vec<u8>,
    pub common_name: String,
    pub organizations: Vec<String>,
    /// Alternative names of the kinds that Kubernetes knows. Whatever else a request has is not signed.
    pub names: Vec<SanType>,
}

impl ParsedRequest {
    /// What Kubernetes calls the kinds of its alternative names, in the order in which it objects to them.
    fn kinds_of_names(&self) -> Vec<&'static str> {
        let kind = |name: &SanType| match name {
            SanType::DnsName(_) => "DNS",
            SanType::Rfc822Name(_) => "Email",
            SanType::IpAddress(_) => "IP",
            _ => "URI",
        };
        ["DNS", "Email", "IP", "URI"].into_iter().filter(|wanted| self.names.iter().any(|name| kind(name) == *wanted)).collect()
    }
}

/// The request itself: what is judged and what is signed are these same bytes. `None` where there is none, and where there
/// are several blocks, of which others might read another one.
pub fn der(object: &Value) -> Option<CertificateSigningRequestDer<'static>> {
    let pem = BASE64_STANDARD.decode(object["spec"]["request"].as_str()?).ok()?;
    let blocks = std::str::from_utf8(&pem).ok()?.matches("-----BEGIN ").count();
    CertificateSigningRequestDer::from_pem_slice(&pem).ok().filter(|_| blocks == 1)
}

/// Reads a request, or says why it is not to be signed.
pub fn read(der: &CertificateSigningRequestDer<'_>) -> Result<ParsedRequest, &'static str> {
    let (_, parsed) = X509CertificationRequest::from_der(der).map_err(|_| "asn1: structure error")?;
    parsed.verify_signature().map_err(|_| "unable to verify certificate request signature")?;
    let subject = &parsed.certification_request_info.subject;
    // Who reads another one than is judged here would take the certificate for somebody else's.
    if subject.iter_common_name().count() > 1 {
        return Err("the subject must not have more than one common name");
    }
    if subject.iter_attributes().any(|attribute| attribute.as_str().is_err()) {
        return Err("the subject has an attribute that is not a string, use UTF8String");
    }
    let text = |attribute: &AttributeTypeAndValue<'_>| attribute.as_str().map(str::to_owned).ok();
    let mut asked = ParsedRequest {
        subject: subject.as_raw().to_vec(),
        key: parsed.certification_request_info.subject_pki.raw.to_vec(),
        common_name: subject.iter_common_name().find_map(text).unwrap_or_default(),
        organizations: subject.iter_organization().filter_map(text).collect(),
        names: Vec::new(),
    };
    for extension in parsed.requested_extensions().into_iter().flatten() {
        let ParsedExtension::SubjectAlternativeName(alternative) = extension else { continue };
        for name in &alternative.general_names {
            asked.names.extend(known_name(name)?);
        }
    }
    Ok(asked)
}

fn known_name(name: &GeneralName<'_>) -> Result<Option<SanType>, &'static str> {
    let ascii = |text: &str| text.try_into().map_err(|_| "a subject alternative name is not ASCII");
    Ok(Some(match *name {
        GeneralName::DNSName(text) => SanType::DnsName(ascii(text)?),
        GeneralName::RFC822Name(text) => SanType::Rfc822Name(ascii(text)?),
        GeneralName::URI(text) => SanType::URI(ascii(text)?),
        GeneralName::IPAddress(bytes) => {
            let address = <[u8; 4]>::try_from(bytes).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
            SanType::IpAddress(address.map_err(|_| "a subject alternative name is not a valid IP address")?)
        }
        _ => return Ok(None),
    }))
}

fn has_condition(object: &Value, kinds: &[&str]) -> bool {
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| kinds.iter().any(|kind| condition["type"] == *kind))
}

/// Whether somebody has approved or denied it.
pub fn is_decided(object: &Value) -> bool {
    has_condition(object, &["Approved", "Denied"])
}

/// Whether it is approved and waits for one of the cluster's own signers.
pub fn wants_certificate(object: &Value) -> bool {
    let signed = object["status"]["certificate"].as_str().is_some_and(|certificate| !certificate.is_empty());
    let ours = [CLIENT, KUBELET_CLIENT, KUBELET_SERVING, LEGACY];
    let signer = object["spec"]["signerName"].as_str().unwrap_or_default();
    has_condition(object, &["Approved"]) && !has_condition(object, &["Denied", "Failed"]) && !signed && ours.contains(&signer)
}

/// Usages of a request.
pub fn usages(object: &Value) -> Vec<&str> {
    object["spec"]["usages"].as_array().into_iter().flatten().filter_map(Value::as_str).collect()
}

/// Why a signer does not sign a request, if it does not.
pub fn refuse(object: &Value, asked: &ParsedRequest) -> Option<String> {
    let (usages, kinds) = (usages(object), asked.kinds_of_names());
    let is_host = |kind: &str| matches!(kind, "DNS" | "IP");
    let not_allowed = |kind: &&str| format!("{kind} subjectAltNames are not allowed");
    let no_node = || {
        let is_node = asked.common_name.starts_with("system:node:");
        (!is_node).then(|| "subject common name does not begin with system:node:".to_owned())
    };
    match object["spec"]["signerName"].as_str().unwrap_or_default() {
        CLIENT => match usages.iter().find(|usage| **usage != "client auth" && !OF_KEYS.contains(usage)) {
            Some(other) => Some(format!("invalid usage for client certificate: {other}")),
            None => (!usages.contains(&"client auth"))
                .then(|| "missing required usage for client certificate: client auth".to_owned()),
        },
        KUBELET_CLIENT | KUBELET_SERVING if asked.organizations != ["system:nodes"] => {
            Some("subject organization is not system:nodes".to_owned())
        }
        KUBELET_CLIENT => kinds.first().map(not_allowed).or_else(no_node).or_else(|| mismatch(&usages, "client auth")),
        KUBELET_SERVING if !kinds.iter().any(|kind| is_host(kind)) => Some("DNS or IP subjectAltName is required".to_owned()),
        KUBELET_SERVING => kinds
            .iter()
            .find(|kind| !is_host(kind))
            .map(not_allowed)
            .or_else(|| mismatch(&usages, "server auth"))
            .or_else(no_node),
        _ => None,
    }
}

/// What is wrong with usages that are not a kubelet's for one purpose. Only keys of RSA encipher.
fn mismatch(usages: &[&str], purpose: &str) -> Option<String> {
    let mut allowed = [OF_KEYS[0], OF_KEYS[1], purpose];
    allowed.sort_unstable();
    let fits = usages.iter().all(|usage| allowed.contains(usage)) && usages.contains(&OF_KEYS[0]) && usages.contains(&purpose);
    (!fits).then(|| format!("usages did not match [{}]", allowed.join(" ")))
}

/// Permissions of which one lets a kubelet have its client certificate at once, with what is said then; `None` for
/// requests that people decide.
pub fn kubelet_permissions(object: &Value) -> Option<Vec<(&'static str, &'static str)>> {
    if object["spec"]["signerName"] != KUBELET_CLIENT {
        return None;
    }
    let asked = read(&der(object)?).ok().filter(|asked| refuse(object, asked).is_none())?;
    let mut permissions = Vec::new();
    if object["spec"]["username"] == asked.common_name.as_str() {
        let message = "Auto approving self kubelet client certificate after SubjectAccessReview.";
        permissions.push(("selfnodeclient", message));
    }
    permissions.push(("nodeclient", "Auto approving kubelet client certificate after SubjectAccessReview."));
    Some(permissions)
}
