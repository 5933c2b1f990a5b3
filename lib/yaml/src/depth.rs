//! An upper bound on the nesting of flow collections, in linear time. The parser would detect deep
//! nesting too late, after scanning all open collections for every token.
//!
//! Only the parser knows where a flow collection starts in block context. This scan therefore
//! assumes one at every bracket after white space, and keeps the greatest depth for each lexical
//! state.

#[derive(Clone, Copy)]
enum State {
    BetweenTokens,
    Plain,
    SingleQuoted,
    DoubleQuoted,
    Escape,
    Comment,
    Anchor,
    Tag,
}

use State::{Anchor, BetweenTokens, Comment, DoubleQuoted, Escape, Plain, SingleQuoted, Tag};

/// In the order of their discriminants.
const STATES: [State; 8] =
    [BetweenTokens, Plain, SingleQuoted, DoubleQuoted, Escape, Comment, Anchor, Tag];
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Whether flow collections may nest deeper than `limit`.
pub fn exceeds(text: &[u8], limit: usize) -> bool {
    if text.iter().filter(|byte| matches!(byte, b'[' | b'{')).count() <= limit {
        return false;
    }
    let mut depths = [0_usize; STATES.len()];
    let mut previous = '\n';
    for character in String::from_utf8_lossy(text).chars() {
        let open =
            STATES.into_iter().zip(std::mem::take(&mut depths)).filter(|(_, depth)| *depth > 0);
        let mut record = |(state, depth): (State, usize)| {
            depths[state as usize] = depths[state as usize].max(depth);
        };
        if matches!(character, '[' | '{') && (is_blank(previous) || previous == BYTE_ORDER_MARK) {
            record((BetweenTokens, 1));
        }
        for (state, depth) in open {
            if depth > limit {
                return true;
            }
            record(transition(state, depth, previous, character));
            // Depending on their position, these characters belong to a token or separate two.
            if matches!((state, character), (Tag, ',') | (BetweenTokens, BYTE_ORDER_MARK)) {
                record((BetweenTokens, depth));
            }
        }
        previous = character;
    }
    false
}

/// The state and depth after `character`. Depth 0 ends the collection.
fn transition(state: State, depth: usize, previous: char, character: char) -> (State, usize) {
    let next = match (state, character) {
        (SingleQuoted, '\'') | (DoubleQuoted, '"') => BetweenTokens,
        (DoubleQuoted, '\\') => Escape,
        (Escape, _) => DoubleQuoted,
        (Comment, _) if is_break(character) => BetweenTokens,
        (Tag, _) if is_blank(character) => BetweenTokens,
        (SingleQuoted | DoubleQuoted | Comment | Tag, _)
        | (Anchor, '0'..='9' | 'a'..='z' | 'A'..='Z' | '-' | '_') => state,
        // A syntax error, at which the parser stops.
        (Plain, '[' | '{') if previous != ':' => return (BetweenTokens, 0),
        (_, '[' | '{') => return (BetweenTokens, depth + 1),
        (_, ']' | '}') => return (BetweenTokens, depth - 1),
        (_, ',') => BetweenTokens,
        (Plain, '#') if is_blank(previous) => Comment,
        (Plain, _) if previous != ':' || !is_blank(character) => Plain,
        (_, '\'') => SingleQuoted,
        (_, '"') => DoubleQuoted,
        (_, '#') => Comment,
        (_, '&' | '*') => Anchor,
        (_, '!') => Tag,
        _ if is_blank(character) || matches!(character, ':' | '?') => BetweenTokens,
        _ => Plain,
    };
    (next, depth)
}

fn is_break(character: char) -> bool {
    matches!(character, '\n' | '\r' | '\u{85}' | '\u{2028}' | '\u{2029}')
}

fn is_blank(character: char) -> bool {
    matches!(character, ' ' | '\t') || is_break(character)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anchors_tags_quotes_and_comments_do_not_hide_nesting() {
        for level in [
            "[",
            "{a: ",
            "[&a ",
            "[!t ",
            "[']',",
            r#"["\"]","#,
            "[ #]\n",
            "[a #]\n,",
            "[it's,",
            "[\u{85}",
        ] {
            assert!(exceeds(format!("key: {}", level.repeat(20)).as_bytes(), 10), "{level}");
        }
    }

    #[test]
    fn shallow_collections_and_brackets_in_scalars_are_accepted() {
        for line in [
            "- {a: [1, '[', \"{\"]}\n",
            "- \"\\e[31m\"\n",
            "- range [0, 1)\n",
            "- if [ -e x ]; then f() { :; }\n",
        ] {
            assert!(!exceeds(line.repeat(100).as_bytes(), 10), "{line}");
        }
    }
}
