//! Translates regular expressions from RE2 syntax, which Kubernetes users write, to the syntax of
//! the regex engine.
//!
//! Takes a pattern as Go's `regexp` accepts it and returns the compiled expression, or Go's error
//! message.
//!
//! <https://github.com/google/re2/wiki/Syntax>

use std::{ops::RangeInclusive, sync::Arc};

use regex::{Regex, RegexBuilder};

use crate::error::RegexpError;
use crate::nfa::Nfa;

/// Maximum count of a single repetition.
const REPEAT_MAX: u32 = 1000;
/// Compiled size limit for the `regex` crate, which keeps compilation to milliseconds. Larger
/// expressions use the code point NFA.
const ENGINE_BYTES_MAX: usize = 256 << 10;
/// DFA cache limit per expression and thread. A crafted pattern and input can fill it completely.
const SEARCH_BYTES_MAX: usize = 256 << 10;

/// A compiled expression. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Regexp(Arc<Engine>);

#[derive(Debug)]
enum Engine {
    Bytes(Regex),
    Nfa(Nfa),
}

impl Regexp {
    /// Whether the expression matches anywhere in `text`.
    #[must_use]
    pub fn is_match(&self, text: &str) -> bool {
        match &*self.0 {
            Engine::Bytes(regex) => regex.is_match(text),
            Engine::Nfa(nfa) => nfa.is_match(text),
        }
    }

    /// Returns up to `max` matches, from left to right.
    #[must_use]
    pub fn find_all<'t>(&self, text: &'t str, max: usize) -> Vec<&'t str> {
        match &*self.0 {
            Engine::Bytes(regex) => {
                regex.find_iter(text).take(max).map(|found| found.as_str()).collect()
            }
            Engine::Nfa(nfa) => nfa.find_iter(text).take(max).collect(),
        }
    }

    /// Returns the pattern length in bytes, or the number of instructions for the NFA.
    #[must_use]
    pub fn size(&self) -> usize {
        match &*self.0 {
            Engine::Bytes(regex) => regex.as_str().len(),
            Engine::Nfa(nfa) => nfa.instructions(),
        }
    }
}

/// Compiles a pattern in RE2 syntax.
///
/// # Errors
/// Returns Go's error message if the pattern is invalid.
pub fn compile_regexp(pattern: &str) -> Result<Regexp, RegexpError> {
    let mut translator = Translator {
        rest: pattern,
        out: String::with_capacity(pattern.len() + 8),
        open_groups: 0,
        is_repeatable: false,
    };
    translator.run(pattern)?;
    match RegexBuilder::new(&translator.out)
        .size_limit(ENGINE_BYTES_MAX)
        .dfa_size_limit(SEARCH_BYTES_MAX)
        .build()
    {
        Ok(regex) => Ok(Regexp(Arc::new(Engine::Bytes(regex)))),
        Err(regex::Error::CompiledTooBig(_)) => {
            let nfa = Nfa::compile(&translator.out)?;
            Ok(Regexp(Arc::new(Engine::Nfa(nfa))))
        }
        Err(error) => Err(RegexpError::Engine(error)),
    }
}

struct Translator<'a> {
    rest: &'a str,
    out: String,
    /// Number of unclosed groups.
    open_groups: usize,
    /// Whether a repetition operator is valid at this position.
    is_repeatable: bool,
}

impl<'a> Translator<'a> {
    fn run(&mut self, pattern: &str) -> Result<(), RegexpError> {
        while let Some(character) = self.rest.chars().next() {
            let before = self.rest;
            match character {
                '(' => self.open_group()?,
                ')' => {
                    let Some(open_groups) = self.open_groups.checked_sub(1) else {
                        return Err(RegexpError::syntax("unexpected )", pattern));
                    };
                    self.open_groups = open_groups;
                    self.is_repeatable = true;
                    self.copy(1);
                }
                '|' => {
                    self.is_repeatable = false;
                    self.copy(1);
                }
                '[' => self.class()?,
                '*' | '+' | '?' => self.repeat(before, 1)?,
                '{' => match parse_counts(before) {
                    Some((length, counts)) if counts.is_empty() || *counts.end() > REPEAT_MAX => {
                        return Err(RegexpError::syntax("invalid repeat count", &before[..length]));
                    }
                    Some((length, _)) => self.repeat(before, length)?,
                    None => self.literal('{', 1),
                },
                '\\' => self.escape()?,
                '^' | '$' | '.' => {
                    self.copy(1);
                    self.is_repeatable = true;
                }
                character => self.literal(character, character.len_utf8()),
            }
        }
        if self.open_groups > 0 {
            Err(RegexpError::syntax("missing closing )", pattern))
        } else {
            Ok(())
        }
    }

    fn copy(&mut self, length: usize) {
        let (copied, rest) = self.rest.split_at(length);
        self.out.push_str(copied);
        self.rest = rest;
    }

    fn literal(&mut self, character: char, length: usize) {
        self.out.push_str(&regex::escape(character.encode_utf8(&mut [0; 4])));
        self.rest = &self.rest[length..];
        self.is_repeatable = true;
    }

    /// Copies a repetition operator of `length` bytes and its optional lazy `?`. Rejects a second
    /// operator after it.
    fn repeat(&mut self, before: &str, length: usize) -> Result<(), RegexpError> {
        if !self.is_repeatable {
            return Err(RegexpError::syntax(
                "missing argument to repetition operator",
                &before[..length],
            ));
        }
        self.copy(length);
        if self.rest.starts_with('?') {
            self.copy(1);
        }
        let next = match self.rest.chars().next() {
            Some('*' | '+' | '?') => 1,
            Some('{') => parse_counts(self.rest).map_or(0, |(length, _)| length),
            _ => 0,
        };
        let end = before.len() - self.rest.len() + next;
        if next > 0 {
            Err(RegexpError::syntax("invalid nested repetition operator", &before[..end]))
        } else {
            Ok(())
        }
    }

    fn open_group(&mut self) -> Result<(), RegexpError> {
        let length = match self.rest.strip_prefix("(?") {
            None => 1,
            Some(named) if named.starts_with("P<") || named.starts_with('<') => {
                let length = self
                    .rest
                    .find('>')
                    .ok_or_else(|| RegexpError::syntax("invalid named capture", self.rest))?;
                let name = &self.rest[self.rest.find('<').unwrap_or_default() + 1..length];
                if name.is_empty()
                    || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
                {
                    return Err(RegexpError::syntax(
                        "invalid named capture",
                        &self.rest[..=length],
                    ));
                }
                length + 1
            }
            Some(flags) => {
                let end = flags.find(|flag| !"imsU-".contains(flag)).unwrap_or(flags.len());
                if !flags[end..].starts_with([':', ')']) {
                    let next_length = flags[end..].chars().next().map_or(0, char::len_utf8);
                    return Err(RegexpError::syntax(
                        "invalid or unsupported Perl syntax",
                        &self.rest[..2 + end + next_length],
                    ));
                }
                if flags[end..].starts_with(')') {
                    self.copy(2 + end + 1);
                    return Ok(());
                }
                2 + end + 1
            }
        };
        self.copy(length);
        self.open_groups += 1;
        self.is_repeatable = false;
        Ok(())
    }

    fn escape(&mut self) -> Result<(), RegexpError> {
        self.is_repeatable = true;
        let Some(character) = self.rest[1..].chars().next() else {
            return Err(RegexpError::syntax("trailing backslash at end of expression", ""));
        };
        match character {
            'A' | 'z' | 'B' => self.copy(2),
            'b' => {
                // Word boundaries are ASCII-only in RE2.
                self.out.push_str(r"(?-u:\b)");
                self.rest = &self.rest[2..];
            }
            'Q' => {
                let quoted = &self.rest[2..];
                let end = quoted.find(r"\E");
                self.out.push_str(&regex::escape(&quoted[..end.unwrap_or(quoted.len())]));
                self.rest = end.map_or("", |end| &quoted[end + 2..]);
            }
            _ => {
                if let Some((class, length)) = escaped_class(self.rest)? {
                    self.out.push_str(&class);
                    self.rest = &self.rest[length..];
                } else {
                    let (character, length) = escaped_char(self.rest)?;
                    self.literal(character, length);
                }
            }
        }
        Ok(())
    }

    /// Translates a bracketed class. Each character is escaped, because the engine supports class
    /// operators that RE2 lacks.
    fn class(&mut self) -> Result<(), RegexpError> {
        let source = self.rest;
        let mut rest = &source[1..];
        self.out.push('[');
        if let Some(negated) = rest.strip_prefix('^') {
            self.out.push('^');
            rest = negated;
        }
        let mut is_first = true;
        while is_first || !rest.starts_with(']') {
            if rest.is_empty() {
                return Err(RegexpError::syntax("missing closing ]", source));
            }
            is_first = false;
            if let Some(end) = rest.strip_prefix("[:").and_then(|name| name.find(":]")) {
                self.out.push_str(&rest[..end + 4]);
                rest = &rest[end + 4..];
            } else if let Some((class, length)) = escaped_class(rest)? {
                self.out.push_str(&class);
                rest = &rest[length..];
            } else {
                let from = rest;
                let (low, length) = class_char(rest)?;
                rest = &rest[length..];
                let mut high = low;
                if rest.starts_with('-') && !rest.starts_with("-]") && rest.len() > 1 {
                    let (end, length) = class_char(&rest[1..])?;
                    rest = &rest[1 + length..];
                    high = end;
                }
                if high < low {
                    return Err(RegexpError::syntax(
                        "invalid character class range",
                        &from[..from.len() - rest.len()],
                    ));
                }
                self.out.push_str(&regex::escape(low.encode_utf8(&mut [0; 4])));
                if high > low {
                    self.out.push('-');
                    self.out.push_str(&regex::escape(high.encode_utf8(&mut [0; 4])));
                }
            }
        }
        self.out.push(']');
        self.rest = &rest[1..];
        self.is_repeatable = true;
        Ok(())
    }
}

/// Parses `{2}`, `{2,}` or `{2,5}` into its length and counts. Anything else in braces is literal
/// text.
fn parse_counts(text: &str) -> Option<(usize, RangeInclusive<u32>)> {
    let end = text.find('}')?;
    let inside = &text[1..end];
    let count = |digits: &str| {
        let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        is_number.then(|| digits.parse().unwrap_or(u32::MAX))
    };
    let counts = match inside.split_once(',') {
        None => count(inside).map(|count| count..=count)?,
        Some((low, "")) => count(low).map(|low| low..=low)?,
        Some((low, high)) => count(low)?..=count(high)?,
    };
    Some((end + 1, counts))
}

/// Translates an ASCII-only Perl class such as `\d`, or a Unicode class such as `\p{Greek}`. Also
/// returns the escape's length.
fn escaped_class(text: &str) -> Result<Option<(String, usize)>, RegexpError> {
    let mut characters = text.chars();
    let Some('\\') = characters.next() else { return Ok(None) };
    let Some(character) = characters.next() else { return Ok(None) };
    let class = match character {
        'd' => "[0-9]",
        'D' => "[^0-9]",
        's' => r"[\t\n\f\r ]",
        'S' => r"[^\t\n\f\r ]",
        'w' => "[0-9A-Za-z_]",
        'W' => "[^0-9A-Za-z_]",
        'p' | 'P' => {
            let length = match characters.next() {
                Some('{') => text.find('}').map(|end| end + 1),
                Some(name) => Some(2 + name.len_utf8()),
                None => None,
            };
            let length =
                length.ok_or_else(|| RegexpError::syntax("invalid character class range", text))?;
            let class = &text[..length];
            let is_known = Regex::new(&class.replace("{^", "{")).is_ok();
            return match (class.strip_prefix(r"\p{^"), class.strip_prefix(r"\P{^")) {
                _ if !is_known => Err(RegexpError::syntax("invalid character class range", class)),
                (Some(name), _) => Ok(Some((format!(r"\P{{{name}"), length))),
                (_, Some(name)) => Ok(Some((format!(r"\p{{{name}"), length))),
                _ => Ok(Some((class.to_owned(), length))),
            };
        }
        _ => return Ok(None),
    };
    Ok(Some((class.to_owned(), 2)))
}

/// Parses one possibly escaped character in a class. Also returns its source length.
fn class_char(text: &str) -> Result<(char, usize), RegexpError> {
    match text.chars().next() {
        Some('\\') => escaped_char(text),
        Some(character) => Ok((character, character.len_utf8())),
        None => Err(RegexpError::syntax("missing closing ]", text)),
    }
}

/// Decodes an escape sequence into its character and source length.
fn escaped_char(text: &str) -> Result<(char, usize), RegexpError> {
    let escaped = &text[1..];
    let Some(character) = escaped.chars().next() else {
        return Err(RegexpError::syntax("trailing backslash at end of expression", ""));
    };
    let invalid =
        || RegexpError::syntax("invalid escape sequence", &text[..1 + character.len_utf8()]);
    let code = |digits: &str, radix: u32| {
        u32::from_str_radix(digits, radix).ok().and_then(char::from_u32).ok_or_else(invalid)
    };
    let is_octal = |byte: &u8| (b'0'..=b'7').contains(byte);
    let simple = match character {
        'a' => '\x07',
        'f' => '\x0c',
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        'v' => '\x0b',
        'x' => {
            return match escaped[1..].strip_prefix('{') {
                Some(braced) => {
                    let end = braced.find('}').ok_or_else(invalid)?;
                    Ok((code(&braced[..end], 16)?, end + 4))
                }
                None => Ok((code(escaped.get(1..3).ok_or_else(invalid)?, 16)?, 4)),
            };
        }
        // A single digit from 1 to 7 would be a backreference, which RE2 does not support.
        '0'..='7' if character == '0' || escaped.as_bytes().get(1).is_some_and(is_octal) => {
            let digits = escaped.bytes().take(3).take_while(is_octal).count();
            return Ok((code(&escaped[..digits], 8)?, 1 + digits));
        }
        character if character.is_ascii() && !character.is_ascii_alphanumeric() => character,
        _ => return Err(invalid()),
    };
    Ok((simple, 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn re2_specific_syntax_is_translated() {
        for (pattern, matching, not_matching) in [
            (r"^[\w-.]+$", "a-b.c", "a b"),
            (r"^[[a]+$", "[a", "b"),
            (r"^[a&&b~~c+--]+$", "a&~,", "e"),
            (r"^a{,2}$", "a{,2}", "aa"),
            (r"^\d+$", "12", "١"),
            (r"^\<b\>$", "<b>", "b"),
            (r"^\Qa.b\E$", "a.b", "axb"),
            (r"^\x41\x{42}\103$", "ABC", "abc"),
            (r"^[^]]$", "a", "]"),
            (r"^[[:alpha:]_]+$", "a_", "1"),
            (r"^(?:\p{Lu}|\p{^L})+$", "A1", "a"),
            (r"^(?P<n>a|b){2,3}?$", "ab", "a"),
            ("^(?i)straße$", "STRAßE", "strasse"),
            (r"\bfoo\b", "a foo", "afoo"),
            (r"^[\]\-a\\]+$", r"]-a\", "b"),
        ] {
            let expression =
                compile_regexp(pattern).unwrap_or_else(|error| panic!("{pattern}: {error}"));
            assert!(expression.is_match(matching), "{pattern} should match {matching}");
            assert!(
                !expression.is_match(not_matching),
                "{pattern} should not match {not_matching}"
            );
        }
    }

    #[test]
    fn large_expressions_fall_back_to_the_nfa() {
        let label = r"^\p{L}([\p{L}\p{N}-]{0,62}\.){1,5}\p{L}{0,62}$";
        let expression = compile_regexp(label).unwrap_or_else(|error| panic!("{error}"));
        assert!(matches!(*expression.0, Engine::Nfa(_)));
        assert!(expression.is_match("straße-1.köln") && !expression.is_match("straße_1.köln"));
        let words = compile_regexp(r"\p{L}{1,400}").unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(words.find_all("ein, zwei, drei", 2), ["ein", "zwei"]);
        let many =
            compile_regexp(r"(\p{L}{500}x){500}").map(drop).map_err(|error| error.to_string());
        assert_eq!(many, Err("error parsing regexp: invalid repeat count: `{500}`".to_owned()));
    }

    #[test]
    fn syntax_error_messages_match_go() {
        for (pattern, expected) in [
            ("(", "missing closing ): `(`"),
            ("a)", "unexpected ): `a)`"),
            ("[a", "missing closing ]: `[a`"),
            ("*a", "missing argument to repetition operator: `*`"),
            ("a**", "invalid nested repetition operator: `**`"),
            ("(?=a)", "invalid or unsupported Perl syntax: `(?=`"),
            ("a{1001}", "invalid repeat count: `{1001}`"),
            ("[b-a]", "invalid character class range: `b-a`"),
            (r"\1", r"invalid escape sequence: `\1`"),
            (r"\y", r"invalid escape sequence: `\y`"),
            ("a\\", "trailing backslash at end of expression: ``"),
            (r"\p{Nothing}", r"invalid character class range: `\p{Nothing}`"),
        ] {
            assert_eq!(
                compile_regexp(pattern).map(drop).map_err(|error| error.to_string()),
                Err(format!("error parsing regexp: {expected}")),
                "{pattern}"
            );
        }
    }
}
