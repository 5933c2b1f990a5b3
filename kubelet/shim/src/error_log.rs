//! Captures libcontainer's error logs for the user.
//!
//! Most are logged by the cloned child, whose returned errors lose their causes. The lines are
//! appended to `shim.log`, and the first line logged during a failed operation is added to its
//! error reply.

use std::{
    fmt::{Debug, Write as _},
    fs::File,
    io::{Read, Seek, SeekFrom},
};

use tracing::{
    Event, Level, Metadata, Subscriber,
    field::{Field, Visit},
    level_filters::LevelFilter,
    span,
};

/// The error log, relative to the sandbox directory. The kubelet redirects the shim's stderr to it.
pub const LOG: &str = "shim.log";
/// Size above which the log is truncated. It is on tmpfs, and a probe that cannot run appends to it
/// for the pod's lifetime.
const LOG_BYTES_MAX: u64 = 1 << 20;

/// Appends each error event to the log as one line.
struct ErrorLogger;

/// Installs the global subscriber. Called once, at startup.
pub fn install() {
    // Cannot fail: no other subscriber is ever installed.
    let _ = tracing::subscriber::set_global_default(ErrorLogger);
}

impl Subscriber for ErrorLogger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() == Level::ERROR
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::ERROR)
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut line = Line::default();
        event.record(&mut line);
        // The child's stderr is already the container's, so write to the file that the parent
        // opened.
        append(&format!("{}{}\n", line.message, line.fields));
    }

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

/// Collects an event's fields.
#[derive(Default)]
struct Line {
    message: String,
    fields: String,
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        // Writing to a String cannot fail.
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, " {name}={value:?}"),
        };
    }
}

thread_local! {
    /// Opened before the first clone, because the path is unreachable after the child has changed
    /// its root.
    static SINK: Option<File> = File::options().append(true).create(true).open(LOG).ok();
}

fn append(line: &str) {
    SINK.with(|sink| {
        if let Some(mut file) = sink.as_ref() {
            // A failure to write the log cannot be reported anywhere.
            let _ = std::io::Write::write_all(&mut file, line.as_bytes());
        }
    });
}

/// Returns the log's current end offset. Also opens the log, so that later children inherit it.
pub fn log_offset() -> u64 {
    SINK.with(|sink| sink.as_ref().map_or(0, truncate_if_oversized))
}

/// Returns the log's length, after truncating it if it is too long.
fn truncate_if_oversized(log: &File) -> u64 {
    match log.metadata().map_or(0, |metadata| metadata.len()) {
        // If truncation fails, keep appending.
        length if length > LOG_BYTES_MAX => log.set_len(0).map_or(length, |()| 0),
        length => length,
    }
}

/// The first line logged after `log_offset`: the innermost cause.
pub fn first_since(log_offset: u64) -> Option<String> {
    let mut file = File::open(LOG).ok()?;
    file.seek(SeekFrom::Start(log_offset)).ok()?;
    let mut text = String::new();
    file.take(4096).read_to_string(&mut text).ok()?;
    text.lines().next().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn oversized_log_is_truncated() {
        let log = tempfile::tempfile().unwrap();
        for (length, left) in [(LOG_BYTES_MAX, LOG_BYTES_MAX), (LOG_BYTES_MAX + 1, 0)] {
            log.set_len(length).unwrap();
            assert_eq!((truncate_if_oversized(&log), log.metadata().unwrap().len()), (left, left));
        }
    }
}
