//! List and watch, as client-go's reflector does: resume at the last resource version, and relist
//! if that version has expired.
//!
//! A [`Handler`] receives selected fields of each object. A watch without a handler only counts
//! events, which requires just a search for newlines and for the resource version in the first
//! bytes of each event.

use std::{
    sync::{
        Arc, LazyLock,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use kontiki_backoff::Backoff;
use memchr::memmem;
use serde::{Deserialize, de::DeserializeOwned};

use crate::{
    client::{Call, Client, Error, backoff_millis, next_chunk, sleep_with_jitter},
    stats::Verb,
};

/// An object's or a list's resource version is within this many bytes of its start.
const HEAD_BYTES: usize = 1024;
const PAGE_SIZE: usize = 500;

/// Receives the objects of a watch.
pub trait Handler: Send + Sync + 'static {
    /// The object fields that the handler needs. All other fields are skipped during decoding.
    type Object: DeserializeOwned + Send;

    /// Replaces all objects with the result of a list.
    fn replace(&self, objects: Vec<Self::Object>);
    fn update(&self, object: Self::Object);
    fn delete(&self, object: Self::Object);
}

pub struct Watch {
    client: Arc<Client>,
    resource: &'static str,
    /// The collection's path and selectors, ending in `?` or `&`.
    path: String,
    is_observer: bool,
    is_optional: bool,
    /// The last resource version received, or 0 before the first list.
    version: Arc<AtomicU64>,
}

/// How the watch processes response bodies.
trait Decoder: Send + Sync {
    /// Maximum number of bytes buffered per event.
    const LINE_BYTES: usize;

    /// Lists the collection and returns the list's resource version.
    fn list(&self, client: &Client, call: Call) -> impl Future<Output = Result<u64, Error>> + Send;
    fn event(&self, line: &[u8]) -> Result<(), Error>;
}

struct CountingDecoder;
struct ParsingDecoder<H>(Arc<H>);

impl Watch {
    /// `selector` is a query parameter such as `fieldSelector=spec.nodeName%3Da`, or empty.
    pub fn new(client: &Arc<Client>, resource: &'static str, path: &str, selector: &str) -> Self {
        let path =
            if selector.is_empty() { format!("{path}?") } else { format!("{path}?{selector}&") };
        Self {
            client: Arc::clone(client),
            resource,
            path,
            is_observer: false,
            is_optional: false,
            version: Arc::default(),
        }
    }

    /// Configures the watch for the observer: paginated lists and a short reconnect backoff,
    /// because the test's measurements depend on this watch.
    pub fn for_observer(self) -> Self {
        Self { is_observer: true, ..self }
    }

    /// Makes the watch end if it is forbidden, as it is for the nodes of a cluster that lacks one
    /// of Kontiki's features.
    pub fn optional(self) -> Self {
        Self { is_optional: true, ..self }
    }

    pub fn version(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.version)
    }

    /// Counts events until the returned future is dropped.
    pub fn count_events(self) -> impl Future<Output = ()> + Send {
        self.run(CountingDecoder)
    }

    /// Passes objects to `handler` until the returned future is dropped.
    pub fn handle<H: Handler>(self, handler: Arc<H>) -> impl Future<Output = ()> + Send {
        self.run(ParsingDecoder(handler))
    }

    fn backoff(&self) -> Backoff {
        if self.is_observer { backoff_millis(50, 1000) } else { backoff_millis(800, 30_000) }
    }

    async fn run<D: Decoder>(self, decoder: D) {
        let mut backoff = self.backoff();
        let mut is_listed = false;
        loop {
            if !is_listed {
                let listed = Box::pin(decoder.list(&self.client, self.list_call())).await;
                if self.is_optional && matches!(listed, Err(Error::Status(403, _))) {
                    return;
                }
                let Ok(version) = listed else {
                    sleep_with_jitter(&mut backoff).await;
                    continue;
                };
                self.version.store(version, Ordering::Relaxed);
            }
            let started_at = Instant::now();
            let result = self.watch(&decoder).await;
            is_listed =
                !matches!(result, Err(Error::Status(code, _)) if code != 429 && code != 503);
            let is_long_lived = started_at.elapsed() > Duration::from_secs(1);
            if is_long_lived {
                backoff.reset();
            }
            if result.is_err() || !is_long_lived {
                sleep_with_jitter(&mut backoff).await;
            }
        }
    }

    /// Builds the list request. The observer lists in pages; a node lists from the watch cache, at
    /// or after the last resource version that it received.
    fn list_call(&self) -> Call {
        let path = if self.is_observer {
            format!("{}limit={PAGE_SIZE}", self.path)
        } else {
            format!("{}resourceVersion={}", self.path, self.version.load(Ordering::Relaxed))
        };
        Call::new(Verb::List, self.resource, path)
    }

    async fn watch<D: Decoder>(&self, decoder: &D) -> Result<(), Error> {
        let version = self.version.load(Ordering::Relaxed);
        let seconds = rand::random_range(300..600);
        let path = format!(
            "{}watch=true&allowWatchBookmarks=true&resourceVersion={version}&\
             timeoutSeconds={seconds}",
            self.path
        );
        let mut body = self.client.open(&Call::new(Verb::Watch, self.resource, path)).await?;
        let reading = async {
            let mut lines = Lines::default();
            while let Some(chunk) = next_chunk(&mut body).await? {
                let events =
                    lines.feed(&chunk, D::LINE_BYTES, |line| self.on_event(decoder, line))?;
                let mut stats = self.client.stats().lock();
                stats.watch_events += events;
                stats.watch_bytes += chunk.len() as u64;
            }
            Ok(())
        };
        let result = tokio::time::timeout(Duration::from_secs(seconds + 60), reading)
            .await
            .unwrap_or(Err(Error::Timeout));
        result.inspect_err(|error| {
            self.client.stats().lock().record_error(self.resource, Verb::Watch, error);
        })
    }

    fn on_event<D: Decoder>(&self, decoder: &D, line: &[u8]) -> Result<(), Error> {
        if line.starts_with(br#"{"type":"ERROR""#) {
            let event: serde_json::Value = serde_json::from_slice(line).unwrap_or_default();
            let code = event["object"]["code"].as_u64().unwrap_or(500);
            let message = event["object"]["message"].as_str();
            return Err(Error::Status(code as u16, message.unwrap_or("ERROR event").to_owned()));
        }
        if !line.starts_with(br#"{"type":"BOOKMARK""#) {
            decoder.event(line)?;
        }
        self.version.store(resource_version(line)?, Ordering::Relaxed);
        Ok(())
    }
}

impl Decoder for CountingDecoder {
    const LINE_BYTES: usize = HEAD_BYTES;

    async fn list(&self, client: &Client, call: Call) -> Result<u64, Error> {
        let mut head = Vec::new();
        client.stream(&call, |chunk| append(&mut head, chunk, HEAD_BYTES)).await?;
        resource_version(&head).inspect_err(|error| {
            client.stats().lock().record_error(call.resource, call.verb, error);
        })
    }

    fn event(&self, _: &[u8]) -> Result<(), Error> {
        Ok(())
    }
}

#[derive(Deserialize)]
struct Page<T> {
    metadata: PageMetadata,
    items: Option<Vec<T>>,
}

#[derive(Deserialize)]
struct PageMetadata {
    #[serde(default)]
    r#continue: String,
}

#[derive(Deserialize)]
struct Event<T> {
    object: T,
}

impl<H: Handler> Decoder for ParsingDecoder<H> {
    const LINE_BYTES: usize = 4 << 20;

    async fn list(&self, client: &Client, mut call: Call) -> Result<u64, Error> {
        let first = call.path.clone();
        let mut objects = Vec::new();
        loop {
            let body = client.send(&call).await?;
            let parsed = parse::<Page<H::Object>>(&body)
                .and_then(|page| Ok((page, resource_version(&body)?)));
            let (page, version) = parsed.inspect_err(|error| {
                client.stats().lock().record_error(call.resource, call.verb, error);
            })?;
            objects.extend(page.items.unwrap_or_default());
            if page.metadata.r#continue.is_empty() {
                self.0.replace(objects);
                return Ok(version);
            }
            // The continue token is URL-safe Base64, so it needs no escaping.
            call.path = format!("{first}&continue={}", page.metadata.r#continue);
        }
    }

    fn event(&self, line: &[u8]) -> Result<(), Error> {
        let Event { object } = parse(line)?;
        if line.starts_with(br#"{"type":"DELETED""#) {
            self.0.delete(object);
        } else {
            self.0.update(object);
        }
        Ok(())
    }
}

fn parse<T: DeserializeOwned>(json: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(json)
        .map_err(|error| Error::Transport(format!("invalid response: {error}")))
}

/// The first resource version in the JSON of an object, a list or a watch event.
pub fn resource_version(json: &[u8]) -> Result<u64, Error> {
    static KEY: LazyLock<memmem::Finder<'static>> =
        LazyLock::new(|| memmem::Finder::new(r#""resourceVersion":""#));
    let version = KEY.find(json).and_then(|start| {
        let rest = &json[start + KEY.needle().len()..];
        std::str::from_utf8(&rest[..memchr::memchr(b'"', rest)?]).ok()?.parse().ok()
    });
    version.ok_or_else(|| Error::Transport("invalid response: no resourceVersion".to_owned()))
}

fn append(buffer: &mut Vec<u8>, bytes: &[u8], limit: usize) {
    buffer.extend_from_slice(&bytes[..bytes.len().min(limit.saturating_sub(buffer.len()))]);
}

/// Splits chunks into lines. Only a line that spans chunks is copied, and the buffer is freed after
/// each line.
#[derive(Default)]
struct Lines {
    partial: Vec<u8>,
}

impl Lines {
    /// Calls `on_line` with at least the first `limit` bytes of each completed line. Returns the
    /// number of completed lines.
    fn feed(
        &mut self,
        chunk: &[u8],
        limit: usize,
        mut on_line: impl FnMut(&[u8]) -> Result<(), Error>,
    ) -> Result<u64, Error> {
        let mut start = 0;
        let mut count = 0;
        for end in memchr::memchr_iter(b'\n', chunk) {
            if self.partial.is_empty() {
                on_line(&chunk[start..end])?;
            } else {
                append(&mut self.partial, &chunk[start..end], limit);
                on_line(&std::mem::take(&mut self.partial))?;
            }
            start = end + 1;
            count += 1;
        }
        append(&mut self.partial, &chunk[start..], limit);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_versions_are_parsed_for_any_chunk_size() {
        let event = |version: u64| {
            let padding = "x".repeat(200);
            format!(
                r#"{{"type":"ADDED","object":{{"metadata":{{"resourceVersion":"{version}"}},"data":"{padding}"}}}}"#
            ) + "\n"
        };
        let stream = [7, 80, 900].map(event).concat();
        for size in 1..=stream.len() {
            let mut lines = Lines::default();
            let mut versions = Vec::new();
            let mut count = 0;
            for chunk in stream.as_bytes().chunks(size) {
                count += lines
                    .feed(chunk, 80, |line| {
                        resource_version(line).map(|version| versions.push(version))
                    })
                    .unwrap();
                assert!(lines.partial.len() <= 80);
            }
            assert_eq!((versions, count), (vec![7, 80, 900], 3), "chunks of {size}");
        }
    }

    #[test]
    fn truncated_resource_version_is_an_error() {
        assert!(resource_version(br#"{"metadata":{"resourceVersion":"12"#).is_err());
    }
}
