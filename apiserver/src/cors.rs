//! CORS for browsers: `--cors-allowed-origins`.
//!
//! Matches a request's `Origin` against regular expressions and sets the same response headers as
//! kube-apiserver. CORS does not identify the user; the request is authenticated like any other.
//! <https://fetch.spec.whatwg.org/#http-cors-protocol>

use http::{HeaderMap, HeaderName, HeaderValue, header};
use regex::Regex;

/// Response headers for every allowed origin.
const CORS_HEADERS: [(HeaderName, &str); 4] = [
    (header::ACCESS_CONTROL_ALLOW_METHODS, "POST, GET, OPTIONS, PUT, DELETE, PATCH"),
    (
        header::ACCESS_CONTROL_ALLOW_HEADERS,
        "Content-Type, Content-Length, Accept-Encoding, X-CSRF-Token, Authorization, \
         X-Requested-With, If-Modified-Since",
    ),
    (header::ACCESS_CONTROL_EXPOSE_HEADERS, "Date"),
    (header::ACCESS_CONTROL_ALLOW_CREDENTIALS, "true"),
];

/// An invalid `--cors-allowed-origins` pattern.
#[derive(Debug, thiserror::Error)]
pub enum OriginError {
    /// Not a valid regular expression.
    #[error(transparent)]
    Malformed(#[from] regex::Error),
    /// Not anchored: a pattern for `example.com` would match `example.com.evil.org`
    /// (CVE-2022-1996).
    #[error(
        "{0:?} does not pin to start/end of host in the origin header; write it like \
         //example\\.com(:|$)"
    )]
    Unanchored(String),
}

/// The origins that are allowed; by default none.
#[derive(Clone, Debug, Default)]
pub struct Origins(Vec<Regex>);

impl Origins {
    /// Allows the origins that match any of the regular expressions.
    ///
    /// # Errors
    /// An expression is invalid, or is not anchored to the start and end of the host name.
    pub fn from_patterns(expressions: &[String]) -> Result<Self, OriginError> {
        let compile = |text: &String| {
            let is_anchored =
                (text.contains('^') || text.contains("//")) && text.contains(['$', ':']);
            if is_anchored {
                Ok(Regex::new(text)?)
            } else {
                Err(OriginError::Unanchored(text.clone()))
            }
        };
        expressions.iter().map(compile).collect::<Result<_, _>>().map(Self)
    }

    /// The request's `Origin` header, if that origin is allowed.
    pub(crate) fn allowed_origin(&self, request: &HeaderMap) -> Option<HeaderValue> {
        let origin = request.get(header::ORIGIN)?;
        let text = origin.to_str().ok()?;
        self.0.iter().any(|allowed| allowed.is_match(text)).then(|| origin.clone())
    }
}

/// Adds the CORS headers that let `origin` read the response.
pub(crate) fn add_headers(headers: &mut HeaderMap, origin: HeaderValue) {
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.extend(CORS_HEADERS.map(|(name, value)| (name, HeaderValue::from_static(value))));
}
