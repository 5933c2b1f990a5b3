//! The part of a body that is parsed: its first document, in UTF-8. Pure.

use std::borrow::Cow;

use crate::DecodeError;

/// A directive that turns `!!name` into a local tag. serde_norway passes local tags to the visitor,
/// whereas it resolves standard tags by YAML 1.2 rules or drops them.
const TAG_DIRECTIVE: &str = "%TAG !! !!\n";

/// Converts a body with a UTF-16 byte order mark to UTF-8. Removes any byte order mark.
pub fn to_utf8(body: &[u8]) -> Result<Cow<'_, [u8]>, DecodeError> {
    let (bytes, unit): (_, fn([u8; 2]) -> u16) = match body {
        [0xff, 0xfe, rest @ ..] => (rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => (rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => return Ok(rest.into()),
    };
    let (pairs, []) = bytes.as_chunks() else {
        return Err(DecodeError::IncompleteUtf16);
    };
    let text: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(unit)).collect();
    Ok(text.map_err(|_| DecodeError::InvalidSurrogatePair)?.into_bytes().into())
}

/// The text of one document.
pub struct Source<'a> {
    /// The document with the comments and directives before it.
    pub text: Cow<'a, [u8]>,
    /// Number of lines that were prepended to `text` and are not in the original body.
    pub added_lines: usize,
    has_start_marker: bool,
    redefines_standard_tags: bool,
}

impl<'a> Source<'a> {
    /// Cuts a stream at the `---` or `...` line that ends its first document.
    pub fn first_document(stream: &'a [u8]) -> Self {
        let mut end = 0;
        let mut has_content = false;
        let mut has_start_marker = false;
        let mut redefines_standard_tags = false;
        for line in stream.split_inclusive(|byte| matches!(byte, b'\n' | b'\r')) {
            let is_marker = (line.starts_with(b"---") || line.starts_with(b"..."))
                && line.get(3).is_none_or(u8::is_ascii_whitespace);
            if has_content && is_marker {
                break;
            }
            if !has_content {
                has_start_marker = is_marker;
                redefines_standard_tags |= line.starts_with(b"%TAG !! ");
                has_content = !matches!(line.trim_ascii_start().first(), None | Some(b'#' | b'%'));
            }
            end += line.len();
        }
        Self {
            text: stream[..end].into(),
            added_lines: 0,
            has_start_marker,
            redefines_standard_tags,
        }
    }

    /// Prepends [`TAG_DIRECTIVE`] if the document may have standard tags.
    pub fn with_visible_tags(self) -> Self {
        if self.redefines_standard_tags || !self.text.windows(2).any(|pair| pair == b"!!") {
            return self;
        }
        let marker = if self.has_start_marker { "" } else { "---\n" };
        let text = [TAG_DIRECTIVE.as_bytes(), marker.as_bytes(), &self.text].concat().into();
        Self { text, added_lines: 1 + usize::from(!self.has_start_marker), ..self }
    }
}
