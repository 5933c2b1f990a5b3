//! An HTTPS proxy for the test's S3 server that simulates restrictions of other S3 implementations:
//! each part of a multipart upload requires a checksum, as in a bucket with Object Lock, and
//! `DeleteObjects` is not implemented.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    sync::Arc,
    thread,
};

use anyhow::{Context, Result};
use base64::{Engine, prelude::BASE64_STANDARD};
use kontiki_chaos_tests::{machine::GATEWAY, s3::PORT};
use rustls::{ServerConfig, ServerConnection, StreamOwned, crypto::ring, pki_types::PrivateKeyDer};
use sha2::{Digest, Sha256};

/// Returns the proxy's URL and its self-signed certificate as PEM.
pub fn start() -> Result<(String, String)> {
    let identity = rcgen::generate_simple_self_signed([GATEWAY.to_owned()])?;
    let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
    let tls = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()?;
    let tls = Arc::new(
        tls.with_no_client_auth().with_single_cert(vec![identity.cert.der().clone()], key)?,
    );
    let listener = TcpListener::bind((GATEWAY, 0))?;
    let url = format!("https://{}", listener.local_addr()?);
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let tls = Arc::clone(&tls);
            thread::spawn(move || {
                serve(tls, stream).unwrap_or_else(|error| eprintln!("S3 proxy: {error:#}"));
            });
        }
    });
    Ok((url, identity.cert.pem()))
}

/// Handles one request. Its headers are forwarded unchanged, so that its signature stays valid.
fn serve(tls: Arc<ServerConfig>, stream: TcpStream) -> Result<()> {
    let mut reader = BufReader::new(StreamOwned::new(ServerConnection::new(tls)?, stream));
    let head: Vec<String> =
        reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let request = head.first().context("the client sent no request")?;
    let header =
        |name: &str| head.iter().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    let mut body = vec![0_u8; header("content-length").unwrap_or("0").parse()?];
    reader.read_exact(&mut body)?;
    let checksum = BASE64_STANDARD.encode(Sha256::digest(&body));
    let rejection = if request.contains("partNumber=")
        && header("x-amz-checksum-sha256") != Some(checksum.as_str())
    {
        Some("the part has no valid checksum")
    } else {
        request.contains("?delete").then_some("DeleteObjects is not implemented")
    };
    let mut client = reader.into_inner();
    if let Some(message) = rejection {
        write!(
            client,
            "HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{message}",
            message.len()
        )?;
    } else {
        let mut server = TcpStream::connect((GATEWAY, PORT))?;
        write!(server, "{}\r\nconnection: close\r\n\r\n", head.join("\r\n"))?;
        server.write_all(&body)?;
        io::copy(&mut server, &mut client)?;
    }
    client.conn.send_close_notify();
    Ok(client.flush()?)
}
