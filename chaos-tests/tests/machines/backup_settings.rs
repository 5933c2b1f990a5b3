//! The S3 settings of backups and the join token reach neither a server's plugins nor its image
//! pulls.

use std::{
    fs::{self, Permissions},
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    sync::Arc,
    thread,
};

use anyhow::{Result, ensure};
use kontiki_chaos_tests::{
    host::Host,
    machine::{GATEWAY, Machine},
};
use nix::sys::signal::Signal;
use rcgen::{CertificateParams, DnType, KeyPair};
use rustls::{ServerConfig, ServerConnection, StreamOwned, crypto::ring, pki_types::PrivateKeyDer};

use super::init;
use crate::wait;

const S3_KEY: &str = "only-for-backups";
/// Part of the kubelet's message for a registry whose certificate it rejects.
const UNTRUSTED: &str = "certificate";
/// A registry's response to every request. It shows that the TLS handshake has succeeded.
const TRUSTED: &str = "418";

/// An HTTPS server with a self-signed certificate. It responds to S3 listings with an empty bucket,
/// and otherwise with [`TRUSTED`].
struct Endpoint {
    address: String,
    ca_file: PathBuf,
}

impl Endpoint {
    fn start(host: &Host, name: &str) -> Result<Self> {
        let key = KeyPair::generate()?;
        let mut parameters = CertificateParams::new([GATEWAY.to_owned()])?;
        parameters.distinguished_name.push(DnType::CommonName, name);
        let certificate = parameters.self_signed(&key)?;
        let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let tls = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_safe_default_protocol_versions()?;
        let tls = Arc::new(
            tls.with_no_client_auth().with_single_cert(vec![certificate.der().clone()], key)?,
        );
        let listener = TcpListener::bind((GATEWAY, 0))?;
        let address = listener.local_addr()?.to_string();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // Clients that reject the certificate are expected.
                drop(respond(Arc::clone(&tls), stream));
            }
        });
        Ok(Self { address, ca_file: host.write(&format!("{name}.pem"), certificate.pem())? })
    }
}

fn respond(tls: Arc<ServerConfig>, stream: std::net::TcpStream) -> Result<()> {
    let mut reader = BufReader::new(StreamOwned::new(ServerConnection::new(tls)?, stream));
    let head: Vec<String> =
        (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let is_listing = head.first().is_some_and(|request| request.contains("list-type=2"));
    let status = if is_listing { "200" } else { TRUSTED };
    let body = if is_listing { "<ListBucketResult></ListBucketResult>" } else { "" };
    let mut client = reader.into_inner();
    write!(
        client,
        "HTTP/1.1 {status} Test\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )?;
    client.conn.send_close_notify();
    Ok(client.flush()?)
}

/// Creates a pod with an image at `registry`, and waits until its pull has failed with `expected`.
/// Returns the environment of the credential provider.
fn pull(
    host: &Host,
    server: &Machine<'_>,
    pod: &str,
    registry: &Endpoint,
    expected: &str,
) -> Result<String> {
    let kubectl = server.kubectl()?;
    let image = format!("--image={}/{pod}:1", registry.address);
    wait("the pod is created", || kubectl.run(&["run", pod, &image]))?;
    let selector = format!("--field-selector=involvedObject.name={pod},reason=Failed");
    let events = wait("the pull fails", || {
        let events =
            kubectl.run(&["get", "events", &selector, "-o=jsonpath={.items[*].message}"])?;
        ensure!(events.contains(&registry.address), "{events}");
        Ok(events.replace(&registry.address, ""))
    })?;
    ensure!(events.contains(expected), "{pod}: {events}");
    Ok(fs::read_to_string(host.directory().join(format!("{pod}.env")))?)
}

pub fn isolation(host: &Host) -> Result<()> {
    let mut server = Machine::new(host, "server", 1)?;
    let s3 = Endpoint::start(host, "s3")?;
    let registry = Endpoint::start(host, "registry")?;
    server.shell(&format!(
        "mkdir -p /etc/ssl/certs; cp {} /etc/ssl/certs",
        registry.ca_file.display()
    ))?;
    let directory = host.directory().display();
    let script = format!(
        "#!/bin/sh\n\
         pod=$(sed 's|.*\"image\":\"[^/]*/||; s|\".*||')\n\
         cd {directory}\n\
         env >$$; mv $$ $pod.env\n\
         exit 1\n"
    );
    fs::set_permissions(host.write("providers/login", script)?, Permissions::from_mode(0o755))?;
    let providers = format!(
        "{{apiVersion: kubelet.config.k8s.io/v1, kind: CredentialProviderConfig, providers: \
         [{{name: login, apiVersion: credentialprovider.kubelet.k8s.io/v1, matchImages: ['{}', \
         '{}'], defaultCacheDuration: 0s}}]}}",
        s3.address, registry.address
    );
    let endpoint = format!("https://{}", s3.address);
    server.environment.extend([
        (
            "KONTIKI_IMAGE_CREDENTIAL_PROVIDER_CONFIG",
            host.write("providers.yaml", providers)?.display().to_string(),
        ),
        ("KONTIKI_IMAGE_CREDENTIAL_PROVIDER_BIN_DIR", format!("{directory}/providers")),
        ("AWS_ACCESS_KEY_ID", "backups".to_owned()),
        ("AWS_SECRET_ACCESS_KEY", S3_KEY.to_owned()),
        ("AWS_ENDPOINT_URL", endpoint),
    ]);
    let to_s3 = "--backup-location s3://bucket --backup-interval off";
    let ca_file = s3.ca_file.display().to_string();

    server.environment.push(("SSL_CERT_FILE", ca_file.clone()));
    let (join, _) = init(&mut server, to_s3)?;
    server.kontiki("backup list")?;
    let inherited = pull(host, &server, "shared", &registry, TRUSTED)?;
    ensure!(!inherited.contains("AWS_") && !inherited.contains("SSL_CERT_FILE"), "{inherited}");
    server.stop(Signal::SIGKILL)?;
    server.environment.pop();

    server.fails(
        &format!("server --cluster-init --backup-s3-ca-file {ca_file}"),
        "which is not in S3",
    )?;
    server.fails(
        &format!("server --cluster-init {to_s3} --backup-s3-ca-file /dev/null"),
        "has no PEM certificate",
    )?;
    server.start(&format!("server --cluster-init {to_s3} --backup-s3-ca-file {ca_file}"))?;
    wait("backups trust their CA", || server.kontiki("backup list"))?;
    pull(host, &server, "separate", &s3, UNTRUSTED)?;
    server.stop(Signal::SIGKILL)?;

    let token = join.rsplit(' ').next().unwrap_or_default();
    server.environment.push(("KONTIKI_TOKEN", token.to_owned()));
    server.start(&format!("server --join {}", server.url()))?;
    let inherited = pull(host, &server, "local", &registry, TRUSTED)?;
    ensure!(inherited.contains(S3_KEY) && !inherited.contains(token), "{inherited}");
    Ok(())
}
