//! Sets a FlowSchema's `Dangling` condition, which reports whether the priority level that it
//! references exists.
//!
//! Every server runs this controller. All compute the same condition, and skip the write if it is
//! already up to date.

use std::{collections::BTreeSet, time::Duration};

use jiff::Timestamp;
use kontiki_api::{
    object::{meta, text},
    registry,
    resources::{FLOW_SCHEMAS, PRIORITY_LEVEL_CONFIGURATIONS},
};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::{
    cache::ResourceCache,
    service::ApiServer,
    storage::{KeyClaims, Mutation},
};

/// Delay before a failed update is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);
const CONDITION: &str = "Dangling";

/// Reconciles the condition whenever FlowSchemas or priority levels change, until cancelled.
pub async fn run(server: &ApiServer, cancel: CancellationToken) {
    let caches = [FLOW_SCHEMAS, PRIORITY_LEVEL_CONFIGURATIONS]
        .map(|key| server.storage.caches.get(registry::find_by_key(&key)?));
    let [Some(schemas), Some(levels)] = caches else { return };
    let mut changes =
        server.storage.caches.changes_of(&[FLOW_SCHEMAS, PRIORITY_LEVEL_CONFIGURATIONS]);
    let mut synced_versions = None;
    let mut needs_retry = false;
    loop {
        let versions = (schemas.version(), levels.version());
        if needs_retry || synced_versions != Some(versions) {
            synced_versions = Some(versions);
            let names: BTreeSet<String> =
                values(&levels).iter().map(|level| meta::name(level).to_owned()).collect();
            needs_retry = !sync_all(server, &values(&schemas), &names).await;
        }
        if cancel
            .run_until_cancelled(changes.changed_or_retry(needs_retry.then_some(RETRY_DELAY)))
            .await
            .is_none()
        {
            return;
        }
    }
}

fn values(cache: &ResourceCache) -> Vec<Value> {
    cache.snapshot().values().map(|object| object.encoded.value()).collect()
}

/// Updates every outdated condition. Returns whether all updates succeeded.
async fn sync_all(server: &ApiServer, schemas: &[Value], levels: &BTreeSet<String>) -> bool {
    let Some(resource) = registry::find_by_key(&FLOW_SCHEMAS) else { return true };
    let mut is_done = true;
    for schema in schemas.iter().filter(|schema| needs_update(schema, levels)) {
        let change = |mut current: Value| {
            if needs_update(&current, levels) {
                set_dangling(&mut current, levels, Timestamp::now());
            }
            Ok(Mutation::Store(current, KeyClaims::default()))
        };
        if let Err(status) =
            server.storage.update_with(resource, "", meta::name(schema), change).await
        {
            tracing::debug!(
                schema = meta::name(schema),
                %status,
                "cannot update the FlowSchema status; retrying",
            );
            is_done &= status.code == 404;
        }
    }
    is_done
}

fn level_name(schema: &Value) -> &str {
    text(schema, "/spec/priorityLevelConfiguration/name")
}

/// The desired condition, without `lastTransitionTime`.
fn desired_condition(schema: &Value, levels: &BTreeSet<String>) -> [(&'static str, String); 4] {
    let (status, reason, suffix) = if levels.contains(level_name(schema)) {
        ("False", "Found", "and it exists")
    } else {
        ("True", "NotFound", "but there is no such object")
    };
    let message = format!(
        "This FlowSchema references the PriorityLevelConfiguration object named {:?} {suffix}",
        level_name(schema)
    );
    [
        ("type", CONDITION.into()),
        ("status", status.into()),
        ("reason", reason.into()),
        ("message", message),
    ]
}

fn conditions(schema: &Value) -> impl Iterator<Item = &Value> {
    schema["status"]["conditions"].as_array().into_iter().flatten()
}

fn needs_update(schema: &Value, levels: &BTreeSet<String>) -> bool {
    let desired = desired_condition(schema, levels);
    !conditions(schema)
        .any(|existing| desired.iter().all(|(field, value)| existing[*field] == **value))
}

fn set_dangling(schema: &mut Value, levels: &BTreeSet<String>, now: Timestamp) {
    let mut fields: Value = desired_condition(schema, levels)
        .into_iter()
        .map(|(field, value)| (field.to_owned(), json!(value)))
        .collect();
    fields["lastTransitionTime"] = json!(meta::time(now));
    let others = conditions(schema).filter(|existing| existing["type"] != CONDITION).cloned();
    schema["status"]["conditions"] = others.chain([fields]).collect();
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::Method;

    use super::*;
    use crate::{
        auth::UserInfo,
        testing::{call, eventually, server},
    };

    #[tokio::test]
    async fn dangling_condition_tracks_priority_level_existence() {
        let handle = server().await;
        let controller = handle.clone();
        tokio::spawn(async move { run(controller.server(), CancellationToken::new()).await });
        let group = "/apis/flowcontrol.apiserver.k8s.io/v1";
        let spec = json!({ "priorityLevelConfiguration": { "name": "slow" } });
        let schema = json!({ "metadata": { "name": "s" }, "spec": spec });
        let (code, body) = call(
            &handle,
            &UserInfo::apiserver(),
            Method::POST,
            &format!("{group}/flowschemas"),
            &schema,
        )
        .await;
        assert_eq!(code, 201, "{body}");
        let wait_for_condition = async |status: &str, message: &str| {
            eventually(async || {
                let path = format!("{group}/flowschemas/s");
                let (_, existing) =
                    call(&handle, &UserInfo::apiserver(), Method::GET, &path, &Value::Null).await;
                let condition = &existing["status"]["conditions"][0];
                (condition["status"] == status)
                    .then(|| assert!(text(condition, "/message").ends_with(message), "{condition}"))
            })
            .await;
        };
        wait_for_condition("True", "named \"slow\" but there is no such object").await;
        let limited =
            json!({ "nominalConcurrencyShares": 1, "limitResponse": { "type": "Reject" } });
        let level = json!({
            "metadata": { "name": "slow" },
            "spec": { "type": "Limited", "limited": limited },
        });
        let path = format!("{group}/prioritylevelconfigurations");
        let (code, body) = call(&handle, &UserInfo::apiserver(), Method::POST, &path, &level).await;
        assert_eq!(code, 201, "{body}");
        wait_for_condition("False", "named \"slow\" and it exists").await;
    }
}
