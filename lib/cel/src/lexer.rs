//! The lexer: splits source text into tokens.

use std::sync::Arc;

use crate::{error::Issue, value::Value};

/// A token and its source position.
#[derive(Clone, Debug, PartialEq)]
pub struct Spanned {
    /// Byte offset.
    pub offset: usize,
    pub token: Token,
}

#[derive(Clone, Debug)]
pub enum Token {
    Ident(String),
    Literal(Value),
    /// Operator or punctuation.
    Symbol(&'static str),
    /// End of the source.
    End,
}

impl PartialEq for Token {
    fn eq(&self, other: &Self) -> bool {
        matches!((self, other), (Self::Symbol(left), Self::Symbol(right)) if left == right)
            || matches!((self, other), (Self::End, Self::End))
    }
}

impl Token {
    /// Returns the token as quoted in error messages.
    pub fn text(&self) -> String {
        match self {
            Self::Ident(name) => name.clone(),
            Self::Literal(value) => value.to_string(),
            Self::Symbol(symbol) => (*symbol).to_owned(),
            Self::End => "<EOF>".to_owned(),
        }
    }
}

const SYMBOLS: [&str; 28] = [
    "&&", "||", "==", "!=", "<=", ">=", ".?", "[?", "<", ">", "+", "-", "*", "/", "%", "!", "?",
    ":", ".", ",", "(", ")", "[", "]", "{", "}", "=", "|",
];

/// Tokenizes `source`. The last token is always `End`.
pub fn tokens(source: &str) -> Result<Vec<Spanned>, Issue> {
    let mut lexer = Lexer { source, offset: 0 };
    let mut tokens = Vec::new();
    loop {
        lexer.skip_trivia();
        let offset = lexer.offset;
        let token = lexer.token()?;
        let is_end = matches!(token, Token::End);
        tokens.push(Spanned { offset, token });
        if is_end {
            return Ok(tokens);
        }
    }
}

struct Lexer<'a> {
    source: &'a str,
    offset: usize,
}

impl<'a> Lexer<'a> {
    fn rest(&self) -> &'a str {
        &self.source[self.offset..]
    }

    fn skip_trivia(&mut self) {
        loop {
            let trimmed = self.rest().trim_start();
            self.offset = self.source.len() - trimmed.len();
            if !trimmed.starts_with("//") {
                return;
            }
            self.offset += trimmed.find('\n').unwrap_or(trimmed.len());
        }
    }

    fn issue(&self, offset: usize, message: impl Into<String>) -> Issue {
        Issue { offset, message: message.into() }
    }

    fn token(&mut self) -> Result<Token, Issue> {
        let rest = self.rest();
        let Some(first) = rest.chars().next() else { return Ok(Token::End) };
        if let Some(prefix) = string_prefix(rest) {
            return self.string(prefix);
        }
        let next_is_digit = rest[first.len_utf8()..].starts_with(|c: char| c.is_ascii_digit());
        if first.is_ascii_digit() || first == '.' && next_is_digit {
            return self.number();
        }
        if first.is_ascii_alphabetic() || first == '_' {
            let length =
                rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
            self.offset += length;
            return Ok(match &rest[..length] {
                "true" => Token::Literal(Value::Bool(true)),
                "false" => Token::Literal(Value::Bool(false)),
                "null" => Token::Literal(Value::Null),
                "in" => Token::Symbol("in"),
                name => Token::Ident(name.to_owned()),
            });
        }
        // Backtick-quoted field names are an optional CEL feature that is not enabled here.
        if first == '`' && rest[1..].contains('`') {
            return Err(self.issue(self.offset, "unsupported syntax: '`'"));
        }
        match SYMBOLS.iter().find(|symbol| rest.starts_with(**symbol)) {
            Some(&("=" | "|")) => {
                let fragment: String = rest.chars().take(2).collect();
                Err(self.issue(
                    self.offset,
                    format!("Syntax error: token recognition error at: '{fragment}'"),
                ))
            }
            Some(symbol) => {
                self.offset += symbol.len();
                Ok(Token::Symbol(symbol))
            }
            None => Err(self.issue(
                self.offset,
                format!("Syntax error: token recognition error at: '{first}'"),
            )),
        }
    }

    fn number(&mut self) -> Result<Token, Issue> {
        let rest = self.rest();
        let offset = self.offset;
        let invalid =
            |lexer: &Self, kind: &str| lexer.issue(offset, format!("invalid {kind} literal"));
        if let Some(digits) = rest.strip_prefix("0x").or_else(|| rest.strip_prefix("0X")) {
            let length = digits.find(|c: char| !c.is_ascii_hexdigit()).unwrap_or(digits.len());
            self.offset += 2 + length;
            let value =
                u64::from_str_radix(&digits[..length], 16).map_err(|_| invalid(self, "int"))?;
            return self.integer(value);
        }
        let bytes = rest.as_bytes();
        let digits = |from: usize| {
            from + bytes[from..].iter().take_while(|byte| byte.is_ascii_digit()).count()
        };
        let mut end = digits(0);
        let mut is_double = false;
        if bytes.get(end) == Some(&b'.') && bytes.get(end + 1).is_some_and(u8::is_ascii_digit) {
            is_double = true;
            end = digits(end + 1);
        }
        if matches!(bytes.get(end), Some(b'e' | b'E')) {
            let sign = usize::from(matches!(bytes.get(end + 1), Some(b'+' | b'-')));
            if bytes.get(end + 1 + sign).is_some_and(u8::is_ascii_digit) {
                is_double = true;
                end = digits(end + 1 + sign);
            }
        }
        self.offset += end;
        if is_double {
            let number = rest[..end].parse().ok().filter(|number: &f64| number.is_finite());
            return number
                .map(|number| Token::Literal(Value::Double(number)))
                .ok_or_else(|| invalid(self, "double"));
        }
        let value = rest[..end].parse::<u64>().map_err(|_| invalid(self, "int"))?;
        self.integer(value)
    }

    fn integer(&mut self, value: u64) -> Result<Token, Issue> {
        if self.rest().starts_with(['u', 'U']) {
            self.offset += 1;
            return Ok(Token::Literal(Value::Uint(value)));
        }
        // 2^63 is valid only after a minus sign, which the parser handles.
        if value == 1 << 63 {
            return Ok(Token::Literal(Value::Int(i64::MIN)));
        }
        i64::try_from(value)
            .map(|value| Token::Literal(Value::Int(value)))
            .map_err(|_| self.issue(self.offset, "invalid int literal"))
    }

    fn string(&mut self, prefix: StringPrefix) -> Result<Token, Issue> {
        let StringPrefix { length, raw, bytes } = prefix;
        let offset = self.offset;
        let literal = self.rest();
        let unterminated = || Issue {
            offset,
            message: format!("Syntax error: token recognition error at: '{literal}'"),
        };
        self.offset += length;
        let rest = self.rest();
        let quote = ["\"\"\"", "'''", "\"", "'"]
            .into_iter()
            .find(|quote| rest.starts_with(quote))
            .unwrap_or("\"");
        let mut characters = rest[quote.len()..].char_indices();
        let mut decoded: Vec<u8> = Vec::new();
        loop {
            let Some((index, character)) = characters.next() else { return Err(unterminated()) };
            if rest[quote.len() + index..].starts_with(quote) {
                self.offset += quote.len() + index + quote.len();
                break;
            }
            if character == '\n' && quote.len() == 1 {
                return Err(unterminated());
            }
            if character != '\\' || raw {
                push(&mut decoded, character);
                continue;
            }
            match escape(&mut characters, bytes) {
                Some(Escaped::Char(character)) => push(&mut decoded, character),
                Some(Escaped::Byte(byte)) => decoded.push(byte),
                None => {
                    return Err(Issue { offset, message: "unable to unescape string".to_owned() });
                }
            }
        }
        if bytes {
            return Ok(Token::Literal(Value::Bytes(decoded.into())));
        }
        let text = String::from_utf8(decoded)
            .map_err(|_| Issue { offset, message: "invalid string literal".to_owned() })?;
        Ok(Token::Literal(Value::String(Arc::from(text))))
    }
}

/// The characters before the opening quote of a string literal.
#[derive(Clone, Copy)]
struct StringPrefix {
    length: usize,
    /// The prefix has `r`.
    raw: bool,
    /// The prefix has `b`.
    bytes: bool,
}

/// Returns the prefix of the string literal that starts here, if there is one.
fn string_prefix(rest: &str) -> Option<StringPrefix> {
    let quoted = |text: &str| text.starts_with(['"', '\'']);
    let mut characters = rest.char_indices();
    let mut raw = false;
    let mut bytes = false;
    for _ in 0..=2 {
        let (offset, character) = characters.next()?;
        match character {
            _ if quoted(&rest[offset..]) => {
                return Some(StringPrefix { length: offset, raw, bytes });
            }
            'r' | 'R' if !raw => raw = true,
            'b' | 'B' if !bytes => bytes = true,
            _ => return None,
        }
    }
    None
}

fn push(decoded: &mut Vec<u8>, character: char) {
    decoded.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
}

enum Escaped {
    Char(char),
    Byte(u8),
}

fn escape(characters: &mut std::str::CharIndices<'_>, bytes: bool) -> Option<Escaped> {
    let (_, character) = characters.next()?;
    let mut number = |first: Option<char>, count: usize, radix: u32| -> Option<u32> {
        let mut value = match first {
            Some(digit) => digit.to_digit(radix)?,
            None => 0,
        };
        for _ in 0..count {
            value = value.checked_mul(radix)? + characters.next()?.1.to_digit(radix)?;
        }
        Some(value)
    };
    let decoded = match character {
        'a' => '\x07',
        'b' => '\x08',
        'f' => '\x0c',
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        'v' => '\x0b',
        '\\' | '\'' | '"' | '`' | '?' => character,
        'x' | 'X' => return number(None, 2, 16).and_then(|value| from_code(value, bytes)),
        'u' => return number(None, 4, 16).and_then(char::from_u32).map(Escaped::Char),
        'U' => return number(None, 8, 16).and_then(char::from_u32).map(Escaped::Char),
        '0'..='3' => {
            return number(Some(character), 2, 8).and_then(|value| from_code(value, bytes));
        }
        _ => return None,
    };
    Some(Escaped::Char(decoded))
}

fn from_code(value: u32, bytes: bool) -> Option<Escaped> {
    if bytes {
        u8::try_from(value).ok().map(Escaped::Byte)
    } else {
        char::from_u32(value).map(Escaped::Char)
    }
}
