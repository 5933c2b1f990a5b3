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
    Newest {
        /// Whether to send initial events for existing objects.
        state: bool,
        /// Whether to send the `k8s.io/initial-events-end` bookmark.
        end_mark: bool,
    },
    /// The cache's current state, once it has reached `version`.
    NotOlderThan {
        version: i64,
        /// Whether to send initial events for existing objects.
        state: bool,
        /// Whether to send the `k8s.io/initial-events-end` bookmark.
        end_mark: bool,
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
    pub bookmarks: bool,
    pub timeout: Duration,
}

impl Options {
    /// Parses the query. Without `timeoutSeconds`, the timeout is random between `life` and twice
    /// `life`.
    ///
    /// # Errors
    /// 422 for conflicting options, 400 for malformed ones.
    pub(super) fn of(
        resource: &Resource,
        info: &RequestInfo,
        life: Duration,
    ) -> Result<Self, Status> {
        let start = start(info)?;
        let (labels, fields) = read::selectors(resource, info)?;
        let seconds = match info.parameter("timeoutSeconds") {
            "" => 0,
            text => read::parse_integer(text)?,
        };
        let timeout = match u64::try_from(seconds) {
            Ok(seconds) if seconds > 0 => Duration::from_secs(seconds),
            _ => life.mul_f64(rand::random_range(1.0..2.0)),
        };
        // Cap at one week so that the deadline cannot overflow.
        let timeout = timeout.min(Duration::from_secs(7 * 24 * 3600));
        Ok(Self { labels, fields, start, bookmarks: info.flag("allowWatchBookmarks"), timeout })
    }
}

fn start(info: &RequestInfo) -> Result<Start, Status> {
    let given = info.parameter("resourceVersion");
    let matched = info.parameter("resourceVersionMatch");
    let sent = info.query.contains_key("sendInitialEvents");
    let mut errors = Vec::new();
    let mut forbid =
        |detail: &str| errors.push(FieldError::forbidden("resourceVersionMatch", detail));
    if sent && matched != "NotOlderThan" {
        forbid("sendInitialEvents requires setting resourceVersionMatch to NotOlderThan");
    }
    if !matched.is_empty() {
        if !sent {
            forbid(
                "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided",
            );
        }
        if matched != "NotOlderThan" {
            errors.push(FieldError::not_supported(
                "resourceVersionMatch",
                &matched.into(),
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
    let version = read::parse_version(given)?;
    // By default, initial events are sent if resourceVersion is unset or 0.
    let state = if sent { info.flag("sendInitialEvents") } else { version == 0 };
    let end_mark = state && info.flag("allowWatchBookmarks");
    Ok(match given {
        "" => Start::Newest { state, end_mark },
        _ if version == 0 || state => Start::NotOlderThan { version, state, end_mark },
        _ => Start::After(version),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::Method;

    use super::*;

    fn asked(query: &str) -> Result<Start, Status> {
        start(&RequestInfo::parse(
            &Method::GET,
            &format!("/api/v1/pods?watch=1&{query}").parse().unwrap(),
        ))
    }

    #[test]
    fn query_parameters_determine_watch_start() {
        let newest = |state, end_mark| Start::Newest { state, end_mark };
        let at_least = |version, state, end_mark| Start::NotOlderThan { version, state, end_mark };
        for (query, expected) in [
            ("", newest(true, false)),
            ("allowWatchBookmarks=true", newest(true, true)),
            ("resourceVersion=0", at_least(0, true, false)),
            ("resourceVersion=7", Start::After(7)),
            ("sendInitialEvents=false&resourceVersionMatch=NotOlderThan", newest(false, false)),
            (
                "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=1",
                newest(true, true),
            ),
            (
                "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=1&\
                 resourceVersion=9",
                at_least(9, true, true),
            ),
            (
                "sendInitialEvents=false&resourceVersionMatch=NotOlderThan&resourceVersion=9",
                Start::After(9),
            ),
        ] {
            assert_eq!(asked(query).unwrap(), expected, "{query}");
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
            let refused = asked(query).unwrap_err();
            assert_eq!(
                (refused.code, refused.message),
                (422, format!("ListOptions.meta.k8s.io \"\" is invalid: {message}"))
            );
        }
    }
}
