//! Handles the operator's and the agents' requests about a rotation.

use kontiki_api::status::Status;

use super::{
    CaRotation, IN_PROGRESS, Stage,
    agent::Assignment,
    record::{self, Record, Report},
    server::participants,
    storage,
};
use crate::{
    encryption, machine,
    protocol::RotationStep,
    routes::{denied, unavailable},
    server::Running,
};

fn conflict(reason: impl std::fmt::Display) -> Status {
    Status::failure(409, "Conflict", reason.to_string())
}

/// Fails during a rotation, because a machine that joined then would miss the earlier stages.
pub async fn check_can_join(running: &Running) -> Result<(), Status> {
    let stored = storage::read(&running.store).await.map_err(unavailable)?;
    if stored.active().is_some() { Err(conflict(IN_PROGRESS)) } else { Ok(()) }
}

pub async fn status(running: &Running) -> Result<CaRotation, Status> {
    let record = storage::read(&running.store).await.map_err(unavailable)?.record;
    let record = record.ok_or_else(|| {
        conflict("no rotation of the CAs has begun; run `kontiki cert rotate-ca`")
    })?;
    let machines = participants(running, record.stage.needs_agents()).await.map_err(unavailable)?;
    let mut waiting_for = record::pending(&record, &machines);
    if record.stage == Stage::Rekeying
        && let Some(rotation) = encryption::status(running).await.map_err(unavailable)?
    {
        waiting_for = rotation.waiting_for;
    }
    let mut kept = Vec::new();
    for machine in machines {
        kept.extend(
            machine
                .report
                .iter()
                .flat_map(|report| &report.kept)
                .map(|flag| format!("{flag} of {}", machine.name)),
        );
    }
    Ok(CaRotation {
        ca: record.ca(),
        id: record.id,
        stage: record.stage,
        switched: record.switched,
        waiting_for,
        kept,
    })
}

/// Starts a rotation unless one is in progress.
pub async fn start(running: &Running) -> Result<CaRotation, Status> {
    let stored = storage::read(&running.store).await.map_err(unavailable)?;
    if stored.active().is_none() {
        record::check_upgraded(&participants(running, true).await.map_err(unavailable)?)
            .map_err(conflict)?;
        let keys = encryption::storage::read(&running.store).await.map_err(unavailable)?;
        if keys.record.as_ref().is_none_or(|record| record.step == RotationStep::Done) {
            let record = Record::begin(running.server.state.get().epoch);
            storage::begin(&running.store, stored.version, keys.version, &record)
                .await
                .map_err(unavailable)?;
        }
        if storage::read(&running.store).await.map_err(unavailable)?.active().is_none() {
            return Err(conflict(
                "a rotation of the encryption key is in progress; finish it with `kontiki secrets \
                 rotate-key`",
            ));
        }
    }
    status(running).await
}

/// Allows the rotation `id` to drop the old CAs. Repeating the request has no effect.
pub async fn confirm(running: &Running, id: &str) -> Result<CaRotation, Status> {
    let stored = storage::read(&running.store).await.map_err(unavailable)?;
    let record = stored
        .record
        .as_ref()
        .filter(|record| record.id == id && record.stage >= Stage::Confirming);
    let record = record.ok_or_else(|| {
        conflict("the rotation is not ready to be confirmed; run `kontiki cert rotate-ca`")
    })?;
    if record.stage == Stage::Confirming {
        storage::replace(&running.store, stored.version, &record.next(jiff::Timestamp::now()))
            .await
            .map_err(unavailable)?;
    }
    status(running).await
}

/// The node as which a user is authenticated.
pub fn node_name<'a>(user: &'a str, groups: &[String]) -> Result<&'a str, Status> {
    let is_node = groups.iter().any(|group| group == "system:nodes");
    let name = user
        .strip_prefix("system:node:")
        .filter(|name| is_node && machine::check_name(name).is_ok());
    name.ok_or_else(|| denied("only a node can acknowledge a stage of a rotation"))
}

/// Records that the agent `name` has completed the step `done`, and returns its next one, if any.
pub async fn acknowledge(
    running: &Running,
    name: &str,
    done: &str,
) -> Result<Option<Assignment>, Status> {
    let store = &running.store;
    let key = storage::agent_key(name);
    let stored = storage::read(store).await.map_err(unavailable)?;
    let known = storage::report(store, &key).await.map_err(unavailable)?;
    let record = stored.active().filter(|record| record.stage.needs_agents());
    let mut report: Report = known.clone().unwrap_or_default();
    if record.is_some_and(|record| record.step() == done) {
        done.clone_into(&mut report.step);
    }
    if known.as_ref() != Some(&report)
        && !storage::acknowledge(store, stored.version, key, &report).await.map_err(unavailable)?
    {
        return Err(unavailable("the rotation has entered another stage"));
    }
    let record = record.filter(|record| record.step() != report.step);
    Ok(record.map(|record| Assignment {
        step: record.step(),
        stage: record.stage,
        ca: record.ca(),
    }))
}
