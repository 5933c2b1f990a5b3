//! Limits the nesting depth of maps and lists, which is counted during serialization.

use std::io::{self, Write};

use serde_json::ser::Formatter;

use crate::status::Status;

/// Maximum nesting within a top-level or metadata field. `serde_json` parses up to 127 levels; the rest are reserved for the
/// object and the enclosing list, event or review. A parsable request can still be too deep, because `managedFields` nests deeper
/// than the fields that it describes.
const LEVELS_MAX: usize = 120;

/// A compact JSON formatter that tracks the maximum nesting depth.
#[derive(Default)]
pub(super) struct Depth {
    open: usize,
    deepest: usize,
}

impl Depth {
    /// Fails if the output exceeded the depth limit.
    pub(super) fn check(&self) -> Result<(), Status> {
        if self.deepest > LEVELS_MAX {
            return Err(Status::bad_request(format!("the object or its managedFields exceeded max depth of {LEVELS_MAX}")));
        }
        Ok(())
    }

    fn enter(&mut self) {
        self.open += 1;
        self.deepest = self.deepest.max(self.open);
    }
}

impl Formatter for &mut Depth {
    fn begin_array<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.enter();
        writer.write_all(b"[")
    }

    fn end_array<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.open -= 1;
        writer.write_all(b"]")
    }

    fn begin_object<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.enter();
        writer.write_all(b"{")
    }

    fn end_object<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.open -= 1;
        writer.write_all(b"}")
    }
}
