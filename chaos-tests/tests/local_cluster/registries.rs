//! Image pulls configured by `registries.yaml`.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpListener,
    path::PathBuf,
    sync::Arc,
};

use anyhow::{Context, Result, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use kontiki_chaos_tests::{
    host::Host,
    tiny_image::{TinyImage, digest},
};
use rustls::{ServerConfig, ServerConnection, StreamOwned, crypto::ring, pki_types::PrivateKeyDer};
use serde_json::json;

pub const TESTS: &[(&str, crate::Test)] =
    &[("pods_run_images_from_registries_on_the_host", pods_run_images_from_registries_on_the_host)];

/// Prefix of OCI's media types.
const OCI: &str = "application/vnd.oci.image";

/// One registry is a mirror with a private CA, a password and a rewrite. The other uses plain HTTP
/// and is not configured.
fn pods_run_images_from_registries_on_the_host(host: &Host) -> Result<()> {
    let (mirror, ca) = Registry::new("copies/app", Some("me:1.10"))?.start_with_tls(host)?;
    let plain = Registry::new("team/app", None)?.start(None)?;
    let registries = format!(
        "mirrors:\n  shop.test:\n    endpoint: [\"https://{mirror}\"]\n    rewrite: \
         {{\"^team/(.*)\": \"copies/$1\"}}\n\
         configs:\n  \"{mirror}\":\n    auth: {{username: me, password: 1.10}}\n    tls: \
         {{ca_file: {ca:?}}}\n"
    );
    host.write("registries.yaml", registries)?;
    host.kontiki(&["up", "--servers", "1", "--agents", "1", "--registries", "registries.yaml"])?;
    for (registry, repository) in [("shop.test", "copies/app"), (plain.as_str(), "team/app")] {
        let container = json!({ "image": format!("{registry}/team/app:1") });
        let log = host
            .run_pod("echo $REPOSITORY", &json!({}), &container)
            .with_context(|| format!("pull from {registry}"))?;
        ensure!(log.trim() == repository, "{registry}: {log}");
    }
    Ok(())
}

/// A mock registry that serves one image, with `REPOSITORY` set in the image's environment.
pub struct Registry {
    repository: &'static str,
    /// The required basic auth credentials, as `username:password`.
    login: Option<&'static str>,
    image: TinyImage,
}

impl Registry {
    pub fn new(repository: &'static str, login: Option<&'static str>) -> Result<Self> {
        let image =
            TinyImage::new(&json!({ "Env": ["PATH=/bin", format!("REPOSITORY={repository}")] }))?;
        Ok(Self { repository, login, image })
    }

    /// Starts the registry with TLS. Returns `localhost:PORT` and the path of its CA certificate.
    pub fn start_with_tls(self, host: &Host) -> Result<(String, PathBuf)> {
        let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
        let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
        let tls = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_safe_default_protocol_versions()?;
        let tls =
            tls.with_no_client_auth().with_single_cert(vec![identity.cert.der().clone()], key)?;
        Ok((self.start(Some(Arc::new(tls)))?, host.write("ca.pem", identity.cert.pem())?))
    }

    /// Returns `localhost:PORT`.
    fn start(self, tls: Option<Arc<ServerConfig>>) -> Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = format!("localhost:{}", listener.local_addr()?.port());
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let served = match tls.clone().map(ServerConnection::new) {
                    Some(Ok(connection)) => self.serve(StreamOwned::new(connection, stream)),
                    Some(Err(error)) => Err(error.into()),
                    None => self.serve(stream),
                };
                served.unwrap_or_else(|error| eprintln!("registry: {error:#}"));
            }
        });
        Ok(address)
    }

    fn serve(&self, mut stream: impl Read + Write) -> Result<()> {
        let head: Vec<String> = BufReader::new(&mut stream)
            .lines()
            .map_while(Result::ok)
            .take_while(|line| !line.is_empty())
            .collect();
        let path =
            head.first().and_then(|line| line.split([' ', '?']).nth(1)).context("no request")?;
        let TinyImage { config, layer } = &self.image;
        let descriptor = |blob: &[u8], kind: &str| {
            json!({
                "mediaType": format!("{OCI}.{kind}"),
                "digest": digest(blob),
                "size": blob.len(),
            })
        };
        let config_descriptor = descriptor(config, "config.v1+json");
        let layers = [descriptor(layer, "layer.v1.tar")];
        let manifest = json!({ "schemaVersion": 2, "config": config_descriptor, "layers": layers })
            .to_string();
        let body = match path.strip_prefix(&format!("/v2/{}/", self.repository)) {
            Some(name) if name.starts_with("manifests/") => Some(manifest.as_bytes()),
            Some(name) => [config, layer]
                .into_iter()
                .find(|blob| name.ends_with(&digest(blob)))
                .map(Vec::as_slice),
            None => None,
        };
        let is_authorized = self.login.is_none_or(|login| {
            head.iter().any(|line| line.ends_with(&BASE64_STANDARD.encode(login)))
        });
        let (status, body) = match body {
            _ if !is_authorized => {
                ("401 Unauthorized\r\nwww-authenticate: Basic realm=\"test\"", &[][..])
            }
            Some(body) => ("200 OK", body),
            None => ("404 Not Found", &[][..]),
        };
        write!(stream, "HTTP/1.1 {status}\r\ncontent-type: {OCI}.manifest.v1+json\r\n")?;
        write!(stream, "connection: close\r\ncontent-length: {}\r\n\r\n", body.len())?;
        if !head[0].starts_with("HEAD ") {
            stream.write_all(body)?;
        }
        Ok(stream.flush()?)
    }
}
