//! URL parsing as in Kubernetes: components are kept as written, without normalization or removal
//! of default ports.
//!
//! Follows RFC 3986 with Go's deviations from it.
//!
//! <https://pkg.go.dev/net/url#Parse>

use std::collections::BTreeMap;

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

/// An absolute URL, or an absolute path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    text: String,
    scheme: String,
    host: String,
    path: String,
    query: String,
}

/// An invalid URL, with the message of Go's `net/url`.
#[derive(Debug, thiserror::Error)]
pub enum UrlError {
    #[error("empty url")]
    Empty,
    #[error("net/url: invalid control character in URL")]
    ControlCharacter,
    #[error("invalid URI for request")]
    Relative,
    #[error("missing protocol scheme")]
    MissingScheme,
    #[error("missing ']' in host")]
    UnclosedBracket,
    #[error("invalid port {0:?} after host")]
    Port(String),
    #[error("invalid character {0:?} in host name")]
    HostCharacter(String),
    #[error("invalid URL escape {0:?}")]
    Escape(String),
}

/// Non-alphanumeric ASCII characters allowed in a host.
const HOST_SYMBOLS: &str = "!$&'()*+,;=:[]<>\"-_.~%";
/// ASCII characters that are percent-encoded in a path. Existing escapes are preserved.
const ESCAPED_IN_PATH: AsciiSet = CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'#')
    .add(b'<')
    .add(b'>')
    .add(b'?')
    .add(b'\\')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');

impl Url {
    /// Parses a URL.
    ///
    /// # Errors
    /// Returns Go's error message if the URL is invalid.
    pub fn parse(text: &str) -> Result<Self, UrlError> {
        if text.is_empty() {
            return Err(UrlError::Empty);
        }
        if text.chars().any(|character| character < ' ' || character == '\u{7f}') {
            return Err(UrlError::ControlCharacter);
        }
        let (scheme, rest) = split_scheme(text)?;
        if scheme.is_empty() && !rest.starts_with('/') {
            return Err(UrlError::Relative);
        }
        let rest = rest.split_once('#').map_or(rest, |(before, _)| before);
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (host, path) = match rest.strip_prefix("//").filter(|_| !scheme.is_empty()) {
            Some(rest) => {
                let end = rest.find('/').unwrap_or(rest.len());
                (parse_host(&rest[..end])?, &rest[end..])
            }
            // An opaque URL, such as `mailto:a@b.c`, has no path.
            None if !rest.starts_with('/') => (String::new(), ""),
            None => (String::new(), rest),
        };
        check_escapes(path)?;
        Ok(Self {
            text: text.to_owned(),
            scheme,
            host,
            path: utf8_percent_encode(path, &ESCAPED_IN_PATH).to_string(),
            query: query.to_owned(),
        })
    }

    /// Returns the original text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// The lower-case scheme; empty for a bare path.
    #[must_use]
    pub fn scheme(&self) -> &str {
        &self.scheme
    }

    /// The host, including the port if the URL has one.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The host without the port and without the brackets of an IPv6 address.
    #[must_use]
    pub fn hostname(&self) -> &str {
        let name =
            self.host.strip_suffix(self.port()).map_or(self.host.as_str(), |name| {
                match self.port() {
                    "" => name,
                    _ => name.strip_suffix(':').unwrap_or(name),
                }
            });
        name.strip_prefix('[').and_then(|name| name.strip_suffix(']')).unwrap_or(name)
    }

    /// Empty if the URL has no explicit port.
    #[must_use]
    pub fn port(&self) -> &str {
        let after = self.host.rfind(']').map_or(0, |index| index + 1);
        self.host[after..].rsplit_once(':').map_or("", |(_, port)| port)
    }

    /// The percent-encoded path.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Returns the query parameters by name, skipping malformed ones.
    #[must_use]
    pub fn query(&self) -> BTreeMap<String, Vec<String>> {
        let mut parameters: BTreeMap<String, Vec<String>> = BTreeMap::new();
        let is_valid = |part: &&str| !part.contains(';') && check_escapes(part).is_ok();
        for part in self.query.split('&').filter(is_valid) {
            for (name, value) in url::form_urlencoded::parse(part.as_bytes()) {
                parameters.entry(name.into_owned()).or_default().push(value.into_owned());
            }
        }
        parameters
    }
}

fn split_scheme(text: &str) -> Result<(String, &str), UrlError> {
    for (index, character) in text.char_indices() {
        match character {
            'a'..='z' | 'A'..='Z' => {}
            '0'..='9' | '+' | '-' | '.' if index > 0 => {}
            ':' if index == 0 => return Err(UrlError::MissingScheme),
            ':' => return Ok((text[..index].to_ascii_lowercase(), &text[index + 1..])),
            _ => break,
        }
    }
    Ok((String::new(), text))
}

/// Extracts and validates the host and port of a URL authority, dropping the userinfo.
fn parse_host(authority: &str) -> Result<String, UrlError> {
    let host = authority.rsplit_once('@').map_or(authority, |(_, host)| host);
    let port = match host.strip_prefix('[') {
        Some(rest) => {
            rest.rsplit_once(']').map(|(_, port)| port).ok_or(UrlError::UnclosedBracket)?
        }
        None => host.rfind(':').map_or("", |index| &host[index..]),
    };
    if !port.is_empty()
        && !port
            .strip_prefix(':')
            .is_some_and(|port| port.bytes().all(|digit| digit.is_ascii_digit()))
    {
        return Err(UrlError::Port(port.to_owned()));
    }
    let is_forbidden = |character: &char| {
        character.is_ascii()
            && !character.is_ascii_alphanumeric()
            && !HOST_SYMBOLS.contains(*character)
    };
    match host.chars().find(is_forbidden) {
        Some(character) => Err(UrlError::HostCharacter(character.to_string())),
        None => Ok(host.to_owned()),
    }
}

fn check_escapes(path: &str) -> Result<(), UrlError> {
    for (index, _) in path.match_indices('%') {
        let escape: String = path[index..].chars().take(3).collect();
        if escape.len() != 3 || !escape[1..].bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Err(UrlError::Escape(escape));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_components_are_not_normalized() {
        let parts = |text: &str| {
            Url::parse(text)
                .map(|url| {
                    [url.scheme(), url.host(), url.hostname(), url.port(), url.path()]
                        .map(str::to_owned)
                        .join("|")
                })
                .map_err(|error| error.to_string())
        };
        let valid = [
            (
                "https://user@Example.com:443/a/../b c?x=1#y",
                "https|Example.com:443|Example.com|443|/a/../b%20c",
            ),
            ("http://[::1]:80", "http|[::1]:80|::1|80|"),
            ("http://", "http||||"),
            ("OCI://a.b/c%2Fd", "oci|a.b|a.b||/c%2Fd"),
            ("/a?b", "||||/a"),
            ("mailto:a@b.c", "mailto||||"),
        ];
        for (text, expected) in valid {
            assert_eq!(parts(text).as_deref(), Ok(expected), "{text}");
        }
        let invalid = [
            ("", "empty url"),
            ("a/b", "invalid URI for request"),
            ("../a", "invalid URI for request"),
            (":a", "missing protocol scheme"),
            ("http://a\u{8}b", "net/url: invalid control character in URL"),
            ("http://a b/", "invalid character \" \" in host name"),
            ("http://a:x/", "invalid port \":x\" after host"),
            ("http://[::1/", "missing ']' in host"),
            ("http://a/%zz", "invalid URL escape \"%zz\""),
        ];
        for (text, expected) in invalid {
            assert_eq!(parts(text), Err(expected.to_owned()), "{text}");
        }
    }

    #[test]
    fn query_parameter_can_have_multiple_values() {
        let query = Url::parse("https://a/?k=a&k=b+c&l&m=1;n=2&o=%zz")
            .map(|url| url.query())
            .unwrap_or_default();
        let strings =
            |strings: &[&str]| strings.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
        assert_eq!(
            query,
            BTreeMap::from([
                ("k".to_owned(), strings(&["a", "b c"])),
                ("l".to_owned(), strings(&[""]))
            ])
        );
    }
}
