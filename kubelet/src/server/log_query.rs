//! `/logs/?query=NAME`: the logs of the node's services, by name.
//!
//! Returns the services' journald entries, or else their files in the node's log directory,
//! concatenated. Requires `enableSystemLogQuery`, because an authorized caller can read the logs of
//! the whole node.
//!
//! <https://kubernetes.io/docs/concepts/cluster-administration/system-logs/#log-query>

use std::{path::Path, process::Stdio, time::Duration};

use http::{Response, StatusCode};
use jiff::Timestamp;
use kontiki_api::field::FieldError;
use regex::Regex;
use serde_json::json;
use tokio::{fs::File, io::AsyncReadExt, time::timeout};

use super::{
    Body, Query, Rejection,
    system_logs::{self, Reader, resolve_within, stream},
    text,
};

/// Maximum number of services per query.
const SERVICES_MAX: usize = 4;
/// Maximum length of a service name.
const NAME_MAX: usize = 256;
/// Maximum `tailLines`.
const LINES_MAX: i64 = 100_000;
/// Timeout for listing journald's units.
const JOURNALD_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Default, PartialEq)]
struct LogQuery {
    services: Vec<String>,
    files: Vec<String>,
    since: Option<Timestamp>,
    until: Option<Timestamp>,
    lines: Option<i64>,
    boot: Option<i64>,
    pattern: String,
}

fn reject_if_any(code: StatusCode, errors: &[FieldError]) -> Result<(), Rejection> {
    match errors {
        [] => Ok(()),
        [error] => Err(Rejection::new(code, format!("{error}\n"))),
        _ => Err(Rejection::new(
            code,
            format!(
                "[{}]\n",
                errors.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
            ),
        )),
    }
}

impl LogQuery {
    /// Parses the parameters. Returns the default value if none is set.
    fn parse(query: &Query) -> Result<Self, Rejection> {
        let mut errors = Vec::new();
        let queries = query.get_all("query");
        // A name with a slash refers to a file.
        let is_file = |name: &String| name.contains(['/', '\\']);
        let (files, services): (Vec<String>, Vec<String>) =
            queries.iter().filter(|name| !name.trim().is_empty()).cloned().partition(is_file);
        if !queries.is_empty() && files.is_empty() && services.is_empty() {
            errors.push(FieldError::invalid("query", &json!(queries), "query cannot be empty"));
        }
        let mut time = |name: &str| {
            let text = query.get(name).filter(|text| !text.is_empty())?;
            let time = text.parse().ok();
            if time.is_none() {
                errors.push(FieldError::invalid(name, &json!(text), "invalid time format"));
            }
            time
        };
        let since = time("sinceTime");
        let until = time("untilTime");
        let mut number = |name: &str| {
            let text = query.get(name).filter(|text| !text.is_empty())?;
            let number = text.parse().ok();
            if number.is_none() {
                errors.push(FieldError::invalid(name, &json!(text), "must be an integer"));
            }
            number
        };
        let boot = number("boot");
        let lines = number("tailLines");
        reject_if_any(StatusCode::BAD_REQUEST, &errors)?;
        let pattern = query.get("pattern").unwrap_or_default().to_owned();
        Ok(Self { services, files, since, until, lines, boot, pattern })
    }

    fn has_options(&self) -> bool {
        let bare =
            Self { services: self.services.clone(), files: self.files.clone(), ..Self::default() };
        *self != bare
    }

    /// Validates the parameters and their combination.
    fn validate(&self) -> Result<(), Rejection> {
        let mut errors = Vec::new();
        let mut invalid = |field: &str, value: serde_json::Value, detail: &str| {
            errors.push(FieldError::invalid(field, &value, detail));
        };
        let is_safe =
            |character: char| character.is_ascii_alphanumeric() || "-_.:@".contains(character);
        for name in &self.services {
            if name.len() > NAME_MAX {
                invalid("query", json!(name), "length must be less than 256");
            } else if !name.chars().all(is_safe) {
                invalid("query", json!(name), "input contains unsupported characters");
            }
        }
        if self.services.len() > SERVICES_MAX {
            invalid("query", json!(self.services.len()), "must have at most 4 items");
        }
        match (self.files.len(), self.services.len()) {
            (0, 0) => invalid("query", json!(""), "cannot be empty with options"),
            (0, _) => {}
            (_, 1..) => invalid("query", json!(self.files), "cannot specify a file and service"),
            (2.., 0) => invalid("query", json!(self.files), "cannot specify more than one file"),
            (_, 0) if self.has_options() => {
                invalid("query", json!(self.files), "cannot specify file with options");
            }
            (_, 0) => {}
        }
        if self.since.zip(self.until).is_some_and(|(since, until)| since > until) {
            invalid("untilTime", json!(self.until), "must be after `sinceTime`");
        }
        if self.boot.is_some_and(|boot| boot > 0) {
            invalid("boot", json!(self.boot), "must be less than 1");
        }
        if self.lines.is_some_and(|lines| !(0..=LINES_MAX).contains(&lines)) {
            invalid("tailLines", json!(self.lines), "must be between 0 and 100000, inclusive");
        }
        if let Err(error) = Regex::new(&self.pattern) {
            invalid("pattern", json!(self.pattern), &error.to_string());
        }
        reject_if_any(StatusCode::NOT_ACCEPTABLE, &errors)
    }

    /// The arguments for `journalctl`.
    fn journalctl_arguments(&self) -> Vec<String> {
        let mut arguments =
            vec!["--utc".to_owned(), "--no-pager".to_owned(), "--output=short-precise".to_owned()];
        let time = |time: Timestamp| time.strftime("%Y-%m-%d %H:%M:%S").to_string();
        arguments.extend(self.since.map(|since| format!("--since={}", time(since))));
        arguments.extend(self.until.map(|until| format!("--until={}", time(until))));
        arguments.extend(self.lines.map(|lines| format!("--lines={lines}")));
        arguments.extend(self.services.iter().map(|name| format!("--unit={name}")));
        if !self.pattern.is_empty() {
            arguments.push(format!("--grep={}", self.pattern));
        }
        arguments.extend(self.boot.map(|boot| format!("--boot={boot}")));
        arguments
    }
}

/// Handles a log query; `None` if the request has only a path and no query.
pub async fn serve(directory: &Path, path: &str, query: &Query) -> Option<Response<Body>> {
    let log_query = match LogQuery::parse(query) {
        Ok(log_query) if log_query == LogQuery::default() => return None,
        Ok(log_query) => log_query,
        Err(rejection) => return Some(rejection.into_response()),
    };
    if path.trim_matches('/') != "logs" {
        return Some(text(StatusCode::NOT_ACCEPTABLE, "path not allowed in query mode\n"));
    }
    if let Err(rejection) = log_query.validate() {
        return Some(rejection.into_response());
    }
    if let Some(file) = log_query.files.first() {
        return Some(
            system_logs::serve(
                directory,
                &format!("/logs/{}", file.replace('\\', "/").trim_matches('/')),
            )
            .await,
        );
    }
    Some(serve_services(directory, &log_query).await)
}

async fn serve_services(directory: &Path, log_query: &LogQuery) -> Response<Body> {
    let units = list_journald_units().await;
    let in_files: Vec<&String> = log_query
        .services
        .iter()
        .filter(|name| !units.contains(&format!("{name}.service")))
        .collect();
    if in_files.is_empty() {
        return match read_journal(log_query) {
            Ok(reader) => stream(reader),
            Err(error) => {
                text(StatusCode::OK, format!("\nerror: journal output not available: {error}\n"))
            }
        };
    }
    if log_query.has_options() {
        let names = in_files.iter().map(|name| name.as_str()).collect::<Vec<_>>().join(" ");
        let message = format!(
            "\n\
             options present and query resolved to log files for [{names}]\n\
             try without specifying options\n"
        );
        return text(StatusCode::OK, message);
    }
    let mut combined: Reader = Box::new(tokio::io::empty());
    for name in in_files {
        combined =
            match open_log_file(directory, name).await {
                Some(file) => Box::new(combined.chain(file)),
                None => Box::new(combined.chain(std::io::Cursor::new(
                    format!("\nlog not found for {name}\n").into_bytes(),
                ))),
            };
    }
    stream(combined)
}

/// Opens a service's log file, trying the conventional names.
async fn open_log_file(directory: &Path, name: &str) -> Option<File> {
    for relative_path in [name.to_owned(), format!("{name}.log"), format!("{name}/{name}.log")] {
        if let Ok(path) = resolve_within(directory, &relative_path).await
            && path.is_file()
        {
            return File::open(path).await.ok();
        }
    }
    None
}

/// The units that have journal entries, one per line; empty without journald.
async fn list_journald_units() -> String {
    let output = kontiki_host::environment::async_command("journalctl")
        .args(["--field", "_SYSTEMD_UNIT"])
        .kill_on_drop(true)
        .output();
    match timeout(JOURNALD_TIMEOUT, output).await {
        Ok(Ok(listing)) if listing.status.success() => {
            String::from_utf8_lossy(&listing.stdout).into_owned()
        }
        _ => String::new(),
    }
}

fn read_journal(log_query: &LogQuery) -> std::io::Result<Reader> {
    let mut command = kontiki_host::environment::async_command("journalctl");
    command
        .args(log_query.journalctl_arguments())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut child = command.spawn()?;
    let output = child.stdout.take().ok_or(std::io::ErrorKind::BrokenPipe)?;
    // Reap the child, which exits when its output is complete or the pipe is closed.
    tokio::spawn(async move { child.wait().await });
    Ok(Box::new(output))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http_body_util::BodyExt;

    use super::{super::query, *};

    async fn send_query(
        directory: &Path,
        path: &str,
        pairs: &[(&str, &str)],
    ) -> Option<(u16, String)> {
        let serve = serve(directory, path, &query(pairs)).await?;
        let code = serve.status().as_u16();
        Some((
            code,
            String::from_utf8(serve.into_body().collect().await.unwrap().to_bytes().to_vec())
                .unwrap(),
        ))
    }

    #[tokio::test]
    async fn log_files_are_found_by_service_name() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("kontiki-b")).unwrap();
        std::fs::write(root.path().join("kontiki-a.log"), "a said\n").unwrap();
        std::fs::write(root.path().join("kontiki-b/kontiki-b.log"), "b said\n").unwrap();
        let send_query =
            async |pairs: &[(&str, &str)]| send_query(root.path(), "/logs/", pairs).await;
        let both = [("query", "kontiki-a"), ("query", "kontiki-b"), ("query", "kontiki-c")];
        assert_eq!(
            send_query(&both).await.unwrap(),
            (200, "a said\nb said\n\nlog not found for kontiki-c\n".to_owned())
        );
        assert_eq!(
            send_query(&[("query", "/kontiki-a.log")]).await.unwrap(),
            (200, "a said\n".to_owned())
        );
        assert_eq!(send_query(&[]).await, None, "a request without parameters is not a log query");
        let (code, body) = send_query(&[("query", "kontiki-a"), ("tailLines", "1")]).await.unwrap();
        assert!(code == 200 && body.contains("try without specifying options"), "{body}");
    }

    #[tokio::test]
    async fn invalid_queries_are_rejected() {
        let root = tempfile::tempdir().unwrap();
        for (pairs, code, part) in [
            (&[("query", " ")][..], 400, "query cannot be empty"),
            (
                &[("query", "a"), ("sinceTime", "now")],
                400,
                "sinceTime: Invalid value: \"now\": invalid time format",
            ),
            (&[("query", "a;b")], 406, "unsupported characters"),
            (&[("query", "a"), ("query", "/b")], 406, "cannot specify a file and service"),
            (&[("query", "/b"), ("boot", "0")], 406, "cannot specify file with options"),
            (&[("query", "a"), ("boot", "1")], 406, "must be less than 1"),
            (&[("tailLines", "1")], 406, "cannot be empty with options"),
        ] {
            let (found, body) = send_query(root.path(), "/logs/", pairs).await.unwrap();
            assert!(found == code && body.contains(part), "{pairs:?}: {found} {body}");
        }
        assert_eq!(send_query(root.path(), "/logs/pods/", &[("query", "a")]).await.unwrap().0, 406);
    }

    #[test]
    fn all_options_are_passed_to_journalctl() {
        let pairs = [
            ("query", "a"),
            ("sinceTime", "2026-01-02T03:04:05Z"),
            ("tailLines", "5"),
            ("pattern", "x"),
            ("boot", "-1"),
        ];
        let log_query = LogQuery::parse(&query(&pairs)).unwrap();
        assert_eq!(
            log_query.journalctl_arguments()[3..],
            ["--since=2026-01-02 03:04:05", "--lines=5", "--unit=a", "--grep=x", "--boot=-1"]
                .map(str::to_owned)
        );
    }
}
