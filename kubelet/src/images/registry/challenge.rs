//! Parses `WWW-Authenticate` challenges (RFC 9110, section 11).

use http::{StatusCode, header};
use reqwest::Response;

/// How a registry requires clients to authenticate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Challenge {
    Basic,
    Bearer(TokenService),
}

/// The parameters of a Bearer challenge. Missing parameters are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TokenService {
    /// URL of the token service.
    pub realm: String,
    pub service: String,
    /// Space-separated list of scopes.
    pub scope: String,
}

impl Challenge {
    /// The challenge of a 401 response.
    pub fn from_response(response: &Response) -> Option<Self> {
        let headers = response
            .headers()
            .get_all(header::WWW_AUTHENTICATE)
            .into_iter()
            .filter_map(|value| value.to_str().ok());
        (response.status() == StatusCode::UNAUTHORIZED)
            .then(|| Self::select(&headers.collect::<Vec<_>>().join(",")))
    }

    /// Returns the header's Bearer challenge if it has one, otherwise Basic.
    fn select(header: &str) -> Self {
        let mut bearer = None;
        let mut is_in_bearer = false;
        let mut rest = header;
        loop {
            rest = rest.trim_start_matches([' ', '\t', ',']);
            if rest.is_empty() {
                return bearer.map_or(Self::Basic, Self::Bearer);
            }
            let (name, after) =
                rest.split_at(rest.find([' ', '\t', ',', '=']).unwrap_or(rest.len()));
            let Some(after) = after.trim_start().strip_prefix('=') else {
                is_in_bearer = name.eq_ignore_ascii_case("bearer") && bearer.is_none();
                bearer = bearer.or(is_in_bearer.then(TokenService::default));
                rest = after;
                continue;
            };
            let (value, after) = parameter_value(after.trim_start());
            match (bearer.as_mut().filter(|_| is_in_bearer), name.to_ascii_lowercase().as_str()) {
                (Some(bearer), "realm") => bearer.realm = value,
                (Some(bearer), "service") => bearer.service = value,
                (Some(bearer), "scope") => bearer.scope = value,
                _ => {}
            }
            rest = after;
        }
    }
}

/// Splits a quoted or unquoted value from the text that follows it.
fn parameter_value(text: &str) -> (String, &str) {
    let Some(quoted) = text.strip_prefix('"') else {
        let (value, rest) = text.split_once(',').unwrap_or((text, ""));
        return (value.trim_end().to_owned(), rest);
    };
    let mut value = String::new();
    let mut characters = quoted.chars();
    while let Some(character) = characters.next() {
        match character {
            '"' => break,
            '\\' => value.extend(characters.next()),
            _ => value.push(character),
        }
    }
    (value, characters.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bearer_is_found_among_other_challenges() {
        let expected = TokenService {
            realm: "https://t/?a=b".into(),
            service: "s".into(),
            scope: "repository:x:pull,push".into(),
        };
        for header in [
            r#"Bearer realm="https://t/?a=b",service="s",scope="repository:x:pull,push""#,
            r#"Basic realm="Bearer \"x\"", bearer Scope="repository:x:pull,push", Service = s , Realm=https://t/?a=b"#,
            r#"Negotiate YQ==, Bearer realm="https://t/?a=b" service="\s" scope="repository:x:pull,push", Basic realm="other""#,
        ] {
            assert_eq!(Challenge::select(header), Challenge::Bearer(expected.clone()), "{header}");
        }
        for header in ["", "=", "Basic", r#"Basic realm="Bearer"#] {
            assert_eq!(Challenge::select(header), Challenge::Basic, "{header}");
        }
    }
}
