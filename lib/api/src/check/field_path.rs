//! A field path as a string, for validation that carries one with each value.
//!
//! Validating a pod visits about a thousand fields and rarely finds an error, so paths of typical
//! length are stored without allocating.

use std::{fmt, ops::Deref};

use arrayvec::ArrayString;

/// Inline capacity. The longest paths built while validating a typical pod are about 90 bytes.
const INLINE_BYTES_MAX: usize = 108;

/// A path such as `spec.ports[0].name`. Empty for the root object.
#[derive(Clone, Debug)]
pub struct FieldPath(Repr);

#[derive(Clone, Debug)]
enum Repr {
    Inline(ArrayString<INLINE_BYTES_MAX>),
    Heap(String),
}

impl FieldPath {
    /// The empty path.
    pub const ROOT: Self = Self(Repr::Inline(ArrayString::new_const()));

    /// Returns this path with `.name` appended.
    #[must_use]
    pub fn field(&self, name: &str) -> Self {
        self.with_suffix(&[if self.is_empty() { "" } else { "." }, name])
    }

    /// Returns this path with `[key]` appended.
    #[must_use]
    pub fn key(&self, key: &str) -> Self {
        self.with_suffix(&["[", key, "]"])
    }

    /// Returns this path with `[index]` appended.
    #[must_use]
    pub fn index(&self, index: usize) -> Self {
        self.key(itoa::Buffer::new().format(index))
    }

    fn with_suffix(&self, parts: &[&str]) -> Self {
        if let Repr::Inline(mut text) = self.0
            && parts.iter().all(|part| text.try_push_str(part).is_ok())
        {
            return Self(Repr::Inline(text));
        }
        Self(Repr::Heap(parts.iter().fold(self.to_string(), |text, part| text + part)))
    }
}

impl Deref for FieldPath {
    type Target = str;

    fn deref(&self) -> &str {
        match &self.0 {
            Repr::Inline(text) => text,
            Repr::Heap(text) => text,
        }
    }
}

impl<T: AsRef<str> + ?Sized> From<&T> for FieldPath {
    fn from(text: &T) -> Self {
        Self::ROOT.with_suffix(&[text.as_ref()])
    }
}

impl From<String> for FieldPath {
    fn from(text: String) -> Self {
        Self::from(&text)
    }
}

impl AsRef<str> for FieldPath {
    fn as_ref(&self) -> &str {
        self
    }
}

impl From<&FieldPath> for String {
    fn from(path: &FieldPath) -> Self {
        str::to_owned(path)
    }
}

impl From<FieldPath> for String {
    fn from(path: FieldPath) -> Self {
        Self::from(&path)
    }
}

impl fmt::Display for FieldPath {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn path_equals_concatenated_segments_at_any_length(steps in prop::collection::vec(("[aä]{1,30}", any::<usize>()), 0..6)) {
            let mut path = FieldPath::ROOT.field("spec");
            let mut expected = "spec".to_owned();
            for (name, index) in steps {
                path = path.field(&name).index(index).key(&name);
                expected = format!("{expected}.{name}[{index}][{name}]");
                prop_assert_eq!(&*path, &expected);
            }
            prop_assert_eq!(String::from(FieldPath::from(&expected)), expected);
        }
    }
}
