//! The current position of a traversal, formatted as in error messages: `spec.ports[0].name`.
//!
//! Segments are stored on the traversal's stack and are formatted only when a message needs them,
//! which is rare.

use std::fmt;

/// A field path, linked from the last segment to the root.
#[derive(Clone, Copy)]
pub(crate) enum Path<'a> {
    /// The formatted path at which the traversal started; empty at the object's root.
    Start(&'a str),
    /// A struct field, formatted as `.name`.
    Field(&'a Self, &'a str),
    /// A map entry, formatted as `[key]`.
    Key(&'a Self, &'a str),
    /// A list item, formatted as `[index]`.
    Index(&'a Self, usize),
}

impl Path<'_> {
    /// The empty path.
    pub(crate) const ROOT: Path<'static> = Path::Start("");

    /// Whether the path formats as the empty string.
    pub(crate) fn is_empty(&self) -> bool {
        match self {
            Self::Start(text) => text.is_empty(),
            Self::Field(outer, name) => name.is_empty() && outer.is_empty(),
            Self::Key(..) | Self::Index(..) => false,
        }
    }
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Start(text) => formatter.write_str(text),
            Self::Field(outer, name) if outer.is_empty() => formatter.write_str(name),
            Self::Field(outer, name) => write!(formatter, "{outer}.{name}"),
            Self::Key(outer, name) => write!(formatter, "{outer}[{name}]"),
            Self::Index(outer, index) => write!(formatter, "{outer}[{index}]"),
        }
    }
}

impl From<&Path<'_>> for String {
    fn from(path: &Path<'_>) -> Self {
        path.to_string()
    }
}

/// Formats the path as a quoted string.
impl fmt::Debug for Path<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.to_string(), formatter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_format_matches_kubernetes() {
        let spec = Path::Field(&Path::ROOT, "spec");
        let path = Path::Field(&Path::Key(&Path::Index(&spec, 2), "a.b"), "name").to_string();
        assert_eq!(path, "spec[2][a.b].name");
        assert_eq!(format!("{:?}", Path::Field(&Path::Start("status"), "x")), "\"status.x\"");
    }
}
