//! CORS headers that allow browser requests from the origins listed in `--cors`. No I/O.

use http::{HeaderMap, HeaderValue, header};

/// Any origin.
const ANY: &str = "*";

/// The `Access-Control-Allow-Origin` value for a request; `None` if its origin is not allowed. An
/// empty list allows all origins.
pub(super) fn allowed_origin(origins: &[String], request: &HeaderMap) -> Option<HeaderValue> {
    if origins.is_empty() || origins.iter().any(|origin| origin == ANY) {
        return Some(HeaderValue::from_static(ANY));
    }
    request
        .get(header::ORIGIN)
        .filter(|origin| origins.iter().any(|allowed| allowed == *origin))
        .cloned()
}

/// Adds the CORS headers that allow `origin` to a response.
pub(super) fn add_headers(response: &mut HeaderMap, origin: HeaderValue) {
    response.insert(
        header::ACCESS_CONTROL_ALLOW_METHODS,
        HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE"),
    );
    response.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    response.insert(
        header::ACCESS_CONTROL_ALLOW_HEADERS,
        HeaderValue::from_static("accept, content-type, authorization"),
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_origins_are_allowed() {
        let check = |origins: &[&str], origin: Option<&'static str>, expected: Option<&str>| {
            let origins: Vec<String> = origins.iter().map(|origin| (*origin).to_owned()).collect();
            let request: HeaderMap = origin
                .map(|origin| (header::ORIGIN, HeaderValue::from_static(origin)))
                .into_iter()
                .collect();
            let actual = allowed_origin(&origins, &request);
            assert_eq!(
                actual.as_ref().map(HeaderValue::as_bytes),
                expected.map(str::as_bytes),
                "{origins:?} {origin:?}"
            );
        };
        check(&[], Some("http://a:1"), Some("*"));
        check(&["http://b:1", "*"], None, Some("*"));
        check(&["http://b:1", "http://a:1"], Some("http://a:1"), Some("http://a:1"));
        check(&["http://b:1"], Some("http://a:1"), None);
        check(&["http://b:1"], None, None);
    }
}
