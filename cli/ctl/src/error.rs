//! Error messages in kubectl's format.

use std::process::ExitCode;

use kontiki_api::status::Status;
use kontiki_client::grpc;

use crate::output;

/// The server's Status, if `error` is or wraps an error response.
#[must_use]
pub fn status(error: &anyhow::Error) -> Option<&Status> {
    error
        .chain()
        .find_map(|cause| cause.downcast_ref::<grpc::Error>()?.status())
        .or_else(|| error.downcast_ref())
}

/// Whether the server responded with `NotFound`.
#[must_use]
pub fn is_not_found(error: &anyhow::Error) -> bool {
    status(error).is_some_and(|status| status.reason == "NotFound")
}

/// The text that kubectl prints for `error`, without a final newline.
#[must_use]
pub fn message(error: &anyhow::Error) -> String {
    let has_context = error.chain().nth(1).is_some();
    match (status(error), error.downcast_ref()) {
        (Some(status), _) => match status.reason.as_str() {
            "Invalid" if !has_context => invalid_message(status),
            "Unauthorized" => {
                format!("error: You must be logged in to the server ({})", status.message)
            }
            "" => format!("Error from server: {error:#}"),
            reason => format!("Error from server ({reason}): {error:#}"),
        },
        (None, Some(grpc::Error::Connect { server, message }))
            if message.to_lowercase().contains("connection refused") =>
        {
            let address = server.trim_start_matches("https://");
            format!(
                "The connection to the server {address} was refused - did you specify the right \
                 host or port?"
            )
        }
        (None, Some(grpc::Error::Connect { server, message })) => {
            format!("Unable to connect to the server: {server}: {message}")
        }
        (None, _) => format!("error: {error:#}"),
    }
}

fn invalid_message(status: &Status) -> String {
    let Some(details) = status.details.as_ref().filter(|details| !details.causes.is_empty()) else {
        return format!("The request is invalid: {}", status.message);
    };
    let subject = if details.kind.is_empty() {
        "request".to_owned()
    } else {
        format!("{} {:?}", details.kind, details.name)
    };
    let mut causes: Vec<String> =
        details.causes.iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect();
    causes.dedup();
    match &causes[..] {
        [cause] => format!("The {subject} is invalid: {cause}"),
        _ => format!("The {subject} is invalid: \n* {}", causes.join("\n* ")),
    }
}

/// Writes [`message`] to standard error.
pub fn report(error: &anyhow::Error) {
    output::stderr_line(message(error));
}

/// Reports each error, and returns the command's exit code.
#[must_use]
pub fn report_all(errors: &[anyhow::Error]) -> ExitCode {
    errors.iter().for_each(report);
    if errors.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn error_messages_use_kubectl_prefixes() {
        let response = |status| {
            anyhow::Error::new(grpc::Error::from(serde_json::from_value::<Status>(status).unwrap()))
        };
        let missing = response(json!({"reason": "NotFound", "message": "gone"})).context("read a");
        assert_eq!(message(&missing), "Error from server (NotFound): read a: gone");
        assert!(is_not_found(&missing));
        let details = json!({
            "kind": "Pod",
            "name": "a",
            "causes": [{"field": "spec", "message": "Required value"}],
        });
        let rejected = response(json!({"reason": "Invalid", "details": details}));
        assert_eq!(message(&rejected), "The Pod \"a\" is invalid: spec: Required value");
        assert_eq!(message(&anyhow::anyhow!("no file")), "error: no file");
    }
}
