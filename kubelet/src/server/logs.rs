//! Serves container logs: converts the CRI log format back to the container's output.

mod reader;
mod tail;

use std::{io, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::stream;
use http::{Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use jiff::Timestamp;
use tokio::sync::mpsc;

use self::reader::Reader;
use super::{Body, Query, text};
use crate::runtime::{Container, ContainerState, RuntimeService};

/// Poll interval for `follow=true`.
const FOLLOW_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Chunks buffered for a slow client.
const CHUNKS_MAX: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct LogOptions {
    follow: bool,
    timestamps: bool,
    tail: Option<usize>,
    since: Option<Timestamp>,
    limit: Option<u64>,
}

#[derive(Debug, thiserror::Error)]
#[error("invalid {name}: {value:?}")]
struct InvalidParameter {
    name: &'static str,
    value: String,
}

impl LogOptions {
    fn parse(query: &Query, now: Timestamp) -> Result<Self, InvalidParameter> {
        let invalid = |name, value: &str| InvalidParameter { name, value: value.to_owned() };
        let number = |name: &'static str| match query.get(name) {
            None | Some("") => Ok(None),
            Some(value) => value.parse::<i64>().map(Some).map_err(|_| invalid(name, value)),
        };
        let since_seconds = number("sinceSeconds")?
            .and_then(|seconds| now.checked_sub(jiff::SignedDuration::from_secs(seconds)).ok());
        let since_time = match query.get("sinceTime") {
            None | Some("") => None,
            Some(value) => {
                Some(value.parse::<Timestamp>().map_err(|_| invalid("sinceTime", value))?)
            }
        };
        Ok(Self {
            follow: query.is_true(&["follow"]),
            timestamps: query.is_true(&["timestamps"]),
            tail: number("tailLines")?.and_then(|lines| usize::try_from(lines).ok()),
            since: since_seconds.or(since_time),
            limit: number("limitBytes")?.and_then(|limit| u64::try_from(limit).ok()),
        })
    }
}

/// Converts CRI log entries to the response's output.
struct Printer {
    options: LogOptions,
    /// Whether the next entry begins a line.
    line_start: bool,
    remaining_bytes: u64,
}

impl Printer {
    fn new(options: LogOptions) -> Self {
        let remaining_bytes = options.limit.unwrap_or(u64::MAX);
        Self { options, line_start: true, remaining_bytes }
    }

    /// Appends one entry, skipping it if malformed.
    fn write_entry(&mut self, entry: &[u8], out: &mut Vec<u8>) {
        let mut fields = entry.splitn(4, |byte| *byte == b' ');
        let (Some(time), Some(_), Some(tag), Some(contents)) =
            (fields.next(), fields.next(), fields.next(), fields.next())
        else {
            return;
        };
        if let Some(since) = self.options.since {
            let written =
                std::str::from_utf8(time).ok().and_then(|time| time.parse::<Timestamp>().ok());
            if written.is_none_or(|written| written < since) {
                return;
            }
        }
        let before = out.len();
        if self.options.timestamps && self.line_start {
            out.extend_from_slice(time);
            out.push(b' ');
        }
        out.extend_from_slice(contents);
        self.line_start = tag == b"F";
        if self.line_start {
            out.push(b'\n');
        }
        let added = (out.len() - before) as u64;
        if added > self.remaining_bytes {
            out.truncate(before + usize::try_from(self.remaining_bytes).unwrap_or(0));
        }
        self.remaining_bytes = self.remaining_bytes.saturating_sub(added);
    }
}

/// Streams a container's log as the response.
pub fn serve(
    runtime: &Arc<dyn RuntimeService>,
    container: Container,
    query: &Query,
) -> Response<Body> {
    let options = match LogOptions::parse(query, Timestamp::now()) {
        Ok(options) => options,
        Err(error) => return text(StatusCode::BAD_REQUEST, error.to_string()),
    };
    let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
    tokio::spawn(send(Arc::clone(runtime), container, options, sender));
    let chunks = stream::unfold(receiver, async |mut receiver| {
        receiver.recv().await.map(|chunk| (chunk, receiver))
    });
    let body = StreamBody::new(futures::StreamExt::map(chunks, |chunk: io::Result<Bytes>| {
        chunk.map(Frame::data)
    }));
    let mut response = Response::new(body.boxed_unsync());
    response.headers_mut().insert("content-type", http::HeaderValue::from_static("text/plain"));
    response
}

async fn send(
    runtime: Arc<dyn RuntimeService>,
    container: Container,
    options: LogOptions,
    sender: mpsc::Sender<io::Result<Bytes>>,
) {
    let mut log = match Reader::open(container.log_path.clone(), options.tail, options.follow).await
    {
        Ok(log) => log,
        Err(error) => {
            // The client may have disconnected.
            let _ = sender.send(Err(error)).await;
            return;
        }
    };
    let follow = options.follow;
    let mut printer = Printer::new(options);
    let mut pending = Vec::new();
    loop {
        // Check before reading, so that output written just before the exit is not missed.
        let is_finished = !follow || has_ended(&runtime, &container.id).await;
        loop {
            let Ok(chunk) = log.next().await else { return };
            if chunk.is_empty() {
                break;
            }
            pending.extend_from_slice(&chunk);
            let complete_length =
                pending.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
            let mut out = Vec::new();
            for entry in pending[..complete_length].split_inclusive(|byte| *byte == b'\n') {
                printer.write_entry(entry.strip_suffix(b"\n").unwrap_or(entry), &mut out);
            }
            pending.drain(..complete_length);
            if !out.is_empty() && sender.send(Ok(Bytes::from(out))).await.is_err()
                || printer.remaining_bytes == 0
            {
                return;
            }
        }
        if is_finished {
            return;
        }
        tokio::select! {
            () = tokio::time::sleep(FOLLOW_POLL_INTERVAL) => {}
            () = sender.closed() => return,
        }
    }
}

async fn has_ended(runtime: &Arc<dyn RuntimeService>, id: &str) -> bool {
    let containers = runtime.list_containers().await.unwrap_or_default();
    containers
        .iter()
        .find(|container| container.id == id)
        .is_none_or(|container| container.state != ContainerState::Running)
}

/// The tail of a log for a termination message, limited to `lines` and `bytes`.
pub fn last_lines(path: &Path, lines: usize, bytes: usize) -> String {
    let read = || -> io::Result<Vec<u8>> {
        let end = tail::read_last_block(&mut std::fs::File::open(path)?)?;
        let offset =
            usize::try_from(tail::offset(&mut io::Cursor::new(&end), end.len() as u64, lines)?)
                .unwrap_or(0);
        let mut printer = Printer::new(LogOptions::default());
        let mut out = Vec::new();
        end[offset..]
            .split(|byte| *byte == b'\n')
            .for_each(|entry| printer.write_entry(entry, &mut out));
        Ok(out)
    };
    let out = read().unwrap_or_default();
    String::from_utf8_lossy(&out[out.len().saturating_sub(bytes)..]).into_owned()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const LOG: &str = "2026-01-01T00:00:01.000000000Z stdout F one\n\
                       2026-01-01T00:00:02.000000000Z stderr P tw\n\
                       2026-01-01T00:00:02.500000000Z stderr F o\n\
                       2026-01-01T00:00:03.000000000Z stdout F three\n";

    fn render(query: &Query) -> String {
        render_log(LOG, query)
    }

    fn render_log(log: &str, query: &Query) -> String {
        let options = LogOptions::parse(query, "2026-01-01T00:00:04Z".parse().unwrap()).unwrap();
        let offset = options.tail.map_or(0, |lines| {
            tail::offset(&mut io::Cursor::new(log), log.len() as u64, lines).unwrap()
        });
        let mut printer = Printer::new(options);
        let mut out = Vec::new();
        log.as_bytes()[usize::try_from(offset).unwrap()..]
            .split(|byte| *byte == b'\n')
            .for_each(|entry| printer.write_entry(entry, &mut out));
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn log_options_filter_and_format_output() {
        let query = super::super::query;
        assert_eq!(render(&query(&[])), "one\ntwo\nthree\n");
        assert_eq!(render(&query(&[("tailLines", "2")])), "two\nthree\n");
        assert_eq!(render(&query(&[("tailLines", "0")])), "");
        assert_eq!(render(&query(&[("sinceTime", "2026-01-01T00:00:03Z")])), "three\n");
        assert_eq!(render(&query(&[("sinceSeconds", "1")])), "three\n");
        assert_eq!(render(&query(&[("limitBytes", "5")])), "one\nt");
        assert!(
            render(&query(&[("timestamps", "true"), ("tailLines", "1")]))
                .starts_with("2026-01-01T00:00:03.000000000Z three")
        );
        let unfinished = format!("{LOG}2026-01-01T00:00:04.000000000Z stdout P four\n");
        assert_eq!(render_log(&unfinished, &query(&[("tailLines", "1")])), "four");
        assert_eq!(render_log(&unfinished, &query(&[("tailLines", "2")])), "three\nfour");
        assert!(LogOptions::parse(&query(&[("tailLines", "x")]), Timestamp::UNIX_EPOCH).is_err());
    }
}
