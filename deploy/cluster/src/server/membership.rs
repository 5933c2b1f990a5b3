//! Makes a server a voting member of the store, and keeps a former member from running.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use anyhow::{Context, Result, anyhow, bail};
use bytes::Bytes;
use http::Method;
use kontiki_client::Client;
use kontiki_node::{
    server::{self, PreparedServer},
    sleep_with_jitter,
};
use kontiki_store::{
    kv::Kv,
    service::identity::{self, Identity},
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{EnrolledServer, exclusion};
use crate::{
    join_client::{self, BUSY_TIMEOUT, ServerUrl},
    protocol::{self, AddMemberRequest, AddMemberResponse, Member},
    state::Phase,
};

/// How long a new member waits for the leader's first message.
const LEADER_CONTACT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the other servers may take to report their epoch.
const EPOCH_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(400);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Fails if another server reports a higher epoch, which means that the cluster was reset or
/// restored without this server.
pub(crate) async fn check_epoch(server: &EnrolledServer) -> Result<()> {
    let state = server.state.get();
    let tls = join_client::tls_config_with_ca(&server.ca_certificate()?)?;
    let has_higher_epoch = async |address| {
        let url = ServerUrl::new(address, state.settings.api_port);
        let info = tokio::time::timeout(EPOCH_PROBE_TIMEOUT, join_client::fetch_info(&url, &tls))
            .await
            .ok()?
            .ok()?;
        (info.epoch > state.epoch).then_some(address)
    };
    // A cluster that was restored at other addresses is reachable only at its VIP.
    let vip = state.settings.vip.filter(|_| state.phase != Phase::Creating).map(IpAddr::V4);
    let others =
        state.servers.iter().copied().filter(|address| *address != state.address()).chain(vip);
    match futures::future::join_all(others.map(has_higher_epoch)).await.into_iter().flatten().next()
    {
        Some(address) => Err(exclusion::record(
            &server.options.directory(),
            &format!("the cluster was reset on {address}, without this server"),
        )),
        None => Ok(()),
    }
}

/// Starts the store and waits until the member is a voter. Returns `None` if `cancel` fires first.
pub(super) async fn start(
    server: &EnrolledServer,
    prepared: PreparedServer,
    cancel: &CancellationToken,
) -> Result<Option<server::ServerWithStore>> {
    let Some(added) = cancel.run_until_cancelled(ensure_added(server)).await else {
        return Ok(None);
    };
    added?;
    let member = prepared.start_store().await?;
    if server.state.get().phase != Phase::Joining {
        if let Err(error) = super::relocation::update_peer_url(server, &member.store).await {
            member.store.shutdown().await;
            return Err(error);
        }
        return Ok(Some(member));
    }
    match cancel.run_until_cancelled(wait_for_promotion(server, &member.store)).await {
        Some(Ok(())) => {
            tracing::info!(
                id = format!("{:x}", member.store.member_id()),
                "joined the cluster as a voting member"
            );
            server.state.update(|state| state.phase = Phase::Member)?;
            Ok(Some(member))
        }
        None => {
            member.store.shutdown().await;
            Ok(None)
        }
        Some(Err(error)) => {
            let path = format!("{}/{:x}", protocol::MEMBERS, member.store.member_id());
            // Best effort: if this request fails, the leader removes the learner later. The next
            // start discards the learner's data.
            drop(cluster_client(server)?.request(Method::DELETE, path, "", Bytes::new()).await);
            member.store.shutdown().await;
            Err(error)
        }
    }
}

/// A client of the other servers.
fn cluster_client(server: &EnrolledServer) -> Result<Client> {
    let mut servers = server.state.get().other_servers();
    servers.extend(server.options.join.iter().map(|join| join.server.to_string()));
    server.admin_client(servers)
}

/// Registers the store as a learner, unless it is already a member or is about to create the
/// cluster.
async fn ensure_added(server: &EnrolledServer) -> Result<()> {
    check_epoch(server).await?;
    let state = server.state.get();
    let directory = server.options.store_directory();
    match (state.phase, identity::read(&directory)?) {
        (Phase::Resetting, _) => bail!(
            "a reset of this server was interrupted; run `kontiki server --cluster-reset` again"
        ),
        (Phase::Creating, _) | (Phase::Member, Some(_)) => return Ok(()),
        (Phase::Member, None) if state.other_servers().is_empty() => bail!(
            "{} is missing and no other server has a copy; mount its disk, or move {} away and \
             restore a backup",
            directory.display(),
            server.options.directory().display()
        ),
        (Phase::Joining, Some(stored)) => {
            // Discard the store data only if a quorum confirms that the member does not exist: its
            // promotion may have been committed just before a crash.
            if !is_confirmed_absent(&cluster_client(server)?, stored.member_id).await {
                return Ok(());
            }
            super::resync::discard_member(&directory)
                .with_context(|| format!("remove {}", directory.display()))?;
        }
        (Phase::Member | Phase::Joining, None) => {}
    }
    let request = AddMemberRequest { name: state.name, peer: server.peer_address() };
    let added = add(&cluster_client(server)?, &request)
        .await
        .context("cannot add this server to the store")?;
    server.state.update(|state| state.phase = Phase::Joining)?;
    kontiki_host::files::create_directory(&directory)?;
    Ok(identity::write(
        &directory,
        &Identity {
            cluster_id: added.cluster_id,
            member_id: added.member_id,
            members: BTreeMap::new(),
        },
    )?)
}

/// Whether a quorum confirms that it has no member `id`.
async fn is_confirmed_absent(client: &Client, id: u64) -> bool {
    let response = client
        .request(Method::GET, format!("{}?consistent=true", protocol::MEMBERS), "", Bytes::new())
        .await;
    let members = response.ok().and_then(|body| serde_json::from_slice::<Vec<Member>>(&body).ok());
    members.is_some_and(|members| members.iter().all(|member| member.id != id))
}

async fn add(client: &Client, request: &AddMemberRequest) -> Result<AddMemberResponse> {
    let body = Bytes::from(serde_json::to_vec(request)?);
    let start = Instant::now();
    let mut last_logged = String::new();
    loop {
        let error = match client
            .request(Method::POST, protocol::MEMBERS.to_owned(), "application/json", body.clone())
            .await
        {
            Ok(response) => return Ok(serde_json::from_slice(&response)?),
            Err(error) => error,
        };
        if error.status().is_some_and(|status| status.code < 500) || start.elapsed() > BUSY_TIMEOUT
        {
            return Err(error.into());
        }
        if error.to_string() != last_logged {
            last_logged = error.to_string();
            tracing::info!("retrying: {last_logged}");
        }
        sleep_with_jitter(RETRY_INTERVAL).await;
    }
}

/// Waits until the leader promotes this learner to a voter. There is no deadline for catching up,
/// because the time depends on the store's size.
async fn wait_for_promotion(server: &EnrolledServer, store: &kontiki_store::Handle) -> Result<()> {
    let wait = async {
        let mut leadership = store.leadership();
        if tokio::time::timeout(
            LEADER_CONTACT_TIMEOUT,
            leadership.wait_for(|state| state.leader_id.is_some()),
        )
        .await
        .is_err()
        {
            bail!(
                "the cluster's leader cannot reach this server at {}; check the firewall",
                server.peer_address()
            );
        }
        let mut last_progress_at = Instant::now();
        while !store
            .members()
            .iter()
            .any(|member| member.id == store.member_id() && !member.is_learner)
        {
            if last_progress_at.elapsed() > PROGRESS_INTERVAL {
                tracing::info!(revision = store.revision(), "catching up with the leader");
                last_progress_at = Instant::now();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    tokio::select! {
        result = wait => result,
        () = store.failed() => Err(anyhow!("the store member failed")),
        () = store.removed() => Err(anyhow!("this server was removed from the cluster while it was joining")),
    }
}
