//! Authorizes the dashboard's HTTP requests by `Host`, `Origin` and secret.
//!
//! The token grants full access. The cookie lets a URL without the token be bookmarked. It grants
//! only the static files, because browsers send a cookie to every port of 127.0.0.1, where other
//! users' programs may listen.

use std::time::{Duration, Instant};

use http::{HeaderName, Method, StatusCode, header, request::Parts};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

pub const SOCKET_PATH: &str = "/socket";
/// Lifetime of the single-use launch code, which must cover the browser's startup.
const LAUNCH_LIFETIME: Duration = Duration::from_secs(120);

/// The secrets of one run.
pub struct Access {
    port: u16,
    token: String,
    cookie: String,
    /// `None` once it has been used.
    launch_code: Mutex<Option<String>>,
    launch_expiry: Instant,
}

/// The access granted to a request.
#[derive(Debug, PartialEq, Eq)]
pub enum Grant {
    /// A static file. The response sets the cookie if the request had the token.
    File { set_cookie: bool },
    /// An upgrade to the WebSocket.
    Socket,
    /// A redirect to the address with the token.
    Launch,
}

/// The status code and message for a rejected request.
#[derive(Debug, PartialEq, Eq)]
pub struct Rejection {
    pub status: StatusCode,
    pub message: &'static str,
}

fn random_secret() -> String {
    hex::encode(rand::random::<[u8; 24]>())
}

/// Compares digests, so that the time taken reveals nothing about the secret.
fn matches_secret(candidate: &str, secret: &str) -> bool {
    Sha256::digest(candidate) == Sha256::digest(secret)
}

/// The value of a header that occurs exactly once.
fn single_header(request: &Parts, name: HeaderName) -> Option<&str> {
    let mut values = request.headers.get_all(name).into_iter();
    values.next().filter(|_| values.next().is_none())?.to_str().ok()
}

fn query_parameter<'a>(request: &'a Parts, name: &str) -> Option<&'a str> {
    request.uri.query()?.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

impl Access {
    pub fn new(port: u16, now: Instant) -> Self {
        let launch_code = Mutex::new(Some(random_secret()));
        Self {
            port,
            token: random_secret(),
            cookie: random_secret(),
            launch_code,
            launch_expiry: now + LAUNCH_LIFETIME,
        }
    }

    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}/?token={}", self.port, self.token)
    }

    pub fn launch_url(&self) -> String {
        format!(
            "http://127.0.0.1:{}/?launch={}",
            self.port,
            self.launch_code.lock().as_deref().unwrap_or_default()
        )
    }

    /// The value of `Set-Cookie`.
    pub fn cookie(&self) -> String {
        format!(
            "{}{}; Path=/; HttpOnly; SameSite=Strict; Max-Age=31536000",
            self.cookie_prefix(),
            self.cookie
        )
    }

    fn cookie_prefix(&self) -> String {
        format!("kontiki-dashboard-{}=", self.port)
    }

    fn is_dashboard_host(&self, host: &str) -> bool {
        let (name, port) = host.split_once(':').unwrap_or((host, "80"));
        matches!(name, "127.0.0.1" | "localhost") && port == self.port.to_string()
    }

    fn has_cookie(&self, request: &Parts) -> bool {
        let prefix = self.cookie_prefix();
        let headers = request
            .headers
            .get_all(header::COOKIE)
            .into_iter()
            .filter_map(|value| value.to_str().ok());
        let mut values = headers
            .flat_map(|text| text.split(';'))
            .filter_map(|pair| pair.trim().strip_prefix(&prefix));
        values.any(|value| matches_secret(value, &self.cookie))
    }

    /// Admits or refuses a request. A valid launch code is consumed.
    pub fn check(&self, request: &Parts, now: Instant) -> Result<Grant, Rejection> {
        // Reject any other `Host` to prevent DNS rebinding, where another site resolves its own
        // domain to 127.0.0.1.
        let host = single_header(request, header::HOST)
            .filter(|host| self.is_dashboard_host(host) && request.uri.authority().is_none());
        let host = host.ok_or(Rejection {
            status: StatusCode::FORBIDDEN,
            message: "The Host header is not the dashboard's address.",
        })?;
        let is_socket = request.uri.path() == SOCKET_PATH;
        let is_same_origin = single_header(request, header::ORIGIN)
            .and_then(|origin| origin.strip_prefix("http://"))
            == Some(host);
        if !is_same_origin && (is_socket || request.headers.contains_key(header::ORIGIN)) {
            return Err(Rejection {
                status: StatusCode::FORBIDDEN,
                message: "The Origin header is not the dashboard's address.",
            });
        }
        if request.method != Method::GET {
            return Err(Rejection {
                status: StatusCode::METHOD_NOT_ALLOWED,
                message: "Only GET is allowed.",
            });
        }
        if query_parameter(request, "token").is_some_and(|token| matches_secret(token, &self.token))
        {
            return Ok(if is_socket { Grant::Socket } else { Grant::File { set_cookie: true } });
        }
        let launch =
            query_parameter(request, "launch").filter(|_| !is_socket && now < self.launch_expiry);
        if launch.is_some_and(|candidate| {
            self.launch_code.lock().take_if(|code| matches_secret(candidate, code)).is_some()
        }) {
            return Ok(Grant::Launch);
        }
        if !is_socket && self.has_cookie(request) {
            return Ok(Grant::File { set_cookie: false });
        }
        Err(Rejection {
            status: StatusCode::UNAUTHORIZED,
            message: "The token is missing or wrong. Open the address that `kontiki dashboard` \
                      printed.",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_launch_code_works_once_and_expires() {
        let start = Instant::now();
        let access = Access::new(80, start);
        let path = access.launch_url().replace("http://127.0.0.1:80", "");
        let (request, ()) =
            http::Request::get(path).header("host", "127.0.0.1").body(()).unwrap().into_parts();
        assert!(access.check(&request, start + LAUNCH_LIFETIME).is_err());
        assert_eq!(access.check(&request, start), Ok(Grant::Launch));
        assert!(access.check(&request, start).is_err());
    }
}
