//! The client side of an SPDY connection whose streams are all opened at the start.

use std::{
    collections::{HashMap, HashSet},
    io,
};

use bytes::{Bytes, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite},
    sync::{mpsc, oneshot},
    task::JoinSet,
};

use super::{
    super::{MESSAGES_MAX, queue},
    connection::{Sender, write},
    frame::{self, Frame},
    headers::{Headers, Writer},
};

/// A connection. Dropping it closes the connection; data that its streams have received stays
/// readable.
pub struct Client {
    _tasks: JoinSet<()>,
}

/// A stream that the server has accepted.
pub struct ClientStream {
    /// Data from the server. Closes when the server ends the stream or the connection closes.
    pub contents: mpsc::Receiver<Bytes>,
    /// The sending half.
    pub sender: Sender,
}

impl Client {
    /// Opens one stream for each list of headers. Waits until the server has accepted all streams,
    /// because it discards data sent before that.
    pub async fn open<S>(io: S, headers: Vec<Headers>) -> io::Result<(Self, Vec<ClientStream>)>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let closed = || {
            io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the server did not accept the streams",
            )
        };
        let (reader, writer) = tokio::io::split(io);
        let (frames, outgoing) = mpsc::channel(MESSAGES_MAX);
        let mut tasks = JoinSet::new();
        tasks.spawn(write(writer, outgoing));
        let mut streams = Vec::new();
        let mut inputs = HashMap::new();
        let mut blocks = Writer::default();
        // A client's streams have odd IDs.
        for (id, headers) in (1..).step_by(2).zip(headers) {
            frames
                .send(Frame::SynStream { id, fin: false, block: blocks.write(&headers) })
                .await
                .map_err(|_| closed())?;
            let (input, contents) = mpsc::channel(MESSAGES_MAX);
            inputs.insert(id, input);
            streams.push(ClientStream { contents, sender: Sender { id, frames: frames.clone() } });
        }
        let (on_accepted, accepted) = oneshot::channel();
        tasks.spawn(async move {
            if let Err(error) = read(reader, frames, inputs, on_accepted).await {
                tracing::debug!(%error, "an SPDY connection ended");
            }
        });
        accepted.await.map_err(|_| closed())?;
        Ok((Self { _tasks: tasks }, streams))
    }
}

async fn read(
    mut reader: impl AsyncRead + Unpin,
    frames: mpsc::Sender<Frame>,
    mut inputs: HashMap<u32, mpsc::Sender<Bytes>>,
    on_accepted: oneshot::Sender<()>,
) -> io::Result<()> {
    let mut pending: HashSet<u32> = inputs.keys().copied().collect();
    let mut buffer = BytesMut::new();
    let mut on_accepted = Some(on_accepted);
    loop {
        let Some(frame) = frame::decode(&mut buffer)? else {
            if reader.read_buf(&mut buffer).await? == 0 {
                return Ok(());
            }
            continue;
        };
        match frame {
            Frame::SynReply { id, .. } => {
                pending.remove(&id);
                // The caller may have been cancelled.
                let _ = on_accepted.take_if(|_| pending.is_empty()).map(|sender| sender.send(()));
            }
            Frame::Data { id, fin, contents } => {
                let Some(input) = inputs.get(&id) else { continue };
                if !queue(&contents, input, std::convert::identity).await || fin {
                    inputs.remove(&id);
                }
            }
            Frame::Reset { id, .. } if pending.contains(&id) => return Ok(()),
            Frame::Reset { id, .. } => drop(inputs.remove(&id)),
            // Drop the reply if the queue is full, so that reading never blocks. The server sends
            // another ping.
            Frame::Ping(id) => drop(frames.try_send(Frame::Ping(id))),
            // Open streams continue after `GoAway`.
            Frame::GoAway | Frame::SynStream { .. } | Frame::Other => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::serve, *};

    #[tokio::test]
    async fn data_flows_in_both_directions_until_client_is_dropped() {
        let (local_io, remote_io) = tokio::io::duplex(4096);
        let mut accepted = serve(remote_io);
        let (client, mut streams) =
            Client::open(local_io, vec![vec![("streamtype".into(), "data".into())]]).await.unwrap();
        let mut stream = streams.remove(0);
        let mut served = accepted.recv().await.unwrap();
        assert_eq!(served.header("streamtype"), "data");
        assert!(
            stream.sender.send("request".into()).await
                && served.sender.send("response".into()).await
        );
        assert_eq!(served.contents.recv().await.unwrap(), "request");
        assert_eq!(stream.contents.recv().await.unwrap(), "response");
        drop(client);
        assert_eq!(served.contents.recv().await, None);
    }
}
