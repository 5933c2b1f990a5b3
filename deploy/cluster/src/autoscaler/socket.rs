//! The protocol of a provider on a Unix socket, which a local cluster's supervisor serves: one JSON
//! request and one response.

use std::{
    collections::BTreeSet,
    fs::File,
    os::fd::AsRawFd,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
};

use crate::protocol::Outcome;

const MESSAGE_BYTES_MAX: u64 = 64 << 10;

/// A request from the autoscaler.
#[derive(Serialize, Deserialize)]
pub enum Request {
    /// Returns the agents without changing them.
    List,
    /// Adds an agent, and waits until it is Ready.
    Add {
        /// The new agent's name, which must be in [`Agents::free`].
        name: String,
        /// The new agent's join token.
        token: String,
    },
    /// Removes an agent and its Node object. Does nothing if the agent is not in
    /// [`Agents::autoscaled`].
    Remove { name: String },
}

/// The response to every request: the cluster's agents after the request has been applied.
#[derive(Serialize, Deserialize)]
pub struct Agents {
    /// The minimum number of agents, from `--agents`.
    pub min: u8,
    /// The maximum number of agents, from `--max-agents`.
    pub max: u8,
    /// All agents.
    pub names: BTreeSet<String>,
    /// The agents that the autoscaler added.
    pub autoscaled: BTreeSet<String>,
    /// The unused names that are available for new agents, in order.
    pub free: Vec<String>,
    /// The node from which a new agent copies its kubelet settings.
    #[serde(rename = "model")]
    pub reference_node: String,
}

/// Returns a `/proc/self/fd` path to the socket that fits the `sun_path` length limit, and the
/// directory handle that must stay open while that path is used.
pub fn short_address(socket: &Path) -> Result<(PathBuf, File)> {
    let (directory, name) =
        socket.parent().zip(socket.file_name()).context("not the path of a socket")?;
    let directory = File::open(directory)?;
    Ok((Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string()).join(name), directory))
}

pub async fn read_message(stream: &mut UnixStream) -> std::io::Result<Vec<u8>> {
    let mut message = Vec::new();
    stream.take(MESSAGE_BYTES_MAX).read_to_end(&mut message).await.map(|_| message)
}

/// Sends a request to the supervisor. A change continues even if the caller disconnects.
pub async fn call(socket: &Path, request: &Request) -> Result<Agents> {
    let exchange = async {
        let (address, _directory) = short_address(socket)?;
        let mut stream = UnixStream::connect(address).await?;
        stream.write_all(&serde_json::to_vec(request)?).await?;
        stream.shutdown().await?;
        anyhow::Ok(serde_json::from_slice::<Outcome<Agents>>(&read_message(&mut stream).await?)?)
    };
    exchange
        .await
        .context("the local cluster's supervisor does not respond; `kontiki up` starts it")?
        .into_result()
}
