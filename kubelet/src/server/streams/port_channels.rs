//! Port forwarding over WebSocket channels. Each port in the request has two channels, data and
//! then error, and both begin with the port number.

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use tokio::{sync::mpsc, task::JoinSet};
use tokio_tungstenite::tungstenite::Message;

use super::{
    Connection, MESSAGES_MAX, UpgradeError,
    port_forward::{Output, Target},
    queue,
    websocket::{Protocol, accept_socket, close_frame},
};

/// Maximum ports per connection, since a channel number is one byte.
const PORTS_MAX: usize = 127;

/// Parses the `port` parameters, each a comma-separated list.
pub(super) fn parse_ports(parameters: &[String]) -> Result<Vec<u16>, UpgradeError> {
    if parameters.is_empty() {
        return Err(UpgradeError::MissingPort);
    }
    let parse_port = |text: &str| match text.parse() {
        Ok(0) => Err(UpgradeError::ZeroPort(text.to_owned())),
        Ok(port) => Ok(port),
        Err(_) => Err(UpgradeError::InvalidPort(text.to_owned())),
    };
    let ports: Vec<u16> = parameters
        .iter()
        .flat_map(|list| list.split(','))
        .map(parse_port)
        .collect::<Result<_, _>>()?;
    if ports.len() > PORTS_MAX {
        Err(UpgradeError::TooManyPorts { max: PORTS_MAX })
    } else {
        Ok(ports)
    }
}

/// Forwards ports until the pod has closed them all or the client disconnects.
pub async fn forward(target: Target, connection: Connection, protocol: Protocol, ports: Vec<u16>) {
    let (mut sink, mut source) = accept_socket(connection).await.split();
    let (sender, mut outgoing_messages) = mpsc::channel::<(u8, Bytes)>(MESSAGES_MAX);
    let (inputs, contents): (Vec<_>, Vec<_>) =
        ports.iter().map(|_| mpsc::channel::<Bytes>(MESSAGES_MAX)).unzip();
    let incoming = async {
        while let Some(Ok(message)) = source.next().await {
            if matches!(message, Message::Close(_)) {
                break;
            }
            let Some((channel, chunk)) =
                protocol.decode(message).filter(|(channel, _)| channel % 2 == 0)
            else {
                continue;
            };
            if let Some(input) = inputs.get(usize::from(channel / 2)) {
                // The pod may have closed its end.
                queue(&chunk, input, std::convert::identity).await;
            }
        }
    };
    let outgoing = async {
        while let Some((channel, chunk)) = outgoing_messages.recv().await {
            if sink.send(protocol.encode(channel, &chunk)).await.is_err() {
                return;
            }
        }
        // The client may have disconnected.
        let _ = sink.send(close_frame()).await;
    };
    let mut tasks = JoinSet::new();
    for ((channel, port), contents) in (0..=u8::MAX).step_by(2).zip(ports).zip(contents) {
        tasks.spawn(forward_channel(target.clone(), channel, port, contents, sender.clone()));
    }
    drop(sender);
    // Returning drops `tasks`, which aborts the remaining forwards.
    tokio::select! {
        () = incoming => {}
        () = outgoing => {}
    }
}

async fn forward_channel(
    target: Target,
    channel: u8,
    port: u16,
    contents: mpsc::Receiver<Bytes>,
    sender: mpsc::Sender<(u8, Bytes)>,
) {
    for channel in [channel, channel + 1] {
        // The client may have disconnected, so send errors are ignored here and below.
        let _ = sender.send((channel, Bytes::copy_from_slice(&port.to_le_bytes()))).await;
    }
    if let Err(error) = target
        .forward_port(&port.to_string(), contents, Output::Channel(channel, sender.clone()))
        .await
    {
        let _ = sender.send((channel + 1, Bytes::from(format!("{error:#}")))).await;
    }
}
