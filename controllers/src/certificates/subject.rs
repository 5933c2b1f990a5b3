//! Copies the requested subject and public key into a certificate byte for byte. No I/O.
//!
//! The certificate library supports one value per subject attribute, but a user can be in many
//! groups. It also supports only the key types that it can sign with.

use x509_parser::asn1_rs::{Any, BitString, FromDer, Sequence, ToDer};

/// Index of the subject in the TBSCertificate: after version, serial number, algorithm, issuer and
/// validity. The public key follows.
const SUBJECT_INDEX: usize = 5;

/// Replaces a certificate's subject and public key, and signs it again. All values are DER. Returns
/// `None` if parsing or signing fails.
pub fn replace(
    certificate: &[u8],
    subject: &[u8],
    key: &[u8],
    sign: impl FnOnce(&[u8]) -> Option<Vec<u8>>,
) -> Option<Vec<u8>> {
    let [tbs_certificate, algorithm, _] = elements(certificate)?[..] else { return None };
    let mut tbs_certificate = elements(tbs_certificate)?;
    tbs_certificate.get_mut(SUBJECT_INDEX..SUBJECT_INDEX + 2)?.copy_from_slice(&[subject, key]);
    let tbs_certificate = sequence(&tbs_certificate)?;
    let signature = BitString::new(0, &sign(&tbs_certificate)?).to_der_vec().ok()?;
    sequence(&[&tbs_certificate, algorithm, &signature])
}

/// Splits a DER SEQUENCE into its encoded elements.
fn elements(sequence: &[u8]) -> Option<Vec<&[u8]>> {
    let (_, parsed) = Any::from_der(sequence).ok()?;
    let mut rest = parsed.data;
    let mut elements = Vec::new();
    while !rest.is_empty() {
        let (after, _) = Any::from_der(rest).ok()?;
        elements.push(&rest[..rest.len() - after.len()]);
        rest = after;
    }
    Some(elements)
}

/// Wraps DER-encoded values in a SEQUENCE.
pub fn sequence(elements: &[&[u8]]) -> Option<Vec<u8>> {
    Sequence::new(elements.concat().into()).to_der_vec().ok()
}
