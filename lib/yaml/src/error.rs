//! The errors of decoding a document, with go-yaml's messages where it has one.

use crate::DEPTH_MAX;

/// A document that is invalid or exceeds a limit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("yaml: incomplete UTF-16 character")]
    IncompleteUtf16,
    #[error("yaml: invalid UTF-16 surrogate pair")]
    InvalidSurrogatePair,
    #[error("yaml: exceeded max depth of {}", DEPTH_MAX)]
    TooDeep,
    #[error(r"yaml: too many \' escapes: an apostrophe needs none in double quotes")]
    TooManyEscapes,
    #[error("yaml: too many uses of redefined anchors: give each anchor its own name")]
    TooManyRedefinedAnchors,
    /// A parser error with a position.
    #[error("yaml: line {line}: {message}")]
    Syntax { line: usize, message: String },
    /// A parser error without a position.
    #[error("yaml: {message}")]
    Invalid { message: String },
}
