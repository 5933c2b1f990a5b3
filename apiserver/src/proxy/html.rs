//! Finds and rewrites the links in an HTML page. Performs no I/O.
//!
//! A small scanner, not a parser: it recognizes tags, attributes and comments, and leaves every
//! byte outside a link's value unchanged.

/// Attributes that hold a link, by tag.
const LINK_ATTRIBUTES: [(&str, &[&str]); 24] = [
    ("a", &["href"]),
    ("applet", &["codebase"]),
    ("area", &["href"]),
    ("audio", &["src"]),
    ("base", &["href"]),
    ("blockquote", &["cite"]),
    ("body", &["background"]),
    ("button", &["formaction"]),
    ("command", &["icon"]),
    ("del", &["cite"]),
    ("embed", &["src"]),
    ("form", &["action"]),
    ("frame", &["longdesc", "src"]),
    ("head", &["profile"]),
    ("html", &["manifest"]),
    ("iframe", &["longdesc", "src"]),
    ("img", &["longdesc", "src", "usemap"]),
    ("input", &["src", "usemap", "formaction"]),
    ("ins", &["cite"]),
    ("link", &["href"]),
    ("object", &["classid", "codebase", "data", "usemap"]),
    ("q", &["cite"]),
    ("script", &["src"]),
    ("source", &["src"]),
];

/// Returns the page with every link mapped through `rewrite`.
pub fn rewrite(page: &[u8], rewrite: impl Fn(&str) -> String) -> Vec<u8> {
    let mut out = Vec::with_capacity(page.len() + page.len() / 8);
    let mut rest = page;
    while let Some(open) = rest.iter().position(|byte| *byte == b'<') {
        out.extend_from_slice(&rest[..open]);
        rest = &rest[open..];
        let length = if rest.starts_with(b"<!--") {
            find(rest, b"-->").map_or(rest.len(), |position| position + 3)
        } else {
            rewrite_tag(rest, &rewrite, &mut out)
        };
        if rest.starts_with(b"<!--") {
            out.extend_from_slice(&rest[..length]);
        }
        rest = &rest[length..];
    }
    out.extend_from_slice(rest);
    out
}

fn find(text: &[u8], needle: &[u8]) -> Option<usize> {
    text.windows(needle.len()).position(|window| window == needle)
}

fn prefix_length(text: &[u8], predicate: impl Fn(u8) -> bool) -> usize {
    text.iter().position(|byte| !predicate(*byte)).unwrap_or(text.len())
}

/// Writes one tag, starting at `<`, and returns the number of input bytes consumed.
fn rewrite_tag(text: &[u8], rewrite: &impl Fn(&str) -> String, out: &mut Vec<u8>) -> usize {
    let name_length = prefix_length(&text[1..], |byte| byte.is_ascii_alphanumeric());
    let name = String::from_utf8_lossy(&text[1..=name_length]).to_ascii_lowercase();
    let mut position = 1 + name_length;
    out.extend_from_slice(&text[..position]);
    let Some((_, link_attributes)) = LINK_ATTRIBUTES.iter().find(|(tag_name, _)| *tag_name == name)
    else {
        return position;
    };
    loop {
        let gap =
            prefix_length(&text[position..], |byte| byte.is_ascii_whitespace() || byte == b'/');
        out.extend_from_slice(&text[position..position + gap]);
        position += gap;
        let length = prefix_length(&text[position..], |byte| {
            !byte.is_ascii_whitespace() && !matches!(byte, b'=' | b'>' | b'/')
        });
        if length == 0 {
            return position;
        }
        let attribute =
            String::from_utf8_lossy(&text[position..position + length]).to_ascii_lowercase();
        out.extend_from_slice(&text[position..position + length]);
        position += length;
        let equals =
            prefix_length(&text[position..], |byte| byte.is_ascii_whitespace() || byte == b'=');
        if !text[position..position + equals].contains(&b'=') {
            continue;
        }
        out.extend_from_slice(&text[position..position + equals]);
        position += equals;
        let quote = text.get(position).copied().filter(|byte| matches!(byte, b'"' | b'\''));
        let start = position + usize::from(quote.is_some());
        let length = match quote {
            Some(quote) => prefix_length(&text[start..], |byte| byte != quote),
            None => {
                prefix_length(&text[start..], |byte| !byte.is_ascii_whitespace() && byte != b'>')
            }
        };
        let value = &text[start..start + length];
        out.extend(quote);
        match std::str::from_utf8(value) {
            Ok(link) if link_attributes.contains(&attribute.as_str()) => {
                out.extend_from_slice(rewrite(link).as_bytes());
            }
            _ => out.extend_from_slice(value),
        }
        position = start + length;
        if let Some(quote) = quote.filter(|_| position < text.len()) {
            out.push(quote);
            position += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;

    use super::*;

    fn check(page: &str, expected: &str) {
        let actual = rewrite(page.as_bytes(), |link| format!("P{link}"));
        assert_eq!(String::from_utf8(actual).unwrap(), expected);
    }

    #[test]
    fn only_links_are_rewritten() {
        check(r#"<a href="/x">test</a>"#, r#"<a href="P/x">test</a>"#);
        check(
            "<IMG alt='a > b' SRC=/i.png><p title=\"/x\">",
            "<IMG alt='a > b' SRC=P/i.png><p title=\"/x\">",
        );
        check(
            "<!-- <a href='/x'> --><script async src='/s.js'></script>",
            "<!-- <a href='/x'> --><script async src='P/s.js'></script>",
        );
        check("1 < 2 <b>bold</b> <a href", "1 < 2 <b>bold</b> <a href");
    }

    proptest! {
        #[test]
        fn identity_rewrite_preserves_arbitrary_input(page in "[<>a-z \"'=/!-]{0,80}") {
            prop_assert_eq!(rewrite(page.as_bytes(), str::to_owned), page.as_bytes());
        }
    }
}
