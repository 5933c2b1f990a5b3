//! The canonical form of request paths. Routes match it, so that no other spelling of a path evades
//! a route's restrictions.

use std::borrow::Cow;

/// Decodes the characters that a path may contain literally, and merges slashes. Returns `None` for
/// a malformed escape and for a `.` or `..` segment, which only some backends resolve.
pub fn normalize(path: &str) -> Option<Cow<'_, str>> {
    let mut normalized = Cow::Borrowed(path);
    if let Some((first, rest)) = path.split_once('%') {
        let mut decoded = first.to_owned();
        for part in rest.split('%') {
            let (hex, tail) = part.split_at_checked(2).filter(|(hex, _)| !hex.starts_with('+'))?;
            let character = char::from(u8::from_str_radix(hex, 16).ok()?);
            if character.is_ascii_alphanumeric() || "-._~!$&'()*+,;=:@/".contains(character) {
                decoded.push(character);
            } else {
                decoded.push('%');
                decoded.push_str(&hex.to_ascii_uppercase());
            }
            decoded.push_str(tail);
        }
        normalized = decoded.into();
    }
    while normalized.contains("//") {
        normalized = normalized.replace("//", "/").into();
    }
    let is_valid = normalized.starts_with('/')
        && !normalized.split('/').any(|segment| matches!(segment, "." | ".."));
    is_valid.then_some(normalized)
}

/// Returns the rest of `path` if it starts with the whole segments of `prefix`.
pub fn strip_prefix<'a>(path: &'a str, prefix: &str) -> Option<&'a str> {
    path.strip_prefix(prefix.trim_end_matches('/'))
        .filter(|rest| rest.is_empty() || rest.starts_with('/'))
}
