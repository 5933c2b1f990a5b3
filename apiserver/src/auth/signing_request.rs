//! Parses a certificate signing request: the requested subject and names.
//!
//! In: base64-encoded PEM, as in `spec.request` of a CertificateSigningRequest. Out: the names, or
//! a parse error. The certificates that a signer returns are validated here too.

use std::ops::RangeInclusive;

use base64::{Engine, prelude::BASE64_STANDARD};
use rustls_pki_types::{CertificateSigningRequestDer, pem::PemObject};
use x509_parser::{
    asn1_rs::Tag,
    certificate::X509Certificate,
    certification_request::X509CertificationRequest,
    error::X509Error,
    extensions::{GeneralName, ParsedExtension},
    pem::Pem,
    prelude::FromDer,
    public_key::PublicKey,
    x509::AttributeTypeAndValue,
};

/// Maximum size of an encoded request.
const BYTES_MAX: usize = 64 * 1024;
/// RSA key sizes for which signature verification is supported.
const RSA_BITS: RangeInclusive<usize> = 2048..=8192;

/// The subject and subject alternative names (SANs) of a CSR.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SigningRequest {
    /// The common name (CN), used as the user name. If there are several, the last is used, as in
    /// Kubernetes' signers and servers.
    pub common_name: String,
    /// The organizations (O), used as the user's groups.
    pub organizations: Vec<String>,
    /// DNS SANs.
    pub dns_names: Vec<String>,
    /// Number of IP address SANs.
    pub ip_address_count: usize,
    /// Number of other SANs, such as email addresses and URIs.
    pub other_name_count: usize,
}

/// An invalid `spec.request`. The messages are those of Go's parsers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CsrError {
    #[error("the request is too large")]
    TooLarge,
    #[error("illegal base64 data")]
    NotBase64,
    #[error("PEM block type must be CERTIFICATE REQUEST")]
    NotPem,
    #[error("asn1: structure error")]
    Malformed,
    #[error("crypto/rsa: verification error")]
    RsaSignature,
    #[error("x509: ECDSA verification failure")]
    EcdsaSignature,
    #[error("x509: Ed25519 verification failure")]
    Ed25519Signature,
}

/// An invalid `status.certificate`.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("illegal base64 data")]
    NotBase64,
    /// Holds the label of the PEM block.
    #[error("only CERTIFICATE PEM blocks are allowed, found {0:?}")]
    UnexpectedBlock(String),
    #[error("x509: malformed certificate")]
    Malformed,
    #[error("must contain at least one CERTIFICATE PEM block")]
    Empty,
}

fn der(encoded: &str) -> Result<CertificateSigningRequestDer<'static>, CsrError> {
    if encoded.len() > BYTES_MAX {
        return Err(CsrError::TooLarge);
    }
    let pem = BASE64_STANDARD.decode(encoded).map_err(|_| CsrError::NotBase64)?;
    CertificateSigningRequestDer::from_pem_slice(&pem).map_err(|_| CsrError::NotPem)
}

/// Verifies the CSR's self-signature, which proves possession of the private key. Unsupported
/// algorithms are left to the signer.
pub fn verify(encoded: &str) -> Result<(), CsrError> {
    let der = der(encoded)?;
    let (_, parsed) = X509CertificationRequest::from_der(&der).map_err(|_| CsrError::Malformed)?;
    let failure = match parsed.certification_request_info.subject_pki.parsed() {
        Ok(PublicKey::RSA(key)) if !RSA_BITS.contains(&key.key_size()) => return Ok(()),
        Ok(PublicKey::RSA(_)) => CsrError::RsaSignature,
        Ok(PublicKey::EC(_)) => CsrError::EcdsaSignature,
        _ => CsrError::Ed25519Signature,
    };
    if let Err(X509Error::SignatureVerificationError) = parsed.verify_signature() {
        Err(failure)
    } else {
        Ok(())
    }
}

/// Validates that `status.certificate` holds one or more PEM certificates and no other PEM blocks.
pub fn check_certificates(encoded: &str) -> Result<(), CertificateError> {
    let text = BASE64_STANDARD.decode(encoded).map_err(|_| CertificateError::NotBase64)?;
    let mut count = 0;
    for block in Pem::iter_from_buffer(&text).filter_map(Result::ok) {
        if block.label != "CERTIFICATE" {
            return Err(CertificateError::UnexpectedBlock(block.label));
        }
        if X509Certificate::from_der(&block.contents).is_err() {
            return Err(CertificateError::Malformed);
        }
        count += 1;
    }
    if count == 0 { Err(CertificateError::Empty) } else { Ok(()) }
}

/// Decodes a subject attribute in any encoding that other parsers accept. A name skipped here would
/// bypass admission checks.
fn text(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let bytes = attribute.as_slice();
    match attribute.attr_value().tag() {
        Tag::TeletexString => Some(bytes.iter().copied().map(char::from).collect()),
        Tag::BmpString => {
            let units: Vec<u16> =
                bytes.as_chunks::<2>().0.iter().copied().map(u16::from_be_bytes).collect();
            Some(String::from_utf16_lossy(&units).trim_end_matches('\0').to_owned())
        }
        _ => attribute.as_str().ok().map(str::to_owned),
    }
}

/// Parses a base64-encoded PEM CSR without verifying its signature.
pub fn parse(encoded: &str) -> Result<SigningRequest, CsrError> {
    let der = der(encoded)?;
    let (_, parsed) = X509CertificationRequest::from_der(&der).map_err(|_| CsrError::Malformed)?;
    let subject = &parsed.certification_request_info.subject;
    let mut request = SigningRequest {
        common_name: subject.iter_common_name().filter_map(text).last().unwrap_or_default(),
        organizations: subject.iter_organization().filter_map(text).collect(),
        ..SigningRequest::default()
    };
    for extension in parsed.requested_extensions().into_iter().flatten() {
        let ParsedExtension::SubjectAlternativeName(sans) = extension else { continue };
        for name in &sans.general_names {
            match name {
                GeneralName::DNSName(name) => request.dns_names.push((*name).to_owned()),
                GeneralName::IPAddress(_) => request.ip_address_count += 1,
                _ => request.other_name_count += 1,
            }
        }
    }
    Ok(request)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use rcgen::{CertificateParams, DistinguishedName, DnType, DnValue, KeyPair};

    use super::*;
    use crate::testing::corruption::corrupted_copies;

    #[test]
    fn parse_extracts_common_name_organizations_and_dns_names() {
        let mut parameters = CertificateParams::new(vec!["node.local".to_owned()]).unwrap();
        parameters.distinguished_name = DistinguishedName::new();
        parameters.distinguished_name.push(DnType::OrganizationName, "system:nodes");
        parameters.distinguished_name.push(DnType::CommonName, "system:node:a");
        let pem =
            parameters.serialize_request(&KeyPair::generate().unwrap()).unwrap().pem().unwrap();
        let request = parse(&BASE64_STANDARD.encode(pem)).unwrap();
        let expected = SigningRequest {
            common_name: "system:node:a".into(),
            organizations: vec!["system:nodes".into()],
            dns_names: vec!["node.local".into()],
            ..SigningRequest::default()
        };
        assert_eq!(request, expected);
    }

    #[test]
    fn verify_checks_self_signature() {
        let request = CertificateParams::new(Vec::new())
            .unwrap()
            .serialize_request(&KeyPair::generate().unwrap())
            .unwrap();
        let encoded = |der: &[u8]| {
            let body = BASE64_STANDARD.encode(der);
            BASE64_STANDARD.encode(format!(
                "-----BEGIN CERTIFICATE REQUEST-----\n{body}\n-----END CERTIFICATE REQUEST-----\n"
            ))
        };
        let mut der = request.der().to_vec();
        assert_eq!(verify(&encoded(&der)), Ok(()));
        *der.last_mut().unwrap() ^= 1;
        assert_eq!(
            verify(&encoded(&der)).unwrap_err().to_string(),
            "x509: ECDSA verification failure"
        );
        assert_eq!(verify(&encoded(b"0")).unwrap_err().to_string(), "asn1: structure error");
    }

    #[test]
    fn issued_pem_must_contain_only_certificates() {
        let key = KeyPair::generate().unwrap();
        let certificate =
            CertificateParams::new(Vec::new()).unwrap().self_signed(&key).unwrap().pem();
        let error_of = |text: &str| {
            check_certificates(&BASE64_STANDARD.encode(text)).err().map(|error| error.to_string())
        };
        assert_eq!(error_of(&format!("# mine\n{certificate}{certificate}")), None);
        assert_eq!(
            error_of("x").as_deref(),
            Some("must contain at least one CERTIFICATE PEM block")
        );
        let with_key = format!("{certificate}{}", key.serialize_pem());
        assert_eq!(
            error_of(&with_key).as_deref(),
            Some("only CERTIFICATE PEM blocks are allowed, found \"PRIVATE KEY\"")
        );
    }

    #[test]
    fn malformed_csr_is_rejected() {
        for bad in [
            "",
            "!",
            "Zm9v",
            &BASE64_STANDARD.encode(
                "-----BEGIN CERTIFICATE REQUEST-----\nAAAA\n-----END CERTIFICATE REQUEST-----\n",
            ),
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn last_common_name_wins_and_legacy_encodings_are_decoded() {
        let read = |subject: Vec<(DnType, DnValue)>| {
            let mut parameters = CertificateParams::new(Vec::new()).unwrap();
            parameters.distinguished_name = DistinguishedName::new();
            for (kind, value) in subject {
                parameters.distinguished_name.push(kind, value);
            }
            let pem =
                parameters.serialize_request(&KeyPair::generate().unwrap()).unwrap().pem().unwrap();
            parse(&BASE64_STANDARD.encode(pem)).unwrap()
        };
        let second = DnType::CustomDnType(vec![2, 5, 4, 3]);
        let twice = read(vec![
            (DnType::CommonName, "system:node:a".into()),
            (second, "system:node:b".into()),
        ]);
        assert_eq!(twice.common_name, "system:node:b");
        for masters in [
            DnValue::TeletexString("system:masters".parse().unwrap()),
            DnValue::BmpString("system:masters".parse().unwrap()),
            DnValue::BmpString("system:masters\0".parse().unwrap()),
        ] {
            assert_eq!(
                read(vec![(DnType::OrganizationName, masters)]).organizations,
                ["system:masters"]
            );
        }
    }

    fn pem(label: &str, der: &[u8]) -> String {
        format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", BASE64_STANDARD.encode(der))
    }

    /// Base64-encoded PEM blocks with corruption in either the DER payload or the PEM text.
    fn corrupted_blocks(label: &str, der: &[u8]) -> Vec<String> {
        let corrupted_der =
            corrupted_copies(der, 600).into_iter().map(|der| pem(label, &der).into_bytes());
        corrupted_der
            .chain(corrupted_copies(pem(label, der).as_bytes(), 200))
            .map(|text| BASE64_STANDARD.encode(text))
            .collect()
    }

    #[test]
    fn corrupted_csrs_and_certificates_are_parsed_or_rejected() {
        const REQUEST: &str = "CERTIFICATE REQUEST";
        let parameters = CertificateParams::new(vec!["node.local".to_owned()]).unwrap();
        let key = KeyPair::generate().unwrap();
        let request = parameters.serialize_request(&key).unwrap().der().to_vec();
        for encoded in corrupted_blocks(REQUEST, &request) {
            let result = verify(&encoded);
            assert!(parse(&encoded).err().is_none_or(|error| result == Err(error)), "{encoded}");
        }
        let name = request.windows(10).position(|bytes| bytes == b"node.local").unwrap();
        for index in name..name + 10 {
            let mut forged = request.clone();
            forged[index] ^= 1;
            assert_eq!(
                verify(&BASE64_STANDARD.encode(pem(REQUEST, &forged))),
                Err(CsrError::EcdsaSignature)
            );
        }
        let certificate = parameters.self_signed(&key).unwrap().der().to_vec();
        for encoded in corrupted_blocks("CERTIFICATE", &certificate) {
            let Err(error) = check_certificates(&encoded) else { continue };
            let error = error.to_string();
            assert!(
                error.contains("CERTIFICATE PEM block") || error == "x509: malformed certificate",
                "{error}"
            );
        }
    }
}
