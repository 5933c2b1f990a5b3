//! Handles the operator's and the agents' requests about a rotation.

use kontiki_api::status::Status;

use super::{
    CaRotation, IN_PROGRESS, Stage,
    agent::Assignment,
    record::{self, MachineReport, Record},
    server::list_participants,
    storage,
};
use crate::{
    encryption, machine,
    protocol::RotationStep,
    routes::{forbidden, unavailable},
    server::ServerContext,
};

fn conflict(reason: impl std::fmt::Display) -> Status {
    Status::failure(409, "Conflict", reason.to_string())
}

/// Fails during a rotation, because a machine that joined then would miss the earlier stages.
pub async fn check_can_join(context: &ServerContext) -> Result<(), Status> {
    let stored = storage::read(&context.store).await.map_err(unavailable)?;
    if stored.active().is_some() { Err(conflict(IN_PROGRESS)) } else { Ok(()) }
}

pub async fn status(context: &ServerContext) -> Result<CaRotation, Status> {
    let record = storage::read(&context.store).await.map_err(unavailable)?.record;
    let record = record.ok_or_else(|| {
        conflict("no rotation of the CAs has begun; run `kontiki cert rotate-ca`")
    })?;
    let machines =
        list_participants(context, record.stage.needs_agents()).await.map_err(unavailable)?;
    let mut waiting_for = record::pending_machines(&record, &machines);
    if record.stage == Stage::Rekeying
        && let Some(rotation) = encryption::status(context).await.map_err(unavailable)?
    {
        waiting_for = rotation.waiting_for;
    }
    let mut operator_keys = Vec::new();
    for machine in machines {
        operator_keys.extend(
            machine
                .report
                .iter()
                .flat_map(|report| &report.operator_keys)
                .map(|flag| format!("{flag} of {}", machine.name)),
        );
    }
    Ok(CaRotation {
        ca: record.ca(),
        id: record.id,
        stage: record.stage,
        switched: record.switched,
        waiting_for,
        operator_keys,
    })
}

/// Starts a rotation unless one is in progress.
pub async fn start(context: &ServerContext) -> Result<CaRotation, Status> {
    let stored = storage::read(&context.store).await.map_err(unavailable)?;
    if stored.active().is_none() {
        record::check_upgraded(&list_participants(context, true).await.map_err(unavailable)?)
            .map_err(conflict)?;
        let keys = encryption::storage::read(&context.store).await.map_err(unavailable)?;
        if keys.record.as_ref().is_none_or(|record| record.step == RotationStep::Done) {
            let record = Record::new(context.server.state.get().epoch);
            storage::start_rotation(
                &context.store,
                stored.mod_revision,
                keys.mod_revision,
                &record,
            )
            .await
            .map_err(unavailable)?;
        }
        if storage::read(&context.store).await.map_err(unavailable)?.active().is_none() {
            return Err(conflict(
                "a rotation of the encryption key is in progress; finish it with `kontiki secrets \
                 rotate-key`",
            ));
        }
    }
    status(context).await
}

/// Allows the rotation `id` to drop the old CAs. Repeating the request has no effect.
pub async fn confirm(context: &ServerContext, id: &str) -> Result<CaRotation, Status> {
    let stored = storage::read(&context.store).await.map_err(unavailable)?;
    let record = stored
        .record
        .as_ref()
        .filter(|record| record.id == id && record.stage >= Stage::Confirming);
    let record = record.ok_or_else(|| {
        conflict("the rotation is not ready to be confirmed; run `kontiki cert rotate-ca`")
    })?;
    if record.stage == Stage::Confirming {
        storage::replace(&context.store, stored.mod_revision, &record.next(jiff::Timestamp::now()))
            .await
            .map_err(unavailable)?;
    }
    status(context).await
}

/// The node as which a user is authenticated.
pub fn node_name<'a>(user: &'a str, groups: &[String]) -> Result<&'a str, Status> {
    let is_node = groups.iter().any(|group| group == "system:nodes");
    let name = user
        .strip_prefix("system:node:")
        .filter(|name| is_node && machine::check_name(name).is_ok());
    name.ok_or_else(|| forbidden("only a node can acknowledge a stage of a rotation"))
}

/// Records that the agent `name` has completed the step `completed_step`, and returns its next one,
/// if any.
pub async fn acknowledge(
    context: &ServerContext,
    name: &str,
    completed_step: &str,
) -> Result<Option<Assignment>, Status> {
    let store = &context.store;
    let key = storage::agent_key(name);
    let stored = storage::read(store).await.map_err(unavailable)?;
    let stored_report = storage::read_report(store, &key).await.map_err(unavailable)?;
    let record = stored.active().filter(|record| record.stage.needs_agents());
    let mut report: MachineReport = stored_report.clone().unwrap_or_default();
    if record.is_some_and(|record| record.step() == completed_step) {
        completed_step.clone_into(&mut report.step);
    }
    if stored_report.as_ref() != Some(&report)
        && !storage::acknowledge(store, stored.mod_revision, key, &report)
            .await
            .map_err(unavailable)?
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
