//! JSONPath errors.

/// An error from parsing or evaluating a JSONPath expression.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("unexpected character {0:?}")]
    UnexpectedCharacter(char),
    #[error("unrecognized character in action: {0:?}")]
    UnrecognizedCharacter(char),
    #[error("unclosed action")]
    UnclosedAction,
    #[error("not in range, nothing to end")]
    EndWithoutRange,
    #[error("the template is nested too deeply")]
    TooDeep,
    #[error("path is too long")]
    PathTooLong,
    #[error("empty field name")]
    EmptyFieldName,
    #[error("cannot parse number {0}")]
    InvalidNumber(String),
    #[error("unrecognized identifier {0}")]
    UnknownIdentifier(String),
    #[error("unterminated quoted string")]
    UnterminatedString,
    #[error("invalid escape sequence \\{0}")]
    InvalidEscape(char),
    #[error("unrecognized operand {0}")]
    UnknownOperand(String),
    #[error("unterminated filter")]
    UnterminatedFilter,
    #[error("unterminated array")]
    UnterminatedArray,
    #[error("nested filters are not supported")]
    NestedFilter,
    #[error("invalid key {0}")]
    InvalidKey(String),
    #[error("invalid array index {0}")]
    InvalidIndex(String),
    #[error("step must be > 0")]
    InvalidStep,
    #[error("{0} is not found")]
    FieldNotFound(String),
    #[error("array index out of bounds: index {index}, length {length}")]
    IndexOutOfBounds { index: i64, length: usize },
    #[error("array index out of bounds: length {length}")]
    SliceOutOfBounds { length: usize },
    #[error("incompatible types for comparison")]
    IncomparableTypes,
    #[error("can only compare one element at a time")]
    MultipleOperands,
    #[error("the value is not an array")]
    NotAnArray,
}
