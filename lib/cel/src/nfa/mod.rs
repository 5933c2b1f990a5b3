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

/// Maximum number of NFA instructions per expression.
const STEPS_MAX: usize = 1 << 20;

/// A character class.
#[derive(Clone, Debug)]
enum Class {
    One(char),
    Any,
    AnyInLine,
    /// The characters that a single-character regular expression matches.
    Set(Regex),
}

impl Class {
    fn has(&self, letter: char) -> bool {
        match self {
            Self::One(one) => *one == letter,
            Self::Any => true,
            Self::AnyInLine => letter != '\n',
            Self::Set(set) => set.is_match(letter.encode_utf8(&mut [0; 4])),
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
    fn is_here(self, before: Option<char>, after: Option<char>) -> bool {
        let is_word = |letter: Option<char>| {
            letter.is_some_and(|letter| letter.is_ascii_alphanumeric() || letter == '_')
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
enum Step {
    /// Consumes one character of the class with this index.
    Char(usize),
    /// Continues at both targets, preferring the first.
    Fork(usize, usize),
    Jump(usize),
    Look(Assertion),
    Done,
}

/// A compiled regular expression.
#[derive(Clone, Debug)]
pub struct Nfa {
    classes: Vec<Class>,
    steps: Vec<Step>,
}

impl Nfa {
    /// Compiles an expression.
    ///
    /// # Errors
    /// Returns Go's error message if the expression exceeds RE2's repetition limit or is too large.
    pub fn compile(expression: &str) -> Result<Self, String> {
        let (node, classes) = parse::parse(expression)?;
        let mut nfa = Self { classes, steps: Vec::new() };
        nfa.add(&node)?;
        nfa.steps.push(Step::Done);
        Ok(nfa)
    }

    /// Returns the number of instructions.
    #[must_use]
    pub fn steps(&self) -> usize {
        self.steps.len()
    }

    fn push(&mut self, step: Step) -> Result<usize, String> {
        if self.steps.len() >= STEPS_MAX {
            return Err("expression too large".to_owned());
        }
        self.steps.push(step);
        Ok(self.steps.len() - 1)
    }

    fn add(&mut self, node: &Node) -> Result<(), String> {
        match node {
            Node::Letter(class) => self.push(Step::Char(*class)).map(drop),
            Node::Place(place) => self.push(Step::Look(*place)).map(drop),
            Node::Sequence(nodes) => nodes.iter().try_for_each(|node| self.add(node)),
            Node::Choice(nodes) => self.add_choice(nodes),
            Node::Repeat { node, least, most, is_lazy } => {
                self.add_repetition(node, *least, *most, *is_lazy)
            }
        }
    }

    fn add_choice(&mut self, nodes: &[Node]) -> Result<(), String> {
        let Some((last, others)) = nodes.split_last() else { return Ok(()) };
        let mut ends = Vec::with_capacity(others.len());
        for node in others {
            let fork = self.push(Step::Jump(0))?;
            self.add(node)?;
            ends.push(self.push(Step::Jump(0))?);
            self.steps[fork] = Step::Fork(fork + 1, self.steps.len());
        }
        self.add(last)?;
        let end = self.steps.len();
        ends.into_iter().for_each(|place| self.steps[place] = Step::Jump(end));
        Ok(())
    }

    fn add_repetition(
        &mut self,
        node: &Node,
        least: u32,
        most: Option<u32>,
        is_lazy: bool,
    ) -> Result<(), String> {
        let optional = most.map_or(u32::from(least == 0), |most| most.saturating_sub(least));
        let needed = if most.is_none() { least.saturating_sub(1) } else { least };
        (0..needed).try_for_each(|_| self.add(node))?;
        // Each fork either enters its optional copy or skips all remaining copies.
        let mut forks = Vec::new();
        for _ in 0..optional {
            let fork = self.push(Step::Jump(0))?;
            forks.push((fork, fork + 1));
            self.add(node)?;
        }
        if most.is_none() {
            let again = forks.first().map_or(self.steps.len(), |(_, first)| *first);
            if least > 0 {
                self.add(node)?;
            }
            forks.push((self.push(Step::Jump(0))?, again));
        }
        let end = self.steps.len();
        for (fork, on) in forks {
            self.steps[fork] = if is_lazy { Step::Fork(end, on) } else { Step::Fork(on, end) };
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
    pub fn find_each<'t>(&self, text: &'t str) -> impl Iterator<Item = &'t str> {
        let mut from = 0;
        let mut ended = None;
        std::iter::from_fn(move || {
            loop {
                let (start, end) = (from <= text.len()).then(|| self.find(text, from))??;
                from = end;
                if start == end {
                    from += text[end..].chars().next().map_or(1, char::len_utf8);
                    if ended == Some(end) {
                        continue;
                    }
                }
                ended = Some(end);
                return text.get(start..end);
            }
        })
    }

    fn search(&self, text: &str, from: usize, any: bool) -> Option<(usize, usize)> {
        let mut now = Threads::new(self.steps.len());
        let mut next = Threads::new(self.steps.len());
        let mut found = None;
        let mut at = from;
        // Caches each class's result for the current position, since most instructions of a
        // repetition test the same class.
        let mut known = vec![(usize::MAX, false); self.classes.len()];
        let mut before = text[..from].chars().next_back();
        loop {
            let letter = text[at..].chars().next();
            if found.is_none() {
                now.follow(&self.steps, 0, at, (before, letter));
            }
            let after = at + letter.map_or(0, char::len_utf8);
            let around = (letter, text[after..].chars().next());
            for &(place, begin) in &now.waiting {
                match (self.steps[place], letter) {
                    (Step::Char(class), Some(letter)) => {
                        if known[class].0 != at {
                            known[class] = (at, self.classes[class].has(letter));
                        }
                        if known[class].1 {
                            next.follow(&self.steps, place + 1, begin, around);
                        }
                    }
                    (Step::Done, _) => {
                        found = Some((begin, at));
                        // Drop the remaining threads, which have lower priority than this match.
                        break;
                    }
                    _ => {}
                }
            }
            if letter.is_none() || found.is_some() && (any || next.waiting.is_empty()) {
                return found;
            }
            std::mem::swap(&mut now, &mut next);
            next.clear();
            (before, at) = (letter, after);
        }
    }
}

/// The active NFA threads, in priority order.
struct Threads {
    /// Indexes of `Letter` and `Done` instructions, each with the start offset of its match.
    waiting: Vec<(usize, usize)>,
    /// The round in which each instruction was last visited.
    seen: Vec<u32>,
    round: u32,
    stack: Vec<usize>,
}

impl Threads {
    fn new(steps: usize) -> Self {
        Self { waiting: Vec::new(), seen: vec![0; steps], round: 1, stack: Vec::new() }
    }

    fn clear(&mut self) {
        self.waiting.clear();
        self.round = self.round.wrapping_add(1);
        if self.round == 0 {
            self.seen.fill(0);
            self.round = 1;
        }
    }

    /// Adds the epsilon closure of instruction `from`: everything reachable without consuming a
    /// character.
    fn follow(
        &mut self,
        steps: &[Step],
        from: usize,
        begin: usize,
        (before, after): (Option<char>, Option<char>),
    ) {
        self.stack.push(from);
        while let Some(place) = self.stack.pop() {
            if std::mem::replace(&mut self.seen[place], self.round) == self.round {
                continue;
            }
            match steps[place] {
                Step::Fork(first, second) => self.stack.extend([second, first]),
                Step::Jump(next) => self.stack.push(next),
                Step::Look(look) if look.is_here(before, after) => self.stack.push(place + 1),
                Step::Look(_) => {}
                Step::Char(_) | Step::Done => self.waiting.push((place, begin)),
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
                let each: Vec<&str> = bytes.find_iter(text).map(|found| found.as_str()).collect();
                assert_eq!(
                    nfa.find_each(text).collect::<Vec<_>>(),
                    each,
                    "{expression} in {text:?}"
                );
            }
        }
    }

    #[test]
    fn nested_repetition_counts_are_limited() {
        assert!(Nfa::compile("(a{10}){100}").is_ok());
        assert_eq!(Nfa::compile("(a{10}b){101}").unwrap_err(), "invalid repeat count: `{101}`");
        assert!(Nfa::compile("((a{10}){10}){11}").is_err());
    }
}
