//! YAML, converted to JSON as kube-apiserver and kubectl convert it (sigs.k8s.io/yaml over go-yaml
//! v2). Alias expansion is bounded.

mod depth;
mod error;
mod node;
mod plain;
mod rewrite;
mod source;
mod typed;
mod write;

use serde::de::{DeserializeSeed, Error as _};
use serde_json::Value;

use self::{
    node::{ALREADY_SET, Node, Pass},
    source::Source,
};
pub use error::DecodeError;
pub use source::to_utf8;
pub use typed::{Error, from_slice, from_slice_strict};
pub use write::encode;

/// Maximum number of duplicate keys reported. Each costs another pass over the document.
pub const REPORTED_DUPLICATES_MAX: usize = 10;
/// Bytes that may be reparsed to locate duplicate keys, in addition to one full pass.
const REPARSE_BYTES_MAX: usize = 1 << 20;
/// Maximum nesting depth of flow collections. A deeper document is rejected without being parsed.
const DEPTH_MAX: usize = 1000;

/// A decoded document.
#[derive(Debug, PartialEq)]
pub struct Document {
    pub value: Value,
    /// Kubernetes' messages for the first duplicate keys, with line numbers.
    pub duplicate_keys: Vec<String>,
}

/// Combines duplicate key messages into one error message.
#[must_use]
pub fn unmarshal_error(duplicates: &[String]) -> String {
    format!("yaml: unmarshal errors:\n  {}", duplicates.join("\n  "))
}

/// Decodes the first document of a YAML or JSON body and ignores the remaining documents. An empty
/// document decodes to null.
///
/// # Errors
/// The syntax is invalid, or the document exceeds the nesting or alias expansion limit.
pub fn decode(body: &[u8]) -> Result<Document, DecodeError> {
    let text = source::to_utf8(body)?;
    let source = Source::first_document(&text);
    if let Some(document) = decode_json(&source.text) {
        return Ok(document);
    }
    if depth::exceeds(&source.text, DEPTH_MAX) {
        return Err(DecodeError::TooDeep);
    }
    let mut source = source.with_visible_tags();
    rewrite::unescape_apostrophes(&mut source.text)?;
    rewrite::rename_redefined_anchors(&mut source.text)?;
    let parse = |pass: &Pass<'_>| parse_first(&source.text, Node(pass));
    let line = |error: &serde_norway::Error| {
        error.location().map_or(0, |location| location.line().saturating_sub(source.added_lines))
    };
    let decode_error = |error: serde_norway::Error| match error.to_string().split_once(" at line ")
    {
        Some((problem, _)) => {
            DecodeError::Syntax { line: line(&error), message: problem.to_owned() }
        }
        None => DecodeError::Invalid { message: error.to_string() },
    };
    let mut pass = Pass::new(&source.text);
    let mut value = parse(&pass).map_err(decode_error)?;
    if pass.is_provisional() {
        pass = pass.next_pass(None);
        value = parse(&pass).map_err(decode_error)?;
    }
    let duplicates = locate_duplicates(&pass, |next_pass| {
        parse(next_pass).err().map(|error| (line(&error), error.to_string()))
    });
    Ok(Document { value, duplicate_keys: duplicates })
}

/// Makes serde_norway read the syntax of a UTF-8 document as go-yaml does, for a caller that needs
/// YAML 1.2 values.
///
/// # Errors
/// The document exceeds the nesting limit, or needs too many rewrites.
pub fn prepare(text: &[u8]) -> Result<Vec<u8>, DecodeError> {
    if depth::exceeds(text, DEPTH_MAX) {
        return Err(DecodeError::TooDeep);
    }
    let mut text = std::borrow::Cow::Borrowed(text);
    rewrite::unescape_apostrophes(&mut text)?;
    rewrite::rename_redefined_anchors(&mut text)?;
    Ok(text.into_owned())
}

/// Fast path for a document that is a JSON object. Returns `None` for any other document.
fn decode_json(text: &[u8]) -> Option<Document> {
    if !text.trim_ascii_start().starts_with(b"{") {
        return None;
    }
    let parse = |pass: &Pass<'_>| {
        let mut parser = serde_json::Deserializer::from_slice(text);
        Node(pass).deserialize(&mut parser).and_then(|value| parser.end().map(|()| value))
    };
    let pass = Pass::new(text);
    let value = parse(&pass).ok()?;
    let duplicates = locate_duplicates(&pass, |next_pass| {
        parse(next_pass).err().map(|error| (error.line(), error.to_string()))
    });
    Some(Document { value, duplicate_keys: duplicates })
}

/// Parses as far as the end of the first document.
fn parse_first<'de, S: DeserializeSeed<'de>>(
    text: &'de [u8],
    seed: S,
) -> Result<S::Value, serde_norway::Error> {
    serde_norway::Deserializer::from_slice(text).next().map_or_else(
        || Err(serde_norway::Error::custom("no document")),
        |first| seed.deserialize(first),
    )
}

/// Returns messages with line numbers for the duplicate keys that `pass` counted. The parsers
/// report positions only in errors, so the document is reparsed for each duplicate: `fail` runs a
/// pass that fails at that duplicate, and returns the error's line and message.
fn locate_duplicates(
    pass: &Pass<'_>,
    fail: impl Fn(&Pass<'_>) -> Option<(usize, String)>,
) -> Vec<String> {
    let count = pass
        .duplicates()
        .min(REPORTED_DUPLICATES_MAX)
        .min(1 + REPARSE_BYTES_MAX / pass.text.len().max(1));
    let describe = |(line, error): (usize, String)| {
        let key = error.get(error.find("key \"")?..error.find(ALREADY_SET)?)?;
        Some(format!("line {line}: {key}{ALREADY_SET}"))
    };
    (1..=count)
        .filter_map(|ordinal| fail(&pass.next_pass(Some(ordinal))))
        .filter_map(describe)
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn equivalent_yaml_and_json_decode_to_the_same_value() {
        let expected = json!({"a": [1, "x", null, true, 1.5], "80": {"b": {}}});
        for text in [
            "a: [1, x, null, true, 1.5]\n80:\n  b: {}\n",
            r#" {"a": [1, "x", null, true, 1.5], "80": {"b": {}}}"#,
            "{a: [1, x, ~, true, 1.5], 80: {b: {}}}",
        ] {
            assert_eq!(
                decode(text.as_bytes()).unwrap(),
                Document { value: expected.clone(), duplicate_keys: Vec::new() },
                "{text}"
            );
        }
        assert!(decode(b"a: [").is_err());
        assert!(decode(b"a: b: c").is_err());
    }

    #[test]
    fn unquoted_scalars_follow_yaml_1_1() {
        let text = "mode: 0644\n\
                    on: yes\n\
                    texts: ['yes', \"0644\", !!str no, !!str 010, 2026-01-02, 10.0.0.1]\n\
                    few: 2.0\n\
                    \"<<\": a\n";
        let texts = json!(["yes", "0644", "no", "010", "2026-01-02", "10.0.0.1"]);
        let expected = json!({"mode": 420, "true": true, "texts": texts, "few": 2, "<<": "a"});
        assert_eq!(decode(text.as_bytes()).unwrap().value, expected);
        assert_eq!(
            decode(br#"{"on": "yes", "<<": "0644"}"#).unwrap().value,
            json!({"on": "yes", "<<": "0644"})
        );
    }

    #[test]
    fn only_the_first_document_is_read_in_any_encoding() {
        let utf16 = |order: fn(u16) -> [u8; 2]| {
            "\u{feff}a: é\r\n---\r\n".encode_utf16().flat_map(order).collect::<Vec<_>>()
        };
        let texts = [
            "a: é\n---",
            "# comment\n--- # comment\na: é\n--- \na: other\n",
            "a: é\r---\r[: }",
            "%YAML 1.1\n---\na: !!str é\n...\nb: [",
            "\u{feff}---\na: é\n",
            "\u{feff}{\"a\": \"é\"}\n---\n",
            "{\"a\": \"é\"}\n{\"a\": \"other\"}",
        ];
        let encoded =
            [utf16(u16::to_le_bytes), utf16(u16::to_be_bytes), b"a: \xc3\xa9\n---\n\xe9".to_vec()];
        for body in texts.map(Vec::from).into_iter().chain(encoded) {
            assert_eq!(
                decode(&body).map(|document| document.value),
                Ok(json!({"a": "é"})),
                "{}",
                body.escape_ascii()
            );
        }
        assert_eq!(
            decode(b"a: |\n  ---\n---b: 1").unwrap().value,
            json!({"a": "---\n", "---b": 1})
        );
        for empty in ["", " \n", "# comment!!\n", "---\n", "---\n---\na: 1"] {
            assert_eq!(decode(empty.as_bytes()).unwrap().value, Value::Null, "{empty}");
        }
        assert_eq!(
            decode(b"\xff\xfea").unwrap_err().to_string(),
            "yaml: incomplete UTF-16 character"
        );
    }

    /// The expected values match the values that kube-apiserver v1.34 stores.
    #[test]
    fn tags_keys_and_anchors_are_read_as_by_kube_apiserver() {
        for (text, expected) in [
            (
                "[!!bool yes, !!int 0644, !!int '1', !!float 1_0.5, !!null '', !!str &a yes]",
                json!([true, 420, 1, 10.5, null, "yes"]),
            ),
            (
                "- !!binary aGk=\n- !!binary |\n  aGVs\n  bG8=\n- !!timestamp 2001-01-02",
                json!(["hi", "hello", "2001-01-02"]),
            ),
            (
                "[!a 1.10, ! yes, !a [0x10, !b ~], !!set {a}, !<tag:yaml.org,2002:str> no]",
                json!(["1.10", "yes", [16, "~"], {"a": null}, "no"]),
            ),
            (
                "{!a 010: a, !!merge <<: {b: c}, 1e10: d, 3.14159265358979: e}",
                json!({"010": "a", "b": "c", "1e+10": "d", "3.1415927": "e"}),
            ),
            ("a: b !c\nyes: # d !e\n  no", json!({"a": "b !c", "true": false})),
            ("[99999999999999999999, 1e18]", json!([1e20, 1_000_000_000_000_000_000_i64])),
            (r#"["it\'s", "\\'", it\'s, "\x31"]"#, json!(["it's", "\\'", "it\\'s", "1"])),
            (
                "[é, &a 1, *a, &a 2, 'x &a *a', &b 3, *a, *b] # &a",
                json!(["é", 1, 1, 2, "x &a *a", 3, 2, 3]),
            ),
        ] {
            assert_eq!(
                decode(text.as_bytes()).map(|document| document.value),
                Ok(expected),
                "{text}"
            );
        }
        for invalid in
            ["!!int x", "!!binary '%'", ".inf", "{~: a}", "{[a]: b}", "&a [*a]", "*a", r#""\q""#]
        {
            assert!(decode(invalid.as_bytes()).is_err(), "{invalid}");
        }
        assert_eq!(
            decode(b"a: !!str 1\na: 2").unwrap().duplicate_keys,
            ["line 2: key \"a\" already set in map"]
        );
        assert_eq!(
            decode(b"a: !!str 1\nb: c: d").unwrap_err().to_string(),
            "yaml: line 2: mapping values are not allowed in this context"
        );
        assert!(
            decode("- &a 1\n- *a\n".repeat(100_000).as_bytes())
                .unwrap_err()
                .to_string()
                .contains("redefined anchors")
        );
    }

    #[test]
    fn merge_keys_are_applied() {
        let text = "one: &one {a: 1, b: 1}\n\
                    other: &other {b: 2, c: 2}\n\
                    all:\n  <<: [*one, *other]\n  c: 3\n";
        let document = decode(text.as_bytes()).unwrap();
        assert_eq!(document.value["all"], json!({"a": 1, "b": 1, "c": 3}));
        assert_eq!(document.duplicate_keys, ["line 5: key \"c\" already set in map"]);
        assert!(decode(b"a:\n  <<: 1").unwrap_err().to_string().contains("map merge requires map"));
    }

    #[test]
    fn duplicate_keys_are_reported_with_line_numbers() {
        let text = "\napiVersion: v1\nspec:\n  foo: 1\n  bar: 2\n  foo: 3\napiVersion: v2\n";
        let document = decode(text.as_bytes()).unwrap();
        assert_eq!(document.value["spec"]["foo"], 3);
        assert_eq!(
            unmarshal_error(&document.duplicate_keys),
            "yaml: unmarshal errors:\n  line 6: key \"foo\" already set in map\n  line 7: key \
             \"apiVersion\" already set in map"
        );
        let document = decode(b"{\"a\": 1,\n \"a\": 2}").unwrap();
        assert_eq!(document.duplicate_keys, ["line 2: key \"a\" already set in map"]);
        assert_eq!(
            decode("a: 1\n".repeat(1000).as_bytes()).unwrap().duplicate_keys.len(),
            REPORTED_DUPLICATES_MAX
        );
    }

    #[test]
    fn alias_expansion_and_nesting_depth_are_limited() {
        let mut bomb = String::from("a0: &a0 [x, x, x, x, x, x, x, x, x]\n");
        for level in 1..12 {
            let before = format!("*a{}", level - 1);
            bomb.push_str(&format!("a{level}: &a{level} [{}]\n", [before.as_str(); 9].join(", ")));
        }
        let error = decode(bomb.as_bytes()).unwrap_err().to_string();
        assert!(
            error.contains("excessive aliasing") || error.contains("repetition limit"),
            "{error}"
        );
        let deep = format!("{}{}", "[".repeat(1_000_000), "]".repeat(1_000_000));
        assert_eq!(
            decode(deep.as_bytes()).unwrap_err().to_string(),
            "yaml: exceeded max depth of 1000"
        );
        let colours = format!("text: \"{}\"", "\\e[31m".repeat(2000));
        assert!(
            decode(colours.as_bytes()).is_ok(),
            "brackets in a string do not count toward the nesting depth"
        );
        let deep = format!("{}{}", r#"{"a":"#.repeat(10_000), "}".repeat(10_000));
        assert!(decode(deep.as_bytes()).is_err());
    }
}
