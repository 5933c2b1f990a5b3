//! An NFA matcher over code points, for regular expressions that are too large for the `regex`
//! crate.
//!
//! The `regex` crate matches bytes, so it needs states for all the UTF-8 byte sequences in a
//! character class: it compiles `\p{L}{0,62}` to about ten thousand states, which takes seconds.
//! This matcher needs 62.
//!
//! The input is an expression in the `regex` crate's syntax, which the crate has already validated.
//! A search returns whether and where the expression matches, leftmost-first as in RE2. Search time
//! is bounded by the length of the text times the number of states.

mod parse;

use regex::Regex;

use parse::Node;

use crate::error::RegexpError;

/// Maximum number of NFA instructions per expression.
const INSTRUCTIONS_MAX: usize = 1 << 20;

/// A character class.
#[derive(Clone, Debug)]
enum Class {
    Literal(char),
    Any,
    AnyExceptNewline,
    /// The characters that a single-character regular expression matches.
    Set(Regex),
}

impl Class {
    fn contains(&self, character: char) -> bool {
        match self {
            Self::Literal(literal) => *literal == character,
            Self::Any => true,
            Self::AnyExceptNewline => character != '\n',
            Self::Set(set) => set.is_match(character.encode_utf8(&mut [0; 4])),
        }
    }
}

/// A zero-width assertion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Assertion {
    Start,
    End,
    LineStart,
    LineEnd,
    WordBoundary,
    NoWordBoundary,
}

impl Assertion {
    fn holds(self, before: Option<char>, after: Option<char>) -> bool {
        let is_word = |character: Option<char>| {
            character.is_some_and(|character| character.is_ascii_alphanumeric() || character == '_')
        };
        match self {
            Self::Start => before.is_none(),
            Self::End => after.is_none(),
            Self::LineStart => matches!(before, None | Some('\n')),
            Self::LineEnd => matches!(after, None | Some('\n')),
            Self::WordBoundary => is_word(before) != is_word(after),
            Self::NoWordBoundary => is_word(before) == is_word(after),
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Instruction {
    /// Consumes one character of the class with this index.
    Char(usize),
    /// Continues at both targets, preferring the first.
    Split(usize, usize),
    Jump(usize),
    Assert(Assertion),
    Match,
}

/// A compiled regular expression.
#[derive(Clone, Debug)]
pub struct Nfa {
    classes: Vec<Class>,
    instructions: Vec<Instruction>,
}

impl Nfa {
    /// Compiles an expression.
    ///
    /// # Errors
    /// Returns Go's error message if the expression exceeds RE2's repetition limit or is too large.
    pub fn compile(expression: &str) -> Result<Self, RegexpError> {
        let (node, classes) = parse::parse(expression)?;
        let mut nfa = Self { classes, instructions: Vec::new() };
        nfa.add(&node)?;
        nfa.instructions.push(Instruction::Match);
        Ok(nfa)
    }

    /// Returns the number of instructions.
    #[must_use]
    pub fn instructions(&self) -> usize {
        self.instructions.len()
    }

    fn push(&mut self, instruction: Instruction) -> Result<usize, RegexpError> {
        if self.instructions.len() >= INSTRUCTIONS_MAX {
            return Err(RegexpError::TooLarge);
        }
        self.instructions.push(instruction);
        Ok(self.instructions.len() - 1)
    }

    fn add(&mut self, node: &Node) -> Result<(), RegexpError> {
        match node {
            Node::Char(class) => self.push(Instruction::Char(*class)).map(drop),
            Node::Assert(assertion) => self.push(Instruction::Assert(*assertion)).map(drop),
            Node::Concat(nodes) => nodes.iter().try_for_each(|node| self.add(node)),
            Node::Alternation(nodes) => self.add_alternation(nodes),
            Node::Repeat { node, min, max, is_lazy } => {
                self.add_repetition(node, *min, *max, *is_lazy)
            }
        }
    }

    fn add_alternation(&mut self, nodes: &[Node]) -> Result<(), RegexpError> {
        let Some((last, others)) = nodes.split_last() else { return Ok(()) };
        let mut ends = Vec::with_capacity(others.len());
        for node in others {
            let split = self.push(Instruction::Jump(0))?;
            self.add(node)?;
            ends.push(self.push(Instruction::Jump(0))?);
            self.instructions[split] = Instruction::Split(split + 1, self.instructions.len());
        }
        self.add(last)?;
        let end = self.instructions.len();
        ends.into_iter().for_each(|pc| self.instructions[pc] = Instruction::Jump(end));
        Ok(())
    }

    fn add_repetition(
        &mut self,
        node: &Node,
        min: u32,
        max: Option<u32>,
        is_lazy: bool,
    ) -> Result<(), RegexpError> {
        let optional = max.map_or(u32::from(min == 0), |max| max.saturating_sub(min));
        let required = if max.is_none() { min.saturating_sub(1) } else { min };
        (0..required).try_for_each(|_| self.add(node))?;
        // Each fork either enters its optional copy or skips all remaining copies.
        let mut splits = Vec::new();
        for _ in 0..optional {
            let split = self.push(Instruction::Jump(0))?;
            splits.push((split, split + 1));
            self.add(node)?;
        }
        if max.is_none() {
            let loop_start = splits.first().map_or(self.instructions.len(), |(_, first)| *first);
            if min > 0 {
                self.add(node)?;
            }
            splits.push((self.push(Instruction::Jump(0))?, loop_start));
        }
        let end = self.instructions.len();
        for (split, body) in splits {
            self.instructions[split] =
                if is_lazy { Instruction::Split(end, body) } else { Instruction::Split(body, end) };
        }
        Ok(())
    }

    /// Whether the expression matches anywhere in `text`.
    #[must_use]
    pub fn is_match(&self, text: &str) -> bool {
        self.search(text, 0, true).is_some()
    }

    /// Returns the byte range of the first match at or after offset `from`.
    #[must_use]
    pub fn find(&self, text: &str, from: usize) -> Option<(usize, usize)> {
        self.search(text, from, false)
    }

    /// Iterates over non-overlapping matches, skipping an empty match directly after another match.
    pub fn find_iter<'t>(&self, text: &'t str) -> impl Iterator<Item = &'t str> {
        let mut from = 0;
        let mut previous_end = None;
        std::iter::from_fn(move || {
            loop {
                let (start, end) = (from <= text.len()).then(|| self.find(text, from))??;
                from = end;
                if start == end {
                    from += text[end..].chars().next().map_or(1, char::len_utf8);
                    if previous_end == Some(end) {
                        continue;
                    }
                }
                previous_end = Some(end);
                return text.get(start..end);
            }
        })
    }

    fn search(&self, text: &str, from: usize, stop_at_first: bool) -> Option<(usize, usize)> {
        let mut current = Threads::new(self.instructions.len());
        let mut next = Threads::new(self.instructions.len());
        let mut found = None;
        let mut offset = from;
        // Caches each class's result for the current position, since most instructions of a
        // repetition test the same class.
        let mut cache =
            vec![CachedMatch { offset: usize::MAX, is_match: false }; self.classes.len()];
        let mut before = text[..from].chars().next_back();
        loop {
            let character = text[offset..].chars().next();
            if found.is_none() {
                current.add_closure(&self.instructions, 0, offset, (before, character));
            }
            let after = offset + character.map_or(0, char::len_utf8);
            let context = (character, text[after..].chars().next());
            for &(pc, match_start) in &current.active {
                match (self.instructions[pc], character) {
                    (Instruction::Char(class), Some(character)) => {
                        if cache[class].offset != offset {
                            cache[class] = CachedMatch {
                                offset,
                                is_match: self.classes[class].contains(character),
                            };
                        }
                        if cache[class].is_match {
                            next.add_closure(&self.instructions, pc + 1, match_start, context);
                        }
                    }
                    (Instruction::Match, _) => {
                        found = Some((match_start, offset));
                        // Drop the remaining threads, which have lower priority than this match.
                        break;
                    }
                    _ => {}
                }
            }
            if character.is_none() || found.is_some() && (stop_at_first || next.active.is_empty()) {
                return found;
            }
            std::mem::swap(&mut current, &mut next);
            next.clear();
            before = character;
            offset = after;
        }
    }
}

/// Whether a class contains the character at `offset`.
#[derive(Clone, Copy)]
struct CachedMatch {
    offset: usize,
    is_match: bool,
}

/// The active NFA threads, in priority order.
struct Threads {
    /// Indexes of `Char` and `Match` instructions, each with the start offset of its match.
    active: Vec<(usize, usize)>,
    /// The round in which each instruction was last visited.
    seen: Vec<u32>,
    round: u32,
    stack: Vec<usize>,
}

impl Threads {
    fn new(instructions: usize) -> Self {
        Self { active: Vec::new(), seen: vec![0; instructions], round: 1, stack: Vec::new() }
    }

    fn clear(&mut self) {
        self.active.clear();
        self.round = self.round.wrapping_add(1);
        if self.round == 0 {
            self.seen.fill(0);
            self.round = 1;
        }
    }

    /// Adds the epsilon closure of instruction `from`: everything reachable without consuming a
    /// character.
    fn add_closure(
        &mut self,
        instructions: &[Instruction],
        from: usize,
        match_start: usize,
        (before, after): (Option<char>, Option<char>),
    ) {
        self.stack.push(from);
        while let Some(pc) = self.stack.pop() {
            if std::mem::replace(&mut self.seen[pc], self.round) == self.round {
                continue;
            }
            match instructions[pc] {
                Instruction::Split(first, second) => self.stack.extend([second, first]),
                Instruction::Jump(next) => self.stack.push(next),
                Instruction::Assert(assertion) if assertion.holds(before, after) => {
                    self.stack.push(pc + 1);
                }
                Instruction::Assert(_) => {}
                Instruction::Char(_) | Instruction::Match => self.active.push((pc, match_start)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn nfa_matches_agree_with_the_regex_crate() {
        let texts = [
            "", "a", "ab", "aab", "xaaby", "AB\nab", "a1_é", "éé", "foo bar", "a.b", "abcabc",
            "\n", "ab ab",
        ];
        for expression in [
            "a",
            "^a+b$",
            "a*?b",
            "(a|ab)(c|bcd)*",
            "(?i)ab",
            "(?i:a)b",
            "a(?i)b|c",
            "(?m)^ab$",
            "(?s)b.a",
            "b.a",
            r"\p{L}{2,3}",
            "[^a-c]+",
            r"[[0-9]_\-é]+",
            r"(?-u:\b)ab(?-u:\b)",
            "(a*)*",
            "(?U)a+",
            "(?P<n>a){2}",
            r"a\.b",
            "x?",
            r"\Aab|é\z",
            "(|a)+",
            "[[:alpha:]]{2}",
            "(ab){0}c",
            "a{2,}",
        ] {
            let nfa = Nfa::compile(expression).unwrap();
            let bytes = Regex::new(expression).unwrap();
            for text in texts {
                let expected = bytes.find(text).map(|found| (found.start(), found.end()));
                assert_eq!(nfa.find(text, 0), expected, "{expression} in {text:?}");
                assert_eq!(nfa.is_match(text), expected.is_some(), "{expression} in {text:?}");
                let all_matches: Vec<&str> =
                    bytes.find_iter(text).map(|found| found.as_str()).collect();
                assert_eq!(
                    nfa.find_iter(text).collect::<Vec<_>>(),
                    all_matches,
                    "{expression} in {text:?}"
                );
            }
        }
    }

    #[test]
    fn nested_repetition_counts_are_limited() {
        assert!(Nfa::compile("(a{10}){100}").is_ok());
        assert_eq!(
            Nfa::compile("(a{10}b){101}").unwrap_err(),
            RegexpError::syntax("invalid repeat count", "{101}")
        );
        assert!(Nfa::compile("((a{10}){10}){11}").is_err());
    }
}
