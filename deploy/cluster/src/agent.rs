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
use kontiki_backoff::Exponential;
use kontiki_client::{Client, https::HttpsTransport};
use kontiki_host::files::{PUBLIC_FILE_MODE, write_atomically};
use kontiki_kubelet::health::NodeHealth;
use kontiki_node::{agent, client, files, sleep_with_jitter};
use kontiki_pki::CertificateKeyPair;
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use crate::{
    ca_rotation,
    certificates::{self, Validity},
    join_client::{self, CallError, JoinConfig, ServerUrl},
    machine,
    protocol::{self, ClusterInfo, IssuedCertificate, NodeIdentity, Role},
    routes::is_listening,
    settings::{RequestedSettings, Settings},
    state::{self, Phase, State, StateFile},
    tasks::firewall,
};

/// Poll interval for the server list and for a pending rotation.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The delay between two long polls.
const LONG_POLL_DELAY: Duration = Duration::from_secs(1);
/// Interval of the local check whether the certificate is due for renewal.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
const RENEWAL_BACKOFF: Exponential =
    Exponential::new(Duration::from_secs(2), Duration::from_secs(10));
const CLOCK_SKEW_RETRY_DELAY: Duration = Duration::from_secs(15);
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const ADDRESS_MISSES_MAX: u32 = 3;
pub(crate) const KUBELET_CERTIFICATE: &str = "kubelet";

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
    pub join: JoinConfig,
    /// Cluster-wide settings that flags specify.
    pub requested_settings: RequestedSettings,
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
    pub certificate: files::CertKeyPaths,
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
        let certificate = certificates::paths(pki, KUBELET_CERTIFICATE);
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
pub struct EnrolledAgent {
    options: Options,
    pki: PathBuf,
    state: StateFile,
    /// The machine's current addresses, which may not be in its certificate yet.
    addresses: Vec<IpAddr>,
    _lock: File,
    ca_hint: watch::Sender<ca_rotation::agent::Hint>,
    /// Serializes renewals, so that a delayed certificate from a former CA cannot replace a newer
    /// one.
    renewal_lock: tokio::sync::Mutex<()>,
    /// Whether, at the last check, the `--join` URL served the current epoch and no voter was
    /// directly reachable.
    needs_join_url: AtomicBool,
    /// Whether a server has refused the node's certificate since the last renewal.
    is_unauthorized: AtomicBool,
}

/// Joins the cluster at the first start. A later start contacts no server.
pub async fn enroll(options: Options) -> Result<EnrolledAgent> {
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
            state.settings.check(&options.requested_settings)?;
            options.join.check_same_cluster(
                &files::read_text(&pki.join("ca.crt"))?,
                &options.data_dir,
                &options.rejoin_hint(),
            )?;
            state
        }
        None => {
            join(&options, &pki, machine::node_name(options.name.as_deref())?, &addresses).await?
        }
    };
    crate::install::update_mount_dependency(Role::Agent);
    Ok(EnrolledAgent {
        state: StateFile::save(&options.data_dir, state)?,
        options,
        pki,
        addresses,
        _lock: lock,
        ca_hint: watch::Sender::default(),
        renewal_lock: tokio::sync::Mutex::default(),
        needs_join_url: AtomicBool::new(false),
        is_unauthorized: AtomicBool::new(false),
    })
}

/// A request for a certificate, and the private key for it.
fn new_certificate_request(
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
    let (node, key) = new_certificate_request(options, name.clone(), addresses)?;
    let (_, info, response) =
        options.join.send(Role::Agent, node, options.requested_settings.clone()).await?;
    let IssuedCertificate { certificate, rotation } =
        response.issued.context("the server issued no certificate")?;
    write_atomically(&pki.join("ca.crt"), info.ca.as_bytes(), PUBLIC_FILE_MODE)?;
    certificates::write(pki, KUBELET_CERTIFICATE, &CertificateKeyPair { certificate, key })?;
    let mut state = State::new(name, addresses.to_vec(), response.settings, Phase::Member);
    state.servers = info.servers;
    state.epoch = info.epoch;
    state.rotation = rotation;
    tracing::info!(name = %state.name, "joined the cluster");
    Ok(state)
}

impl EnrolledAgent {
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
        machine_shutdown: CancellationToken,
    ) -> Result<Exit> {
        options.reserved.servers.extend(self.state.get().settings.vip.map(IpAddr::V4));
        agent::warn_if_rotation_is_ignored(&options, true);
        let transport = agent::connect(&options)?;
        let _firewall =
            AbortOnDropHandle::new(tokio::spawn(firewall::run(options.cluster_cidr.clone())));
        let (rotation_sender, rotation) = watch::channel(None);
        let (renewal_sender, renewal) = watch::channel(None);
        let stop = cancel.child_token();
        let mut has_address_changed = false;
        let stop_on_address_change = async {
            self.wait_for_new_address().await;
            has_address_changed = true;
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
            result = agent::run_with(options, Arc::clone(&transport), Some(renewal), NodeHealth::default(), stop.clone(), machine_shutdown.clone()) => result?,
            () = self.watch_cluster_info(transport, rotation_sender) => {}
            () = self.keep_certificate_current(rotation, renewal_sender) => {}
            () = rotate_cas => {}
            () = stop_on_address_change => {}
        }
        Ok(if has_address_changed && !cancel.is_cancelled() && !machine_shutdown.is_cancelled() {
            Exit::AddressChanged
        } else {
            Exit::Stopped
        })
    }

    /// Waits until the auto-detected node address has been missing for several checks and a server
    /// is reachable from a different address.
    async fn wait_for_new_address(&self) {
        let mut misses = 0;
        while misses < ADDRESS_MISSES_MAX || !self.can_reach_any_server().await {
            sleep_with_jitter(ADDRESS_CHECK_INTERVAL).await;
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

    async fn watch_cluster_info(
        &self,
        transport: Arc<HttpsTransport>,
        rotation: watch::Sender<Option<String>>,
    ) {
        let client = Client::new(transport.clone(), &client::user_agent("kubelet"));
        let mut known_digest = String::new();
        loop {
            let path = format!("{}?known={known_digest}", protocol::INFO);
            let poll = async {
                let response = client.request(http::Method::GET, path, "", Bytes::new()).await;
                if response
                    .as_ref()
                    .is_err_and(|error| error.status().is_some_and(|status| status.code == 401))
                {
                    self.is_unauthorized.store(true, Ordering::Relaxed);
                }
                let Some(info) = serde_json::from_slice::<Option<ClusterInfo>>(&response?)? else {
                    return Ok(LONG_POLL_DELAY);
                };
                known_digest.clone_from(&info.digest);
                self.apply_cluster_info(info, &rotation).map(|()| POLL_INTERVAL)
            };
            // Log at debug level only, because the kubelet already reports an unreachable API
            // server.
            let polled = poll.await.inspect_err(|error| {
                tracing::debug!("cannot update the list of servers: {error:#}");
            });
            if polled.as_ref().is_err_and(|error| format!("{error:#}").contains("UnknownIssuer")) {
                tracing::warn!(
                    "this machine does not trust the servers' CA; {}",
                    self.options.rejoin_hint()
                );
            }
            let needs_full_refresh = polled.is_err() || self.needs_join_url.load(Ordering::Relaxed);
            if needs_full_refresh {
                known_digest.clear();
            }
            if needs_full_refresh && self.state.get().epoch > 0 {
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
    fn apply_cluster_info(
        &self,
        info: ClusterInfo,
        rotation: &watch::Sender<Option<String>>,
    ) -> Result<()> {
        let is_current = info.epoch >= self.state.get().epoch;
        if !is_current {
            tracing::warn!(
                servers = ?info.servers,
                "refusing a server that belongs to the cluster from before a reset or restore",
            );
        }
        ensure!(is_current && !info.servers.is_empty(), "the server's member list is outdated");
        self.state.update(|state| {
            state.servers = info.servers;
            state.epoch = info.epoch;
        })?;
        rotation.send_replace(info.rotation);
        let hint = ca_rotation::agent::Hint { epoch: info.epoch, ca_step: info.ca_step };
        self.ca_hint.send_if_modified(|current| std::mem::replace(current, hint.clone()) != hint);
        Ok(())
    }

    /// Fetches the list of voters from the `--join` URL. Returns true if no voter is directly
    /// reachable, so that the URL is needed.
    async fn check_join_url(&self, rotation: &watch::Sender<Option<String>>) -> Result<bool> {
        let tls = join_client::tls_config_with_ca(&files::read_text(&self.pki.join("ca.crt"))?)?;
        self.apply_cluster_info(
            join_client::fetch_info(&self.options.join.server, &tls).await?,
            rotation,
        )?;
        Ok(!self.can_reach_any_server().await)
    }

    async fn can_reach_any_server(&self) -> bool {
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
        let mut retry = 0;
        loop {
            let state = self.state.get();
            // A lagging server may report an outdated rotation, so renew at most once per report.
            let is_rotated = rotation.has_changed().unwrap_or(false)
                && rotation
                    .borrow_and_update()
                    .as_ref()
                    .is_some_and(|rotation| *rotation != state.rotation);
            let has_failed =
                self.is_unauthorized.swap(false, Ordering::Relaxed) || failure.borrow().is_some();
            if is_rotated
                || has_failed
                || self.is_renewal_due()
                || state.addresses != self.addresses
            {
                let error = match self.renew(state.name).await {
                    Ok(()) if self.is_renewal_due() => {
                        interval = CLOCK_SKEW_RETRY_DELAY;
                        // A failure that follows is retried after the maximum delay.
                        retry = u32::MAX;
                        Some(
                            "the new certificate is already due for renewal; check this machine's \
                             clock"
                                .to_owned(),
                        )
                    }
                    Ok(()) => {
                        interval = RENEWAL_INTERVAL;
                        retry = 0;
                        None
                    }
                    Err(error) => {
                        interval = RENEWAL_BACKOFF.delay(retry);
                        retry = retry.saturating_add(1);
                        Some(format!("{error:#}"))
                    }
                };
                if let Some(error) = &error {
                    tracing::warn!("cannot renew the node's certificate: {error}");
                    kontiki_kubelet::metrics::count_renewal_failure();
                }
                failure.send_replace(error);
            }
            sleep_with_jitter(interval).await;
        }
    }

    fn is_renewal_due(&self) -> bool {
        let validity =
            Validity::read_pem_file(&certificates::path(&self.pki, KUBELET_CERTIFICATE)).ok();
        validity.is_none_or(|validity| validity.needs_renewal(Timestamp::now()))
    }

    async fn renew(&self, name: String) -> Result<()> {
        let _guard = self.renewal_lock.lock().await;
        let tls = join_client::tls_config_with_ca(&files::read_text(&self.pki.join("ca.crt"))?)?;
        let (node, key) = new_certificate_request(&self.options, name.clone(), &self.addresses)?;
        let mut last_error = anyhow!("no server is known");
        let mut rejection = None;
        for server in self.servers() {
            let rotation = match join_client::renew(&server, &tls, &node).await {
                Ok(IssuedCertificate { certificate, rotation }) => {
                    certificates::write(
                        &self.pki,
                        KUBELET_CERTIFICATE,
                        &CertificateKeyPair { certificate, key },
                    )?;
                    rotation
                }
                Err(CallError::Denied(reason)) if self.options.join.token.is_ok() => {
                    join(&self.options, &self.pki, name, &self.addresses)
                        .await
                        .context(reason)?
                        .rotation
                }
                Err(CallError::Denied(reason)) => {
                    rejection = Some(anyhow!("{server}: {reason}"));
                    continue;
                }
                Err(error) => {
                    last_error = anyhow!("{server}: {error}");
                    continue;
                }
            };
            tracing::info!("renewed the node's certificate");
            return self.state.update(|state| {
                state.rotation = rotation;
                state.addresses.clone_from(&self.addresses);
            });
        }
        Err(rejection.unwrap_or(last_error))
    }
}
