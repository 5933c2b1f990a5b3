//! A log output that cannot block the process: a log file may be on a hung disk, and journald stops
//! reading its socket when its own disk hangs.
//!
//! A thread writes the lines. The caller waits for it briefly, so that nothing is lost at an exit
//! while the output works. Lines then wait in a bounded buffer, and those beyond it are counted.

use std::{
    io::{self, Write},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

/// How long a caller waits for its line. After a timeout, no caller waits until the buffer is
/// empty.
const WRITE_TIMEOUT: Duration = Duration::from_millis(200);
const BUFFER_BYTES_MAX: usize = 1 << 20;

#[derive(Default)]
pub struct LogWriter {
    state: Mutex<State>,
    /// Notified when a line is queued.
    queued: Condvar,
    /// Notified when the output has taken a batch.
    written: Condvar,
}

#[derive(Default)]
struct State {
    buffer: Vec<u8>,
    queued_lines: u64,
    written_lines: u64,
    /// Lines that did not fit into `buffer` since it was last taken.
    dropped_lines: u64,
    is_stalled: bool,
}

impl LogWriter {
    /// Starts the thread, which runs until the process exits.
    pub fn start(output: impl Write + Send + 'static) -> io::Result<Arc<Self>> {
        let writer = Arc::new(Self::default());
        let shared = Arc::clone(&writer);
        thread::Builder::new()
            .name("kontiki-log".to_owned())
            .spawn(move || shared.drain(output))?;
        Ok(writer)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn drain(&self, mut output: impl Write) {
        loop {
            let waited = self.queued.wait_while(self.lock(), |state| state.buffer.is_empty());
            let mut state = waited.unwrap_or_else(PoisonError::into_inner);
            let mut batch = std::mem::take(&mut state.buffer);
            let dropped = std::mem::take(&mut state.dropped_lines);
            let queued_lines = state.queued_lines;
            drop(state);
            if dropped > 0 {
                let note = format!("kontiki: dropped {dropped} log lines while the log stalled\n");
                batch.extend_from_slice(note.as_bytes());
            }
            // There is no other output on which to report an error.
            drop(output.write_all(&batch));
            let mut state = self.lock();
            state.written_lines = queued_lines;
            state.is_stalled &= !state.buffer.is_empty();
            self.written.notify_all();
        }
    }
}

/// Each call takes one whole line, as `tracing_subscriber` passes it.
impl Write for &LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut state = self.lock();
        if state.buffer.len() >= BUFFER_BYTES_MAX {
            state.dropped_lines += 1;
            return Ok(line.len());
        }
        state.buffer.extend_from_slice(line);
        state.queued_lines += 1;
        self.queued.notify_one();
        let number = state.queued_lines;
        let is_pending = |state: &mut State| !state.is_stalled && state.written_lines < number;
        let (mut state, wait) = self
            .written
            .wait_timeout_while(state, WRITE_TIMEOUT, is_pending)
            .unwrap_or_else(PoisonError::into_inner);
        state.is_stalled |= wait.timed_out();
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn stalled_output_blocks_no_caller_and_dropped_lines_are_counted() {
        const LINES: usize = 4000;
        let (reader, output) = io::pipe().unwrap();
        let writer = LogWriter::start(output).unwrap();
        for number in 0..LINES {
            (&*writer).write_all(format!("{number:01000}\n").as_bytes()).unwrap();
        }
        let mut lines = BufReader::new(reader).lines().map(Result::unwrap).enumerate();
        let (kept, note) = lines.find(|(number, line)| line.parse() != Ok(*number)).unwrap();
        assert_eq!(
            note,
            format!("kontiki: dropped {} log lines while the log stalled", LINES - kept)
        );
        (&*writer).write_all(b"resumed\n").unwrap();
        assert_eq!(lines.next().unwrap().1, "resumed");
    }
}
