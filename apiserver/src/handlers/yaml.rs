//! YAML request and response bodies. Re-exports the conversion functions of [`kontiki_yaml`], which
//! the client commands also use.

pub use kontiki_yaml::{Document, decode, encode, to_utf8, unmarshal_error};

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use kontiki_yaml::REPORTED_DUPLICATES_MAX;

    use super::*;

    #[test]
    fn corrupted_documents_are_decoded_or_rejected_without_panic() {
        let yaml = "---\n\
                    one: &one {a: 0644, 'b': [yes, 1_0.5, ~]}\n\
                    all:\n  <<: [*one]\n  a: !!str ü # why\n  c: |\n    text\n\
                    list:\n\
                    - \"x\\u00e9\"\n\
                    - ? k\n  : >-\n    0x1F\n";
        for valid in [yaml, r#"{"a": [1, -2.5e3, null, {"ü": "\u00e9"}], "a": true}"#] {
            assert_eq!(decode(valid.as_bytes()).unwrap().duplicate_keys.len(), 1, "{valid}");
            for text in crate::testing::corruption::corrupted_copies(valid.as_bytes(), 2000) {
                let Ok(document) = decode(&text) else { continue };
                assert!(std::str::from_utf8(&text).is_ok(), "{text:?}");
                assert!(document.duplicate_keys.len() <= REPORTED_DUPLICATES_MAX, "{text:?}");
            }
        }
    }
}
