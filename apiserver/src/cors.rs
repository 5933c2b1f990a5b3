//! CORS for browsers: `--cors-allowed-origins`.
//!
//! Matches a request's `Origin` against regular expressions and sets the same response headers as kube-apiserver. CORS does not
//! identify the user; the request is authenticated like any other.
//! <https://fetch.spec.whatwg.org/#http-cors-protocol>

use http::{HeaderMap, HeaderName, HeaderValue, header};
use regex::Regex;

/// What every origin that is allowed is told.
const TOLD: [(HeaderName, &str); 4] = [
    (header::ACCESS_CONTROL_ALLOW_METHODS, "POST, GET, OPTIONS, PUT, DELETE, PATCH"),
    (
        header::ACCESS_CONTROL_ALLOW_HEADERS,
        "Content-Type, Content-Length, Accept-Encoding, X-CSRF-Token, Authorization, X-Requested-With, If-Modified-Since",
    ),
    (header::ACCESS_CONTROL_EXPOSE_HEADERS, "Date"),
    (header::ACCESS_CONTROL_ALLOW_CREDENTIALS, "true"),
];

/// Why an expression names no origins.
#[derive(Debug, thiserror::Error)]
pub enum OriginError {
    /// It is no regular expression.
    #[error(transparent)]
    Malformed(#[from] regex::Error),
    /// It would take `example.com.evil.org` for `example.com` (CVE-2022-1996).
    #[error("{0:?} does not pin to start/end of host in the origin header; write it like //example\\.com(:|$)")]
    Loose(String),
}

/// The origins that are allowed; by default none.
#[derive(Clone, Debug, Default)]
pub struct Origins(Vec<Regex>);

impl Origins {
    /// Those that one of some regular expressions matches.
    ///
    /// # Errors
    /// One of them is none, or does not say where a host's name begins and ends.
    pub fn matching(expressions: &[String]) -> Result<Self, OriginError> {
        let compile = |text: &String| {
            let is_pinned = (text.contains('^') || text.contains("//")) && text.contains(['$', ':']);
            if is_pinned { Ok(Regex::new(text)?) } else { Err(OriginError::Loose(text.clone())) }
        };
        expressions.iter().map(compile).collect::<Result<_, _>>().map(Self)
    }

    /// The origin of a request, if it is one of these.
    pub(crate) fn of(&self, request: &HeaderMap) -> Option<HeaderValue> {
        let origin = request.get(header::ORIGIN)?;
        let text = origin.to_str().ok()?;
        self.0.iter().any(|allowed| allowed.is_match(text)).then(|| origin.clone())
    }
}

/// Lets an origin read an answer.
pub(crate) fn allow(answer: &mut HeaderMap, origin: HeaderValue) {
    answer.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    answer.extend(TOLD.map(|(name, value)| (name, HeaderValue::from_static(value))));
}
