//! Copies the requested subject and public key into a certificate byte for byte. No I/O.
//!
//! The certificate library supports one value per subject attribute, but a user can be in many
//! groups. It also supports only the key types that it can sign with.

use x509_parser::asn1_rs::{Any, BitString, FromDer, Sequence, ToDer};

/// Index of the subject in the TBSCertificate: after version, serial number, algorithm, issuer and
/// validity. The public key follows.
const SUBJECT: usize = 5;

/// Replaces a certificate's subject and public key, and signs it again. All values are DER. Returns
/// `None` if parsing or signing fails.
pub fn replace(
    certificate: &[u8],
    subject: &[u8],
    key: &[u8],
    sign: impl FnOnce(&[u8]) -> Option<Vec<u8>>,
) -> Option<Vec<u8>> {
    let [signed, algorithm, _] = fields(certificate)?[..] else { return None };
    let mut signed = fields(signed)?;
    signed.get_mut(SUBJECT..SUBJECT + 2)?.copy_from_slice(&[subject, key]);
    let signed = sequence(&signed)?;
    let signature = BitString::new(0, &sign(&signed)?).to_der_vec().ok()?;
    sequence(&[&signed, algorithm, &signature])
}

/// Splits a DER SEQUENCE into its encoded elements.
fn fields(sequence: &[u8]) -> Option<Vec<&[u8]>> {
    let (_, whole) = Any::from_der(sequence).ok()?;
    let mut rest = whole.data;
    let mut fields = Vec::new();
    while !rest.is_empty() {
        let (after, _) = Any::from_der(rest).ok()?;
        fields.push(&rest[..rest.len() - after.len()]);
        rest = after;
    }
    Some(fields)
}

/// Wraps DER-encoded values in a SEQUENCE.
pub fn sequence(fields: &[&[u8]]) -> Option<Vec<u8>> {
    Sequence::new(fields.concat().into()).to_der_vec().ok()
}
