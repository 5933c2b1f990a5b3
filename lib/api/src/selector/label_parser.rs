//! Parser for the string form of label selectors, with Kubernetes' error messages.
//!
//! <https://kubernetes.io/docs/concepts/overview/working-with-objects/labels/#label-selectors>

use std::collections::BTreeSet;

use super::{ParseError, Requirement};
use crate::names;

const WHITESPACE: [char; 4] = [' ', '\t', '\r', '\n'];
/// Operators and punctuation, longest first so that `==` is matched before `=`.
const SYMBOLS: [&str; 9] = ["==", "!=", "=", "!", "(", ")", ",", ">", "<"];

/// A lexical token. `Symbol` holds one of `SYMBOLS`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Token<'a> {
    Identifier(&'a str),
    Symbol(&'a str),
    End,
}

impl<'a> Token<'a> {
    fn text(self) -> &'a str {
        match self {
            Self::Identifier(text) | Self::Symbol(text) => text,
            Self::End => "",
        }
    }

    fn unexpected(self, expected: &'static str) -> ParseError {
        ParseError::UnexpectedToken { token: self.text().to_owned(), expected }
    }
}

/// A lexer over the remaining input.
struct Lexer<'a>(&'a str);

impl<'a> Lexer<'a> {
    fn next(&mut self) -> Token<'a> {
        let (token, rest) = self.split();
        self.0 = rest;
        token
    }

    fn peek(&self) -> Token<'a> {
        self.split().0
    }

    fn split(&self) -> (Token<'a>, &'a str) {
        let text = self.0.trim_start_matches(WHITESPACE);
        if text.is_empty() {
            return (Token::End, text);
        }
        if let Some(symbol) = SYMBOLS.iter().find(|symbol| text.starts_with(**symbol)) {
            let (symbol, rest) = text.split_at(symbol.len());
            return (Token::Symbol(symbol), rest);
        }
        let is_end =
            |character: char| WHITESPACE.contains(&character) || "=!(),<>".contains(character);
        let (identifier, rest) = text.split_at(text.find(is_end).unwrap_or(text.len()));
        (Token::Identifier(identifier), rest)
    }
}

/// Parses a selector into its requirements.
pub(super) fn parse(text: &str) -> Result<Vec<Requirement>, ParseError> {
    let mut lexer = Lexer(text);
    let mut requirements = Vec::new();
    let starts_requirement = |token| matches!(token, Token::Identifier(_) | Token::Symbol("!"));
    match lexer.peek() {
        Token::End => return Ok(requirements),
        token if starts_requirement(token) => {}
        other => return Err(other.unexpected("!, identifier, or 'end of string'")),
    }
    loop {
        requirements.push(
            requirement(&mut lexer)
                .map_err(|error| ParseError::InvalidRequirement(Box::new(error)))?,
        );
        match lexer.next() {
            Token::End => return Ok(requirements),
            Token::Symbol(",") if starts_requirement(lexer.peek()) => {}
            Token::Symbol(",") => return Err(lexer.peek().unexpected("identifier after ','")),
            other => return Err(other.unexpected("',' or 'end of string'")),
        }
    }
}

fn requirement(lexer: &mut Lexer<'_>) -> Result<Requirement, ParseError> {
    let is_negated = lexer.peek() == Token::Symbol("!");
    if is_negated {
        lexer.next();
    }
    let key = match lexer.next() {
        Token::Identifier(key) => key,
        other => return Err(other.unexpected("identifier")),
    };
    check("<nil>", key, &names::qualified_name(key))?;
    let owned = key.to_owned();
    if is_negated {
        return Ok(Requirement::DoesNotExist(owned));
    }
    if matches!(lexer.peek(), Token::End | Token::Symbol(",")) {
        return Ok(Requirement::Exists(owned));
    }
    let operator = lexer.next();
    let values = match operator {
        Token::Identifier("in" | "notin") => parse_value_list(lexer)?,
        Token::Symbol("=" | "==" | "!=" | ">" | "<") => [parse_value(lexer)?].into(),
        other => return Err(other.unexpected("in, notin, =, ==, !=, gt, lt")),
    };
    for (index, value) in values.iter().enumerate() {
        check(&format!("values[{index}][{key}]"), value, &names::label_value(value))?;
    }
    let bound = || parse_bound(values.first().copied().unwrap_or_default());
    let owned_values = || values.iter().map(|value| (*value).to_owned()).collect();
    Ok(match operator {
        Token::Symbol(">") => Requirement::GreaterThan(owned, bound()?),
        Token::Symbol("<") => Requirement::LessThan(owned, bound()?),
        Token::Symbol("!=") | Token::Identifier("notin") => {
            Requirement::NotIn(owned, owned_values())
        }
        _ => Requirement::In(owned, owned_values()),
    })
}

/// Parses a single value, which may be empty.
fn parse_value<'a>(lexer: &mut Lexer<'a>) -> Result<&'a str, ParseError> {
    if matches!(lexer.peek(), Token::End | Token::Symbol(",")) {
        return Ok("");
    }
    match lexer.next() {
        Token::Identifier(value) => Ok(value),
        other => Err(other.unexpected("identifier")),
    }
}

/// Parses a parenthesized list of values, each of which may be empty.
fn parse_value_list<'a>(lexer: &mut Lexer<'a>) -> Result<BTreeSet<&'a str>, ParseError> {
    match lexer.next() {
        Token::Symbol("(") => {}
        other => return Err(ParseError::MissingValueList { token: other.text().to_owned() }),
    }
    let mut values = BTreeSet::new();
    loop {
        values.insert(match lexer.peek() {
            Token::Identifier(value) => {
                lexer.next();
                value
            }
            Token::Symbol("," | ")") => "",
            other if values.is_empty() => return Err(other.unexpected("',', ')' or identifier")),
            other => return Err(other.unexpected("',', or identifier")),
        });
        match lexer.next() {
            Token::Symbol(")") => return Ok(values),
            Token::Symbol(",") => {}
            other => return Err(other.unexpected("',' or ')'")),
        }
    }
}

fn check(path: &str, text: &str, errors: &[String]) -> Result<(), ParseError> {
    if errors.is_empty() {
        Ok(())
    } else {
        Err(ParseError::InvalidValue {
            path: path.to_owned(),
            value: text.to_owned(),
            detail: errors.join("; "),
        })
    }
}

fn parse_bound(text: &str) -> Result<i64, ParseError> {
    let detail = "for 'Gt', 'Lt' operators, the value must be an integer";
    text.parse().map_err(|_| ParseError::InvalidValue {
        path: "values[0]".to_owned(),
        value: text.to_owned(),
        detail: detail.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn invalid_selectors_are_rejected_with_kubernetes_messages() {
        for (text, expected) in [
            ("=a", "found '=', expected: !, identifier, or 'end of string'"),
            ("a=b,,c", "found ',', expected: identifier after ','"),
            ("a=b,", "found '', expected: identifier after ','"),
            ("a=b c", "found 'c', expected: ',' or 'end of string'"),
            (
                "a within (b)",
                "unable to parse requirement: found 'within', expected: in, notin, =, ==, !=, gt, \
                 lt",
            ),
            ("a in b", "unable to parse requirement: found 'b' expected: '('"),
            ("a in (b", "unable to parse requirement: found '', expected: ',' or ')'"),
            (
                "a<x",
                "unable to parse requirement: values[0]: Invalid value: \"x\": for 'Gt', 'Lt' \
                 operators, the value must be an integer",
            ),
        ] {
            assert_eq!(parse(text).unwrap_err().to_string(), expected, "{text}");
        }
        assert!(parse("a=$").unwrap_err().to_string().starts_with(
            "unable to parse requirement: values[0][a]: Invalid value: \"$\": a valid label"
        ));
    }

    #[test]
    fn values_may_be_empty() {
        let values = |keywords: &[&str]| {
            keywords.iter().map(|identifier| (*identifier).to_owned()).collect()
        };
        assert_eq!(
            parse("x in (in,,a)").unwrap(),
            [Requirement::In("x".into(), values(&["", "a", "in"]))]
        );
        assert_eq!(parse("x notin ()").unwrap(), [Requirement::NotIn("x".into(), values(&[""]))]);
        assert_eq!(parse("x=").unwrap(), [Requirement::In("x".into(), values(&[""]))]);
        assert_eq!(parse("").unwrap(), []);
    }
}
