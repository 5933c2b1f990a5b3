//! Parses a regular expression into a tree. The input has valid syntax, and literal metacharacters
//! in it are escaped.

use regex::Regex;

use super::{Assertion, Class};
use crate::error::RegexpError;

/// Maximum product of nested repetition counts.
const REPEAT_MAX: u32 = 1000;

/// A syntax tree node.
#[derive(Debug)]
pub(super) enum Node {
    /// One character of the class with this index.
    Char(usize),
    Assert(Assertion),
    Concat(Vec<Node>),
    Alternation(Vec<Node>),
    Repeat {
        node: Box<Node>,
        min: u32,
        max: Option<u32>,
        is_lazy: bool,
    },
}

impl Node {
    /// Returns the largest product of nested repetition counts in this subtree.
    fn repeat_product(&self) -> u32 {
        match self {
            Self::Char(_) | Self::Assert(_) => 1,
            Self::Concat(nodes) | Self::Alternation(nodes) => {
                nodes.iter().map(Self::repeat_product).max().unwrap_or(1)
            }
            Self::Repeat { node, min, max, .. } => {
                max.unwrap_or(*min).max(1).saturating_mul(node.repeat_product())
            }
        }
    }
}

#[derive(Clone, Copy, Default)]
struct Flags {
    ignores_case: bool,
    multi_line: bool,
    dot_matches_newline: bool,
    is_lazy: bool,
}

impl Flags {
    /// Applies inline flags, such as `i-s`.
    fn set(mut self, characters: &str) -> Self {
        let mut enable = true;
        for character in characters.chars() {
            match character {
                '-' => enable = false,
                'i' => self.ignores_case = enable,
                'm' => self.multi_line = enable,
                's' => self.dot_matches_newline = enable,
                'U' => self.is_lazy = enable,
                _ => {}
            }
        }
        self
    }
}

/// A repetition operator, with its source text for error messages.
struct Repetition<'a> {
    min: u32,
    max: Option<u32>,
    is_lazy: bool,
    text: &'a str,
}

struct Parser<'a> {
    rest: &'a str,
    flags: Flags,
    classes: Vec<Class>,
    /// Source text of each `Class::Set`, with its index in `classes`.
    sets: Vec<(String, usize)>,
}

/// Returns the syntax tree of an expression and the character classes that it references.
pub(super) fn parse(expression: &str) -> Result<(Node, Vec<Class>), RegexpError> {
    let mut parser =
        Parser { rest: expression, flags: Flags::default(), classes: Vec::new(), sets: Vec::new() };
    let node = parser.alternation()?;
    Ok((node, parser.classes))
}

impl<'a> Parser<'a> {
    fn take(&mut self, length: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(length.min(self.rest.len()));
        self.rest = rest;
        taken
    }

    /// Parses alternatives up to the end of the group, which also ends the scope of inline flags.
    fn alternation(&mut self) -> Result<Node, RegexpError> {
        let flags = self.flags;
        let mut alternatives = Vec::new();
        let mut sequence = Vec::new();
        while let Some(character) = self.rest.chars().next().filter(|character| *character != ')') {
            if character == '|' {
                self.take(1);
                alternatives.push(Node::Concat(std::mem::take(&mut sequence)));
                continue;
            }
            let node = self.atom(character)?;
            sequence.push(match self.repetition()? {
                Some(repetition) => repeat(node, &repetition)?,
                None => node,
            });
        }
        self.flags = flags;
        alternatives.push(Node::Concat(sequence));
        Ok(Node::Alternation(alternatives))
    }

    fn atom(&mut self, character: char) -> Result<Node, RegexpError> {
        let assertion = |assertion| Ok(Node::Assert(assertion));
        match character {
            '(' => return self.group(),
            '[' => {
                let set = self.take(set_length(self.rest));
                return Ok(self.set(set));
            }
            '^' => {
                self.take(1);
                return assertion(if self.flags.multi_line {
                    Assertion::LineStart
                } else {
                    Assertion::Start
                });
            }
            '$' => {
                self.take(1);
                return assertion(if self.flags.multi_line {
                    Assertion::LineEnd
                } else {
                    Assertion::End
                });
            }
            '.' => {
                self.take(1);
                return Ok(self.class(if self.flags.dot_matches_newline {
                    Class::Any
                } else {
                    Class::AnyExceptNewline
                }));
            }
            '\\' => {}
            character => {
                self.take(character.len_utf8());
                return Ok(self.character(character));
            }
        }
        let escaped = self.rest[1..].chars().next().unwrap_or('\\');
        if matches!(escaped, 'p' | 'P') {
            let length = if self.rest[2..].starts_with('{') {
                self.rest.find('}').map_or(2, |end| end + 1)
            } else {
                3
            };
            let set = self.take(length);
            return Ok(self.set(set));
        }
        self.take(1 + escaped.len_utf8());
        match escaped {
            'A' => assertion(Assertion::Start),
            'z' => assertion(Assertion::End),
            'b' => assertion(Assertion::WordBoundary),
            'B' => assertion(Assertion::NoWordBoundary),
            character => Ok(self.character(character)),
        }
    }

    fn group(&mut self) -> Result<Node, RegexpError> {
        let outer = self.flags;
        if self.rest.starts_with("(?P<") || self.rest.starts_with("(?<") {
            self.take(self.rest.find('>').map_or(1, |end| end + 1));
        } else if self.rest.starts_with("(?") {
            let head = self.take(self.rest.find([':', ')']).map_or(2, |end| end + 1));
            self.flags = outer.set(head);
            if head.ends_with(')') {
                return Ok(Node::Concat(Vec::new()));
            }
        } else {
            self.take(1);
        }
        let inner = self.alternation()?;
        self.take(1);
        self.flags = outer;
        Ok(inner)
    }

    fn repetition(&mut self) -> Result<Option<Repetition<'a>>, RegexpError> {
        let (length, min, max) = match self.rest.chars().next() {
            Some('*') => (1, 0, None),
            Some('+') => (1, 1, None),
            Some('?') => (1, 0, Some(1)),
            Some('{') => {
                let end = self.rest.find('}').unwrap_or(self.rest.len() - 1);
                let (low, high) = self.rest[1..end]
                    .split_once(',')
                    .unwrap_or((&self.rest[1..end], &self.rest[1..end]));
                let count = |digits: &str| {
                    digits.parse().map_err(|_| {
                        RegexpError::syntax("invalid repeat count", &self.rest[..=end])
                    })
                };
                (end + 1, count(low)?, if high.is_empty() { None } else { Some(count(high)?) })
            }
            _ => return Ok(None),
        };
        let text = self.take(length);
        let has_lazy_suffix = self.rest.starts_with('?');
        self.take(usize::from(has_lazy_suffix));
        Ok(Some(Repetition { min, max, is_lazy: has_lazy_suffix != self.flags.is_lazy, text }))
    }

    fn class(&mut self, class: Class) -> Node {
        self.classes.push(class);
        Node::Char(self.classes.len() - 1)
    }

    fn character(&mut self, character: char) -> Node {
        if self.flags.ignores_case {
            let escaped = regex::escape(character.encode_utf8(&mut [0; 4]));
            self.set(&escaped)
        } else {
            self.class(Class::Literal(character))
        }
    }

    /// Returns a node for a character class. Each distinct class is compiled once.
    fn set(&mut self, text: &str) -> Node {
        let anchored =
            format!(r"\A{}(?:{text})\z", if self.flags.ignores_case { "(?i)" } else { "" });
        if let Some((_, existing)) = self.sets.iter().find(|(existing, _)| *existing == anchored) {
            return Node::Char(*existing);
        }
        // This should not fail, because the whole expression has been validated.
        let Ok(set) = Regex::new(&anchored) else { return Node::Concat(Vec::new()) };
        let node = self.class(Class::Set(set));
        self.sets.push((anchored, self.classes.len() - 1));
        node
    }
}

fn repeat(node: Node, repetition: &Repetition<'_>) -> Result<Node, RegexpError> {
    let Repetition { min, max, is_lazy, text } = *repetition;
    let repeat = Node::Repeat { node: Box::new(node), min, max, is_lazy };
    if repeat.repeat_product() > REPEAT_MAX {
        Err(RegexpError::syntax("invalid repeat count", text))
    } else {
        Ok(repeat)
    }
}

/// Returns the length of the bracketed class at the start of `text`, including nested classes.
fn set_length(text: &str) -> usize {
    let mut depth = 0_usize;
    let mut is_escaped = false;
    for (offset, character) in text.char_indices() {
        match character {
            _ if is_escaped => {
                is_escaped = false;
                continue;
            }
            '\\' => is_escaped = true,
            '[' => depth += 1,
            ']' => depth -= 1,
            _ => {}
        }
        if depth == 0 {
            return offset + 1;
        }
    }
    text.len()
}
