//! The HTTP endpoint for failpoints, compatible with gofail builds of etcd. It is for etcd's test
//! suites and is off by default. <https://github.com/etcd-io/gofail>

use std::convert::Infallible;
use std::io;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;

use crate::fail_points::{list, set, set_all};

/// Request body limit, well above any valid request.
const BODY_BYTES_MAX: usize = 4096;

/// Starts gofail's HTTP endpoint in the background. It is unauthenticated: any client can crash or
/// stall the process.
pub async fn serve_fail_points(address: &str) -> io::Result<()> {
    let listener = TcpListener::bind(address).await?;
    tracing::warn!(
        address,
        "failpoints are enabled: any client of this address can crash or stall this member"
    );
    tokio::spawn(async move {
        while let Ok((connection, _)) = listener.accept().await {
            let server = hyper::server::conn::http1::Builder::new();
            tokio::spawn(
                server.serve_connection(TokioIo::new(connection), service_fn(handle_request)),
            );
        }
    });
    Ok(())
}

async fn handle_request(request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    let (head, body) = request.into_parts();
    let text = match Limited::new(body, BODY_BYTES_MAX).collect().await {
        Ok(body) => String::from_utf8_lossy(&body.to_bytes()).into_owned(),
        // Substitute an invalid failpoint term for an unreadable body, so that a PUT fails.
        Err(_) => "?".to_owned(),
    };
    let (status, message) = route(&head.method, head.uri.path().trim_start_matches('/'), &text);
    let mut response = Response::new(Full::new(message.into()));
    *response.status_mut() = status;
    Ok(response)
}

fn route(method: &Method, name: &str, text: &str) -> (StatusCode, String) {
    let respond = |result: Result<(), String>| match result {
        Ok(()) => (StatusCode::NO_CONTENT, String::new()),
        Err(reason) => (StatusCode::BAD_REQUEST, format!("{reason}\n")),
    };
    match *method {
        Method::GET if name.is_empty() => {
            (StatusCode::OK, list().map(|(name, term)| format!("{name}={term}\n")).collect())
        }
        Method::GET => match list().find(|(candidate, _)| *candidate == name) {
            Some((_, term)) => (StatusCode::OK, format!("{term}\n")),
            None => (StatusCode::NOT_FOUND, format!("there is no fail point {name}\n")),
        },
        Method::PUT if name == "failpoints" => respond(set_all(text)),
        Method::PUT => respond(set(name, text)),
        Method::DELETE => respond(set(name, "off")),
        _ => (
            StatusCode::METHOD_NOT_ALLOWED,
            "use GET to read, PUT to set and DELETE to clear a failpoint\n".to_owned(),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_sets_lists_and_clears_failpoints_like_gofail() {
        // No other test in this process sets this failpoint, and a sleep has no effect on it.
        let name = "defragOpenFileError";
        assert_eq!(
            route(&Method::PUT, name, r#"sleep("2s")"#),
            (StatusCode::NO_CONTENT, String::new())
        );
        assert!(route(&Method::GET, "", "").1.contains("defragOpenFileError=sleep(\"2000ms\")\n"));
        assert_eq!(route(&Method::DELETE, name, "").0, StatusCode::NO_CONTENT);
        assert_eq!(route(&Method::GET, name, ""), (StatusCode::OK, "\n".to_owned()));
        assert_eq!(route(&Method::PUT, "nowhere", "panic").0, StatusCode::BAD_REQUEST);
        assert_eq!(route(&Method::PUT, name, "return(1)").0, StatusCode::BAD_REQUEST);
    }
}
