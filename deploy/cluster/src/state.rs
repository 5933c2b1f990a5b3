//! `node.json`: a machine's persistent identity and cluster state. It is first written when the
//! machine has been accepted.

use std::{
    fs,
    io::ErrorKind,
    net::IpAddr,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail, ensure};
use kontiki_host::files::{SECRET_FILE_MODE, write_atomically};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::{protocol, settings::Settings};

const FILE: &str = "node.json";
const SECRET_FILE: &str = "node-secret";
const VERSION: u32 = 1;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    version: u32,
    pub name: String,
    /// The addresses in the machine's certificate, the primary one first.
    pub addresses: Vec<IpAddr>,
    pub settings: Settings,
    /// Addresses of the voting members when they were last seen.
    pub servers: Vec<IpAddr>,
    /// See [`protocol::ClusterInfo::epoch`].
    pub epoch: u64,
    /// The [`protocol::ClusterInfo::rotation`] that the machine's certificates satisfy.
    pub rotation: String,
    /// The membership phase. Only meaningful for a server.
    pub phase: Phase,
    /// The `--pod-network` value that this server last applied or joined with. The cluster's
    /// setting is updated only if the flag differs from this value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_network: Option<kontiki_kubelet::network::routes::Mode>,
    /// The same for `--load-balancer-pool`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load_balancer_pool: Option<kontiki_controllers::load_balancer::pool::Pool>,
}

/// A server's membership phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// The first server, until it has created the default objects.
    Creating,
    /// The server has the keys, but has not yet observed its promotion to voter.
    Joining,
    /// A voting member.
    Member,
    /// A reset has begun and not finished.
    Resetting,
}

impl State {
    pub fn new(name: String, addresses: Vec<IpAddr>, settings: Settings, phase: Phase) -> Self {
        Self {
            version: VERSION,
            name,
            addresses,
            settings,
            servers: Vec::new(),
            epoch: 0,
            rotation: String::new(),
            phase,
            pod_network: None,
            load_balancer_pool: None,
        }
    }

    /// Reads the state in `directory`, if there is one.
    pub fn read(directory: &Path) -> Result<Option<Self>> {
        let path = directory.join(FILE);
        let text = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text.with_context(|| format!("read {}", path.display()))?,
        };
        let state: Self = serde_json::from_slice(&text)
            .with_context(|| format!("{} is damaged", path.display()))?;
        ensure!(
            state.version == VERSION,
            "{} was written by a newer version of Kontiki",
            path.display()
        );
        ensure!(!state.addresses.is_empty(), "{} is damaged: it has no address", path.display());
        Ok(Some(state))
    }

    pub fn address(&self) -> IpAddr {
        self.addresses[0]
    }

    /// API URLs of the known servers, excluding this machine.
    pub fn other_servers(&self) -> Vec<String> {
        let others = self.servers.iter().filter(|server| **server != self.address());
        others.map(|server| protocol::url(*server, self.settings.api_port)).collect()
    }

    /// Fails if `requested` differs from the name with which the machine joined.
    pub fn check_name(&self, requested: Option<&str>) -> Result<()> {
        match requested {
            Some(name) if name != self.name => {
                bail!("this machine joined its cluster as {} and cannot become {name}", self.name)
            }
            _ => Ok(()),
        }
    }
}

/// A [`State`] that is saved whenever it changes.
pub struct StateFile {
    path: PathBuf,
    state: Mutex<State>,
}

impl StateFile {
    /// Saves `state` in `directory`.
    pub fn save(directory: &Path, state: State) -> Result<Self> {
        let path = directory.join(FILE);
        write(&path, &state)?;
        Ok(Self { path, state: Mutex::new(state) })
    }

    pub fn get(&self) -> State {
        self.state.lock().clone()
    }

    /// Applies `change`; if the file cannot be written, the state stays as it was.
    pub fn update(&self, change: impl FnOnce(&mut State)) -> Result<()> {
        let mut state = self.state.lock();
        let mut changed = state.clone();
        change(&mut changed);
        if changed != *state {
            write(&self.path, &changed)?;
            *state = changed;
        }
        Ok(())
    }
}

fn write(path: &Path, state: &State) -> Result<()> {
    write_atomically(path, &serde_json::to_vec_pretty(state)?, SECRET_FILE_MODE)
}

/// Reads or creates the machine's [`protocol::NodeIdentity::secret`]. It is stored before it is
/// sent, so that a join whose response was lost can be repeated.
pub fn node_secret(directory: &Path) -> Result<String> {
    let path = directory.join(SECRET_FILE);
    if !path.exists() {
        write_atomically(
            &path,
            hex::encode(rand::random::<[u8; 32]>()).as_bytes(),
            SECRET_FILE_MODE,
        )?;
    }
    kontiki_node::files::read_text(&path)
}
