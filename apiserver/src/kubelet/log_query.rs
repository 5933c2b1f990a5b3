//! Pod log options: validated here, so that the client gets a Status on error, and then passed to
//! the kubelet.

use kontiki_api::{decode::normalize_time, field::FieldError, status::Status};

use crate::{handlers::read::parse_integer, request::RequestInfo};

const MUST_BE_NON_NEGATIVE: &str = "must be greater than or equal to 0";
const MUST_BE_POSITIVE: &str = "must be greater than 0";

/// Validates the log options and returns the query parameters for the kubelet.
///
/// # Errors
/// 400 for a malformed number or time, 422 for out-of-range or conflicting values.
pub(super) fn parse_options(info: &RequestInfo) -> Result<Vec<(&'static str, String)>, Status> {
    let number = |name: &'static str| -> Result<_, Status> {
        let number = info.query.get(name).map(|text| parse_integer(text)).transpose()?;
        Ok(number.map(|number| (name, number)))
    };
    let since_seconds = number("sinceSeconds")?;
    // Old clients send `null` for an unset time.
    let since_time =
        info.query.get("sinceTime").filter(|text| !matches!(text.as_str(), "" | "null"));
    let since_time = since_time
        .map(|text| normalize_time(text, false))
        .transpose()
        .map_err(|error| Status::bad_request(error.to_string()))?;
    let tail = number("tailLines")?;
    let limit = number("limitBytes")?;

    let mut errors = Vec::new();
    let since_seconds_only = since_seconds.filter(|_| since_time.is_none());
    for (option, min, detail) in [
        (tail, 0, MUST_BE_NON_NEGATIVE),
        (limit, 1, MUST_BE_POSITIVE),
        (since_seconds_only, 1, MUST_BE_POSITIVE),
    ] {
        if let Some((name, number)) = option.filter(|(_, number)| *number < min) {
            errors.push(FieldError::invalid(name, &number.into(), detail));
        }
    }
    if since_seconds.is_some() && since_time.is_some() {
        errors.push(FieldError::forbidden(
            "[]",
            "at most one of `sinceTime` or `sinceSeconds` may be specified",
        ));
    }
    if info.query.contains_key("stream") {
        errors.push(FieldError::forbidden("stream", "may not be specified"));
    }
    if !errors.is_empty() {
        return Err(Status::invalid("", "PodLogOptions", &info.name, &errors));
    }
    let flags = ["follow", "previous", "timestamps"].into_iter().filter(|name| info.flag(name));
    let numbers = [since_seconds, tail, limit].into_iter().flatten();
    Ok(flags
        .map(|name| (name, "true".to_owned()))
        .chain(numbers.map(|(name, number)| (name, number.to_string())))
        .chain(since_time.map(|time| ("sinceTime", time)))
        .collect())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::Method;

    use super::*;

    fn parse_options(query: &str) -> Result<Vec<(&'static str, String)>, Status> {
        super::parse_options(&RequestInfo::parse(
            &Method::GET,
            &format!("/api/v1/namespaces/a/pods/b/log?{query}").parse().unwrap(),
        ))
    }

    #[test]
    fn log_options_are_normalized_for_the_kubelet() {
        let parsed = parse_options(
            "follow&previous=0&timestamps=yes&tailLines=0&sinceTime=2026-01-02T03:04:05%2B01:00&\
             pretty=1",
        )
        .unwrap();
        let expected = [
            ("follow", "true"),
            ("timestamps", "true"),
            ("tailLines", "0"),
            ("sinceTime", "2026-01-02T02:04:05Z"),
        ];
        assert_eq!(parsed, expected.map(|(name, value)| (name, value.to_owned())));
    }

    #[test]
    fn invalid_log_options_are_rejected() {
        for (query, code, message) in [
            ("tailLines=x", 400, "strconv.ParseInt: parsing \"x\": invalid syntax"),
            (
                "sinceTime=x",
                400,
                r#"parsing time "x" as "2006-01-02T15:04:05Z07:00": cannot parse "x" as "2006""#,
            ),
            (
                "tailLines=-1&limitBytes=0&stream=Stdout",
                422,
                "PodLogOptions \"b\" is invalid: [tailLines: Invalid value: -1: must be greater \
                 than or equal to 0, limitBytes: Invalid value: 0: must be greater than 0, stream: \
                 Forbidden: may not be specified]",
            ),
            (
                "sinceSeconds=0&sinceTime=2026-01-02T03:04:05Z",
                422,
                "PodLogOptions \"b\" is invalid: []: Forbidden: at most one of `sinceTime` or \
                 `sinceSeconds` may be specified",
            ),
            (
                "sinceSeconds=0",
                422,
                "PodLogOptions \"b\" is invalid: sinceSeconds: Invalid value: 0: must be greater \
                 than 0",
            ),
        ] {
            let error = parse_options(query).unwrap_err();
            assert_eq!((error.code, error.message.as_str()), (code, message), "{query}");
        }
    }
}
