//! The current position of a traversal, formatted as in error messages: `spec.ports[0].name`.
//!
//! Segments are stored on the traversal's stack and are formatted only when a message needs them, which is rare.

use std::fmt;

/// The way from an object to one of its parts.
#[derive(Clone, Copy)]
pub(crate) enum Path<'a> {
    /// Where the walk began, as text; empty at the object itself.
    Start(&'a str),
    /// A field of a structure.
    Field(&'a Self, &'a str),
    /// A member of a map.
    Key(&'a Self, &'a str),
    /// An item of a list.
    Index(&'a Self, usize),
}

impl Path<'_> {
    /// The object itself.
    pub(crate) const ROOT: Path<'static> = Path::Start("");

    /// Whether it says nothing.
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

/// In quotes.
impl fmt::Debug for Path<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.to_string(), formatter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_written_as_kubernetes_writes_them() {
        let spec = Path::Field(&Path::ROOT, "spec");
        let path = Path::Field(&Path::Key(&Path::Index(&spec, 2), "a.b"), "name").to_string();
        assert_eq!(path, "spec[2][a.b].name");
        assert_eq!(format!("{:?}", Path::Field(&Path::Start("status"), "x")), "\"status.x\"");
    }
}
