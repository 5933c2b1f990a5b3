//! Forwards a request to a backend, with retries, timeouts and protocol upgrades.
//!
//! A request that may have reached an endpoint is repeated only if its method is idempotent and it
//! has no body.

use std::{io, sync::Arc, time::Duration};

use http::{
    HeaderValue, Request, Response, StatusCode, Uri, Version,
    header::{CONNECTION, HOST, TRANSFER_ENCODING, UPGRADE},
    uri::Authority,
};
use hyper::{
    body::{Body, Incoming},
    upgrade::OnUpgrade,
};
use hyper_util::rt::TokioIo;
use kontiki_routes::{Forward, Protocol};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt, copy, split},
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};
use tokio_util::io::InspectReader;

use crate::{
    body::{Download, Progress, ResponseBody, Upload},
    connection::Client,
    headers,
    pool::{self, Connection, Endpoint, Service},
    route::Route,
};

const ATTEMPTS_MAX: usize = 4;
const BODY_BYTES_MAX: u64 = 1 << 30;
/// Allows one retransmission of the SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const IO_TIMEOUT: Duration = Duration::from_secs(60);
/// Replaces [`IO_TIMEOUT`] for gRPC and upgraded connections.
const STREAM_TIMEOUT: Duration = Duration::from_hours(1);
/// Stands for a timeout that is off.
const NO_TIMEOUT: Duration = Duration::from_hours(365 * 24);

/// One request's attempts.
struct Exchange<'a> {
    service: &'a Service,
    protocol: Protocol,
    /// `None` if the request has no body.
    upload: Option<watch::Receiver<Progress>>,
    connect_timeout: Duration,
    client_timeout: Duration,
    send_timeout: Duration,
    read_timeout: Duration,
    deadline: Option<Instant>,
}

fn timeout_from_millis(milliseconds: u64) -> Duration {
    if milliseconds == 0 { NO_TIMEOUT } else { Duration::from_millis(milliseconds).min(NO_TIMEOUT) }
}

pub async fn forward(
    mut request: Request<Incoming>,
    client: &Arc<Client>,
    authority: &Authority,
    route: &Route,
    spec: &Forward,
) -> Result<Response<ResponseBody>, StatusCode> {
    let (service, protocol) = pick_backend(route, spec).ok_or(StatusCode::INTERNAL_SERVER_ERROR)?;
    let upgrade =
        headers::upgrade_protocol(request.headers()).filter(|_| !pool::is_http2(protocol));
    let on_upgrade = upgrade.is_some().then(|| hyper::upgrade::on(&mut request));
    // The client chooses the content type, so that alone must not lift the defaults.
    let is_grpc = pool::is_http2(protocol) && headers::is_grpc(request.headers());
    let bytes_max = spec
        .max_body_bytes
        .or((!is_grpc).then_some(BODY_BYTES_MAX))
        .filter(|bytes| *bytes > 0)
        .unwrap_or(u64::MAX);
    if request.body().size_hint().lower() > bytes_max {
        return Err(StatusCode::PAYLOAD_TOO_LARGE);
    }
    let (head, body) = request.into_parts();
    let (body, upload) = Upload::new(body, bytes_max);
    let mut request = Request::from_parts(head, body);
    rewrite(&mut request, client, authority, route, spec, protocol, upgrade)
        .ok_or(StatusCode::BAD_REQUEST)?;

    let io_timeout = spec
        .request_timeout_ms
        .map_or(if is_grpc { STREAM_TIMEOUT } else { IO_TIMEOUT }, timeout_from_millis);
    let read_timeout = spec.read_timeout_ms.map_or(io_timeout, timeout_from_millis);
    let deadline = spec
        .request_timeout_ms
        .map(|milliseconds| Instant::now() + timeout_from_millis(milliseconds));
    let mut exchange = Exchange {
        service,
        protocol,
        upload,
        connect_timeout: spec.connect_timeout_ms.map_or(CONNECT_TIMEOUT, timeout_from_millis),
        client_timeout: if is_grpc { read_timeout } else { client.port.limits.client_timeout },
        send_timeout: spec.send_timeout_ms.map_or(io_timeout, timeout_from_millis),
        read_timeout,
        deadline,
    };
    let (mut response, endpoint, connection) = exchange.run(request).await?;

    *response.version_mut() = Version::HTTP_11;
    let client = Arc::clone(client);
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let client_upgrade = on_upgrade.ok_or(StatusCode::BAD_GATEWAY)?;
        let backend_upgrade = hyper::upgrade::on(&mut response);
        tokio::spawn(tunnel(
            client_upgrade,
            backend_upgrade,
            spec.read_timeout_ms.map_or(STREAM_TIMEOUT, timeout_from_millis),
            (client, connection),
        ));
        return Ok(response.map(|_| ResponseBody::Local(None)));
    }
    headers::remove_hop_by_hop(response.headers_mut());
    let connection = Some((endpoint, connection));
    let upload = exchange.upload;
    let download = |body| {
        Box::new(Download {
            body,
            client,
            connection,
            upload,
            read_timeout,
            deadline,
            read_timer: None,
        })
    };
    Ok(response.map(download).map(ResponseBody::Backend))
}

/// Selects a backend by weight. `None` if its reference is invalid.
fn pick_backend<'a>(route: &'a Route, spec: &Forward) -> Option<(&'a Service, Protocol)> {
    let total: u64 = spec.backends.iter().map(|backend| u64::from(backend.weight)).sum();
    let mut offset = rand::random::<u64>().checked_rem(total)?;
    for (backend, service) in spec.backends.iter().zip(&route.services) {
        let Some(rest) = offset.checked_sub(backend.weight.into()) else {
            return Some((service.as_deref()?, backend.protocol));
        };
        offset = rest;
    }
    None
}

/// Applies the route's filters, and converts the request to the backend's HTTP version.
fn rewrite(
    request: &mut Request<Upload>,
    client: &Client,
    authority: &Authority,
    route: &Route,
    spec: &Forward,
    protocol: Protocol,
    upgrade: Option<HeaderValue>,
) -> Option<()> {
    let target = route.target(request.uri(), spec.path.as_ref())?;
    let is_chunked = request.body().size_hint().exact().is_none();
    let headers = request.headers_mut();
    headers::prepare(headers, client, authority)?;
    headers::apply(&route.spec.request_headers, headers);
    if let Some(host) = &spec.host {
        headers.insert(HOST, host.parse().ok()?);
    }
    if let Some(upgrade) = upgrade {
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(UPGRADE, upgrade);
    }
    let (version, uri) = if pool::is_http2(protocol) {
        let scheme = if protocol == Protocol::Http2Tls { "https" } else { "http" };
        let host = headers.remove(HOST)?;
        (
            Version::HTTP_2,
            Uri::builder()
                .scheme(scheme)
                .authority(host.as_bytes())
                .path_and_query(target)
                .build()
                .ok()?,
        )
    } else {
        // Without this header, hyper omits the body of a GET.
        if is_chunked {
            headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        (Version::HTTP_11, Uri::from(target))
    };
    *request.version_mut() = version;
    *request.uri_mut() = uri;
    Some(())
}

impl Exchange<'_> {
    async fn run(
        &mut self,
        mut request: Request<Upload>,
    ) -> Result<(Response<Incoming>, Arc<Endpoint>, Connection), StatusCode> {
        let mut failed_addresses = Vec::new();
        let mut status = StatusCode::SERVICE_UNAVAILABLE;
        let is_retryable = self.upload.is_none() && request.method().is_idempotent();
        for attempt in 0..ATTEMPTS_MAX {
            let endpoint = self.service.pick(&failed_addresses).ok_or(status)?;
            // If one pooled connection was stale, the others may be too.
            let idle = if attempt == 0 { endpoint.take_idle(self.protocol) } else { None };
            let connect_result = match idle {
                Some(connection) => Ok(connection),
                None => {
                    endpoint
                        .connect(
                            self.protocol,
                            cap_at_deadline(self.deadline, self.connect_timeout)?,
                        )
                        .await
                }
            };
            let has_timed_out =
                connect_result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::TimedOut);
            status =
                if has_timed_out { StatusCode::GATEWAY_TIMEOUT } else { StatusCode::BAD_GATEWAY };
            let Ok(mut connection) = connect_result else {
                failed_addresses.push(endpoint.address);
                continue;
            };
            let (head, body) = request.into_parts();
            let retry_request =
                is_retryable.then(|| Request::from_parts(head.clone(), Upload::default()));
            let result = tokio::select! {
                biased;
                result = connection.send(Request::from_parts(head, body)) => result.map_err(Some),
                Err(status) = self.enforce_timeouts() => return Err(status),
                () = endpoint.node_unreachable.cancelled(), if is_retryable => Err(None),
            };
            if self.upload.as_ref().is_some_and(|upload| *upload.borrow() == Progress::TooLarge) {
                return Err(StatusCode::PAYLOAD_TOO_LARGE);
            }
            match result {
                Ok(response) => return Ok((response, endpoint, connection)),
                Err(error) => {
                    tracing::debug!(
                        address = %endpoint.address,
                        error = ?error.as_ref().map(|error| error.error()),
                        "a request failed",
                    );
                    request = error
                        .and_then(|mut error| error.take_message())
                        .or(retry_request)
                        .ok_or(status)?;
                }
            }
        }
        Err(status)
    }

    /// Fails when the upload stalls, or when the read timeout has passed since its end.
    async fn enforce_timeouts(&mut self) -> Result<(), StatusCode> {
        while let Some(upload) = &mut self.upload {
            let is_waiting_for_client = *upload.borrow_and_update() == Progress::WaitingForClient;
            let limit = cap_at_deadline(
                self.deadline,
                if is_waiting_for_client { self.client_timeout } else { self.send_timeout },
            )?;
            let status = if is_waiting_for_client {
                StatusCode::REQUEST_TIMEOUT
            } else {
                StatusCode::GATEWAY_TIMEOUT
            };
            if timeout(limit, upload.changed()).await.map_err(|_| status)?.is_err() {
                break;
            }
        }
        sleep(cap_at_deadline(self.deadline, self.read_timeout)?).await;
        Err(StatusCode::GATEWAY_TIMEOUT)
    }
}

/// Shortens a timeout to the request's deadline. Fails if that has passed.
fn cap_at_deadline(deadline: Option<Instant>, limit: Duration) -> Result<Duration, StatusCode> {
    let Some(deadline) = deadline else { return Ok(limit) };
    Ok(deadline
        .checked_duration_since(Instant::now())
        .ok_or(StatusCode::GATEWAY_TIMEOUT)?
        .min(limit))
}

/// Relays an upgraded connection. `_guards` keeps it counted, and lets the backend's side complete
/// its upgrade.
async fn tunnel(
    client_upgrade: OnUpgrade,
    backend_upgrade: OnUpgrade,
    idle_timeout: Duration,
    _guards: (Arc<Client>, Connection),
) -> hyper::Result<()> {
    let (client_reader, client_writer) = split(TokioIo::new(client_upgrade.await?));
    let (backend_reader, backend_writer) = split(TokioIo::new(backend_upgrade.await?));
    let activity = Notify::new();
    let relay_both = async {
        tokio::try_join!(
            relay(client_reader, backend_writer, &activity),
            relay(backend_reader, client_writer, &activity),
        )
    };
    let idle = async { while timeout(idle_timeout, activity.notified()).await.is_ok() {} };
    tokio::select! {
        _ = relay_both => Ok(()),
        () = idle => Ok(()),
    }
}

async fn relay(
    reader: impl AsyncRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
    activity: &Notify,
) -> io::Result<()> {
    copy(&mut InspectReader::new(reader, |_: &[u8]| activity.notify_one()), &mut writer).await?;
    writer.shutdown().await
}
