//! In-process members that use mutual TLS on loopback, for both peers and clients.

use std::net::SocketAddr;
use std::time::Duration;

use kontiki_store::kv::Kv;
use kontiki_store::{Handle, Options, Service, StartError, TlsFiles};

use crate::certificates::certificates;
use crate::common::{Running, unique_loopback_address};

/// Test timeout: ten times the expected failover time.
pub const TIMEOUT: Duration = Duration::from_secs(10);

/// The members, their addresses and their shared certificate.
pub struct Cluster {
    pub tls: TlsFiles,
    pub addresses: Vec<(SocketAddr, SocketAddr)>,
    pub members: Vec<Option<Running>>,
    pub directory: tempfile::TempDir,
    pub certificates_name_users: bool,
    /// Storage quota for members started after this is set.
    pub quota_bytes: u64,
}

impl Cluster {
    pub async fn start(size: usize) -> Self {
        let mut cluster = Self::new_stopped(size);
        for member in 0..size {
            cluster.start_member(member).await;
        }
        cluster
    }

    /// Creates a cluster without starting any member.
    pub fn new_stopped(size: usize) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let addresses: Vec<_> = (0..size).map(|_| unique_loopback_address()).collect();
        let tls = certificates(directory.path(), &addresses);
        let addresses = addresses
            .into_iter()
            .map(|ip| (SocketAddr::new(ip, 2379), SocketAddr::new(ip, 2380)))
            .collect();
        let members = (0..size).map(|_| None).collect();
        Self { directory, tls, addresses, members, certificates_name_users: false, quota_bytes: 0 }
    }

    pub async fn start_member(&mut self, member: usize) {
        self.try_start_member(member).await.unwrap();
    }

    pub async fn try_start_member(&mut self, member: usize) -> Result<(), StartError> {
        self.members[member] = Some(Running(Service::start(self.options(member)).await?));
        Ok(())
    }

    pub fn options(&self, member: usize) -> Options {
        let name = |member: usize| format!("m{member}");
        let (client, peer) = self.addresses[member];
        let mut options =
            Options::new(&name(member), self.directory.path().join(name(member)), client, peer);
        let addresses = self.addresses.iter().enumerate();
        options.initial_cluster = addresses
            .map(|(member, (_, peer))| (name(member), format!("https://{peer}")))
            .collect();
        options.advertise_client_urls = vec![format!("https://{client}")];
        options = options.with_client_tls(self.tls.clone()).with_peer_tls(self.tls.clone());
        options.certificates_name_users = self.certificates_name_users;
        options.quota_bytes = self.quota_bytes;
        options.flush_entries = 50;
        options.keep_entries = 50;
        options
    }

    pub async fn stop_member(&mut self, member: usize) {
        self.members[member].take().unwrap().shutdown().await;
    }

    pub fn member(&self, member: usize) -> &Handle {
        self.members[member].as_ref().unwrap()
    }

    pub fn any(&self) -> &Handle {
        self.members.iter().flatten().next().unwrap()
    }

    /// Waits until a running member reports a leader other than `excluded`, and returns the
    /// leader's index.
    pub async fn leader(&self, excluded: Option<u64>) -> usize {
        let mut leadership = self.any().leadership();
        let settled = leadership
            .wait_for(|observed| observed.leader_id.is_some() && observed.leader_id != excluded);
        let leader = tokio::time::timeout(TIMEOUT, settled).await.unwrap().unwrap().leader_id;
        let is_leader =
            |member: &Option<Running>| member.as_ref().map(|member| member.member_id()) == leader;
        self.members.iter().position(is_leader).unwrap()
    }
}
