//! Selects a request's route and performs its action.

use std::sync::Arc;

use http::{
    HeaderValue, Method, Request, Response, StatusCode, Uri, Version,
    header::{CONNECTION, CONTENT_TYPE, LOCATION},
    uri::Authority,
};
use hyper::body::Incoming;
use kontiki_routes::{Action, Redirect};

use crate::{
    body::ResponseBody,
    connection::{BusyGuard, Client},
    forward, headers, path,
    route::Route,
};

pub async fn handle(request: Request<Incoming>, client: &Arc<Client>) -> Response<ResponseBody> {
    let _busy = BusyGuard::new(client);
    let version = request.version();
    let is_head = request.method() == Method::HEAD;
    let is_grpc = headers::is_grpc(request.headers());
    let mut response = match dispatch(request, client).await {
        Ok(response) => response,
        Err(status) if is_grpc => grpc_error_response(status),
        Err(status) => error_response(status, is_head),
    };
    if version != Version::HTTP_2 && client.closing.is_cancelled() {
        response.headers_mut().entry(CONNECTION).or_insert(HeaderValue::from_static("close"));
    }
    response
}

async fn dispatch(
    request: Request<Incoming>,
    client: &Arc<Client>,
) -> Result<Response<ResponseBody>, StatusCode> {
    let (head, body) = request.into_parts();
    if head.method == Method::CONNECT {
        return Err(StatusCode::METHOD_NOT_ALLOWED);
    }
    let authority = headers::authority(&head).ok_or(StatusCode::BAD_REQUEST)?;
    let route = {
        let path = path::normalize(head.uri.path()).ok_or(StatusCode::BAD_REQUEST)?;
        client
            .port
            .table
            .route(client.port.number, authority.host(), &path, &head)
            .ok_or(StatusCode::NOT_FOUND)?
    };
    if !route.allows(client.address) {
        return Err(StatusCode::FORBIDDEN);
    }
    let mut response = match &route.spec.action {
        Action::Forward(spec) => {
            forward::forward(Request::from_parts(head, body), client, &authority, &route, spec)
                .await?
        }
        Action::Redirect(spec) => {
            redirect(&head.uri, client, &authority, &route, spec).ok_or(StatusCode::BAD_REQUEST)?
        }
        Action::Respond(code) => {
            return Err(StatusCode::from_u16(*code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR));
        }
    };
    headers::apply(&route.spec.response_headers, response.headers_mut());
    Ok(response)
}

fn redirect(
    uri: &Uri,
    client: &Client,
    authority: &Authority,
    route: &Route,
    spec: &Redirect,
) -> Option<Response<ResponseBody>> {
    let scheme = spec.scheme.as_deref().unwrap_or(client.scheme());
    let host = spec.host.as_deref().unwrap_or(authority.host());
    let port = spec.port.or_else(|| {
        spec.scheme.is_none().then(|| authority.port_u16().unwrap_or(client.port.number))
    });
    let port = port
        .filter(|port| *port != headers::default_port(scheme))
        .map(|port| format!(":{port}"))
        .unwrap_or_default();
    let location = format!("{scheme}://{host}{port}{}", route.target(uri, spec.path.as_ref())?);
    Response::builder()
        .status(spec.status)
        .header(LOCATION, location)
        .body(ResponseBody::Local(None))
        .ok()
}

fn error_response(status: StatusCode, is_head: bool) -> Response<ResponseBody> {
    let mut response =
        Response::new(ResponseBody::Local((!is_head).then(|| format!("{status}\n").into())));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response
}

fn grpc_error_response(status: StatusCode) -> Response<ResponseBody> {
    let code: u16 = match status.as_u16() {
        403 => 7,    // PERMISSION_DENIED
        413 => 8,    // RESOURCE_EXHAUSTED
        404 => 12,   // UNIMPLEMENTED
        500.. => 14, // UNAVAILABLE
        _ => 13,     // INTERNAL
    };
    let mut response = Response::new(ResponseBody::Local(None));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert("grpc-status", code.into());
    headers.insert(
        "grpc-message",
        HeaderValue::from_static(status.canonical_reason().unwrap_or_default()),
    );
    response
}
