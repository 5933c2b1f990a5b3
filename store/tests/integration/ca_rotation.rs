//! Replacing the CA of running members.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use kontiki_host::files::{SECRET_FILE_MODE, write_atomically};
use kontiki_proto::etcdserverpb as pb;
use kontiki_store::kv::Kv;
use kontiki_store::tls::{Connection, Connector};
use kontiki_store::{ClientFiles, TlsFiles};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::certificates::certificates;
use crate::members::{Cluster, TIMEOUT};

fn ca(files: &TlsFiles) -> &Path {
    files.ca.as_deref().unwrap()
}

/// Replaces `path` with the concatenation of `sources`.
fn replace(path: &Path, sources: &[&Path]) {
    let contents: Vec<u8> = sources.iter().flat_map(|source| fs::read(source).unwrap()).collect();
    write_atomically(path, &contents, SECRET_FILE_MODE).unwrap();
}

fn connector(ca: &Path, cert: &Path, key: &Path) -> Connector {
    let identity = Some((cert.to_owned(), key.to_owned()));
    Connector::client(&ClientFiles { ca: Some(ca.to_owned()), identity, trusts_anyone: false })
        .unwrap()
}

/// Opens an HTTP/2 connection and waits for the first byte from the member.
async fn open(connector: &Connector, url: &str) -> std::io::Result<Connection> {
    let mut connection = connector.connect(url).await?;
    connection.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await?;
    connection.flush().await?;
    timeout(TIMEOUT, connection.read_u8()).await.unwrap()?;
    Ok(connection)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ca_rotation_fails_no_write_and_ends_connections_of_the_old_ca() {
    let cluster = Cluster::start(3).await;
    let write_everywhere = async || {
        for member in 0..3 {
            let put = pb::PutRequest { key: "key".into(), ..Default::default() };
            cluster.member(member).put(put).await.unwrap();
        }
    };
    write_everywhere().await;
    let current = &cluster.tls;
    let directory = tempfile::tempdir().unwrap();
    let new = certificates(
        directory.path(),
        &cluster.addresses.iter().map(|(client, _)| client.ip()).collect::<Vec<_>>(),
    );
    let both = directory.path().join("both.pem");
    let old = directory.path().join("old.pem");
    replace(&both, &[ca(current), ca(&new)]);
    replace(&old, &[current.cert.as_path(), current.key.as_path()]);
    let removed = connector(&both, &old, &old);
    let reissued = connector(ca(current), &new.cert, &new.key);
    let (client, peer) = cluster.addresses[0];
    let urls = [client, peer].map(|address| format!("https://{address}"));

    let is_done = AtomicBool::new(false);
    let rotate = async {
        assert!(open(&reissued, &urls[0]).await.is_err(), "the new CA is not trusted yet");
        replace(ca(current), &[both.as_path()]);
        let mut connections = Vec::new();
        for url in &urls {
            // The member ends the first connection. The client ends the second, which has the
            // member's old certificate.
            connections.push(open(&removed, url).await.unwrap());
            connections.push(open(&reissued, url).await.unwrap());
        }
        replace(&current.cert, &[new.cert.as_path()]);
        replace(&current.key, &[new.key.as_path()]);
        write_everywhere().await;
        replace(ca(current), &[ca(&new)]);
        for mut connection in connections {
            assert!(
                timeout(TIMEOUT, connection.read_to_end(&mut Vec::new())).await.is_ok(),
                "the connection stays open"
            );
        }
        for url in &urls {
            assert!(
                open(&removed, url).await.is_err(),
                "neither a full nor a resumed handshake succeeds"
            );
            assert!(open(&reissued, url).await.is_ok());
        }
        is_done.store(true, Ordering::Relaxed);
    };
    let write = async {
        while !is_done.load(Ordering::Relaxed) {
            write_everywhere().await;
        }
    };
    tokio::join!(rotate, write);
    write_everywhere().await;
}
