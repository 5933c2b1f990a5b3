//! Parses the options of a watch: starting version, selectors and timeout.

use std::time::Duration;

use kontiki_api::{
    field::FieldError,
    registry::Resource,
    selector::{FieldSelector, LabelSelector},
    status::Status,
};

use crate::{handlers::read, request::RequestInfo};

/// The starting point of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Start {
    /// The store's latest revision.
    Latest {
        /// Whether to send initial events for existing objects.
        send_initial_events: bool,
        /// Whether to send the `k8s.io/initial-events-end` bookmark.
        send_end_bookmark: bool,
    },
    /// The cache's current state, once it has reached `version`.
    NotOlderThan {
        version: i64,
        /// Whether to send initial events for existing objects.
        send_initial_events: bool,
        /// Whether to send the `k8s.io/initial-events-end` bookmark.
        send_end_bookmark: bool,
    },
    /// The first change after this revision.
    After(i64),
}

/// The parsed query of a watch request.
#[derive(Debug)]
pub(super) struct Options {
    pub labels: LabelSelector,
    pub fields: FieldSelector,
    pub start: Start,
    pub allows_bookmarks: bool,
    pub timeout: Duration,
}

impl Options {
    /// Parses the query. Without `timeoutSeconds`, the timeout is random between `min_timeout` and
    /// twice `min_timeout`.
    ///
    /// # Errors
    /// 422 for conflicting options, 400 for malformed ones.
    pub(super) fn parse(
        resource: &Resource,
        info: &RequestInfo,
        min_timeout: Duration,
    ) -> Result<Self, Status> {
        let start = parse_start(info)?;
        let (labels, fields) = read::parse_selectors(resource, info)?;
        let seconds = match info.parameter("timeoutSeconds") {
            "" => 0,
            text => read::parse_integer(text)?,
        };
        let timeout = match u64::try_from(seconds) {
            Ok(seconds) if seconds > 0 => Duration::from_secs(seconds),
            _ => min_timeout.mul_f64(rand::random_range(1.0..2.0)),
        };
        // Cap at one week so that the deadline cannot overflow.
        let timeout = timeout.min(Duration::from_secs(7 * 24 * 3600));
        Ok(Self {
            labels,
            fields,
            start,
            allows_bookmarks: info.flag("allowWatchBookmarks"),
            timeout,
        })
    }
}

fn parse_start(info: &RequestInfo) -> Result<Start, Status> {
    let resource_version = info.parameter("resourceVersion");
    let match_mode = info.parameter("resourceVersionMatch");
    let has_initial_events_parameter = info.query.contains_key("sendInitialEvents");
    let mut errors = Vec::new();
    let mut forbid =
        |detail: &str| errors.push(FieldError::forbidden("resourceVersionMatch", detail));
    if has_initial_events_parameter && match_mode != "NotOlderThan" {
        forbid("sendInitialEvents requires setting resourceVersionMatch to NotOlderThan");
    }
    if !match_mode.is_empty() {
        if !has_initial_events_parameter {
            forbid(
                "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided",
            );
        }
        if match_mode != "NotOlderThan" {
            errors.push(FieldError::not_supported(
                "resourceVersionMatch",
                &match_mode.into(),
                &["NotOlderThan"],
            ));
        }
        if !info.parameter("continue").is_empty() {
            errors.push(FieldError::forbidden(
                "resourceVersionMatch",
                "resourceVersionMatch is forbidden when continue is provided",
            ));
        }
    }
    if !errors.is_empty() {
        return Err(Status::invalid("meta.k8s.io", "ListOptions", "", &errors));
    }
    let version = read::parse_version(resource_version)?;
    // By default, initial events are sent if resourceVersion is unset or 0.
    let send_initial_events =
        if has_initial_events_parameter { info.flag("sendInitialEvents") } else { version == 0 };
    let send_end_bookmark = send_initial_events && info.flag("allowWatchBookmarks");
    Ok(match resource_version {
        "" => Start::Latest { send_initial_events, send_end_bookmark },
        _ if version == 0 || send_initial_events => {
            Start::NotOlderThan { version, send_initial_events, send_end_bookmark }
        }
        _ => Start::After(version),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::Method;

    use super::*;

    fn parse_query(query: &str) -> Result<Start, Status> {
        parse_start(&RequestInfo::parse(
            &Method::GET,
            &format!("/api/v1/pods?watch=1&{query}").parse().unwrap(),
        ))
    }

    #[test]
    fn query_parameters_determine_watch_start() {
        let latest = |send_initial_events, send_end_bookmark| Start::Latest {
            send_initial_events,
            send_end_bookmark,
        };
        let not_older_than = |version, send_initial_events, send_end_bookmark| {
            Start::NotOlderThan { version, send_initial_events, send_end_bookmark }
        };
        for (query, expected) in [
            ("", latest(true, false)),
            ("allowWatchBookmarks=true", latest(true, true)),
            ("resourceVersion=0", not_older_than(0, true, false)),
            ("resourceVersion=7", Start::After(7)),
            ("sendInitialEvents=false&resourceVersionMatch=NotOlderThan", latest(false, false)),
            (
                "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=1",
                latest(true, true),
            ),
            (
                "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=1&\
                 resourceVersion=9",
                not_older_than(9, true, true),
            ),
            (
                "sendInitialEvents=false&resourceVersionMatch=NotOlderThan&resourceVersion=9",
                Start::After(9),
            ),
        ] {
            assert_eq!(parse_query(query).unwrap(), expected, "{query}");
        }
    }

    #[test]
    fn conflicting_watch_options_are_rejected() {
        for (query, message) in [
            (
                "sendInitialEvents=true",
                "resourceVersionMatch: Forbidden: sendInitialEvents requires setting \
                 resourceVersionMatch to NotOlderThan",
            ),
            (
                "resourceVersionMatch=NotOlderThan",
                "resourceVersionMatch: Forbidden: resourceVersionMatch is forbidden for watch \
                 unless sendInitialEvents is provided",
            ),
        ] {
            let rejected = parse_query(query).unwrap_err();
            assert_eq!(
                (rejected.code, rejected.message),
                (422, format!("ListOptions.meta.k8s.io \"\" is invalid: {message}"))
            );
        }
    }
}
