//! Parses a regular expression into a tree. The input has valid syntax, and literal metacharacters
//! in it are escaped.

use regex::Regex;

use super::{Assertion, Class};

/// Maximum product of nested repetition counts.
const COPIES_MAX: u32 = 1000;

/// A syntax tree node.
#[derive(Debug)]
pub(super) enum Node {
    /// One character of the class with this index.
    Letter(usize),
    Place(Assertion),
    Sequence(Vec<Node>),
    Choice(Vec<Node>),
    Repeat {
        node: Box<Node>,
        least: u32,
        most: Option<u32>,
        is_lazy: bool,
    },
}

impl Node {
    /// Returns the largest product of nested repetition counts in this subtree.
    fn copies(&self) -> u32 {
        match self {
            Self::Letter(_) | Self::Place(_) => 1,
            Self::Sequence(nodes) | Self::Choice(nodes) => {
                nodes.iter().map(Self::copies).max().unwrap_or(1)
            }
            Self::Repeat { node, least, most, .. } => {
                most.unwrap_or(*least).max(1).saturating_mul(node.copies())
            }
        }
    }
}

#[derive(Clone, Copy, Default)]
struct Flags {
    ignores_case: bool,
    has_lines: bool,
    takes_line_ends: bool,
    is_lazy: bool,
}

impl Flags {
    /// Applies inline flags, such as `i-s`.
    fn set(mut self, letters: &str) -> Self {
        let mut on = true;
        for letter in letters.chars() {
            match letter {
                '-' => on = false,
                'i' => self.ignores_case = on,
                'm' => self.has_lines = on,
                's' => self.takes_line_ends = on,
                'U' => self.is_lazy = on,
                _ => {}
            }
        }
        self
    }
}

/// A repetition operator, with its source text for error messages.
struct Repetition<'a> {
    least: u32,
    most: Option<u32>,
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
pub(super) fn parse(expression: &str) -> Result<(Node, Vec<Class>), String> {
    let mut parser =
        Parser { rest: expression, flags: Flags::default(), classes: Vec::new(), sets: Vec::new() };
    let node = parser.choice()?;
    Ok((node, parser.classes))
}

impl<'a> Parser<'a> {
    fn take(&mut self, length: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(length.min(self.rest.len()));
        self.rest = rest;
        taken
    }

    /// Parses alternatives up to the end of the group, which also ends the scope of inline flags.
    fn choice(&mut self) -> Result<Node, String> {
        let flags = self.flags;
        let mut choices = Vec::new();
        let mut sequence = Vec::new();
        while let Some(letter) = self.rest.chars().next().filter(|letter| *letter != ')') {
            if letter == '|' {
                self.take(1);
                choices.push(Node::Sequence(std::mem::take(&mut sequence)));
                continue;
            }
            let node = self.part(letter)?;
            sequence.push(match self.repetition()? {
                Some(repetition) => repeated(node, &repetition)?,
                None => node,
            });
        }
        self.flags = flags;
        choices.push(Node::Sequence(sequence));
        Ok(Node::Choice(choices))
    }

    fn part(&mut self, letter: char) -> Result<Node, String> {
        let place = |place| Ok(Node::Place(place));
        match letter {
            '(' => return self.group(),
            '[' => {
                let set = self.take(end_of_set(self.rest));
                return Ok(self.set(set));
            }
            '^' => {
                self.take(1);
                return place(if self.flags.has_lines {
                    Assertion::LineStart
                } else {
                    Assertion::Start
                });
            }
            '$' => {
                self.take(1);
                return place(if self.flags.has_lines {
                    Assertion::LineEnd
                } else {
                    Assertion::End
                });
            }
            '.' => {
                self.take(1);
                return Ok(self.class(if self.flags.takes_line_ends {
                    Class::Any
                } else {
                    Class::AnyInLine
                }));
            }
            '\\' => {}
            letter => {
                self.take(letter.len_utf8());
                return Ok(self.letter(letter));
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
            'A' => place(Assertion::Start),
            'z' => place(Assertion::End),
            'b' => place(Assertion::WordBoundary),
            'B' => place(Assertion::NoWordBoundary),
            letter => Ok(self.letter(letter)),
        }
    }

    fn group(&mut self) -> Result<Node, String> {
        let outer = self.flags;
        if self.rest.starts_with("(?P<") || self.rest.starts_with("(?<") {
            self.take(self.rest.find('>').map_or(1, |end| end + 1));
        } else if self.rest.starts_with("(?") {
            let head = self.take(self.rest.find([':', ')']).map_or(2, |end| end + 1));
            self.flags = outer.set(head);
            if head.ends_with(')') {
                return Ok(Node::Sequence(Vec::new()));
            }
        } else {
            self.take(1);
        }
        let inner = self.choice()?;
        self.take(1);
        self.flags = outer;
        Ok(inner)
    }

    fn repetition(&mut self) -> Result<Option<Repetition<'a>>, String> {
        let (length, least, most) = match self.rest.chars().next() {
            Some('*') => (1, 0, None),
            Some('+') => (1, 1, None),
            Some('?') => (1, 0, Some(1)),
            Some('{') => {
                let end = self.rest.find('}').unwrap_or(self.rest.len() - 1);
                let (low, high) = self.rest[1..end]
                    .split_once(',')
                    .unwrap_or((&self.rest[1..end], &self.rest[1..end]));
                let count = |digits: &str| {
                    digits
                        .parse()
                        .map_err(|_| format!("invalid repeat count: `{}`", &self.rest[..=end]))
                };
                (end + 1, count(low)?, if high.is_empty() { None } else { Some(count(high)?) })
            }
            _ => return Ok(None),
        };
        let text = self.take(length);
        let is_turned = self.rest.starts_with('?');
        self.take(usize::from(is_turned));
        Ok(Some(Repetition { least, most, is_lazy: is_turned != self.flags.is_lazy, text }))
    }

    fn class(&mut self, class: Class) -> Node {
        self.classes.push(class);
        Node::Letter(self.classes.len() - 1)
    }

    fn letter(&mut self, letter: char) -> Node {
        if self.flags.ignores_case {
            let escaped = regex::escape(letter.encode_utf8(&mut [0; 4]));
            self.set(&escaped)
        } else {
            self.class(Class::One(letter))
        }
    }

    /// Returns a node for a character class. Each distinct class is compiled once.
    fn set(&mut self, text: &str) -> Node {
        let whole = format!(r"\A{}(?:{text})\z", if self.flags.ignores_case { "(?i)" } else { "" });
        if let Some((_, known)) = self.sets.iter().find(|(known, _)| *known == whole) {
            return Node::Letter(*known);
        }
        // This should not fail, because the whole expression has been validated.
        let Ok(set) = Regex::new(&whole) else { return Node::Sequence(Vec::new()) };
        let node = self.class(Class::Set(set));
        self.sets.push((whole, self.classes.len() - 1));
        node
    }
}

fn repeated(node: Node, repetition: &Repetition<'_>) -> Result<Node, String> {
    let Repetition { least, most, is_lazy, text } = *repetition;
    let repeated = Node::Repeat { node: Box::new(node), least, most, is_lazy };
    if repeated.copies() > COPIES_MAX {
        Err(format!("invalid repeat count: `{text}`"))
    } else {
        Ok(repeated)
    }
}

/// Returns the length of the bracketed class at the start of `text`, including nested classes.
fn end_of_set(text: &str) -> usize {
    let mut depth = 0_usize;
    let mut is_escaped = false;
    for (at, letter) in text.char_indices() {
        match letter {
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
            return at + 1;
        }
    }
    text.len()
}
