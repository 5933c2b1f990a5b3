//! An agent that joins with a token, discovers the cluster's servers and renews its own
//! certificate.

use std::{
    fs::File,
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use jiff::Timestamp;
use kontiki_client::{Client, https::HttpsTransport};
use kontiki_host::files::{PUBLIC, write_atomically};
use kontiki_node::{agent, client, files, sleep_with_jitter};
use kontiki_pki::Pair;
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use crate::{
    ca_rotation,
    certificates::{self, Validity},
    join_client::{self, CallError, Join, ServerUrl},
    machine,
    protocol::{self, Info, Issued, NodeIdentity, Role},
    routes::is_listening,
    settings::{Requested, Settings},
    state::{self, Phase, State, StateFile},
    tasks::firewall,
};

/// Poll interval for the server list and for a pending rotation.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a long poll.
const LONG_POLL_PAUSE: Duration = Duration::from_secs(1);
/// Interval of the local check whether the certificate is due for renewal.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
const RENEWAL_BACKOFF_MAX: Duration = Duration::from_secs(10);
const CLOCK_BACKOFF: Duration = Duration::from_secs(15);
const ADDRESS_INTERVAL: Duration = Duration::from_secs(1);
const ADDRESS_MISSES_MAX: u32 = 3;
pub(crate) const CERTIFICATE: &str = "kubelet";

/// An agent's options for joining a cluster.
pub struct Options {
    /// The agent's data directory.
    pub data_dir: PathBuf,
    /// The node's name; the host name by default.
    pub name: Option<String>,
    /// The node's addresses. If empty, the source address of the route to the server is used.
    pub addresses: Vec<IpAddr>,
    /// The kubelet's port, which must be free.
    pub kubelet_port: u16,
    /// The server and the token.
    pub join: Join,
    /// Cluster-wide settings that flags specify.
    pub requested: Requested,
}

impl Options {
    /// Names only the state file, because the data directory also holds the node's volumes.
    fn rejoin_hint(&self) -> String {
        format!(
            "to join again and keep its volumes, stop the agent, delete {} and start it with a \
             new token",
            self.data_dir.join("node.json").display()
        )
    }
}

/// The part of [`agent::Options`] that comes from the cluster.
pub struct Identity {
    /// Name of the node.
    pub name: String,
    pub addresses: Vec<IpAddr>,
    /// URLs of the API servers.
    pub servers: Vec<String>,
    /// The cluster's CA certificate.
    pub ca: PathBuf,
    /// The node's certificate.
    pub certificate: files::Pair,
    /// Service address of the cluster DNS.
    pub cluster_dns: Ipv4Addr,
    /// The cluster's pod CIDRs.
    pub cluster_cidr: String,
    /// DNS suffix of Services and pods.
    pub cluster_domain: String,
}

impl Identity {
    pub(super) fn new(state: State, pki: &std::path::Path, servers: Vec<String>) -> Result<Self> {
        let cluster_dns = state.settings.cluster_dns()?;
        let Settings { cluster_cidr, cluster_domain, .. } = state.settings;
        let ca = pki.join("ca.crt");
        let certificate = certificates::paths(pki, CERTIFICATE);
        Ok(Self {
            name: state.name,
            addresses: state.addresses,
            servers,
            ca,
            certificate,
            cluster_dns,
            cluster_cidr,
            cluster_domain,
        })
    }
}

/// The reason why an agent exited. Its containers keep running.
#[derive(PartialEq, Eq)]
pub enum Exit {
    /// The agent was cancelled.
    Stopped,
    /// The machine's address changed. The caller must drop the async runtime and enroll again.
    AddressChanged,
}

/// An agent that has a certificate.
pub struct Enrolled {
    options: Options,
    pki: PathBuf,
    state: StateFile,
    /// The machine's current addresses, which may not be in its certificate yet.
    addresses: Vec<IpAddr>,
    _lock: File,
    ca_hint: watch::Sender<ca_rotation::agent::Hint>,
    /// Serializes renewals, so that a delayed certificate from a former CA cannot replace a newer
    /// one.
    renewing: tokio::sync::Mutex<()>,
    /// Whether, at the last check, the `--join` URL served the current epoch and no voter was
    /// directly reachable.
    needs_join_url: AtomicBool,
    /// Whether a server has refused the node's certificate since the last renewal.
    is_refused: AtomicBool,
}

/// Joins the cluster at the first start. A later start contacts no server.
pub async fn enroll(options: Options) -> Result<Enrolled> {
    machine::check_can_run_pods()?;
    let lock = machine::lock_directory(&options.data_dir)?;
    machine::check_ports(&[(Ipv4Addr::UNSPECIFIED.into(), options.kubelet_port, "kubelet")])?;
    let pki = options.data_dir.join("pki");
    let stored = State::read(&options.data_dir)?;
    let local = machine::local_addresses()?;
    let addresses = match &stored {
        _ if !options.addresses.is_empty() => options.addresses.clone(),
        Some(state) if state.addresses.iter().all(|address| local.contains(address)) => {
            state.addresses.clone()
        }
        _ => vec![machine::default_address(options.join.server.resolve().await, "--node-ip")?],
    };
    let state = match stored {
        Some(state) => {
            state.check_name(options.name.as_deref())?;
            state.settings.check(&options.requested)?;
            options.join.check_same_cluster(
                &files::read_text(&pki.join("ca.crt"))?,
                &options.data_dir,
                &options.rejoin_hint(),
            )?;
            state
        }
        None => join(&options, &pki, machine::name(options.name.as_deref())?, &addresses).await?,
    };
    crate::install::update_mount_dependency(Role::Agent);
    Ok(Enrolled {
        state: StateFile::save(&options.data_dir, state)?,
        options,
        pki,
        addresses,
        _lock: lock,
        ca_hint: watch::Sender::new((0, None)),
        renewing: tokio::sync::Mutex::default(),
        needs_join_url: AtomicBool::new(false),
        is_refused: AtomicBool::new(false),
    })
}

/// A request for a certificate, and the private key for it.
fn identity(
    options: &Options,
    name: String,
    addresses: &[IpAddr],
) -> Result<(NodeIdentity, String)> {
    let (key, public_key) = certificates::generate_key()?;
    Ok((
        NodeIdentity {
            name,
            secret: state::node_secret(&options.data_dir)?,
            addresses: addresses.to_vec(),
            public_key,
        },
        key,
    ))
}

async fn join(
    options: &Options,
    pki: &std::path::Path,
    name: String,
    addresses: &[IpAddr],
) -> Result<State> {
    let (node, key) = identity(options, name.clone(), addresses)?;
    let (_, info, response) =
        options.join.send(Role::Agent, node, options.requested.clone()).await?;
    let Issued { certificate, rotation } =
        response.issued.context("the server issued no certificate")?;
    write_atomically(&pki.join("ca.crt"), info.ca.as_bytes(), PUBLIC)?;
    certificates::write(pki, CERTIFICATE, &Pair { certificate, key })?;
    let mut state = State::new(name, addresses.to_vec(), response.settings, Phase::Member);
    (state.servers, state.epoch, state.rotation) = (info.servers, info.epoch, rotation);
    tracing::info!(name = %state.name, "joined the cluster");
    Ok(state)
}

impl Enrolled {
    /// The node's identity, for [`agent::Options`].
    pub fn identity(&self) -> Result<Identity> {
        let mut state = self.state.get();
        state.addresses.clone_from(&self.addresses);
        Identity::new(state, &self.pki, self.server_urls())
    }

    /// The known servers, followed by the `--join` URL, which may be a load balancer. After a reset
    /// or restore, the `--join` URL may point to a former server, so it is then included only if
    /// `needs_join_url` is set or no server is known.
    fn servers(&self) -> Vec<ServerUrl> {
        let state = self.state.get();
        let mut servers: Vec<_> = state
            .servers
            .iter()
            .map(|address| ServerUrl::new(*address, state.settings.api_port))
            .collect();
        // Agents start with different servers, to spread their connections.
        let first = state.name.bytes().map(usize::from).sum::<usize>().checked_rem(servers.len());
        servers.rotate_left(first.unwrap_or(0));
        let is_usable =
            state.epoch == 0 || servers.is_empty() || self.needs_join_url.load(Ordering::Relaxed);
        if is_usable && !servers.contains(&self.options.join.server) {
            servers.push(self.options.join.server.clone());
        }
        servers
    }

    fn server_urls(&self) -> Vec<String> {
        self.servers().iter().map(ServerUrl::to_string).collect()
    }

    /// Runs the agent as [`agent::run`] does, and keeps its server list, its certificate and the
    /// host's firewall current.
    pub async fn run(
        self,
        mut options: agent::Options,
        cancel: CancellationToken,
        machine_stops: CancellationToken,
    ) -> Result<Exit> {
        options.reserved.servers.extend(self.state.get().settings.vip.map(IpAddr::V4));
        agent::warn_if_rotation_is_ignored(&options, true);
        let transport = agent::connect(&options)?;
        let _firewall =
            AbortOnDropHandle::new(tokio::spawn(firewall::run(options.cluster_cidr.clone())));
        let (rotation_sender, rotation) = watch::channel(None);
        let (renewal_sender, renewal) = watch::channel(None);
        let stop = cancel.child_token();
        let mut has_moved = false;
        let stop_after_move = async {
            self.wait_for_new_address().await;
            has_moved = true;
            stop.cancel();
            std::future::pending::<()>().await;
        };
        let rotate_cas = Box::pin(ca_rotation::agent::run(
            Client::new(transport.clone(), &client::user_agent("kubelet")),
            &self.options.data_dir,
            self.ca_hint.subscribe(),
            || self.renew(self.state.get().name),
        ));
        tokio::select! {
            result = agent::run_with(options, Arc::clone(&transport), Some(renewal), stop.clone(), machine_stops.clone()) => result?,
            () = self.follow_cluster(transport, rotation_sender) => {}
            () = self.keep_certificate_current(rotation, renewal_sender) => {}
            () = rotate_cas => {}
            () = stop_after_move => {}
        }
        Ok(if has_moved && !cancel.is_cancelled() && !machine_stops.is_cancelled() {
            Exit::AddressChanged
        } else {
            Exit::Stopped
        })
    }

    /// Waits until the auto-detected node address has been missing for several checks and a server
    /// is reachable from a different address.
    async fn wait_for_new_address(&self) {
        let mut misses = 0;
        while misses < ADDRESS_MISSES_MAX || !self.reaches_a_server().await {
            sleep_with_jitter(ADDRESS_INTERVAL).await;
            misses = if self.options.addresses.is_empty()
                && !kontiki_node::preflight::has_address(self.addresses[0])
            {
                misses + 1
            } else {
                0
            };
        }
        tracing::warn!(
            former = %self.addresses[0],
            "the machine's address has changed; restarting the agent",
        );
    }

    async fn follow_cluster(
        &self,
        transport: Arc<HttpsTransport>,
        rotation: watch::Sender<Option<String>>,
    ) {
        let client = Client::new(transport.clone(), &client::user_agent("kubelet"));
        let mut known = String::new();
        loop {
            let path = format!("{}?known={known}", protocol::INFO);
            let poll = async {
                let response = client.request(http::Method::GET, path, "", Bytes::new()).await;
                if response
                    .as_ref()
                    .is_err_and(|error| error.status().is_some_and(|status| status.code == 401))
                {
                    self.is_refused.store(true, Ordering::Relaxed);
                }
                let Some(info) = serde_json::from_slice::<Option<Info>>(&response?)? else {
                    return Ok(LONG_POLL_PAUSE);
                };
                known.clone_from(&info.digest);
                self.adopt(info, &rotation).map(|()| POLL_INTERVAL)
            };
            // Log at debug level only, because the kubelet already reports an unreachable API
            // server.
            let polled = poll.await.inspect_err(|error| {
                tracing::debug!("cannot update the list of servers: {error:#}")
            });
            if polled.as_ref().is_err_and(|error| format!("{error:#}").contains("UnknownIssuer")) {
                tracing::warn!(
                    "this machine does not trust the servers' CA; {}",
                    self.options.rejoin_hint()
                );
            }
            let is_unsettled = polled.is_err() || self.needs_join_url.load(Ordering::Relaxed);
            if is_unsettled {
                known.clear();
            }
            if is_unsettled && self.state.get().epoch > 0 {
                self.needs_join_url.store(
                    self.check_join_url(&rotation).await.unwrap_or(false),
                    Ordering::Relaxed,
                );
            }
            if let Err(error) = transport.set_servers(&self.server_urls()) {
                tracing::warn!("cannot update the list of servers: {error}");
            }
            sleep_with_jitter(polled.unwrap_or(POLL_INTERVAL)).await;
        }
    }

    /// Stores a server's cluster info, unless it is from an older epoch.
    fn adopt(&self, info: Info, rotation: &watch::Sender<Option<String>>) -> Result<()> {
        let is_current = info.epoch >= self.state.get().epoch;
        if !is_current {
            tracing::warn!(
                servers = ?info.servers,
                "refusing a server that belongs to the cluster from before a reset or restore",
            );
        }
        ensure!(is_current && !info.servers.is_empty(), "the server's member list is outdated");
        self.state.update(|state| (state.servers, state.epoch) = (info.servers, info.epoch))?;
        rotation.send_replace(info.rotation);
        let hint = (info.epoch, info.ca_step);
        self.ca_hint.send_if_modified(|known| std::mem::replace(known, hint.clone()) != hint);
        Ok(())
    }

    /// Fetches the list of voters from the `--join` URL. Returns true if no voter is directly
    /// reachable, so that the URL is needed.
    async fn check_join_url(&self, rotation: &watch::Sender<Option<String>>) -> Result<bool> {
        let tls = join_client::trusting(&files::read_text(&self.pki.join("ca.crt"))?)?;
        self.adopt(join_client::info(&self.options.join.server, &tls).await?, rotation)?;
        Ok(!self.reaches_a_server().await)
    }

    async fn reaches_a_server(&self) -> bool {
        let state = self.state.get();
        let probes = state
            .servers
            .iter()
            .map(|server| is_listening((*server, state.settings.api_port).into()));
        futures::future::join_all(probes).await.contains(&true)
    }

    async fn keep_certificate_current(
        &self,
        mut rotation: watch::Receiver<Option<String>>,
        failure: watch::Sender<Option<String>>,
    ) {
        let mut interval = RENEWAL_INTERVAL;
        loop {
            let state = self.state.get();
            // A lagging server may report an outdated rotation, so renew at most once per report.
            let is_rotated = rotation.has_changed().unwrap_or(false)
                && rotation
                    .borrow_and_update()
                    .as_ref()
                    .is_some_and(|rotation| *rotation != state.rotation);
            let has_failed =
                self.is_refused.swap(false, Ordering::Relaxed) || failure.borrow().is_some();
            if is_rotated || has_failed || self.is_due() || state.addresses != self.addresses {
                let (next, error) = match self.renew(state.name).await {
                    Ok(()) if self.is_due() => (
                        CLOCK_BACKOFF,
                        Some(
                            "the new certificate is already due for renewal; check this machine's \
                             clock"
                                .to_owned(),
                        ),
                    ),
                    Ok(()) => (RENEWAL_INTERVAL, None),
                    Err(error) => {
                        (RENEWAL_BACKOFF_MAX.min(interval * 2), Some(format!("{error:#}")))
                    }
                };
                if let Some(error) = &error {
                    tracing::warn!("cannot renew the node's certificate: {error}");
                    kontiki_kubelet::metrics::renewal_failed();
                }
                failure.send_replace(error);
                interval = next;
            }
            sleep_with_jitter(interval).await;
        }
    }

    fn is_due(&self) -> bool {
        let validity = Validity::of_file(&certificates::path(&self.pki, CERTIFICATE)).ok();
        validity.is_none_or(|validity| validity.needs_renewal(Timestamp::now()))
    }

    async fn renew(&self, name: String) -> Result<()> {
        let _guard = self.renewing.lock().await;
        let tls = join_client::trusting(&files::read_text(&self.pki.join("ca.crt"))?)?;
        let (node, key) = identity(&self.options, name.clone(), &self.addresses)?;
        let mut last_error = anyhow!("no server is known");
        let mut refusal = None;
        for server in self.servers() {
            let rotation = match join_client::renew(&server, &tls, &node).await {
                Ok(Issued { certificate, rotation }) => {
                    certificates::write(&self.pki, CERTIFICATE, &Pair { certificate, key })?;
                    rotation
                }
                Err(CallError::Refused(reason)) if self.options.join.token.is_ok() => {
                    join(&self.options, &self.pki, name, &self.addresses)
                        .await
                        .context(reason)?
                        .rotation
                }
                Err(CallError::Refused(reason)) => {
                    refusal = Some(anyhow!("{server}: {reason}"));
                    continue;
                }
                Err(error) => {
                    last_error = anyhow!("{server}: {error}");
                    continue;
                }
            };
            tracing::info!("renewed the node's certificate");
            return self.state.update(|state| {
                (state.rotation, state.addresses) = (rotation, self.addresses.clone())
            });
        }
        Err(refusal.unwrap_or(last_error))
    }
}
