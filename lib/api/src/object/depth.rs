//! Limits the nesting depth of maps and lists, which is counted during serialization.

use std::io::{self, Write};

use serde_json::ser::Formatter;

use crate::status::Status;

/// Levels within a field of an object or of its metadata. `serde_json` reads 127: the rest is for the object, and for the list,
/// event or review in which it travels. That a request could be read is not enough: owners of fields lie deeper than the fields.
const LEVELS_MAX: usize = 120;

/// Writes compact JSON.
#[derive(Default)]
pub(super) struct Depth {
    open: usize,
    deepest: usize,
}

impl Depth {
    /// Refuses what was written, if it is too deep.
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
