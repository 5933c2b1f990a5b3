//! `--cluster-reset`: makes a surviving server the only member of its cluster, keeping its data.
//!
//! The surviving server replaces the store's CA, so that former members can never replicate to it.
//! It also increases the cluster's epoch, so that former members exit as soon as they contact it.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kontiki_store::{Service, service::identity};

use super::{Options, enrollment, exclusion};
use crate::{
    keys, machine,
    routes::is_listening,
    state::{Phase, State, StateFile},
};

const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Resets the cluster and returns the store's revision. The server must be stopped. An interrupted
/// reset can be repeated.
pub async fn reset(options: Options) -> Result<i64> {
    let directory = options.directory();
    let no_member = || format!("{} holds no member of a cluster", directory.display());
    ensure!(directory.exists(), no_member());
    let lock = machine::lock_directory(&directory)?;
    exclusion::check(&directory)?;
    let mut state = State::read(&directory)?.with_context(no_member)?;
    ensure!(
        state.phase != Phase::Joining && identity::read(&options.store_directory())?.is_some(),
        no_member()
    );
    state.check_name(options.name.as_deref())?;
    state.settings.check(&options.requested_settings)?;

    let others: Vec<_> =
        state.servers.iter().copied().filter(|address| *address != state.address()).collect();
    let probes = futures::future::join_all(
        others.iter().map(|address| is_listening((*address, state.settings.api_port).into())),
    );
    let running_servers: Vec<String> = others
        .iter()
        .zip(probes.await)
        .filter(|(_, is_up)| *is_up)
        .map(|(address, _)| address.to_string())
        .collect();
    ensure!(
        running_servers.is_empty(),
        "other servers of this cluster are running: {}. With a quorum no reset is needed: start \
         this server normally. Without one, stop them first",
        running_servers.join(", ")
    );

    if !options.addresses.is_empty() {
        state.addresses.clone_from(&options.addresses);
    }
    ensure!(
        machine::local_addresses()?.contains(&state.address()),
        "this machine does not have the address {}; set --advertise-address",
        state.address()
    );
    state.phase = Phase::Resetting;
    StateFile::save(&directory, state.clone())?;
    crate::ca_rotation::files::recover(&directory)?;
    keys::replace_store_ca(&options.pki())?;
    state.servers = vec![state.address()];
    state.epoch += 1;
    let server = enrollment::finish_enrollment(options, state, lock)?;
    let mut store_options = server.store_options();
    store_options.force_new_cluster = true;
    let store = Service::start(store_options).await.context("start the store")?;
    let ready = tokio::time::timeout(START_TIMEOUT, store.ready()).await;
    let revision = store.revision();
    store.shutdown().await;
    ready.context("the store did not become ready")?.context("the store member failed")?;
    server.state.update(|state| state.phase = Phase::Member)?;
    Ok(revision)
}
