//! Copies the requested subject and public key into a certificate byte for byte. No I/O.
//!
//! The certificate library supports one value per subject attribute, but a user can be in many groups. It also supports only the
//! key types that it can sign with.

use x509_parser::asn1_rs::{Any, BitString, FromDer, Sequence, ToDer};

/// Where the subject stands in what is signed: after version, number, algorithm, issuer and time. Its key follows.
const SUBJECT: usize = 5;

/// The certificate with another subject and key, and the signature of that; `None` if it is none. All are DER.
pub fn replace(certificate: &[u8], subject: &[u8], key: &[u8], sign: impl FnOnce(&[u8]) -> Option<Vec<u8>>) -> Option<Vec<u8>> {
    let [signed, algorithm, _] = fields(certificate)?[..] else { return None };
    let mut signed = fields(signed)?;
    signed.get_mut(SUBJECT..SUBJECT + 2)?.copy_from_slice(&[subject, key]);
    let signed = sequence(&signed)?;
    let signature = BitString::new(0, &sign(&signed)?).to_der_vec().ok()?;
    sequence(&[&signed, algorithm, &signature])
}

/// What a sequence consists of.
fn fields(sequence: &[u8]) -> Option<Vec<&[u8]>> {
    let (_, whole) = Any::from_der(sequence).ok()?;
    let (mut rest, mut fields) = (whole.data, Vec::new());
    while !rest.is_empty() {
        let (after, _) = Any::from_der(rest).ok()?;
        fields.push(&rest[..rest.len() - after.len()]);
        rest = after;
    }
    Some(fields)
}

/// A sequence of values that are DER already.
pub fn sequence(fields: &[&[u8]]) -> Option<Vec<u8>> {
    Sequence::new(fields.concat().into()).to_der_vec().ok()
}
