//! Detects, during serialization, objects that could not be read back: those that nest too deeply
//! or have a reserved key.

use std::io::{self, Write};

use serde_json::ser::Formatter;

use crate::status::Status;

/// Maximum nesting within a top-level or metadata field. `serde_json` parses up to 127 levels; the
/// rest are reserved for the object and the enclosing list, event or review. A parsable request can
/// still be too deep, because `managedFields` nests deeper than the fields that it describes.
const DEPTH_MAX: usize = 120;
/// `serde_json` replaces a map that starts with this key by the JSON in the key's value, which no
/// validation has seen.
const RESERVED_KEY: &str = "$serde_json::private::RawValue";

/// A compact JSON formatter that tracks the maximum nesting depth.
#[derive(Default)]
pub(super) struct DepthTracker {
    current: usize,
    max_depth: usize,
    is_in_key: bool,
    has_reserved_key: bool,
}

impl DepthTracker {
    /// Fails if the output exceeded the depth limit or has the reserved key.
    pub(super) fn check(&self) -> Result<(), Status> {
        if self.max_depth > DEPTH_MAX {
            return Err(Status::bad_request(format!(
                "the object or its managedFields exceeded max depth of {DEPTH_MAX}"
            )));
        }
        if self.has_reserved_key {
            return Err(Status::bad_request(format!(
                "the field name {RESERVED_KEY:?} is reserved"
            )));
        }
        Ok(())
    }

    fn enter(&mut self) {
        self.current += 1;
        self.max_depth = self.max_depth.max(self.current);
    }
}

impl Formatter for &mut DepthTracker {
    fn begin_object_key<W: ?Sized + Write>(
        &mut self,
        writer: &mut W,
        first: bool,
    ) -> io::Result<()> {
        self.is_in_key = true;
        if first { Ok(()) } else { writer.write_all(b",") }
    }

    fn end_object_key<W: ?Sized + Write>(&mut self, _: &mut W) -> io::Result<()> {
        self.is_in_key = false;
        Ok(())
    }

    fn write_string_fragment<W: ?Sized + Write>(
        &mut self,
        writer: &mut W,
        fragment: &str,
    ) -> io::Result<()> {
        self.has_reserved_key |= self.is_in_key && fragment == RESERVED_KEY;
        writer.write_all(fragment.as_bytes())
    }

    fn begin_array<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.enter();
        writer.write_all(b"[")
    }

    fn end_array<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.current -= 1;
        writer.write_all(b"]")
    }

    fn begin_object<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.enter();
        writer.write_all(b"{")
    }

    fn end_object<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.current -= 1;
        writer.write_all(b"}")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::RESERVED_KEY;
    use crate::object::checked_stored_bytes;

    #[test]
    fn reserved_name_is_rejected_as_a_key_and_accepted_as_a_value() {
        assert!(
            checked_stored_bytes(&json!({"spec": {RESERVED_KEY: r#"{"privileged":true}"#}}))
                .is_err()
        );
        assert!(checked_stored_bytes(&json!({"spec": {"key": RESERVED_KEY}})).is_ok());
    }
}
