//! The queue of charges against the quotas of one namespace. Charges are evaluated in batches, so
//! hundreds of concurrent writes cost a few updates of each quota instead of hundreds.

use std::sync::Arc;

use jiff::Timestamp;
use kontiki_api::{
    object::{Pointer, meta},
    quota::{self, Change, Evaluator, ExtendedResources, ResourceList},
    registry,
    resources::{RESOURCE_QUOTAS, ResourceKey},
    status::Status,
};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::oneshot::{self, error::TryRecvError};

use crate::{
    admission::lookup,
    storage::{KeyClaims, Mutation, Storage, Transaction},
};

/// A write to be charged against quotas.
pub struct Charge {
    pub key: ResourceKey,
    /// The new object.
    pub object: Value,
    /// The stored object; null on create.
    pub old: Value,
    /// Used to detect ResourceClaim devices that are already charged as extended resources.
    pub extended: ExtendedResources,
    /// Status updates are charged even if they exceed the quota.
    pub is_status: bool,
    /// Checks the quota without charging it.
    pub dry_run: bool,
}

/// The reason a charge was rejected.
#[derive(Clone, Debug, PartialEq)]
pub enum Rejection {
    /// A quota rejects the charge; holds Kubernetes' error message.
    Exceeded(String),
    /// The quotas could not be evaluated.
    EvaluationFailed(Box<Status>),
}

type Reply = oneshot::Sender<Result<(), Rejection>>;

/// Pending charges against the quotas of one namespace.
#[derive(Default)]
pub struct ChargeQueue {
    pending: Mutex<Vec<(Charge, Reply)>>,
    batch_lock: Arc<tokio::sync::Mutex<()>>,
}

impl ChargeQueue {
    /// Charges an object in a batch with all other pending charges. The lock holder evaluates the
    /// batch in a spawned task that survives a client disconnect; otherwise the other requests
    /// could be charged twice.
    pub async fn submit(
        &self,
        storage: &Storage,
        namespace: &str,
        charge: Charge,
    ) -> Result<(), Rejection> {
        let (sender, mut receiver) = oneshot::channel();
        self.pending.lock().push((charge, sender));
        let batch_guard = Arc::clone(&self.batch_lock).lock_owned().await;
        let mut verdict = receiver.try_recv();
        if matches!(verdict, Err(TryRecvError::Empty)) {
            let pending = std::mem::take(&mut *self.pending.lock());
            let storage = storage.clone();
            let namespace = namespace.to_owned();
            let task = tokio::spawn(async move {
                process_batch(&storage, &namespace, pending).await;
                drop(batch_guard);
            });
            // If the task failed, no verdict was sent; that is handled below.
            let _ = task.await;
            verdict = receiver.try_recv();
        }
        let incomplete = |_| {
            Rejection::EvaluationFailed(Box::new(Status::internal_error(
                "resource quota evaluation did not complete",
            )))
        };
        verdict.map_err(incomplete)?
    }
}

async fn process_batch(storage: &Storage, namespace: &str, pending: Vec<(Charge, Reply)>) {
    // Skip cancelled requests: they will not store their objects.
    let (charges, senders): (Vec<_>, Vec<_>) =
        pending.into_iter().filter(|(_, sender)| !sender.is_closed()).unzip();
    let verdicts = evaluate_batch(storage, namespace, &charges).await;
    for (sender, verdict) in senders.into_iter().zip(verdicts) {
        let _ = sender.send(verdict);
    }
}

impl Charge {
    fn admit(&self, quota: &Value, now: Timestamp) -> Result<ResourceList, Rejection> {
        let evaluator =
            Evaluator::new(self.key.group, self.key.plural).with_extended_resources(&self.extended);
        let change =
            Change { evaluator, object: &self.object, old: &self.old, is_status: self.is_status };
        let added = quota::admit(&change, quota, now)
            .map_err(|error| Rejection::Exceeded(error.to_string()))?;
        Ok(if self.dry_run { ResourceList::default() } else { added })
    }
}

/// The usage that a charge adds to each quota, or its rejection.
type Verdict = Result<Vec<ResourceList>, Rejection>;

/// Evaluates charges in order and writes the added usage to the quotas.
async fn evaluate_batch(
    storage: &Storage,
    namespace: &str,
    charges: &[Charge],
) -> Vec<Result<(), Rejection>> {
    match charge_all(storage, namespace, charges).await {
        Ok(verdicts) => verdicts.into_iter().map(|verdict| verdict.map(drop)).collect(),
        Err(status) => charges
            .iter()
            .map(|_| Err(Rejection::EvaluationFailed(Box::new(status.clone()))))
            .collect(),
    }
}

async fn charge_all(
    storage: &Storage,
    namespace: &str,
    charges: &[Charge],
) -> Result<Vec<Verdict>, Status> {
    let resource = registry::find_by_key(&RESOURCE_QUOTAS).ok_or_else(Status::no_such_path)?;
    let mut quotas = Vec::new();
    for quota in lookup::list(storage, &RESOURCE_QUOTAS, namespace) {
        quotas.extend(ignore_not_found(
            storage.begin(resource, namespace, meta::name(&quota)).await,
        )?);
    }
    let now = Timestamp::now();
    let mut verdicts = decide(charges, &quotas, now);
    // Never reject a charge based on a stale cache.
    if verdicts.iter().any(Result::is_err) && !refresh_quotas(&mut quotas).await? {
        verdicts = decide(charges, &quotas, now);
    }
    for index in 0..quotas.len() {
        let before = verdicts.clone();
        let written = write(&mut quotas[index], index, charges, &mut verdicts, now).await;
        let is_wasted = |after: &Verdict| written.is_err() || after.is_err();
        let wasted: Vec<_> = before
            .iter()
            .zip(&verdicts)
            .filter(|(_, after)| is_wasted(after))
            .map(|(before, _)| before)
            .collect();
        for (earlier_index, quota) in quotas.iter().enumerate().take(index) {
            roll_back(
                storage,
                namespace,
                meta::name(quota.object()),
                &sum(wasted.iter().copied(), earlier_index),
            )
            .await;
        }
        written?;
    }
    Ok(verdicts)
}

/// Maps NotFound to `None`: a quota that was just deleted does not apply.
fn ignore_not_found<T>(result: Result<T, Status>) -> Result<Option<T>, Status> {
    match result {
        Err(status) if status.code == 404 => Ok(None),
        result => result.map(Some),
    }
}

/// Evaluates each charge as if the preceding ones had been written.
fn decide(charges: &[Charge], quotas: &[Transaction<'_>], now: Timestamp) -> Vec<Verdict> {
    let mut quotas: Vec<Value> = quotas.iter().map(|quota| quota.object().clone()).collect();
    let decide = |charge: &Charge| {
        let added =
            quotas.iter().map(|quota| charge.admit(quota, now)).collect::<Result<Vec<_>, _>>()?;
        quotas.iter_mut().zip(&added).for_each(|(quota, added)| add_usage(quota, added));
        Ok(added)
    };
    charges.iter().map(decide).collect()
}

/// Refreshes the quotas from the store and returns whether all were already current.
async fn refresh_quotas(quotas: &mut Vec<Transaction<'_>>) -> Result<bool, Status> {
    let mut are_current = true;
    for mut quota in std::mem::take(quotas) {
        let result = ignore_not_found(quota.finish_dry_run().await)?;
        are_current &= matches!(result, Some(Some(_)));
        quotas.extend(result.map(|_| quota));
    }
    Ok(are_current)
}

/// Total usage that the accepted charges add to the quota at `index`.
fn sum<'a>(verdicts: impl Iterator<Item = &'a Verdict>, index: usize) -> ResourceList {
    let mut sum = ResourceList::default();
    verdicts.flatten().filter_map(|added| added.get(index)).for_each(|added| sum.add_all(added));
    sum
}

/// Writes a quota's added usage. On a conflict, re-evaluates the charges and retries.
async fn write(
    quota: &mut Transaction<'_>,
    index: usize,
    charges: &[Charge],
    verdicts: &mut [Verdict],
    now: Timestamp,
) -> Result<(), Status> {
    loop {
        let added = sum(verdicts.iter(), index);
        if added.0.is_empty() {
            return Ok(());
        }
        let mut after = quota.object().clone();
        add_usage(&mut after, &added);
        let written =
            ignore_not_found(quota.commit(Ok(Mutation::Store(after, KeyClaims::default()))).await)?;
        if !matches!(written, Some(None)) {
            return Ok(());
        }
        let mut current = quota.object().clone();
        for (charge, verdict) in charges.iter().zip(verdicts.iter_mut()) {
            let Ok(lists) = verdict else { continue };
            match charge.admit(&current, now) {
                Ok(added) => {
                    add_usage(&mut current, &added);
                    lists[index] = added;
                }
                Err(rejection) => *verdict = Err(rejection),
            }
        }
    }
}

fn add_usage(quota: &mut Value, added: &ResourceList) {
    if !added.0.is_empty() {
        let mut used = ResourceList::parse(quota.at("/status/used"));
        used.add_all(added);
        quota["status"]["used"] = used.to_value();
    }
}

/// Rolls back charges that another quota rejected. If this fails, the quota controller's recount
/// corrects the usage.
async fn roll_back(storage: &Storage, namespace: &str, name: &str, excess: &ResourceList) {
    let Some(resource) = registry::find_by_key(&RESOURCE_QUOTAS) else { return };
    if excess.0.is_empty() {
        return;
    }
    let subtract = |mut quota: Value| {
        let mut used = ResourceList::parse(quota.at("/status/used"));
        used.saturating_sub_assign(excess);
        quota["status"]["used"] = used.to_value();
        Ok(Mutation::Store(quota, KeyClaims::default()))
    };
    if let Err(status) = storage.update_with(resource, namespace, name, subtract).await {
        tracing::debug!(
            name,
            %status,
            "cannot roll back a quota charge; it remains until the next recount",
        );
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::Method;
    use kontiki_api::resources::CONFIG_MAPS;
    use kontiki_proto::etcdserverpb as pb;
    use serde_json::json;

    use super::*;
    use crate::{auth::UserInfo, storage::keys, testing};

    /// A server with ConfigMap count quotas `a` and `b`, each with a usage of 1.
    async fn with_quotas(hard: &str) -> crate::service::Handle {
        let handle = testing::server().await;
        let user = UserInfo::apiserver();
        let path = "/api/v1/namespaces/default/resourcequotas";
        let hard = json!({"count/configmaps": hard});
        for name in ["a", "b"] {
            let quota = json!({"metadata": {"name": name}, "spec": {"hard": hard}});
            testing::call(&handle, &user, Method::POST, path, &quota).await;
            let status = json!({"status": {"hard": hard, "used": {"count/configmaps": "1"}}});
            testing::call(&handle, &user, Method::PATCH, &format!("{path}/{name}/status"), &status)
                .await;
        }
        testing::eventually(async || {
            (lookup::list(&handle.server().storage, &RESOURCE_QUOTAS, "default").len() == 2)
                .then_some(())
        })
        .await;
        handle
    }

    fn charge(dry_run: bool) -> Charge {
        let key = CONFIG_MAPS;
        let object = json!({});
        let extended = ExtendedResources::default();
        Charge { key, object, old: Value::Null, extended, is_status: false, dry_run }
    }

    async fn used(handle: &crate::service::Handle) -> Value {
        let path = "/api/v1/namespaces/default/resourcequotas/b";
        let (_, quota) =
            testing::call(handle, &UserInfo::apiserver(), Method::GET, path, &Value::Null).await;
        quota["status"]["used"]["count/configmaps"].clone()
    }

    #[tokio::test]
    async fn batch_of_charges_is_written_in_one_update() {
        let handle = with_quotas("3").await;
        let key = keys::object(registry::find_by_key(&RESOURCE_QUOTAS).unwrap(), "default", "b");
        let writes = async || {
            let request =
                pb::RangeRequest { key: key.clone().into(), ..pb::RangeRequest::default() };
            handle.server().storage.kv.range(request).await.unwrap().kvs[0].version
        };
        let before = writes().await;
        let verdicts = evaluate_batch(
            &handle.server().storage,
            "default",
            &[true, false, false, false].map(charge),
        )
        .await;
        let full = "exceeded quota: a, requested: count/configmaps=1, used: count/configmaps=3, \
                    limited: count/configmaps=3";
        assert_eq!(verdicts, [Ok(()), Ok(()), Ok(()), Err(Rejection::Exceeded(full.to_owned()))]);
        assert_eq!(writes().await, before + 1);
        assert_eq!(used(&handle).await, "3");
    }

    #[tokio::test]
    async fn batch_completes_when_lock_holder_is_cancelled() {
        let handle = with_quotas("9").await;
        let storage = &handle.server().storage;
        let queue = ChargeQueue::default();
        let batch_guard = Arc::clone(&queue.batch_lock).lock_owned().await;
        let [mut first, mut second] =
            [(); 2].map(|()| Box::pin(queue.submit(storage, "default", charge(false))));
        assert!(
            futures::poll!(&mut first).is_pending() && futures::poll!(&mut second).is_pending()
        );
        drop(batch_guard);
        assert!(
            futures::poll!(&mut first).is_pending(),
            "the first request evaluates the batch of both charges"
        );
        tokio::task::yield_now().await;
        drop(first);
        assert_eq!(second.await, Ok(()));
        assert_eq!(used(&handle).await, "3", "each request is charged once");
    }
}
