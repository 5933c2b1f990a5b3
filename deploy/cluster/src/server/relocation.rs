//! Moves a cluster's only server to the address with which its machine has returned, as a container
//! or a laptop does.
//!
//! The member keeps its identity and only updates its peer URL, so an interrupted move continues at
//! the next start.

use std::{net::IpAddr, time::Duration};

use anyhow::{Context, Result};
use kontiki_proto::kontiki::store::v1::{Member, change_membership_request::Change};
use tokio::time::Instant;

use super::EnrolledServer;
use crate::{machine, state::State};

/// How long a starting machine may take to get its former address, as from DHCP.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const ELECTION_TIMEOUT: Duration = Duration::from_secs(120);

/// The addresses that replace those in `state`, if it is the only server's and the machine has lost
/// its address. `requested` are those of the flags.
pub(super) async fn new_addresses(
    state: &State,
    requested: &[IpAddr],
    flag: &str,
) -> Result<Option<Vec<IpAddr>>> {
    if state.servers != [state.address()] || requested.first() == Some(&state.address()) {
        return Ok(None);
    }
    let deadline = Instant::now() + ADDRESS_TIMEOUT;
    while !machine::has_address(state.address())? {
        if !requested.is_empty() {
            return Ok(Some(requested.to_vec()));
        }
        if Instant::now() > deadline {
            return Ok(Some(vec![machine::default_address(None, flag)?]));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(None)
}

/// Records the server's address in the store, if the server is its only member and has moved.
pub(super) async fn update_peer_url(
    server: &EnrolledServer,
    store: &kontiki_store::Handle,
) -> Result<()> {
    let peer_urls = vec![format!("https://{}", server.peer_address())];
    let members = store.members();
    if !matches!(
        &members[..],
        [only] if only.id == store.member_id() && only.peer_ur_ls != peer_urls,
    ) {
        return Ok(());
    }
    tokio::time::timeout(ELECTION_TIMEOUT, store.ready())
        .await
        .context("the store did not become ready")??;
    let member = Member { id: store.member_id(), peer_urls, ..Member::default() };
    store
        .member_change(Change::Update(member))
        .await
        .context("record the server's new address in the store")
}
