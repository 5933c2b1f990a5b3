//! The headers that the proxy reads, removes and adds. Pure.

use http::{
    HeaderMap, HeaderName, HeaderValue, Version,
    header::{
        CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, EXPECT, FORWARDED, HOST, TE,
        TRANSFER_ENCODING, UPGRADE,
    },
    request::Parts,
    uri::Authority,
};
use kontiki_routes::HeaderChanges;

use crate::connection::Client;

/// A DNS name with a port.
const AUTHORITY_BYTES_MAX: usize = 260;

/// The requested host and port; `None` if they are missing, ambiguous or malformed.
pub fn authority(request: &Parts) -> Option<Authority> {
    let mut hosts = request.headers.get_all(HOST).iter();
    let authority = match (request.uri.authority(), hosts.next(), hosts.next()) {
        (Some(authority), _, None) => authority.clone(),
        (None, Some(host), None) => Authority::try_from(host.as_bytes()).ok()?,
        // Load balancers send such health checks.
        (None, None, _) if request.version == Version::HTTP_10 => {
            Authority::from_static("unknown.invalid")
        }
        _ => return None,
    };
    let text = authority.as_str();
    let is_valid = text.len() <= AUTHORITY_BYTES_MAX
        && !text.contains('@')
        && (text == authority.host() || authority.port().is_some());
    is_valid.then_some(authority)
}

pub fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get(CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

fn tokens(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    headers
        .get_all(name)
        .into_iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(str::trim)
}

fn has_token(headers: &HeaderMap, name: HeaderName, token: &str) -> bool {
    tokens(headers, name).any(|candidate| candidate.eq_ignore_ascii_case(token))
}

/// The protocol that the client requests to switch to. A tunnel for `h2c` would carry requests past
/// the routes, so it is ignored.
pub fn upgrade_protocol(headers: &HeaderMap) -> Option<HeaderValue> {
    let protocol = headers.get(UPGRADE)?;
    let is_h2c = protocol.to_str().ok()?.to_ascii_lowercase().contains("h2c");
    (!is_h2c && has_token(headers, CONNECTION, "upgrade")).then(|| protocol.clone())
}

pub fn remove_hop_by_hop(headers: &mut HeaderMap) {
    if headers.remove(TRANSFER_ENCODING).is_some() {
        headers.remove(CONTENT_LENGTH);
    }
    let is_hop_by_hop = |name: &&HeaderName| {
        matches!(
            name.as_str(),
            "connection"
                | "keep-alive"
                | "proxy"
                | "proxy-authorization"
                | "proxy-connection"
                | "te"
                | "upgrade"
        )
    };
    let connection_options =
        tokens(headers, CONNECTION).filter_map(|token| token.parse::<HeaderName>().ok());
    let names: Vec<_> =
        headers.keys().filter(is_hop_by_hop).cloned().chain(connection_options).collect();
    for name in &names {
        headers.remove(name);
    }
}

/// Prepares a request's headers for the backend. Headers that describe the client are replaced,
/// because any client can set them.
pub fn prepare(headers: &mut HeaderMap, client: &Client, authority: &Authority) -> Option<()> {
    static FORWARDING_HEADERS: [HeaderName; 5] = [
        HeaderName::from_static("x-forwarded-for"),
        HeaderName::from_static("x-real-ip"),
        HeaderName::from_static("x-forwarded-proto"),
        HeaderName::from_static("x-forwarded-host"),
        HeaderName::from_static("x-forwarded-port"),
    ];
    let accepts_trailers = has_token(headers, TE, "trailers");
    remove_hop_by_hop(headers);
    headers.remove(EXPECT);
    headers.remove(FORWARDED);
    headers.reserve(FORWARDING_HEADERS.len());
    if accepts_trailers {
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }
    // HTTP/2 clients send each cookie as a header, which HTTP/1.1 does not allow.
    if headers.get_all(COOKIE).iter().count() > 1 {
        let cookies = headers
            .get_all(COOKIE)
            .iter()
            .map(HeaderValue::as_bytes)
            .collect::<Vec<_>>()
            .join(&b"; "[..]);
        headers.insert(COOKIE, HeaderValue::try_from(cookies).ok()?);
    }
    let host = HeaderValue::from_str(authority.as_str()).ok()?;
    let address = &client.address_header;
    let port = authority.port_u16().unwrap_or_else(|| default_port(client.scheme()));
    headers.insert(HOST, host.clone());
    let values = [
        address.clone(),
        address.clone(),
        HeaderValue::from_static(client.scheme()),
        host,
        port.into(),
    ];
    for (name, value) in FORWARDING_HEADERS.iter().zip(values) {
        headers.insert(name, value);
    }
    Some(())
}

pub fn default_port(scheme: &str) -> u16 {
    if scheme == "https" { 443 } else { 80 }
}

pub fn apply(changes: &HeaderChanges, headers: &mut HeaderMap) {
    let parse = |(name, value): &(String, String)| {
        name.parse::<HeaderName>().ok().zip(value.parse::<HeaderValue>().ok())
    };
    for name in &changes.remove {
        headers.remove(name);
    }
    for (name, value) in changes.set.iter().filter_map(parse) {
        headers.insert(name, value);
    }
    for (name, value) in changes.add.iter().filter_map(parse) {
        headers.append(name, value);
    }
}
