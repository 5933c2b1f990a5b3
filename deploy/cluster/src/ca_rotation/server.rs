//! A server's sync loop: installs and acknowledges each stage and, on the leader, advances the
//! rotation.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use anyhow::Result;
use jiff::{SignedDuration, Timestamp};
use kontiki_api::{object::meta, resources::NODES};
use kontiki_client::ListParams;
use kontiki_host::files::remove_if_exists;
use kontiki_node::sleep_with_jitter;
use serde_json::Value;
use tokio::time::Instant;

use super::{
    Stage,
    envelope::{KEY_FILE, PrivateKey},
    files,
    record::{self, MachineReport, Participant, PemFiles, Record},
    storage::{self, RotationState},
};
use crate::{
    backup::secret,
    encryption, keys,
    protocol::{Role, RotationStep},
    records::{self, NodeRecord, TokenRecord},
    routes,
    server::{EnrolledServer, ServerContext},
};

const TASK: &str = "sync the CAs";
/// Resync interval during a rotation, and the retry delay after a failure.
const INTERVAL: Duration = Duration::from_secs(2);
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// Batches the acknowledgements of many agents into one sync.
const DEBOUNCE: Duration = Duration::from_millis(200);
/// `status` names the pending machines of a stage that takes longer than this. Agents poll every
/// five seconds.
const STALLED_AFTER: Duration = Duration::from_secs(15);
/// How long an agent that has joined counts without a Node.
const REGISTRATION_GRACE_PERIOD: SignedDuration = SignedDuration::from_mins(2);
const OPERATOR_ENCRYPTION_CONFIG: &str = "the encryption configuration";

/// Never returns.
pub async fn run(context: Arc<ServerContext>) {
    let mut mod_revision = 0;
    let mut stage_started_at = Instant::now();
    loop {
        let (stored, waiting_for) = match Box::pin(sync(&context)).await {
            Ok(synced) => synced,
            Err(error) => {
                context.report_problems(TASK, vec![format!("cannot {TASK}: {error:#}")]);
                sleep_with_jitter(INTERVAL).await;
                continue;
            }
        };
        if stored.mod_revision != mod_revision {
            mod_revision = stored.mod_revision;
            stage_started_at = Instant::now();
        }
        let stage = stored.active().map(|record| record.stage);
        let mut problems = Vec::new();
        if stage == Some(Stage::Confirming) && context.is_leader() {
            problems.push(
                "the rotation of the CAs waits for a confirmation; run `kontiki cert rotate-ca`"
                    .to_owned(),
            );
        } else if !waiting_for.is_empty() && stage_started_at.elapsed() > STALLED_AFTER {
            let names = waiting_for.join(", ");
            problems.push(format!(
                "the rotation of the CAs waits for {names}; start or remove a machine that is down"
            ));
        }
        context.report_problems(TASK, problems);
        let (prefix, interval) = if stage.is_some() {
            (storage::PREFIX, INTERVAL)
        } else {
            (storage::RECORD, IDLE_INTERVAL)
        };
        let changed = encryption::storage::wait_for_change(&context.store, prefix, stored.revision);
        if tokio::time::timeout(interval, changed).await.is_ok() {
            sleep_with_jitter(DEBOUNCE).await;
        }
    }
}

/// Returns what was read and, on the leader, the machines that have not completed the stage.
async fn sync(context: &ServerContext) -> Result<(RotationState, Vec<String>)> {
    let store = &context.store;
    let directory = context.server.options.directory();
    let stored = storage::read(store).await?;
    *context.ca_step.lock() = stored.active().map(Record::step);
    let key = match stored.active().filter(|record| record.stage <= Stage::Switching) {
        Some(record) => Some(PrivateKey::read_or_generate(&directory, &record.id)?),
        None => remove_if_exists(&directory.join(KEY_FILE)).map(|()| None)?,
    };
    let epoch = context.server.state.get().epoch;
    let public_key = key.as_ref().map(PrivateKey::public_key);
    let members: Vec<u64> = routes::local_members(context).iter().map(|member| member.id).collect();
    if stored
        .active()
        .is_some_and(|record| record.is_outdated(epoch, &members, public_key.as_deref()))
    {
        storage::replace(store, stored.mod_revision, &Record::new(epoch)).await?;
        return Ok((stored, Vec::new()));
    }

    let report_key = storage::server_key(store.member_id());
    let stored_report = storage::read_report(store, &report_key).await?;
    let step = stored_report.as_ref().map(|report| report.step.clone()).unwrap_or_default();
    let mut report = MachineReport {
        step,
        public_key: public_key.unwrap_or_default(),
        operator_keys: operator_keys(context),
    };
    if let Some(record) = stored
        .active()
        .filter(|record| record.stage.needs_servers() && record.step() != report.step)
    {
        if record.stage != Stage::Preparing {
            let private =
                key.map(|key| record.private_keys(store.member_id(), &key)).transpose()?;
            install(&context.server, record, &private.unwrap_or_default())?;
            context.server.sign_certificates()?;
            tokio::time::sleep(files::RELOAD_DELAY).await;
        }
        report.step = record.step();
    }
    if stored_report.as_ref() != Some(&report) {
        storage::acknowledge(store, stored.mod_revision, report_key, &report).await?;
    }
    let waiting_for = match stored
        .active()
        .filter(|record| record.stage != Stage::Confirming && context.is_leader())
    {
        Some(record) => advance(context, stored.mod_revision, record).await?,
        None => Vec::new(),
    };
    Ok((stored, waiting_for))
}

/// See [`MachineReport::operator_keys`].
fn operator_keys(context: &ServerContext) -> Vec<String> {
    let options = &context.server.options;
    let generated_key = options.pki().join(keys::SERVICE_ACCOUNT_KEY);
    let candidates = [
        ("--backup-secret-file", options.backups.secret_file.is_some()),
        (
            "--service-account-signing-key-file",
            options.service_account_key.as_ref().is_some_and(|path| *path != generated_key),
        ),
        (OPERATOR_ENCRYPTION_CONFIG, !encryption::can_rotate(context)),
    ];
    candidates
        .into_iter()
        .filter(|(_, is_supplied)| *is_supplied)
        .map(|(flag, _)| flag.to_owned())
        .collect()
}

fn install(server: &EnrolledServer, record: &Record, private: &PemFiles) -> Result<()> {
    let _guard = server.lock_keys()?;
    let directory = server.options.directory();
    let mut changes = files::plan_server(&directory, record.stage, &record.public, private)?;
    let is_operator_secret =
        server.options.backups.secret_file == Some(directory.join(secret::FILE));
    if let Some(ca_key) =
        private.get("ca.key").filter(|_| record.stage == Stage::Switching && !is_operator_secret)
    {
        changes.extend(files::plan_backup_secret(&directory, ca_key, Timestamp::now())?);
    }
    files::install(&directory, &changes)
}

/// The members, learners included, and with `with_agents` the agents that joined with a token.
pub(super) async fn list_participants(
    context: &ServerContext,
    with_agents: bool,
) -> Result<Vec<Participant>> {
    let mut reports = storage::read_reports(&context.store).await?;
    let mut machines = Vec::new();
    for member in routes::local_members(context) {
        let name = if member.name.is_empty() { member.peer.ip().to_string() } else { member.name };
        machines.push(Participant {
            name,
            member: Some(member.id),
            report: reports.remove(&storage::server_key(member.id)),
        });
    }
    if with_agents {
        let nodes = context.client.list::<Value>(NODES, "", &ListParams::default()).await?.items;
        let names: BTreeSet<&str> = nodes.iter().map(meta::name).collect();
        for agent in records::list::<NodeRecord>(&context.client).await? {
            let is_present = names.contains(agent.name.as_str())
                || Timestamp::now().duration_since(agent.joined) < REGISTRATION_GRACE_PERIOD;
            if agent.role == Role::Agent && is_present {
                let report = reports.remove(&storage::agent_key(&agent.name));
                machines.push(Participant { name: agent.name, member: None, report });
            }
        }
    }
    Ok(machines)
}

/// Stores the next stage if this one is complete. Returns the machines that have not completed it.
async fn advance(
    context: &ServerContext,
    mod_revision: i64,
    record: &Record,
) -> Result<Vec<String>> {
    let machines = list_participants(context, record.stage.needs_agents()).await?;
    let waiting_for = record::pending_machines(record, &machines);
    if !waiting_for.is_empty()
        || (record.stage == Stage::Rekeying && !rekey(context, &machines).await?)
    {
        return Ok(waiting_for);
    }
    let mut next = record.next(Timestamp::now());
    if record.stage == Stage::Preparing {
        let recipients: BTreeMap<u64, String> = machines
            .into_iter()
            .filter_map(|machine| Some((machine.member?, machine.report?.public_key)))
            .collect();
        let node_ca =
            kontiki_node::files::read_text(&context.server.options.pki().join("node-ca.crt"))?;
        next.generate_keys(&recipients, node_ca != context.server.ca_certificate()?)?;
    }
    // Joins are refused throughout, and from here on no old credential can create another token.
    if record.stage == Stage::Dropping {
        for token in records::list::<TokenRecord>(&context.client).await? {
            records::delete::<TokenRecord>(&context.client, &token.id).await?;
        }
    }
    storage::replace(&context.store, mod_revision, &next).await?;
    Ok(Vec::new())
}

/// Rotates the encryption key, unless the operator manages it. Returns whether nothing remains to
/// be done.
async fn rekey(context: &ServerContext, servers: &[Participant]) -> Result<bool> {
    if servers.iter().filter_map(|server| server.report.as_ref()).any(|report| {
        report.operator_keys.iter().any(|supplied| supplied == OPERATOR_ENCRYPTION_CONFIG)
    }) {
        return Ok(true);
    }
    // `storage::start_rotation` deleted the previous record, so any record is sealed with the new
    // `ca.key`.
    let rotation = match encryption::status(context).await? {
        Some(rotation) => rotation,
        None => encryption::start(context).await??,
    };
    Ok(rotation.step == RotationStep::Done)
}
