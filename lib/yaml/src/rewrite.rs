//! Rewrites the two constructs that serde_norway reads differently from go-yaml: `\'` escapes and
//! redefined anchors. Pure.
//!
//! Only a parser can distinguish these constructs from the same characters in a scalar or comment,
//! so each occurrence is located by the position of a parse error. This takes one parse per
//! occurrence, and the total number of parsed bytes is limited.

use std::{borrow::Cow, collections::BTreeMap, marker::PhantomData};

use serde::de::IgnoredAny;

use crate::DecodeError;

/// Maximum total number of bytes that one rewrite may parse, across all its passes.
const PARSED_BYTES_MAX: usize = 8 << 20;
/// A reserved indicator: an error at the start of a token, and an ordinary character in a scalar or
/// comment.
const MASK: u8 = b'@';

/// Offset of the first syntax error.
fn error_offset(text: &[u8]) -> Option<usize> {
    Some(super::parse_first(text, PhantomData::<IgnoredAny>).err()?.location()?.index())
}

/// Replaces the escape `\'` in double quotes, which go-yaml accepts, by `'`.
pub fn unescape_apostrophes(text: &mut Cow<'_, [u8]>) -> Result<(), DecodeError> {
    if !text.windows(2).any(|pair| pair == br"\'") {
        return Ok(());
    }
    let mut budget = PARSED_BYTES_MAX;
    while let Some(offset) =
        error_offset(text).filter(|offset| text.get(*offset..offset + 2) == Some(br"\'"))
    {
        budget = budget.checked_sub(text.len()).ok_or(DecodeError::TooManyEscapes)?;
        text.to_mut().remove(offset);
    }
    Ok(())
}

/// Gives each definition of a redefined anchor a unique name, and updates its aliases. Otherwise
/// serde_norway resolves an alias of a redefined anchor to whichever anchor is defined next.
pub fn rename_redefined_anchors(text: &mut Cow<'_, [u8]>) -> Result<(), DecodeError> {
    let candidates = candidates(text);
    if candidates.is_empty() {
        return Ok(());
    }
    let mut masked = text.to_vec();
    candidates.keys().for_each(|offset| masked[*offset] = MASK);
    let mut renamed = Vec::new();
    let mut copied = 0;
    let mut budget = PARSED_BYTES_MAX;
    let mut definitions = BTreeMap::new();
    while let Some((&offset, &name)) = error_offset(&masked)
        .and_then(|offset| candidates.get_key_value(&offset))
        .filter(|(offset, _)| **offset >= copied)
    {
        budget = budget.checked_sub(offset).ok_or(DecodeError::TooManyRedefinedAnchors)?;
        masked[offset] = text[offset];
        if text[offset] == b'&' {
            definitions.insert(name, offset);
        }
        let end = offset + 1 + name.len();
        renamed.extend_from_slice(&text[copied..end]);
        renamed.extend(
            definitions
                .get(name)
                .map(|definition| format!("-defined-at-{definition}"))
                .unwrap_or_default()
                .bytes(),
        );
        copied = end;
    }
    renamed.extend_from_slice(&text[copied..]);
    *text = renamed.into();
    Ok(())
}

/// Maps the offset of each `&name` and `*name` to the name, for anchors that are defined more than
/// once and have an alias.
fn candidates(text: &[u8]) -> BTreeMap<usize, &[u8]> {
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    let may_start_token = |offset: usize| {
        text[..offset]
            .last()
            .is_none_or(|byte| byte.is_ascii_whitespace() || b"[{,:".contains(byte))
    };
    for offset in (0..text.len())
        .filter(|offset| matches!(text[*offset], b'&' | b'*') && may_start_token(*offset))
    {
        let name = text[offset + 1..]
            .split(|byte| !byte.is_ascii_alphanumeric() && !b"-_".contains(byte))
            .next();
        if let Some(name) = name.filter(|name| !name.is_empty()) {
            by_name.entry(name).or_default().push(offset);
        }
    }
    by_name.retain(|_, offsets| {
        (2..offsets.len()).contains(&offsets.iter().filter(|offset| text[**offset] == b'&').count())
    });
    by_name
        .into_iter()
        .flat_map(|(name, offsets)| offsets.into_iter().map(move |offset| (offset, name)))
        .collect()
}
