//! Parses the PKCS#10 request in a CSR, and validates it against the rules of its signer.

use std::net::IpAddr;

use base64::{Engine, prelude::BASE64_STANDARD};
use rcgen::SanType;
use rustls_pki_types::{CertificateSigningRequestDer, pem::PemObject};
use x509_parser::{
    certification_request::X509CertificationRequest,
    extensions::{GeneralName, ParsedExtension},
    prelude::FromDer,
    x509::AttributeTypeAndValue,
};

use super::csr::Csr;

pub const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
pub const KUBELET_CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client-kubelet";
pub const KUBELET_SERVING_SIGNER: &str = "kubernetes.io/kubelet-serving";
pub const LEGACY_SIGNER: &str = "kubernetes.io/legacy-unknown";
/// Key usages, as opposed to extended key usages.
const KEY_USAGES: [&str; 2] = ["digital signature", "key encipherment"];

/// Why a request is rejected, whatever its signer.
#[derive(Debug, thiserror::Error)]
pub enum ParseError {
    #[error("asn1: structure error")]
    Malformed,
    #[error("unable to verify certificate request signature")]
    InvalidSignature,
    #[error("the subject must not have more than one common name")]
    MultipleCommonNames,
    #[error("the subject has an attribute that is not a string, use UTF8String")]
    NonStringAttribute,
    #[error("a subject alternative name is not ASCII")]
    NonAsciiSan,
    #[error("a subject alternative name is not a valid IP address")]
    InvalidIpSan,
}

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
    pub sans: Vec<SanType>,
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
            .filter(|san_type| self.sans.iter().any(|name| kind(name) == *san_type))
            .collect()
    }
}

/// The request's DER, used for both validation and signing. Returns `None` unless there is exactly
/// one PEM block, because parsers could disagree on which block to use.
pub fn der(csr: &Csr) -> Option<CertificateSigningRequestDer<'static>> {
    let pem = BASE64_STANDARD.decode(&csr.spec.request).ok()?;
    let blocks = std::str::from_utf8(&pem).ok()?.matches("-----BEGIN ").count();
    CertificateSigningRequestDer::from_pem_slice(&pem).ok().filter(|_| blocks == 1)
}

/// Parses a CSR and verifies its signature.
pub fn parse(der: &CertificateSigningRequestDer<'_>) -> Result<ParsedRequest, ParseError> {
    let (_, parsed) = X509CertificationRequest::from_der(der).map_err(|_| ParseError::Malformed)?;
    parsed.verify_signature().map_err(|_| ParseError::InvalidSignature)?;
    let subject = &parsed.certification_request_info.subject;
    // With several common names, an authenticator could use one that was not validated here, and so
    // authenticate a different user.
    if subject.iter_common_name().count() > 1 {
        return Err(ParseError::MultipleCommonNames);
    }
    if subject.iter_attributes().any(|attribute| attribute.as_str().is_err()) {
        return Err(ParseError::NonStringAttribute);
    }
    let text = |attribute: &AttributeTypeAndValue<'_>| attribute.as_str().map(str::to_owned).ok();
    let mut csr = ParsedRequest {
        subject: subject.as_raw().to_vec(),
        key: parsed.certification_request_info.subject_pki.raw.to_vec(),
        common_name: subject.iter_common_name().find_map(text).unwrap_or_default(),
        organizations: subject.iter_organization().filter_map(text).collect(),
        sans: Vec::new(),
    };
    for extension in parsed.requested_extensions().into_iter().flatten() {
        let ParsedExtension::SubjectAlternativeName(san_extension) = extension else { continue };
        for name in &san_extension.general_names {
            csr.sans.extend(convert_san(name)?);
        }
    }
    Ok(csr)
}

fn convert_san(name: &GeneralName<'_>) -> Result<Option<SanType>, ParseError> {
    let ascii = |text: &str| text.try_into().map_err(|_| ParseError::NonAsciiSan);
    Ok(Some(match *name {
        GeneralName::DNSName(text) => SanType::DnsName(ascii(text)?),
        GeneralName::RFC822Name(text) => SanType::Rfc822Name(ascii(text)?),
        GeneralName::URI(text) => SanType::URI(ascii(text)?),
        GeneralName::IPAddress(bytes) => {
            let address = <[u8; 4]>::try_from(bytes)
                .map(IpAddr::from)
                .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
            SanType::IpAddress(address.map_err(|_| ParseError::InvalidIpSan)?)
        }
        _ => return Ok(None),
    }))
}

/// Validates a CSR against its signer's rules. Returns the violation, if any.
pub fn signer_violation(csr: &Csr, parsed: &ParsedRequest) -> Option<String> {
    let usages = csr.usages();
    let san_types = parsed.san_types();
    let is_host = |kind: &str| matches!(kind, "DNS" | "IP");
    let not_allowed = |kind: &&str| format!("{kind} subjectAltNames are not allowed");
    let common_name_violation = || {
        let is_node = parsed.common_name.starts_with("system:node:");
        (!is_node).then(|| "subject common name does not begin with system:node:".to_owned())
    };
    match csr.spec.signer_name.as_str() {
        CLIENT_SIGNER => match usages
            .iter()
            .find(|usage| **usage != "client auth" && !KEY_USAGES.contains(usage))
        {
            Some(other) => Some(format!("invalid usage for client certificate: {other}")),
            None => (!usages.contains(&"client auth"))
                .then(|| "missing required usage for client certificate: client auth".to_owned()),
        },
        KUBELET_CLIENT_SIGNER | KUBELET_SERVING_SIGNER
            if parsed.organizations != ["system:nodes"] =>
        {
            Some("subject organization is not system:nodes".to_owned())
        }
        KUBELET_CLIENT_SIGNER => san_types
            .first()
            .map(not_allowed)
            .or_else(common_name_violation)
            .or_else(|| usage_violation(&usages, "client auth")),
        KUBELET_SERVING_SIGNER if !san_types.iter().any(|kind| is_host(kind)) => {
            Some("DNS or IP subjectAltName is required".to_owned())
        }
        KUBELET_SERVING_SIGNER => san_types
            .iter()
            .find(|kind| !is_host(kind))
            .map(not_allowed)
            .or_else(|| usage_violation(&usages, "server auth"))
            .or_else(common_name_violation),
        _ => None,
    }
}

/// Returns an error unless `usages` are exactly digital signature and `purpose`, plus optionally
/// key encipherment, which only RSA keys support.
fn usage_violation(usages: &[&str], purpose: &str) -> Option<String> {
    let mut allowed = [KEY_USAGES[0], KEY_USAGES[1], purpose];
    allowed.sort_unstable();
    let is_valid = usages.iter().all(|usage| allowed.contains(usage))
        && usages.contains(&KEY_USAGES[0])
        && usages.contains(&purpose);
    (!is_valid).then(|| format!("usages did not match [{}]", allowed.join(" ")))
}

/// A permission that allows the automatic approval of a CSR.
#[derive(Debug, PartialEq, Eq)]
pub struct Permission {
    /// The subresource of CSRs that the requester must be allowed to create.
    pub subresource: &'static str,
    /// The message of the Approved condition.
    pub message: &'static str,
}

/// The permissions of which any one suffices to approve a kubelet's client CSR. `None` if the CSR
/// needs manual approval.
pub fn kubelet_permissions(csr: &Csr) -> Option<Vec<Permission>> {
    if csr.spec.signer_name != KUBELET_CLIENT_SIGNER {
        return None;
    }
    let parsed = parse(&der(csr)?).ok().filter(|parsed| signer_violation(csr, parsed).is_none())?;
    let mut permissions = Vec::new();
    if csr.spec.username == parsed.common_name {
        let message = "Auto approving self kubelet client certificate after SubjectAccessReview.";
        permissions.push(Permission { subresource: "selfnodeclient", message });
    }
    permissions.push(Permission {
        subresource: "nodeclient",
        message: "Auto approving kubelet client certificate after SubjectAccessReview.",
    });
    Some(permissions)
}
