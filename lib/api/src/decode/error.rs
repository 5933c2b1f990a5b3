//! Decoding errors, with the messages of Kubernetes' decoder.

use crate::field::FieldError;

/// An error from decoding a JSON body.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// Invalid JSON; see [`super::go_syntax_error`].
    #[error("{0}")]
    Syntax(String),
    #[error("json: cannot unmarshal {json_type} into Go value of type {go_type}")]
    WrongType { json_type: String, go_type: &'static str },
    /// `apiVersion` or `kind` is not a string.
    #[error("json: cannot unmarshal {json_type} into Go struct field .{field} of type string")]
    NonStringTypeMeta { json_type: String, field: &'static str },
    #[error("couldn't get version/kind; json parse error: {0}")]
    UnreadableTypeMeta(Box<DecodeError>),
    #[error("Object 'Kind' is missing in '{body}'")]
    MissingKind { body: String },
    /// The first type error in a custom resource's metadata.
    #[error("{0}")]
    InvalidMetadata(String),
    #[error("{0}")]
    InvalidEmbeddedResource(FieldError),
    /// The schema table lacks `ObjectMeta`.
    #[error("no type for ObjectMeta")]
    MissingObjectMetaType,
}

impl DecodeError {
    /// Wraps an error that occurred before the kind and version were known.
    pub(crate) fn in_type_meta(self) -> Self {
        Self::UnreadableTypeMeta(Box::new(self))
    }
}

/// An invalid RFC 3339 time. The messages match Go's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TimeError {
    #[error("parsing time {text:?}: extra text: {rest:?}")]
    ExtraText { text: String, rest: String },
    /// `rest` does not begin with the `element` of the Go `layout`.
    #[error("parsing time {text:?} as {layout:?}: cannot parse {rest:?} as {element:?}")]
    LayoutMismatch { text: String, layout: &'static str, rest: String, element: &'static str },
    #[error("parsing time {text:?}: year outside of range [0,9999] in UTC")]
    YearOutOfRange { text: String },
}
