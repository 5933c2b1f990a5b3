//! An in-process HTTP server for tests, an image for it to serve, and a node that pulls from it.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use rustls::ServerConfig;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpSocket},
    sync::Semaphore,
};
use tokio_rustls::TlsAcceptor;

use crate::{
    images::{
        DEFAULT_PARALLEL_PULLS, ImageStore, Puller,
        registries::Registries,
        testing::{archive, config, digest},
    },
    runtime::RegistryAuth,
};

/// A request that the server received.
#[derive(Clone, Debug)]
pub struct Call {
    pub method: String,
    /// Path and query; the whole URL in a request to a proxy.
    pub target: String,
    headers: BTreeMap<String, String>,
    pub body: String,
    /// How many earlier requests had the same target.
    pub repeats: usize,
}

impl Call {
    /// Empty if the header is absent.
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    /// The last segment of the path: a tag or a digest.
    pub fn name(&self) -> &str {
        self.target.split('?').next().unwrap().rsplit('/').next().unwrap()
    }

    /// A challenge whose token service is this server.
    pub fn bearer_challenge(&self) -> Reply {
        let challenge = format!(
            "Bearer realm=\"http://{}/token?a=b\",service=\"s\",scope=\"extra\"",
            self.header("host")
        );
        Reply::status(401).header("www-authenticate", &challenge)
    }
}

#[derive(Default)]
pub struct Reply {
    pub status: u16,
    pub headers: String,
    pub body: Vec<u8>,
    /// The connection is closed after this many bytes of the body.
    pub truncate_at: Option<usize>,
    pub is_endless: bool,
    /// The reply waits for a permit.
    pub gate: Option<Arc<Semaphore>>,
}

impl Reply {
    pub fn status(status: u16) -> Self {
        Self { status, ..Self::default() }
    }

    pub fn ok(body: impl Into<Vec<u8>>) -> Self {
        Self { body: body.into(), ..Self::status(200) }
    }

    pub fn header(self, name: &str, value: &str) -> Self {
        Self { headers: format!("{}{name}: {value}\r\n", self.headers), ..self }
    }
}

type Handler = dyn Fn(&Call) -> Reply + Send + Sync;

pub struct Server {
    /// `127.0.0.1:PORT`
    pub host: String,
    calls: Arc<Mutex<Vec<Call>>>,
}

impl Server {
    pub async fn start(handler: impl Fn(&Call) -> Reply + Send + Sync + 'static) -> Self {
        Self::start_with(None, handler).await
    }

    pub async fn start_with(
        tls: Option<ServerConfig>,
        handler: impl Fn(&Call) -> Reply + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server =
            Self { host: listener.local_addr().unwrap().to_string(), calls: Arc::default() };
        let calls = Arc::clone(&server.calls);
        let handler: Arc<Handler> = Arc::new(handler);
        let tls = tls.map(|config| TlsAcceptor::from(Arc::new(config)));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let calls = Arc::clone(&calls);
                let handler = Arc::clone(&handler);
                let tls = tls.clone();
                tokio::spawn(async move {
                    match tls {
                        Some(tls) => serve(tls.accept(stream).await?, &calls, &*handler).await,
                        None => serve(stream, &calls, &*handler).await,
                    }
                });
            }
        });
        server
    }

    /// The requests so far whose target contains `text`.
    pub fn calls(&self, text: &str) -> Vec<Call> {
        self.calls.lock().iter().filter(|call| call.target.contains(text)).cloned().collect()
    }
}

async fn serve(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    calls: &Mutex<Vec<Call>>,
    handler: &Handler,
) -> std::io::Result<()> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await?);
        if !head[0].is_ascii_uppercase() {
            return stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
        }
    }
    let head = String::from_utf8(head).unwrap();
    let headers: BTreeMap<String, String> = head
        .lines()
        .filter_map(|line| line.split_once(": "))
        .map(|(name, value)| (name.to_lowercase(), value.into()))
        .collect();
    let mut body =
        vec![0; headers.get("content-length").map_or(0, |length| length.parse().unwrap())];
    stream.read_exact(&mut body).await?;
    let [method, target] = [0, 1].map(|index| head.split(' ').nth(index).unwrap().to_owned());
    let repeats = calls.lock().iter().filter(|call| call.target == target).count();
    let call = Call { method, target, headers, body: String::from_utf8(body).unwrap(), repeats };
    calls.lock().push(call.clone());
    let reply = handler(&call);
    if let Some(gate) = &reply.gate {
        gate.acquire().await.unwrap().forget();
    }
    let length = if reply.is_endless {
        String::new()
    } else {
        format!("content-length: {}\r\n", reply.body.len())
    };
    stream
        .write_all(
            format!(
                "HTTP/1.1 {} X\r\nconnection: close\r\n{length}{}\r\n",
                reply.status, reply.headers
            )
            .as_bytes(),
        )
        .await?;
    if call.method != "HEAD" {
        stream
            .write_all(&reply.body[..reply.truncate_at.unwrap_or(usize::MAX).min(reply.body.len())])
            .await?;
    }
    if reply.is_endless {
        loop {
            stream.write_all(&vec![b' '; 64 << 10]).await?;
        }
    }
    stream.shutdown().await
}

/// A loopback address that refuses connections for as long as the socket exists.
pub fn closed_port() -> (TcpSocket, String) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let host = socket.local_addr().unwrap().to_string();
    (socket, host)
}

/// An image with the tag `1`, behind an index.
#[derive(Clone)]
pub struct Image {
    /// Manifests and blobs, keyed by tag or digest.
    pub files: BTreeMap<String, Vec<u8>>,
    pub index: String,
    pub id: String,
    pub layers: Vec<String>,
}

impl Image {
    /// Creates an image with one layer for each file name.
    pub fn new(names: &[&str]) -> Self {
        Self::with_manifest_edit(names, |_| {})
    }

    /// Like `new`, but applies `edit` to the manifest.
    pub fn with_manifest_edit(names: &[&str], edit: impl FnOnce(&mut Value)) -> Self {
        let layers: Vec<Vec<u8>> = names.iter().map(|name| archive(&[(name, b"1")])).collect();
        let config = config("/run", &layers.iter().map(Vec::as_slice).collect::<Vec<_>>());
        let descriptor = |bytes: &Vec<u8>| json!({"digest": digest(bytes), "size": bytes.len()});
        let mut manifest = json!({
            "schemaVersion": 2,
            "config": descriptor(&config),
            "layers": layers.iter().map(descriptor).collect::<Value>(),
        });
        edit(&mut manifest);
        let manifest = manifest.to_string().into_bytes();
        let entry = |bytes: &[u8], architecture: &str, variant: &str| {
            let platform = json!({"os": "linux", "architecture": architecture, "variant": variant});
            json!({"digest": digest(bytes), "size": bytes.len(), "platform": platform})
        };
        let entries = [
            entry(b"", "amd64", "v3"),
            entry(b"", "arm", "v7"),
            entry(&manifest, "amd64", ""),
            entry(&manifest, "arm64", "v8"),
        ];
        let index = json!({"schemaVersion": 2, "manifests": entries}).to_string().into_bytes();
        let mut image = Self {
            files: BTreeMap::from([("1".to_owned(), index.clone())]),
            index: digest(&index),
            id: digest(&config),
            layers: layers.iter().map(|layer| digest(layer)).collect(),
        };
        image.files.extend(
            layers
                .into_iter()
                .chain([config, manifest, index])
                .map(|bytes| (digest(&bytes), bytes)),
        );
        image
    }

    /// Replies as a registry that has the image in every repository.
    pub fn reply(&self, call: &Call) -> Reply {
        let Some(bytes) = self.files.get(call.name()) else { return Reply::status(404) };
        match call
            .header("range")
            .strip_prefix("bytes=")
            .and_then(|range| range.trim_end_matches('-').parse::<usize>().ok())
        {
            Some(first) => Reply { status: 206, ..Reply::ok(&bytes[first..]) }.header(
                "content-range",
                &format!("bytes {first}-{}/{}", bytes.len() - 1, bytes.len()),
            ),
            None => Reply::ok(bytes.clone()).header("docker-content-digest", &digest(bytes)),
        }
    }

    /// Starts a registry. `intercept` gets each request and the regular reply, and returns the
    /// reply to send.
    pub async fn serve(
        &self,
        intercept: impl Fn(&Call, Reply) -> Reply + Send + Sync + 'static,
    ) -> Server {
        let image = self.clone();
        Server::start(move |call| intercept(call, image.reply(call))).await
    }
}

/// A puller with an empty store.
pub struct Node {
    pub puller: Puller,
    pub store: Arc<ImageStore>,
    pub directory: tempfile::TempDir,
}

impl Node {
    /// `registries` is the text of `registries.yaml`.
    pub fn new(registries: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let store = Arc::new(ImageStore::open(directory.path()).unwrap());
        let registries = Registries::parse(registries, directory.path()).unwrap();
        Self {
            puller: Puller::new(Arc::clone(&store), registries, None, DEFAULT_PARALLEL_PULLS),
            store,
            directory,
        }
    }

    /// Pulls `HOST/team/app:1`. Returns the image's ID or the error message.
    pub async fn pull(&self, host: &str, auth: Option<&RegistryAuth>) -> Result<String, String> {
        let image = format!("{host}/team/app:1");
        let pull = self.puller.pull(&image, auth, &|_| Ok(()));
        let pulled = tokio::time::timeout(std::time::Duration::from_secs(120), pull).await.unwrap();
        pulled.map(|image| image.id.clone()).map_err(|error| error.to_string())
    }
}
