//! `kontiki port-forward`: listens on local ports and forwards each connection to a pod over a
//! separate gRPC stream.
//!
//! A failed connection ends the command only if the pod is gone.

use std::{
    io::ErrorKind,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    process::ExitCode,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use bytes::BytesMut;
use futures::{
    StreamExt, TryStreamExt,
    stream::{self, FuturesUnordered},
};
use kontiki_proto::api::{PortForwardRequest, PortForwardStart, port_forward_request::Message};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    signal::unix::{SignalKind, signal},
    sync::mpsc,
};
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};

use super::{
    ports::{self, Mapping},
    select,
};
use crate::{
    completion, duration, error,
    object::{Object, text},
    output,
    session::Session,
};

/// Maximum size of one read from a connection, in bytes.
const CHUNK_BYTES: usize = 32 << 10;
/// Maximum number of outgoing chunks queued per connection.
const QUEUE_CAPACITY: usize = 4;
/// Maximum number of concurrent connections; further ones wait in the listen backlog. Below both
/// the server's limit of 1,000 streams and the usual limit of 1,024 open files.
const CONNECTIONS_MAX: usize = 900;
/// The delay after a failed `accept`, which would otherwise fail again at once.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The flags of `port-forward`.
#[derive(clap::Args)]
pub struct Arguments {
    /// POD, or TYPE/NAME such as service/web or deployment/web
    #[arg(value_name = "POD|TYPE/NAME", add = completion::names("pods"))]
    target: String,
    /// The remote port is a number or a name. :REMOTE_PORT chooses a free local port
    #[arg(value_name = "[LOCAL_PORT:]REMOTE_PORT", required = true)]
    ports: Vec<String>,
    /// Addresses to listen on, separated by commas: IP addresses or localhost
    #[arg(long, value_delimiter = ',', default_value = "localhost", value_parser = parse_address)]
    address: Vec<Address>,
    /// How long to wait for TYPE/NAME to have a pod
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, default_value = "1m")]
    pod_running_timeout: Duration,
}

#[derive(Clone, Copy)]
enum Address {
    Localhost,
    Ip(IpAddr),
}

fn parse_address(text: &str) -> Result<Address> {
    match text {
        "localhost" => Ok(Address::Localhost),
        _ => text.parse().map(Address::Ip).ok().context("expected an IP address or localhost"),
    }
}

impl Arguments {
    /// Forwards connections until SIGINT, or until the pod is gone.
    pub async fn run(self, session: &Session) -> Result<ExitCode> {
        let owner = select::object(session, &self.target).await?;
        let pod = select::pods(session, &owner, self.pod_running_timeout).await?.swap_remove(0);
        let phase = text(&pod.value["status"]["phase"]);
        ensure!(
            phase == "Running",
            "unable to forward port because pod is not running. Current status={phase}"
        );
        let service = owner.resource.is("", "Service").then_some(&owner.value);
        let mut listeners = Vec::new();
        for argument in &self.ports {
            listeners.extend(
                listen(&self.address, ports::resolve(argument, &pod.value, service)?).await?,
            );
        }
        let mut interrupt = signal(SignalKind::interrupt()).context("handle SIGINT")?;
        for (listener, mapping) in &listeners {
            output::line(format_args!(
                "Forwarding from {} -> {}",
                listener.local_addr()?,
                mapping.remote
            ))?;
        }
        let incoming = |(listener, mapping)| {
            TcpListenerStream::new(listener).map(move |accepted| (accepted, mapping))
        };
        let mut incoming = stream::select_all(listeners.into_iter().map(incoming));
        let mut connections = FuturesUnordered::new();
        loop {
            tokio::select! {
                _ = interrupt.recv() => return Ok(ExitCode::SUCCESS),
                Some(result) = connections.next() => result?,
                Some((accepted, mapping)) = incoming.next(), if connections.len() < CONNECTIONS_MAX => match accepted {
                    Ok(socket) => {
                        connections.push(handle_connection(session, &pod, socket, mapping));
                    }
                    Err(error) => {
                        output::stderr_line(format_args!("error accepting a connection: {error}"));
                        tokio::time::sleep(ACCEPT_BACKOFF).await;
                    }
                },
            }
        }
    }
}

/// Binds the local port on every address. If the port is 0, the returned mappings contain the port
/// that the kernel assigned.
async fn listen(
    addresses: &[Address],
    mut mapping: Mapping,
) -> Result<Vec<(TcpListener, Mapping)>> {
    let mut bind_addresses: Vec<(IpAddr, bool)> = Vec::new();
    for address in addresses {
        match *address {
            // A machine may have no IPv6.
            Address::Localhost => bind_addresses
                .extend([(Ipv4Addr::LOCALHOST.into(), true), (Ipv6Addr::LOCALHOST.into(), false)]),
            Address::Ip(ip) => bind_addresses.push((ip, true)),
        }
    }
    let any_port = mapping.local == 0;
    let mut listeners: Vec<(TcpListener, Mapping)> = Vec::new();
    for (index, &(ip, required)) in bind_addresses.iter().enumerate() {
        if bind_addresses[..index].contains(&(ip, true)) {
            continue;
        }
        let address = SocketAddr::new(ip, mapping.local);
        match TcpListener::bind(address).await {
            Ok(listener) => {
                mapping.local = listener.local_addr()?.port();
                listeners.push((listener, mapping));
            }
            Err(error) if !required && (any_port || error.kind() != ErrorKind::AddrInUse) => {}
            Err(error) => bail!("unable to listen on {address}: {error}"),
        }
    }
    Ok(listeners)
}

/// Forwards one connection and reports its failure. Returns an error only if the pod is gone.
async fn handle_connection(
    session: &Session,
    pod: &Object,
    socket: TcpStream,
    mapping: Mapping,
) -> Result<()> {
    // Ignore write errors: scripts often read the first line and close the pipe.
    output::line(format_args!("Handling connection for {}", mapping.local)).ok();
    let Err(failure) = forward(session, pod, socket, mapping.remote).await else { return Ok(()) };
    error::report(
        &failure.context(format!(
            "an error occurred forwarding {} -> {}",
            mapping.local, mapping.remote
        )),
    );
    let is_pod_lost = match session.get(&pod.resource, pod.namespace(), pod.name()).await {
        Ok(current) => current.uid() != pod.uid() || current.value["status"]["phase"] != "Running",
        Err(error) => error::is_not_found(&error),
    };
    ensure!(!is_pod_lost, "lost connection to pod");
    Ok(())
}

/// Copies in both directions until the pod closes the connection. A local client that disconnects
/// is not an error.
async fn forward(session: &Session, pod: &Object, mut socket: TcpStream, port: u16) -> Result<()> {
    socket.set_nodelay(true).ok();
    let (mut reader, mut writer) = socket.split();
    let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
    let start = PortForwardStart {
        namespace: pod.namespace().into(),
        pod: pod.name().into(),
        port: port.into(),
    };
    let mut responses = session.client.port_forward(start, ReceiverStream::new(receiver)).await?;
    // Dropping the sender half-closes the connection to the pod.
    let upload = async move {
        loop {
            let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
            if reader.read_buf(&mut chunk).await? == 0
                || sender
                    .send(PortForwardRequest { message: Some(Message::Data(chunk.freeze())) })
                    .await
                    .is_err()
            {
                return std::io::Result::Ok(());
            }
        }
    };
    let download = async {
        while let Some(response) = responses.try_next().await? {
            if writer.write_all(&response.data).await.is_err() {
                break;
            }
        }
        Ok(())
    };
    tokio::select! {
        result = download => result,
        Err(_) = upload => Ok(()),
    }
}
