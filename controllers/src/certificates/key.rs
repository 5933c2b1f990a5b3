//! Loads the CA's private key from any of the usual PEM encodings.
//!
//! The signing library reads only PKCS#8 (RFC 5208). kubeadm, `openssl genrsa` and
//! `openssl ecparam` write PKCS#1 (RFC 8017) or SEC1 (RFC 5915) keys, which this module wraps with
//! their algorithm identifier.

use rcgen::{Error, KeyPair};
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer, pem::PemObject};
use x509_parser::asn1_rs::ToDer;

use super::subject::sequence;

/// The PKCS#8 version field, in DER.
const VERSION: &[u8] = &[2, 1, 0];
/// DER algorithm identifiers: `rsaEncryption`, and `id-ecPublicKey` with `prime256v1` and with
/// `secp384r1`.
const RSA: &[u8] = &[0x30, 13, 6, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 1, 5, 0];
const P256: &[u8] = &[
    0x30, 19, 6, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1, 6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7,
];
const P384: &[u8] =
    &[0x30, 16, 6, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1, 6, 5, 0x2b, 0x81, 4, 0, 0x22];

/// Parses the first private key in a PEM file.
pub fn from_pem(pem: &str) -> Result<KeyPair, Error> {
    let key =
        PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| Error::CouldNotParseKeyPair)?;
    let (algorithms, inner_key): (&[&[u8]], _) = match &key {
        PrivateKeyDer::Pkcs1(inner_key) => (&[RSA], inner_key.secret_pkcs1_der()),
        // Try both curves; the library rejects the key if the curve does not match.
        PrivateKeyDer::Sec1(inner_key) => (&[P256, P384], inner_key.secret_sec1_der()),
        _ => return KeyPair::try_from(&key),
    };
    let key_pair = algorithms.iter().find_map(|algorithm| {
        let pkcs8 = sequence(&[VERSION, algorithm, &inner_key.to_der_vec().ok()?])?;
        KeyPair::try_from(&PrivatePkcs8KeyDer::from(pkcs8)).ok()
    });
    key_pair.ok_or(Error::CouldNotParseKeyPair)
}
