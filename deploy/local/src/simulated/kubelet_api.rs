//! The kubelet API of a simulated node. It has no data, so it needs no authentication: every
//! response says that nothing runs.

use std::{convert::Infallible, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use kontiki_pki::{CertificateAuthority, LeafSubject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use tokio::{net::TcpListener, task::JoinSet};
use tokio_rustls::TlsAcceptor;

use crate::{paths::Paths, spec::Node};

const CONNECTIONS_MAX: usize = 64;
/// The limit for a connection, which carries one request.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Returns only if it cannot listen.
pub(super) async fn serve(paths: &Paths, node: &Node, port: u16) -> Result<()> {
    let acceptor = acceptor(paths, node)?;
    let listener = TcpListener::bind((node.address, port))
        .await
        .with_context(|| format!("listen on {}:{port}", node.address))?;
    let mut connections = JoinSet::new();
    loop {
        while connections.len() >= CONNECTIONS_MAX {
            connections.join_next().await;
        }
        let (stream, _) = listener.accept().await.context("accept a connection")?;
        let acceptor = acceptor.clone();
        let name = node.name.clone();
        connections.spawn(tokio::time::timeout(TIMEOUT, async move {
            let stream = TokioIo::new(acceptor.accept(stream).await?);
            let service = service_fn(|request| {
                std::future::ready(Ok::<_, Infallible>(respond(&request, &name)))
            });
            anyhow::Ok(
                http1::Builder::new().keep_alive(false).serve_connection(stream, service).await?,
            )
        }));
    }
}

fn respond(request: &Request<Incoming>, node: &str) -> Response<Full<Bytes>> {
    // kubectl would parse a body with a colon as YAML, and print an empty message.
    let mut response = Response::new(Full::from(format!(
        "the node {node} is simulated, so its pods run nothing\n"
    )));
    if !request.uri().path().starts_with("/containerLogs/") {
        *response.status_mut() = StatusCode::NOT_IMPLEMENTED;
    }
    response
}

fn acceptor(paths: &Paths, node: &Node) -> Result<TlsAcceptor> {
    let leaf = LeafSubject {
        common_name: &node.name,
        addresses: &[node.address.into()],
        ..LeafSubject::default()
    };
    let pair = CertificateAuthority::read(&paths.pki(), "ca")?.sign(&leaf)?;
    let chain = vec![CertificateDer::from_pem_slice(pair.certificate.as_bytes())?];
    let key = PrivateKeyDer::from_pem_slice(pair.key.as_bytes())?;
    Ok(Arc::new(
        rustls::ServerConfig::builder().with_no_client_auth().with_single_cert(chain, key)?,
    )
    .into())
}
