//! Field selectors.
//!
//! <https://kubernetes.io/docs/concepts/overview/working-with-objects/field-selectors/>

use super::ParseError;

/// One term of a field selector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldTerm {
    /// Path, such as `spec.nodeName`.
    pub path: String,
    /// True for `=` and `==`, false for `!=`.
    pub equal: bool,
    pub value: String,
}

impl FieldTerm {
    /// Returns the term `metadata.name=NAME`.
    #[must_use]
    pub fn named(name: &str) -> Self {
        Self { path: "metadata.name".to_owned(), equal: true, value: name.to_owned() }
    }
}

/// A conjunction of terms. An empty selector matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSelector {
    pub terms: Vec<FieldTerm>,
}

impl FieldSelector {
    /// Whether any term refers to a field other than name and namespace.
    #[must_use]
    pub fn needs_object_fields(&self) -> bool {
        self.terms
            .iter()
            .any(|term| !matches!(term.path.as_str(), "metadata.name" | "metadata.namespace"))
    }

    /// Parses the text form: `a=b,c!=d`. In values, `\` escapes `\`, `,` and `=`. The terms are
    /// sorted, so that webhook requests do not depend on the client's ordering.
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        let mut terms = Vec::new();
        let mut parts = split(text);
        parts.sort_unstable();
        for part in parts.into_iter().filter(|part| !part.is_empty()) {
            let operator = part.find("!=").into_iter().chain(part.find('=')).min();
            let Some((path, rest)) = operator.and_then(|at| part.split_at_checked(at)) else {
                return Err(ParseError::InvalidTerm {
                    selector: text.to_owned(),
                    term: part.to_owned(),
                });
            };
            let equal = !rest.starts_with('!');
            let value = ["!=", "==", "="]
                .iter()
                .find_map(|operator| rest.strip_prefix(operator))
                .unwrap_or_default();
            terms.push(FieldTerm { path: path.to_owned(), equal, value: unescape(value)? });
        }
        Ok(Self { terms })
    }

    /// Whether all terms match. `value_of` returns the value at a path.
    pub fn matches<'a>(&self, value_of: impl Fn(&str) -> &'a str) -> bool {
        self.terms.iter().all(|term| (value_of(&term.path) == term.value) == term.equal)
    }

    /// Returns the value that `path` must equal, if there is an equality term for it.
    #[must_use]
    pub fn required(&self, path: &str) -> Option<&str> {
        self.terms
            .iter()
            .find(|term| term.equal && term.path == path)
            .map(|term| term.value.as_str())
    }
}

/// Splits at unescaped commas.
fn split(text: &str) -> Vec<&str> {
    let mut is_escaped = false;
    let parts = text.split(|character| {
        let is_end = character == ',' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        is_end
    });
    parts.collect()
}

/// Unescapes a value.
fn unescape(text: &str) -> Result<String, ParseError> {
    let mut value = String::with_capacity(text.len());
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        value.push(match character {
            '\\' => match characters.next() {
                Some(escaped @ ('\\' | ',' | '=')) => escaped,
                other => {
                    let sequence: String = [character].into_iter().chain(other).collect();
                    return Err(ParseError::InvalidEscape(sequence));
                }
            },
            ',' | '=' => {
                return Err(ParseError::UnescapedCharacter { code_point: character.into() });
            }
            character => character,
        });
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn field_selectors_compare_text() {
        let selector = FieldSelector::parse("spec.nodeName=a,status.phase!=Running").unwrap();
        let value = |path: &str| if path == "spec.nodeName" { "a" } else { "Pending" };
        assert!(selector.matches(value));
        assert_eq!(selector.required("spec.nodeName"), Some("a"));
        assert_eq!(selector.required("status.phase"), None);
    }

    #[test]
    fn special_characters_in_values_must_be_escaped() {
        let selector = FieldSelector::parse(r"reason=a\,b\=c\\,type==Normal,,count!=").unwrap();
        let texts: Vec<_> = selector
            .terms
            .iter()
            .map(|term| (term.path.as_str(), term.equal, term.value.as_str()))
            .collect();
        assert_eq!(
            texts,
            [("count", false, ""), ("reason", true, r"a,b=c\"), ("type", true, "Normal")]
        );
        for (text, expected) in [
            ("nonsense", "invalid selector: 'nonsense'; can't understand 'nonsense'"),
            ("a=b=c", "invalid field selector: unescaped character in value: 61"),
            ("a=b!=c", "invalid field selector: unescaped character in value: 61"),
            (r"a=\b", r"invalid field selector: invalid escape sequence: \b"),
            (r"a=b\", r"invalid field selector: invalid escape sequence: \"),
        ] {
            assert_eq!(FieldSelector::parse(text).unwrap_err().to_string(), expected, "{text}");
        }
    }
}
