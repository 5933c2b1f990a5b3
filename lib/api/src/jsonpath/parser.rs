//! The syntax of JSONPath, in templates and in CRDs.

use serde_json::Value;

use super::{Error, Result, ensure};

/// Maximum number of steps in a CRD's path.
const STEPS_MAX: usize = 64;
/// Maximum nesting depth of ranges, unions and filters; parsing and evaluation are recursive.
const DEPTH_MAX: usize = 32;

#[derive(Clone, Debug)]
pub enum Node {
    Text(String),
    Expression(Path),
    Range(Path, Vec<Node>),
}

pub type Path = Vec<Step>;

#[derive(Clone, Debug)]
pub enum Step {
    Field(String),
    Wildcard,
    /// `..`: the value and every collection inside it.
    Descendants,
    Index(i64),
    Slice {
        start: Option<i64>,
        end: Option<i64>,
        step: usize,
    },
    Union(Vec<Path>),
    /// `[?(...)]`. Without a comparison, selects the items in which the path exists.
    Filter(Path, Option<(Operator, Path)>),
    Literal(Value),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operator {
    Equal,
    NotEqual,
    LessOrEqual,
    GreaterOrEqual,
    Less,
    Greater,
}

const OPERATORS: [(&str, Operator); 6] = [
    ("==", Operator::Equal),
    ("!=", Operator::NotEqual),
    ("<=", Operator::LessOrEqual),
    (">=", Operator::GreaterOrEqual),
    ("<", Operator::Less),
    (">", Operator::Greater),
];

pub fn template(source: &str) -> Result<Vec<Node>> {
    Parser { rest: source, is_crd: false }.nodes(0)
}

pub fn crd_path(source: &str) -> Result<Path> {
    let source = source.trim();
    let source = source.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')).unwrap_or(source);
    let mut parser =
        Parser { rest: source.strip_prefix(['$', '@']).unwrap_or(source), is_crd: true };
    let path = parser.path(0)?;
    parser.next().map_or(Ok(path), |character| Err(Error::UnexpectedCharacter(character)))
}

struct Parser<'a> {
    rest: &'a str,
    /// Selects the dialect of [`super::JsonPath`].
    is_crd: bool,
}

impl<'a> Parser<'a> {
    fn eat(&mut self, token: &str) -> bool {
        self.rest.strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    fn take_while(&mut self, accept: impl Fn(char) -> bool) -> &'a str {
        let (taken, rest) = self
            .rest
            .split_at(self.rest.find(|character| !accept(character)).unwrap_or(self.rest.len()));
        self.rest = rest;
        taken
    }

    fn next(&mut self) -> Option<char> {
        let character = self.rest.chars().next()?;
        self.rest = &self.rest[character.len_utf8()..];
        Some(character)
    }

    fn skip_spaces(&mut self) {
        self.rest = self.rest.trim_start();
    }

    /// Parses up to the `{end}` of the enclosing range, or to the end of the template.
    fn nodes(&mut self, depth: usize) -> Result<Vec<Node>> {
        let mut nodes = Vec::new();
        while !self.rest.is_empty() {
            if !self.eat("{") {
                nodes.push(Node::Text(self.take_while(|character| character != '{').to_owned()));
                continue;
            }
            self.skip_spaces();
            let is_range = self.eat("range");
            let is_end = !is_range && self.eat("end");
            let path = self.path(depth)?;
            match self.next() {
                Some('}') => {}
                Some(other) => return Err(Error::UnrecognizedCharacter(other)),
                None => return Err(Error::UnclosedAction),
            }
            if is_end {
                ensure(depth > 0, Error::EndWithoutRange)?;
                break;
            }
            nodes.push(if is_range {
                Node::Range(path, self.nodes(depth + 1)?)
            } else {
                Node::Expression(path)
            });
        }
        Ok(nodes)
    }

    /// Parses steps up to the first character that cannot start one.
    fn path(&mut self, depth: usize) -> Result<Path> {
        ensure(depth < DEPTH_MAX, Error::TooDeep)?;
        let mut path = Vec::new();
        loop {
            if self.is_crd {
                ensure(path.len() <= STEPS_MAX, Error::PathTooLong)?;
            } else {
                // As in kubectl, both `$` and `@` are the current value.
                self.take_while(|character| character.is_whitespace() || "$@".contains(character));
            }
            if self.eat("..") {
                let field = self.field(depth);
                ensure(
                    !self.is_crd || field.is_some() || self.rest.starts_with('['),
                    Error::EmptyFieldName,
                )?;
                path.push(Step::Descendants);
                path.extend(field);
            } else if self.eat(".") {
                path.extend(self.field(depth));
            } else if !self.is_crd && self.eat("[?(") {
                path.push(self.filter(depth + 1, ")]")?);
            } else if self.eat("[") {
                path.push(self.subscripts(depth + 1)?);
            } else if let Some(step) =
                if self.is_crd { self.field(depth) } else { self.literal()?.map(Step::Literal) }
            {
                path.push(step);
            } else {
                return Ok(path);
            }
        }
    }

    /// Parses a field name, in which a backslash escapes the next character.
    fn field(&mut self, depth: usize) -> Option<Step> {
        let delimiters = if self.is_crd { ".[]{}()" } else { ".[]{}(),$@<>=!'\"" };
        let mut name = String::new();
        while self.rest.starts_with(|character: char| {
            !character.is_whitespace() && !delimiters.contains(character)
        }) && (depth == 0 || !OPERATORS.iter().any(|(token, _)| self.rest.starts_with(token)))
        {
            self.eat("\\");
            name.extend(self.next());
        }
        match name.as_str() {
            "" => None,
            "*" => Some(Step::Wildcard),
            _ => Some(Step::Field(name)),
        }
    }

    fn literal(&mut self) -> Result<Option<Value>> {
        match self.rest.chars().next() {
            Some(quote @ ('"' | '\'')) => self.string(quote).map(|text| Some(text.into())),
            Some('0'..='9' | '-' | '+') => {
                let number = self.take_while(|character| {
                    character.is_ascii_digit() || "+-.".contains(character)
                });
                let parsed = number
                    .parse::<i64>()
                    .map(Value::from)
                    .or_else(|_| number.parse::<f64>().map(Value::from));
                parsed.map_err(|_| Error::InvalidNumber(number.to_owned())).map(Some)
            }
            Some(first) if first.is_alphabetic() => match self.take_while(char::is_alphanumeric) {
                "true" => Ok(Some(true.into())),
                "false" => Ok(Some(false.into())),
                other => Err(Error::UnknownIdentifier(other.to_owned())),
            },
            _ => Ok(None),
        }
    }

    fn string(&mut self, quote: char) -> Result<String> {
        // In a CRD, only a quote before a delimiter ends the string, so a column with the
        // unsupported `&&` is empty, not dropped.
        let is_delimited =
            |rest: &str| rest.trim_start().starts_with([')', ']', ',', '<', '>', '=', '!']);
        self.next();
        let mut text = String::new();
        loop {
            text.push(match self.next().ok_or(Error::UnterminatedString)? {
                character if character == quote && (!self.is_crd || is_delimited(self.rest)) => {
                    return Ok(text);
                }
                '\\' => self.escape()?,
                character => character,
            });
        }
    }

    /// Parses a Go escape sequence, after its backslash.
    fn escape(&mut self) -> Result<char> {
        let start = self.rest;
        let name = self.next().ok_or(Error::UnterminatedString)?;
        let (digits, length, radix) = match name {
            _ if self.is_crd => return Ok(name),
            'x' => (self.rest, 2, 16),
            'u' => (self.rest, 4, 16),
            'U' => (self.rest, 8, 16),
            '0'..='3' => (start, 3, 8),
            _ => {
                let named = "abfnrtv\\'\""
                    .chars()
                    .zip("\x07\x08\x0c\n\r\t\x0b\\'\"".chars())
                    .find(|(escape, _)| *escape == name);
                return named.map(|(_, character)| character).ok_or(Error::InvalidEscape(name));
            }
        };
        let character = digits.split_at_checked(length).and_then(|(digits, rest)| {
            self.rest = rest;
            char::from_u32(u32::from_str_radix(digits, radix).ok()?)
        });
        character.ok_or(Error::InvalidEscape(name))
    }

    fn operand(&mut self, depth: usize) -> Result<Path> {
        self.skip_spaces();
        let path = if !self.is_crd || self.eat("@") {
            self.path(depth)?
        } else if let Some(quote @ ('"' | '\'')) = self.rest.chars().next() {
            vec![Step::Literal(self.string(quote)?.into())]
        } else {
            let text = self.take_while(|character| !"<>=!)".contains(character));
            vec![Step::Literal(
                serde_json::from_str(text).map_err(|_| Error::UnknownOperand(text.to_owned()))?,
            )]
        };
        self.skip_spaces();
        Ok(path)
    }

    fn filter(&mut self, depth: usize, terminator: &str) -> Result<Step> {
        let left = self.operand(depth)?;
        let operator = OPERATORS.into_iter().find(|(token, _)| self.eat(token));
        let comparison = operator
            .map(|(_, operator)| self.operand(depth).map(|right| (operator, right)))
            .transpose()?;
        ensure(self.eat(terminator), Error::UnterminatedFilter)?;
        Ok(Step::Filter(left, comparison))
    }

    fn subscripts(&mut self, depth: usize) -> Result<Step> {
        let mut alternatives = Vec::new();
        loop {
            self.skip_spaces();
            alternatives.push(self.subscript(depth)?);
            self.skip_spaces();
            if self.eat("]") {
                return Ok(Step::Union(alternatives));
            }
            ensure(self.eat(","), Error::UnterminatedArray)?;
        }
    }

    fn subscript(&mut self, depth: usize) -> Result<Path> {
        if self.is_crd {
            if let Some(quote @ ('"' | '\'')) = self.rest.chars().next() {
                return Ok(vec![Step::Field(self.string(quote)?)]);
            } else if self.eat("*") {
                return Ok(vec![Step::Wildcard]);
            } else if self.eat("?(") {
                ensure(depth == 1, Error::NestedFilter)?;
                return Ok(vec![self.filter(depth, ")")?]);
            }
        } else if let Some(quote) = ["'", "\""].into_iter().find(|quote| self.eat(quote)) {
            // As in kubectl, a quoted key is itself a path: its dots separate fields unless they
            // are escaped.
            let key = self.take_while(|character| !quote.starts_with(character));
            let mut parser = Parser { rest: &format!(".{key}"), is_crd: false };
            let path = parser.path(depth)?;
            if !self.eat(quote) || !parser.rest.is_empty() {
                return Err(Error::InvalidKey(key.to_owned()));
            }
            return Ok(path);
        }
        let text = self.take_while(|character| !matches!(character, ',' | ']')).trim();
        let invalid = || Error::InvalidIndex(text.to_owned());
        let bounds = if text == "*" { ":" } else { text }
            .split(':')
            .map(|bound| if self.is_crd { bound.trim() } else { bound });
        let bounds =
            bounds.map(|bound| (!bound.is_empty()).then(|| bound.parse::<i64>()).transpose());
        let step = match bounds.collect::<Result<Vec<_>, _>>().map_err(|_| invalid())?[..] {
            [index] => Step::Index(index.unwrap_or(0)),
            [start, end] | [start, end, None] => Step::Slice { start, end, step: 1 },
            [start, end, Some(step)] => Step::Slice {
                start,
                end,
                step: usize::try_from(step)
                    .ok()
                    .filter(|step| *step > 0)
                    .ok_or(Error::InvalidStep)?,
            },
            _ => return Err(invalid()),
        };
        Ok(vec![step])
    }
}
