//! `Warning:` response headers (RFC 7234), which are sent whether or not the request succeeds.
//!
//! Any stage of a request can add a warning. Warnings are deduplicated and sent in order. Clients
//! and proxies limit header sizes, so very many or very long warnings are truncated.
//! <https://kubernetes.io/blog/2020/09/03/warnings/>

use http::{HeaderMap, HeaderValue, header};
use parking_lot::Mutex;

/// Total length of all warnings, in characters, above which they are truncated.
const TOTAL_CHARS_MAX: usize = 4096;
/// Length of a truncated warning, in characters.
const TRUNCATED_CHARS: usize = 256;

/// The warnings of one request.
#[derive(Debug, Default)]
pub struct Warnings(Mutex<WarningList>);

#[derive(Debug, Default)]
struct WarningList {
    texts: Vec<String>,
    /// Total length of `texts` after truncation, in characters.
    char_count: usize,
}

impl Warnings {
    /// Adds a warning unless it is a duplicate.
    pub fn add(&self, text: impl Into<String>) {
        let text = text.into();
        let mut state = self.0.lock();
        // Past the limit, a warning would not be sent even truncated. Control characters are
        // invalid in a header.
        let should_warn = state.char_count <= TOTAL_CHARS_MAX
            && !text.is_empty()
            && !text.contains(char::is_control);
        if should_warn && !state.texts.contains(&text) {
            state.char_count += char_count(truncate(&text));
            state.texts.push(text);
        }
    }

    pub fn extend(&self, texts: impl IntoIterator<Item = String>) {
        texts.into_iter().for_each(|text| self.add(text));
    }

    /// The warnings, truncated if necessary.
    pub fn texts(&self) -> Vec<String> {
        apply_limits(&self.0.lock().texts).into_iter().map(str::to_owned).collect()
    }

    /// Appends the warnings to the response headers, truncating them if necessary.
    pub fn write(&self, headers: &mut HeaderMap) {
        write(headers, &apply_limits(&self.0.lock().texts));
    }
}

/// Adds a header for each text.
pub fn write(headers: &mut HeaderMap, texts: &[&str]) {
    for text in texts {
        let quoted = text.replace('\\', "\\\\").replace('"', "\\\"");
        if let Ok(value) = HeaderValue::from_str(&format!("299 - \"{quoted}\"")) {
            headers.append(header::WARNING, value);
        }
    }
}

fn char_count(text: &str) -> usize {
    text.chars().count()
}

fn truncate(text: &str) -> &str {
    text.char_indices().nth(TRUNCATED_CHARS).map_or(text, |(end, _)| &text[..end])
}

/// Returns the warnings unchanged if their total length is within the limit. Otherwise truncates
/// every warning. Warnings after the first one to exceed the limit are dropped once the truncated
/// total also reaches the limit.
fn apply_limits(texts: &[String]) -> Vec<&str> {
    let sums = texts.iter().scan(0, |sum, text| {
        *sum += char_count(text);
        Some(*sum)
    });
    let Some(last) = sums.into_iter().position(|sum| sum > TOTAL_CHARS_MAX) else {
        return texts.iter().map(String::as_str).collect();
    };
    let mut count = 0;
    let mut shortened = Vec::new();
    for (index, text) in texts.iter().enumerate() {
        if index > last && count >= TOTAL_CHARS_MAX {
            break;
        }
        let text = truncate(text);
        count += char_count(text);
        shortened.push(text);
    }
    shortened
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header_values(texts: impl IntoIterator<Item = String>) -> Vec<String> {
        let warnings = Warnings::default();
        let mut headers = HeaderMap::new();
        warnings.extend(texts);
        warnings.write(&mut headers);
        headers
            .get_all(header::WARNING)
            .iter()
            .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
            .collect()
    }

    #[test]
    fn warnings_are_deduplicated_and_ordered() {
        let texts = ["unknown field \"a\"", "b", "unknown field \"a\"", "two\nlines", "", "é"]
            .map(str::to_owned);
        assert_eq!(
            header_values(texts),
            [r#"299 - "unknown field \"a\"""#, r#"299 - "b""#, r#"299 - "é""#]
        );
    }

    #[test]
    fn many_long_warnings_are_truncated() {
        let long = |index: usize| format!("{index:03}{}", "é".repeat(997));
        let full = header_values((0..4).map(long));
        assert!(full.len() == 4 && full.iter().all(|text| char_count(text) > 1000));
        let truncated = header_values((0..100).map(long));
        assert_eq!(truncated.len(), 16);
        assert!(
            truncated.iter().all(|text| char_count(text) == TRUNCATED_CHARS + "299 - \"\"".len()),
            "{truncated:?}"
        );
    }
}
