//! Converts an EC private key from PKCS #8 (RFC 5208) to SEC 1 (RFC 5915).

use pem::{EncodeConfig, LineEnding, Pem};
use yasna::Tag;

/// Returns the key as an `EC PRIVATE KEY` block, or `None` unless it is an EC key in PKCS #8.
pub(crate) fn from_pkcs8(key: &str) -> Option<String> {
    let block = pem::parse(key).ok()?;
    let outer = yasna::parse_der(block.contents(), |reader| {
        reader.read_sequence(|fields| {
            let _version = fields.next().read_u8()?;
            // Only the algorithm of an EC key has an object identifier as its parameter.
            let curve = fields.next().read_sequence(|algorithm| {
                algorithm.next().read_oid().and_then(|_| algorithm.next().read_oid())
            })?;
            Ok((curve, fields.next().read_bytes()?))
        })
    });
    let (curve, inner) = outer.ok()?;
    let mut fields =
        yasna::parse_der(&inner, |reader| reader.collect_sequence_of(|field| field.read_der()))
            .ok()?;
    // The inner key usually omits the curve, which belongs after the version and the secret.
    let curve = yasna::construct_der(|writer| {
        writer.write_tagged(Tag::context(0), |writer| writer.write_oid(&curve));
    });
    if !fields.get(2..)?.contains(&curve) {
        fields.insert(2, curve);
    }
    let der = yasna::construct_der(|writer| {
        writer.write_sequence(|writer| writer.next().write_der(&fields.concat()));
    });
    Some(pem::encode_config(
        &Pem::new("EC PRIVATE KEY", der),
        EncodeConfig::new().set_line_ending(LineEnding::LF),
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519};

    use super::*;

    #[test]
    fn ec_keys_are_converted_with_their_curve_and_other_keys_are_not() {
        for (algorithm, curve) in [
            (&PKCS_ECDSA_P256_SHA256, "1.2.840.10045.3.1.7"),
            (&PKCS_ECDSA_P384_SHA384, "1.3.132.0.34"),
        ] {
            let key = KeyPair::generate_for(algorithm).unwrap();
            let text = from_pkcs8(&key.serialize_pem()).unwrap();
            assert!(text.starts_with("-----BEGIN EC PRIVATE KEY-----\n"));
            let block = pem::parse(&text).unwrap();
            let fields = yasna::parse_der(block.contents(), |reader| {
                reader.collect_sequence_of(|field| field.read_der())
            })
            .unwrap();
            let named = yasna::parse_der(&fields[2], |reader| {
                reader.read_tagged(Tag::context(0), |reader| reader.read_oid())
            });
            assert_eq!(named.unwrap().to_string(), curve);
            assert!(fields[3].ends_with(key.public_key_raw()));
            assert_eq!(from_pkcs8(&text), None);
        }
        assert_eq!(
            from_pkcs8(&KeyPair::generate_for(&PKCS_ED25519).unwrap().serialize_pem()),
            None
        );
    }
}
