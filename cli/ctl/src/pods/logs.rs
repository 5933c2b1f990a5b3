//! `kontiki logs` for pods: prints or follows the logs of one or several containers.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use jiff::Timestamp;
use kontiki_api::resources::PODS;
use kontiki_proto::api::LogsRequest;

use super::{select, sink::Sink};
use crate::{
    completion, discovery::ResourceType, duration, error, object::Object, output, session::Session,
    targets::Target,
};

/// The default of `--tail` with a selector.
const DEFAULT_SELECTOR_TAIL_LINES: i64 = 10;
/// The default of `--max-log-requests`.
const DEFAULT_MAX_LOG_REQUESTS: u16 = 5;
/// The default of `--pod-running-timeout`.
const DEFAULT_POD_RUNNING_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum buffered line length, in bytes. A longer line is written in parts.
const LINE_BYTES_MAX: usize = 1 << 20;

/// The flags of `logs`.
#[derive(clap::Args)]
#[group(id = "pod-logs")]
pub struct Arguments {
    /// POD, TYPE/NAME such as deployment/web, or a node of the local cluster
    #[arg(value_name = "POD|TYPE/NAME|NODE", add = completion::names("pods"))]
    pub target: Option<String>,
    /// Keep printing new output as it is written
    #[arg(short, long)]
    pub follow: bool,
    #[command(flatten)]
    options: Options,
}

/// The flags that apply only to pods.
#[derive(clap::Args, Default, PartialEq)]
struct Options {
    /// The same as --container
    #[arg(value_name = "CONTAINER", conflicts_with_all = ["container", "all_containers"])]
    inline_container: Option<String>,
    /// Container [default: the kubectl.kubernetes.io/default-container annotation, else the first]
    #[arg(short, long)]
    container: Option<String>,
    /// Print the logs of all containers, init containers included
    #[arg(long)]
    all_containers: bool,
    /// Print the logs of all pods of TYPE/NAME; implies --prefix
    #[arg(long)]
    all_pods: bool,
    /// Print the logs of the pods that match this label selector
    #[arg(short = 'l', long)]
    selector: Option<String>,
    /// Print the log of the container's previous run
    #[arg(short, long)]
    previous: bool,
    /// Number of lines from the end; -1 for all [default: all, or 10 with --selector]
    #[arg(
        long,
        value_name = "LINES",
        allow_negative_numbers = true,
        value_parser = clap::value_parser!(i64).range(-1..)
    )]
    tail: Option<i64>,
    /// Print only lines newer than this, such as 30s or 1h
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = duration::parse,
        conflicts_with = "since_time"
    )]
    since: Option<Duration>,
    /// Print only lines written after this RFC 3339 time
    #[arg(long, value_name = "TIME")]
    since_time: Option<Timestamp>,
    /// Print at most this many bytes of each log; 0 for no limit
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(i64).range(0..))]
    limit_bytes: Option<i64>,
    /// Start each line with its timestamp
    #[arg(long)]
    timestamps: bool,
    /// Start each line with its pod and container
    #[arg(long)]
    prefix: bool,
    /// Report a log that cannot be read, and continue with the others
    #[arg(long)]
    ignore_errors: bool,
    /// Maximum number of logs to follow at once [default: 5]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    max_log_requests: Option<u16>,
    /// How long to wait for TYPE/NAME to have a pod [default: 20s]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    pod_running_timeout: Option<Duration>,
}

impl Arguments {
    /// Whether a flag was given that does not apply to a node's logs.
    #[must_use]
    pub fn has_pod_flags(&self) -> bool {
        self.options != Options::default()
    }

    /// Prints the logs one after the other, or follows them all at once.
    pub async fn run(&self, session: &Session) -> Result<()> {
        let options = &self.options;
        let container = options.container.as_deref().or(options.inline_container.as_deref());
        ensure!(
            container.is_none() || !options.all_containers,
            "--all-containers cannot be combined with a container name"
        );
        let mut requests = Vec::new();
        for pod in self.pods(session).await? {
            if options.all_containers {
                requests.extend(
                    select::all_containers(&pod.value).map(|name| self.request(&pod, name)),
                );
            } else {
                let (name, notes) = select::container(&pod.value, container)?;
                notes.into_iter().for_each(output::stderr_line);
                requests.push(self.request(&pod, &name));
            }
        }
        let count = requests.len();
        let limit = usize::from(options.max_log_requests.unwrap_or(DEFAULT_MAX_LOG_REQUESTS));
        ensure!(
            !self.follow || count <= limit,
            "you are attempting to follow {count} log streams, but maximum allowed concurrency is \
             {limit}, use --max-log-requests to increase the limit"
        );
        let print = async |request| match self.print(session, request).await {
            Err(error) if options.ignore_errors && !output::is_closed(&error) => {
                error::report(&error);
                Ok(())
            }
            result => result,
        };
        let print_all = stream::iter(requests)
            .map(print)
            .buffer_unordered(if self.follow { limit } else { 1 })
            .try_collect();
        if self.follow { session.until_request_timeout(print_all).await } else { print_all.await }
    }

    async fn pods(&self, session: &Session) -> Result<Vec<Object>> {
        match (&self.target, &self.options.selector) {
            (Some(_), Some(_)) => bail!("only a selector (-l) or a POD name is allowed"),
            (None, None) => bail!(
                "expected POD, TYPE/NAME, a selector (-l) or the name of a node; see 'kontiki \
                 logs --help'"
            ),
            (None, Some(selector)) => {
                let all_pods = Target::all(&ResourceType::builtin(&PODS), &session.namespace);
                let pods = session
                    .list(&Target { label_selector: selector.clone(), ..all_pods })
                    .await?
                    .items;
                if pods.is_empty() {
                    output::print_no_resources(&session.namespace);
                }
                Ok(pods)
            }
            (Some(target), None) => {
                let owner = select::object(session, target).await?;
                let mut pods = select::pods(
                    session,
                    &owner,
                    self.options.pod_running_timeout.unwrap_or(DEFAULT_POD_RUNNING_TIMEOUT),
                )
                .await?;
                if pods.len() > 1 && !self.options.all_pods {
                    output::stderr_line(format_args!(
                        "Found {} pods, using pod/{}",
                        pods.len(),
                        pods[0].name()
                    ));
                    pods.truncate(1);
                }
                Ok(pods)
            }
        }
    }

    fn request(&self, pod: &Object, container: &str) -> LogsRequest {
        let options = &self.options;
        let since = options.since.filter(|since| !since.is_zero());
        LogsRequest {
            namespace: pod.namespace().into(),
            pod: pod.name().into(),
            container: container.into(),
            follow: self.follow,
            previous: options.previous,
            timestamps: options.timestamps,
            tail_lines: options
                .tail
                .or(options.selector.as_ref().map(|_| DEFAULT_SELECTOR_TAIL_LINES))
                .filter(|lines| *lines >= 0),
            since_seconds: since.map(|since| since.as_secs_f64().ceil() as i64),
            since_time: options.since_time.map(|time| time.to_string()).unwrap_or_default(),
            limit_bytes: options.limit_bytes.filter(|bytes| *bytes > 0),
        }
    }

    async fn print(&self, session: &Session, request: LogsRequest) -> Result<()> {
        let source = format!("pod/{}/{}", request.pod, request.container);
        let mut lines = LineBuffer::new(if self.options.prefix || self.options.all_pods {
            format!("[{source}] ")
        } else {
            String::new()
        });
        let mut chunks = session.client.logs(request).await?;
        let mut sink = Sink::stdout();
        let end = loop {
            match chunks.try_next().await {
                Ok(Some(chunk)) => sink.write(lines.push(&chunk.data)).await?,
                end => break end,
            }
        };
        sink.write(lines.take()).await?;
        sink.finish().await?;
        end.map(drop).with_context(|| format!("the log of {source} was interrupted"))
    }
}

/// Regroups chunks into whole, prefixed lines, so that the lines of concurrent logs do not mix.
struct LineBuffer {
    prefix: String,
    buffer: Vec<u8>,
    at_line_start: bool,
}

impl LineBuffer {
    fn new(prefix: String) -> Self {
        Self { prefix, buffer: Vec::new(), at_line_start: true }
    }

    /// Returns the lines that `chunk` completes.
    fn push(&mut self, chunk: &[u8]) -> Bytes {
        let mut complete = 0;
        for part in chunk.split_inclusive(|byte| *byte == b'\n') {
            if self.at_line_start {
                self.buffer.extend_from_slice(self.prefix.as_bytes());
            }
            self.buffer.extend_from_slice(part);
            self.at_line_start = part.ends_with(b"\n");
            if self.at_line_start || self.buffer.len() - complete > LINE_BYTES_MAX {
                complete = self.buffer.len();
            }
        }
        self.buffer.drain(..complete).collect()
    }

    /// Returns the unfinished last line.
    fn take(&mut self) -> Bytes {
        std::mem::take(&mut self.buffer).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_lines_are_written_each_with_one_prefix() {
        let mut lines = LineBuffer::new("> ".into());
        assert_eq!(lines.push(b"on"), "");
        assert_eq!(lines.push(b"e\n\ntw"), "> one\n> \n");
        assert_eq!(lines.push(&vec![b'o'; LINE_BYTES_MAX]).len(), LINE_BYTES_MAX + 4);
        assert_eq!(lines.push(b"!\nend"), "!\n");
        assert_eq!(lines.take(), "> end");
    }
}
