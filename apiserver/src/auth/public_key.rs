//! Public keys that verify ServiceAccount tokens, and the form in which they are published.

use jsonwebtoken::{Algorithm, DecodingKey};
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair, RsaKeyPair};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, SubjectPublicKeyInfoDer, pem::PemObject};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use x509_parser::{
    certificate::X509Certificate, prelude::FromDer, public_key::PublicKey as Parsed,
    x509::SubjectPublicKeyInfo,
};

use super::keys::{KeyError, P256, base64, der, to_pkcs8};

/// DER algorithm identifier of RSA keys: `rsaEncryption`.
const RSA: [u8; 15] = [0x30, 13, 6, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 13, 1, 1, 1, 5, 0];

/// DER algorithm identifier of ECDSA keys on `secp384r1`.
const P384: [u8; 18] =
    [0x30, 16, 6, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1, 6, 5, 0x2b, 0x81, 4, 0, 0x22];

/// A token verification key.
pub struct PublicKey {
    pub(super) algorithm: Algorithm,
    pub(super) decoding: DecodingKey,
    /// The `kid` in tokens. Defaults to the same hash that Kubernetes and external JWKS publishers
    /// compute.
    pub(super) id: String,
    /// The key in JWK form.
    pub(super) jwk: Value,
    /// Whether the key is included in the published JWKS.
    pub(super) is_published: bool,
}

impl PublicKey {
    /// Builds an ECDSA key from an uncompressed point, whose length determines the curve.
    fn ec(point: &[u8]) -> Result<Self, KeyError> {
        let (algorithm, curve) = match point {
            [4, xy @ ..] if xy.len() == 64 => (Algorithm::ES256, "P-256"),
            [4, xy @ ..] if xy.len() == 96 => (Algorithm::ES384, "P-384"),
            _ => return Err(KeyError::Unsupported),
        };
        let (x, y) = point[1..].split_at(point.len() / 2);
        let jwk = json!({"kty": "EC", "crv": curve, "x": base64(x), "y": base64(y)});
        Ok(Self::new(algorithm, DecodingKey::from_ec_der(point), point, jwk))
    }

    /// Builds an RSA key from its PKCS #1 encoding, modulus and exponent.
    fn rsa(public: &[u8], modulus: &[u8], exponent: &[u8]) -> Self {
        let encode_integer =
            |bytes: &[u8]| base64(&bytes[bytes.iter().take_while(|byte| **byte == 0).count()..]);
        let jwk =
            json!({"kty": "RSA", "n": encode_integer(modulus), "e": encode_integer(exponent)});
        Self::new(Algorithm::RS256, DecodingKey::from_rsa_der(public), public, jwk)
    }

    fn new(algorithm: Algorithm, decoding: DecodingKey, public: &[u8], mut jwk: Value) -> Self {
        let (algorithm_id, algorithm_name): (&[u8], _) = match algorithm {
            Algorithm::ES256 => (&P256, "ES256"),
            Algorithm::ES384 => (&P384, "ES384"),
            _ => (&RSA, "RS256"),
        };
        // The SubjectPublicKeyInfo of RFC 5280.
        let bits = der(3, &[&[0], public].concat());
        let id = base64(&Sha256::digest(der(0x30, &[algorithm_id, &bits].concat())));
        jwk["use"] = json!("sig");
        jwk["kid"] = json!(id);
        jwk["alg"] = json!(algorithm_name);
        Self { algorithm, decoding, id, jwk, is_published: true }
    }

    /// Sets the key ID and visibility that an external signer specifies.
    pub(super) fn with_id(mut self, id: &str, is_published: bool) -> Self {
        id.clone_into(&mut self.id);
        self.jwk["kid"] = json!(id);
        Self { is_published, ..self }
    }

    /// Parses a DER-encoded SubjectPublicKeyInfo.
    pub(super) fn from_spki_der(spki: &[u8]) -> Result<Self, KeyError> {
        let (_, spki) = SubjectPublicKeyInfo::from_der(spki).map_err(|_| KeyError::Unsupported)?;
        Self::from_spki(&spki)
    }

    /// The public half of a private key: ECDSA P-256 in PKCS #8, or RSA.
    pub(super) fn from_private_key(private: &PrivateKeyDer<'_>) -> Result<Self, KeyError> {
        let secret = private.secret_der();
        let random = ring::rand::SystemRandom::new();
        if let Ok(pair) =
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, secret, &random)
        {
            return Self::ec(pair.public_key().as_ref());
        }
        let pair = RsaKeyPair::from_pkcs8(secret)
            .or_else(|_| RsaKeyPair::from_der(secret))
            .map_err(|_| KeyError::Unsupported)?;
        let components = ring::rsa::PublicKeyComponents::<Vec<u8>>::from(pair.public_key());
        Ok(Self::rsa(pair.public_key().as_ref(), &components.n, &components.e))
    }

    /// Converts the parsed SubjectPublicKeyInfo of a key file or certificate.
    fn from_spki(spki: &SubjectPublicKeyInfo<'_>) -> Result<Self, KeyError> {
        let public = &spki.subject_public_key.data;
        match spki.parsed().map_err(|_| KeyError::Unsupported)? {
            Parsed::EC(_) => Self::ec(public),
            Parsed::RSA(components) => {
                Ok(Self::rsa(public, components.modulus, components.exponent))
            }
            _ => Err(KeyError::Unsupported),
        }
    }

    /// Extracts all public keys from PEM public keys, certificates and private keys.
    pub(super) fn parse_all(pem: &[u8]) -> Result<Vec<Self>, KeyError> {
        let mut keys = Vec::new();
        for key in SubjectPublicKeyInfoDer::pem_slice_iter(pem) {
            let key = key.map_err(KeyError::NotPem)?;
            keys.push(Self::from_spki_der(&key)?);
        }
        for certificate in CertificateDer::pem_slice_iter(pem) {
            let certificate = certificate.map_err(KeyError::NotPem)?;
            let (_, certificate) =
                X509Certificate::from_der(&certificate).map_err(|_| KeyError::Unsupported)?;
            keys.push(Self::from_spki(certificate.public_key())?);
        }
        for key in PrivateKeyDer::pem_slice_iter(pem) {
            keys.push(Self::from_private_key(&to_pkcs8(key.map_err(KeyError::NotPem)?))?);
        }
        if keys.is_empty() {
            Err(KeyError::NotPem(rustls_pki_types::pem::Error::NoItemsFound))
        } else {
            Ok(keys)
        }
    }
}
