//! gRPC servers that return scripted responses and record their requests.

use std::{collections::VecDeque, convert::Infallible, sync::Arc};

use bytes::Bytes;
use futures::{StreamExt, stream};
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody, combinators::UnsyncBoxBody};
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use prost::Message;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::pki_types::PrivateKeyDer;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use crate::grpc::{Config, Status, proto};

#[expect(clippy::large_enum_variant, reason = "a script has a handful of replies")]
pub enum Reply {
    /// Sends the encoded messages, then ends the call with the given result.
    Messages(Vec<Vec<u8>>, Result<(), Status>),
    /// A plain HTTP response.
    Http(u16),
    /// Resets the stream after reading the request.
    Reset,
    /// No response.
    Silence,
}

#[derive(Default)]
struct Script {
    replies: VecDeque<Reply>,
    requests: Vec<(usize, HeaderMap, Bytes)>,
}

/// Servers with one CA and one script.
pub struct Servers {
    pub config: Config,
    script: Arc<Mutex<Script>>,
}

impl Servers {
    pub async fn start(count: usize, replies: impl IntoIterator<Item = Reply>) -> Self {
        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate().unwrap()).unwrap();
        let key = KeyPair::generate().unwrap();
        let names = ["127.0.0.1", "kubernetes.default.svc"].map(str::to_owned);
        let certificate = CertificateParams::new(names).unwrap().signed_by(&key, &ca).unwrap();
        let builder = rustls::ServerConfig::builder_with_provider(Arc::new(
            rustls::crypto::ring::default_provider(),
        ));
        let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        let mut tls = builder.with_single_cert(vec![certificate.der().clone()], key).unwrap();
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let tls = TlsAcceptor::from(Arc::new(tls));

        let script = Arc::new(Mutex::new(Script {
            replies: replies.into_iter().collect(),
            requests: Vec::new(),
        }));
        let mut config = Config { ca_pem: ca.pem(), discover_servers: false, ..Config::default() };
        for index in 0..count {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            config.servers.push(format!("https://{}", listener.local_addr().unwrap()));
            tokio::spawn(serve(index, listener, tls.clone(), Arc::clone(&script)));
        }
        Self { config, script }
    }

    pub fn push(&self, reply: Reply) {
        self.script.lock().replies.push_back(reply);
    }

    /// The index of the server that received each request.
    pub fn recipients(&self) -> Vec<usize> {
        self.script.lock().requests.iter().map(|request| request.0).collect()
    }

    pub fn headers(&self, index: usize) -> HeaderMap {
        self.script.lock().requests[index].1.clone()
    }

    pub fn request<M: Message + Default>(&self, index: usize) -> M {
        M::decode(&self.script.lock().requests[index].2[5..]).unwrap()
    }
}

async fn serve(index: usize, listener: TcpListener, tls: TlsAcceptor, script: Arc<Mutex<Script>>) {
    while let Ok((stream, _)) = listener.accept().await {
        let Ok(stream) = tls.accept(stream).await else { continue };
        let script = Arc::clone(&script);
        let service = service_fn(move |request| respond(index, Arc::clone(&script), request));
        tokio::spawn(
            http2::Builder::new(TokioExecutor::new())
                .serve_connection(TokioIo::new(stream), service),
        );
    }
}

async fn respond(
    index: usize,
    script: Arc<Mutex<Script>>,
    request: Request<Incoming>,
) -> std::io::Result<Response<UnsyncBoxBody<Bytes, Infallible>>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    script.lock().requests.push((index, head.headers, body));
    let reply = script.lock().replies.pop_front();
    match reply.unwrap_or(Reply::Silence) {
        Reply::Messages(messages, end) => {
            let frame = |message: Vec<u8>| {
                Frame::data(
                    [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat().into(),
                )
            };
            let frames = stream::iter(
                messages.into_iter().map(frame).chain([Frame::trailers(trailers(end))]),
            );
            let body = StreamBody::new(frames.map(Ok)).boxed_unsync();
            Ok(Response::builder().header("content-type", "application/grpc").body(body).unwrap())
        }
        Reply::Http(code) => {
            Ok(Response::builder().status(code).body(UnsyncBoxBody::default()).unwrap())
        }
        Reply::Reset => Err(std::io::ErrorKind::ConnectionReset.into()),
        Reply::Silence => std::future::pending().await,
    }
}

fn trailers(end: Result<(), Status>) -> HeaderMap {
    let status = end.err().map_or(tonic::Status::ok(""), |status| {
        let value = proto::KubernetesStatus { json: serde_json::to_vec(&status).unwrap().into() }
            .encode_to_vec()
            .into();
        let detail = proto::Detail {
            type_url: "type.googleapis.com/kontiki.api.v1.KubernetesStatus".to_owned(),
            value,
        };
        let details = proto::ErrorDetails { details: vec![detail], ..Default::default() };
        tonic::Status::with_details(tonic::Code::Internal, "", details.encode_to_vec().into())
    });
    let mut headers = HeaderMap::new();
    status.add_header(&mut headers).unwrap();
    headers
}
