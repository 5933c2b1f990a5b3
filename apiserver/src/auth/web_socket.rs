//! Bearer tokens in WebSocket requests. Browsers cannot set other headers on a WebSocket, so they
//! pass the token as a subprotocol: `base64url.bearer.authorization.k8s.io.TOKEN`.

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use http::{HeaderMap, HeaderValue, header};
use kontiki_api::status::Status;

/// Prefix of the subprotocol that carries a token.
const PREFIX: &str = "base64url.bearer.authorization.k8s.io.";

/// The subprotocols that the client offers.
fn offered_protocols(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let lists = headers
        .get_all(header::SEC_WEBSOCKET_PROTOCOL)
        .into_iter()
        .filter_map(|value| value.to_str().ok());
    lists.flat_map(|list| list.split(',')).map(str::trim).filter(|protocol| !protocol.is_empty())
}

/// Extracts the bearer token of a WebSocket upgrade request, if it has one.
///
/// # Errors
/// 401 if the token is malformed, there are several tokens, or no other subprotocol is offered.
pub fn token(headers: &HeaderMap) -> Result<Option<String>, Status> {
    if !headers
        .get(header::UPGRADE)
        .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"websocket"))
    {
        return Ok(None);
    }
    let (bearer, others): (Vec<&str>, Vec<&str>) =
        offered_protocols(headers).partition(|protocol| protocol.starts_with(PREFIX));
    if bearer.is_empty() {
        return Ok(None);
    }
    let decode = |bearer: &str| {
        String::from_utf8(BASE64_URL_SAFE_NO_PAD.decode(&bearer[PREFIX.len()..]).ok()?).ok()
    };
    let token = if bearer.len() == 1 && !others.is_empty() { decode(bearer[0]) } else { None };
    token.ok_or_else(Status::unauthorized).map(Some)
}

/// Removes tokens from `Sec-WebSocket-Protocol`, so that they never reach a backend.
pub fn clear(headers: &mut HeaderMap) {
    if !offered_protocols(headers).any(|protocol| protocol.starts_with(PREFIX)) {
        return;
    }
    let others: Vec<&str> =
        offered_protocols(headers).filter(|protocol| !protocol.starts_with(PREFIX)).collect();
    match HeaderValue::from_str(&others.join(", ")) {
        Ok(others) if !others.is_empty() => {
            headers.insert(header::SEC_WEBSOCKET_PROTOCOL, others);
        }
        _ => drop(headers.remove(header::SEC_WEBSOCKET_PROTOCOL)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn token_is_extracted_and_removed_from_subprotocols() {
        let extract = |upgrade: &'static str, offers: &[&str]| {
            let mut headers =
                HeaderMap::from_iter([(header::UPGRADE, HeaderValue::from_static(upgrade))]);
            for offer in offers {
                let offer = offer
                    .replace("TOKEN", &format!("{PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode("a?>")));
                headers.append(header::SEC_WEBSOCKET_PROTOCOL, offer.parse().unwrap());
            }
            let token = token(&headers).map_err(|status| status.code);
            clear(&mut headers);
            (token, offered_protocols(&headers).collect::<Vec<_>>().join(","))
        };
        let bearer = || Ok(Some("a?>".to_owned()));
        assert_eq!(
            extract("websocket", &["TOKEN, v5.channel.k8s.io"]),
            (bearer(), "v5.channel.k8s.io".to_owned())
        );
        assert_eq!(extract("WebSocket", &["a,b", "TOKEN"]), (bearer(), "a,b".to_owned()));
        assert_eq!(extract("websocket", &["a"]), (Ok(None), "a".to_owned()));
        assert_eq!(extract("SPDY/3.1", &["TOKEN,a"]), (Ok(None), "a".to_owned()));
        for invalid in ["TOKEN", "TOKEN,TOKEN,a", "base64url.bearer.authorization.k8s.io.?,a"] {
            assert_eq!(extract("websocket", &[invalid]).0, Err(401), "{invalid}");
        }
    }
}
