//! Signs certificates with the cluster CA or the node CA.

use std::sync::Arc;

use base64::{Engine, prelude::BASE64_STANDARD};
use jiff::Timestamp;
use kontiki_host::reload::Reloading;
use rcgen::{
    CertificateParams, ExtendedKeyUsagePurpose, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData,
    SignatureAlgorithm, SigningKey,
};

use super::{csr::Csr, key, request, subject};

/// Maximum and default certificate lifetime, in seconds.
const MAX_LIFETIME_SECONDS: i64 = 365 * 24 * 3600;
/// Minimum certificate lifetime, in seconds.
const MIN_LIFETIME_SECONDS: i64 = 600;
/// Seconds by which `notBefore` is backdated, to tolerate clock skew.
const BACKDATE_SECONDS: i64 = 300;
/// For lifetimes of at least this many seconds, `BACKDATE_SECONDS` is also subtracted from
/// `notAfter`.
const LONG_LIFETIME_SECONDS: i64 = 8 * 3600;

#[derive(Debug, thiserror::Error)]
pub enum SignerError {
    /// The CA is unusable, or the certificate cannot be generated.
    #[error("{0}")]
    Certificate(#[from] rcgen::Error),
    /// The key belongs to another CA, as it does while only one of the two files has been replaced.
    #[error("the key does not match the first certificate")]
    KeyMismatch,
    /// `spec.request` is not a single PEM-encoded CSR.
    #[error("unable to parse csr")]
    UnparsableRequest,
    /// The CSR is invalid or violates the signer's rules.
    #[error("{0}")]
    Rejected(String),
    /// The CA certificate has expired.
    #[error("the signer has expired: NotAfter={0}; renew the cluster CA")]
    Expired(Timestamp),
    /// A validity time cannot be read or represented.
    #[error("the time is out of range")]
    TimeOutOfRange,
    /// The requested subject cannot be encoded in a certificate.
    #[error("cannot encode the subject")]
    UnencodableSubject,
}

/// The CAs of the built-in signers. A request without one stays unsigned.
#[derive(Clone, Default)]
pub struct Signers {
    /// Signs all requests that `kubelet_serving` does not.
    pub cluster: Option<Arc<Reloading<Signer>>>,
    /// Signs `kubernetes.io/kubelet-serving` requests. A node chooses their SANs, so with a
    /// certificate of the cluster CA it could pose as an API server.
    pub kubelet_serving: Option<Arc<Reloading<Signer>>>,
}

impl Signers {
    /// The current CA for a CSR.
    pub(super) fn for_csr(&self, csr: &Csr) -> Option<Arc<Signer>> {
        let specific = self
            .kubelet_serving
            .as_ref()
            .filter(|_| csr.spec.signer_name == request::KUBELET_SERVING_SIGNER);
        specific.or(self.cluster.as_ref()).map(|signer| signer.current())
    }
}

/// The signing CA.
pub struct Signer {
    issuer: Issuer<'static, KeyPair>,
    /// The CA's expiry. No issued certificate is valid beyond it.
    not_after: Timestamp,
}

/// Stands in for the CSR's public key, so that the certificate's key identifier is derived from
/// that key.
struct PlaceholderKey<'a>(&'a [u8]);

impl PublicKeyData for PlaceholderKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &rcgen::PKCS_ED25519
    }
}

impl Signer {
    /// Loads the first CA of a bundle, and its private key.
    pub fn from_pem(certificate: &str, key: &str) -> Result<Self, SignerError> {
        let issuer = Issuer::from_ca_cert_pem(certificate, key::from_pem(key)?)?;
        if parse_public_key(certificate.as_bytes()).as_deref() != Some(issuer.key().der_bytes()) {
            return Err(SignerError::KeyMismatch);
        }
        Ok(Self {
            issuer,
            not_after: parse_not_after(certificate.as_bytes())
                .ok_or(SignerError::TimeOutOfRange)?,
        })
    }

    /// Issues the certificate for an approved CSR. Returns base64-encoded PEM, for
    /// `status.certificate`. The certificate is not backdated beyond `earliest`.
    pub(super) fn issue(
        &self,
        csr: &Csr,
        now: Timestamp,
        earliest: Option<Timestamp>,
    ) -> Result<String, SignerError> {
        let der = request::der(csr).ok_or(SignerError::UnparsableRequest)?;
        let parsed =
            request::parse(&der).map_err(|error| SignerError::Rejected(error.to_string()))?;
        if let Some(violation) = request::signer_violation(csr, &parsed) {
            return Err(SignerError::Rejected(violation));
        }
        if now >= self.not_after {
            return Err(SignerError::Expired(self.not_after));
        }
        let lifetime_seconds = csr
            .spec
            .expiration_seconds
            .unwrap_or(MAX_LIFETIME_SECONDS)
            .clamp(MIN_LIFETIME_SECONDS, MAX_LIFETIME_SECONDS);
        let not_before = (now.as_second() - BACKDATE_SECONDS)
            .max(earliest.map_or(i64::MIN, Timestamp::as_second));
        let not_after = now.as_second()
            + if lifetime_seconds < LONG_LIFETIME_SECONDS {
                lifetime_seconds
            } else {
                lifetime_seconds - BACKDATE_SECONDS
            };
        let time = |second: i64| {
            time::OffsetDateTime::from_unix_timestamp(second)
                .map_err(|_| SignerError::TimeOutOfRange)
        };
        let usages = csr.usages();
        let mut parameters = CertificateParams::default();
        parameters.not_before = time(not_before)?;
        parameters.not_after = time(not_after.min(self.not_after.as_second()))?;
        // By default rcgen derives the serial number from the key, which a renewal may reuse (RFC
        // 5280, 4.1.2.2).
        parameters.serial_number = Some(uuid::Uuid::new_v4().as_bytes().to_vec().into());
        parameters.is_ca = rcgen::IsCa::ExplicitNoCa;
        parameters.use_authority_key_identifier_extension = true;
        parameters.key_usages = usages.iter().filter_map(|usage| key_usage(usage)).collect();
        parameters.extended_key_usages =
            usages.iter().filter_map(|usage| extended_key_usage(usage)).collect();
        parameters.subject_alt_names = parsed.sans;
        let certificate = parameters.signed_by(&PlaceholderKey(&parsed.key), &self.issuer)?;
        let sign = |tbs_certificate: &[u8]| self.issuer.key().sign(tbs_certificate).ok();
        let certificate = subject::replace(certificate.der(), &parsed.subject, &parsed.key, sign)
            .ok_or(SignerError::UnencodableSubject)?;
        Ok(BASE64_STANDARD.encode(encode_pem(&certificate)))
    }
}

/// Encodes a DER certificate as PEM.
fn encode_pem(certificate: &[u8]) -> String {
    let encoded = BASE64_STANDARD.encode(certificate);
    let lines = encoded.as_bytes().chunks(64).map(String::from_utf8_lossy);
    format!(
        "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
        lines.collect::<Vec<_>>().join("\n")
    )
}

fn key_usage(usage: &str) -> Option<KeyUsagePurpose> {
    Some(match usage {
        "signing" | "digital signature" => KeyUsagePurpose::DigitalSignature,
        "content commitment" => KeyUsagePurpose::ContentCommitment,
        "key encipherment" => KeyUsagePurpose::KeyEncipherment,
        "data encipherment" => KeyUsagePurpose::DataEncipherment,
        "key agreement" => KeyUsagePurpose::KeyAgreement,
        "encipher only" => KeyUsagePurpose::EncipherOnly,
        "decipher only" => KeyUsagePurpose::DecipherOnly,
        _ => return None,
    })
}

fn extended_key_usage(usage: &str) -> Option<ExtendedKeyUsagePurpose> {
    Some(match usage {
        "any" => ExtendedKeyUsagePurpose::Any,
        "server auth" => ExtendedKeyUsagePurpose::ServerAuth,
        "client auth" => ExtendedKeyUsagePurpose::ClientAuth,
        "code signing" => ExtendedKeyUsagePurpose::CodeSigning,
        "email protection" | "s/mime" => ExtendedKeyUsagePurpose::EmailProtection,
        "timestamping" => ExtendedKeyUsagePurpose::TimeStamping,
        "ocsp signing" => ExtendedKeyUsagePurpose::OcspSigning,
        _ => return None,
    })
}

/// The expiry of a certificate in the encoding of `status.certificate`.
pub fn expiry(encoded: &str) -> Option<Timestamp> {
    parse_not_after(&BASE64_STANDARD.decode(encoded).ok()?)
}

fn parse_public_key(pem: &[u8]) -> Option<Vec<u8>> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(pem).ok()?;
    let certificate = pem.parse_x509().ok()?;
    Some(certificate.public_key().subject_public_key.data.to_vec())
}

fn parse_not_after(pem: &[u8]) -> Option<Timestamp> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(pem).ok()?;
    let certificate = pem.parse_x509().ok()?;
    Timestamp::from_second(certificate.validity().not_after.timestamp()).ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use rcgen::{BasicConstraints, DistinguishedName, DnType, DnValue, IsCa, string::BmpString};
    use serde_json::{Value, json};

    use super::*;

    impl Signer {
        fn sign(&self, object: &Value, now: Timestamp) -> Result<String, SignerError> {
            self.issue(&Csr::decode(object), now, None)
        }
    }

    fn signer() -> Signer {
        let key = KeyPair::generate().unwrap();
        let mut parameters = CertificateParams::new(Vec::new()).unwrap();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let certificate = parameters.self_signed(&key).unwrap().pem();
        Signer::from_pem(&certificate, &key.serialize_pem()).unwrap()
    }

    fn request_pem(subject: &[(DnType, DnValue)]) -> String {
        let mut parameters = CertificateParams::new(Vec::new()).unwrap();
        parameters.distinguished_name = DistinguishedName::new();
        subject.iter().for_each(|(kind, value)| {
            parameters.distinguished_name.push(kind.clone(), value.clone());
        });
        parameters.serialize_request(&KeyPair::generate().unwrap()).unwrap().pem().unwrap()
    }

    fn object(signer: &str, name: &str, organization: &str, usages: &[&str]) -> Value {
        let request = BASE64_STANDARD.encode(request_pem(&[
            (DnType::OrganizationName, organization.into()),
            (DnType::CommonName, name.into()),
        ]));
        json!({
            "spec": {
                "request": request,
                "signerName": signer,
                "usages": usages,
                "expirationSeconds": 3600,
                "username": name,
            },
        })
    }

    #[test]
    fn client_certificate_has_requested_subject_usage_and_lifetime() {
        let now: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let usages = ["digital signature", "key encipherment", "client auth"];
        let csr = object(request::CLIENT_SIGNER, "jane", "developers", &usages);
        let certificate = signer().sign(&csr, now).unwrap();
        assert_eq!(expiry(&certificate), Some("2026-01-01T01:00:00Z".parse().unwrap()));
        let pem = BASE64_STANDARD.decode(certificate).unwrap();
        let (_, pem) = x509_parser::pem::parse_x509_pem(&pem).unwrap();
        let parsed = pem.parse_x509().unwrap();
        assert_eq!(parsed.subject().iter_common_name().next().unwrap().as_str().unwrap(), "jane");
        assert!(parsed.extended_key_usage().unwrap().unwrap().value.client_auth);
    }

    #[test]
    fn signs_with_kubeadm_and_openssl_ca_keys() {
        for pem in [include_str!("rsa.pem"), include_str!("p384.pem")] {
            let csr = object(request::CLIENT_SIGNER, "jane", "developers", &["client auth"]);
            let signed = Signer::from_pem(pem, pem).unwrap().sign(&csr, Timestamp::now()).unwrap();
            let signed = BASE64_STANDARD.decode(signed).unwrap();
            let (_, issued) = x509_parser::pem::parse_x509_pem(&signed).unwrap();
            let (_, ca) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).unwrap();
            let ca = ca.parse_x509().unwrap();
            assert!(issued.parse_x509().unwrap().verify_signature(Some(ca.public_key())).is_ok());
        }
    }

    #[test]
    fn subject_keeps_multiple_organizations() {
        let key = KeyPair::generate().unwrap();
        let mut parameters = CertificateParams::new(Vec::new()).unwrap();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let ca = parameters.self_signed(&key).unwrap();
        let signer = Signer::from_pem(&ca.pem(), &key.serialize_pem()).unwrap();
        let group = |index: u64| DnType::CustomDnType(vec![2, 5, 4, index]);
        let subject = [
            (DnType::OrganizationName, "a".into()),
            (group(10), "b".into()),
            (DnType::CommonName, "jane".into()),
        ];
        let mut csr = object(request::CLIENT_SIGNER, "jane", "a", &["client auth"]);
        csr["spec"]["request"] = json!(BASE64_STANDARD.encode(request_pem(&subject)));
        let pem = BASE64_STANDARD.decode(signer.sign(&csr, Timestamp::now()).unwrap()).unwrap();
        let (_, pem) = x509_parser::pem::parse_x509_pem(&pem).unwrap();
        let issued = pem.parse_x509().unwrap();
        let groups: Vec<_> =
            issued.subject().iter_organization().map(|group| group.as_str().unwrap()).collect();
        assert_eq!(groups, ["a", "b"]);
        let (_, ca) = x509_parser::parse_x509_certificate(ca.der()).unwrap();
        assert!(issued.verify_signature(Some(ca.public_key())).is_ok());
    }

    #[test]
    fn each_signer_enforces_its_subject_san_and_usage_rules() {
        let rejection =
            |object: &Value| signer().sign(object, Timestamp::UNIX_EPOCH).unwrap_err().to_string();
        let server = object(request::CLIENT_SIGNER, "jane", "developers", &["server auth"]);
        assert_eq!(rejection(&server), "invalid usage for client certificate: server auth");
        let usages = ["digital signature", "client auth"];
        let non_node =
            object(request::KUBELET_CLIENT_SIGNER, "system:node:a", "developers", &usages);
        assert_eq!(rejection(&non_node), "subject organization is not system:nodes");
        let node = object(request::KUBELET_CLIENT_SIGNER, "system:node:a", "system:nodes", &usages);
        assert!(signer().sign(&node, Timestamp::UNIX_EPOCH).is_ok());
        let permissions: Vec<&str> = request::kubelet_permissions(&Csr::decode(&node))
            .unwrap()
            .into_iter()
            .map(|permission| permission.subresource)
            .collect();
        assert_eq!(permissions, ["selfnodeclient", "nodeclient"]);
        assert_eq!(request::kubelet_permissions(&Csr::decode(&non_node)), None);
        let node_rejection = |signer: &str, usages: &[&str]| {
            rejection(&object(signer, "system:node:a", "system:nodes", usages))
        };
        assert_eq!(
            node_rejection(request::KUBELET_CLIENT_SIGNER, &["client auth"]),
            "usages did not match [client auth digital signature key encipherment]"
        );
        assert_eq!(
            node_rejection(request::KUBELET_SERVING_SIGNER, &usages),
            "DNS or IP subjectAltName is required"
        );
        assert_eq!(
            rejection(&openssl_csr(request::KUBELET_CLIENT_SIGNER, &usages)),
            "DNS subjectAltNames are not allowed"
        );
    }

    /// A node's CSR generated by openssl: a P-384 key, a SHA-256 signature, and extensions besides
    /// the SANs.
    fn openssl_csr(signer: &str, usages: &[&str]) -> Value {
        json!({
            "spec": {
                "request": BASE64_STANDARD.encode(include_str!("request.pem")),
                "signerName": signer,
                "usages": usages,
            },
        })
    }

    #[test]
    fn certificate_has_requested_key_and_sans_and_a_unique_serial() {
        let signer = signer();
        let object =
            openssl_csr(request::KUBELET_SERVING_SIGNER, &["server auth", "digital signature"]);
        let issued = [(); 2].map(|()| {
            BASE64_STANDARD.decode(signer.sign(&object, Timestamp::now()).unwrap()).unwrap()
        });
        let issued = issued.map(|pem| x509_parser::pem::parse_x509_pem(&pem).unwrap().1);
        let [first, second] = issued.each_ref().map(|pem| pem.parse_x509().unwrap());
        assert_eq!(
            first.public_key().raw,
            request::parse(&request::der(&Csr::decode(&object)).unwrap()).unwrap().key
        );
        let curve = first.public_key().algorithm.parameters.as_ref().unwrap().as_oid().unwrap();
        assert_eq!(curve.to_id_string(), "1.3.132.0.34");
        assert_eq!(first.subject_alternative_name().unwrap().unwrap().value.general_names.len(), 2);
        assert!(!first.is_ca());
        assert_ne!(first.raw_serial(), second.raw_serial());
    }

    #[test]
    fn certificate_does_not_outlive_the_ca() {
        let ca = include_str!("p384.pem");
        let signer = Signer::from_pem(ca, ca).unwrap();
        let not_after = parse_not_after(ca.as_bytes()).unwrap();
        let csr = object(request::CLIENT_SIGNER, "jane", "developers", &["client auth"]);
        assert_eq!(
            expiry(&signer.sign(&csr, not_after - jiff::SignedDuration::from_mins(1)).unwrap()),
            Some(not_after)
        );
        assert!(matches!(signer.sign(&csr, not_after), Err(SignerError::Expired(_))));
    }

    #[test]
    fn ambiguous_csr_is_neither_signed_nor_auto_approved() {
        let group = DnType::OrganizationName;
        let user = DnType::CommonName;
        let node = [(group.clone(), "system:nodes".into()), (user.clone(), "system:node:a".into())];
        let root = request_pem(&[(group.clone(), "system:masters".into()), (user, "root".into())]);
        // Repeat an attribute by its OID, which rcgen treats as a different attribute.
        let second = |index| DnType::CustomDnType(vec![2, 5, 4, index]);
        let other_node = [&node[..], &[(second(3), "system:node:b".into())]].concat();
        let masters = DnValue::BmpString(BmpString::try_from("system:masters").unwrap());
        let hidden_group = [&node[..], &[(second(10), masters.clone())]].concat();
        let unreadable = [(group, masters), node[1].clone()];
        let bad = [
            format!("x{root}{}", request_pem(&node)),
            request_pem(&other_node),
            request_pem(&hidden_group),
            request_pem(&unreadable),
        ];
        for (index, pem) in bad.iter().enumerate() {
            for signer_name in [request::KUBELET_CLIENT_SIGNER, request::CLIENT_SIGNER] {
                let mut csr = object(
                    signer_name,
                    "system:node:a",
                    "system:nodes",
                    &["digital signature", "client auth"],
                );
                assert!(signer().sign(&csr, Timestamp::UNIX_EPOCH).is_ok());
                csr["spec"]["request"] = json!(BASE64_STANDARD.encode(pem));
                assert!(
                    signer().sign(&csr, Timestamp::UNIX_EPOCH).is_err(),
                    "{index} by {signer_name}"
                );
                assert_eq!(request::kubelet_permissions(&Csr::decode(&csr)), None, "{index}");
            }
        }
    }

    #[test]
    fn key_must_match_the_first_certificate_of_a_bundle() {
        let first = include_str!("p384.pem");
        let second = include_str!("rsa.pem");
        let bundle = [first, second].concat();
        assert!(Signer::from_pem(&bundle, first).is_ok());
        assert!(matches!(Signer::from_pem(&bundle, second), Err(SignerError::KeyMismatch)));
    }

    #[test]
    fn node_ca_signs_only_kubelet_serving_requests() {
        let [cluster, nodes] = [(); 2].map(|()| Arc::new(Reloading::fixed(signer())));
        let both = Signers {
            cluster: Some(Arc::clone(&cluster)),
            kubelet_serving: Some(Arc::clone(&nodes)),
        };
        let single = Signers { cluster: Some(Arc::clone(&cluster)), kubelet_serving: None };
        for (signers, name, expected) in [
            (&both, request::KUBELET_SERVING_SIGNER, &nodes),
            (&both, request::KUBELET_CLIENT_SIGNER, &cluster),
            (&both, request::CLIENT_SIGNER, &cluster),
            (&single, request::KUBELET_SERVING_SIGNER, &cluster),
        ] {
            assert!(
                Arc::ptr_eq(
                    &signers.for_csr(&Csr::decode(&openssl_csr(name, &[]))).unwrap(),
                    &expected.current()
                ),
                "{name}"
            );
        }
    }
}
