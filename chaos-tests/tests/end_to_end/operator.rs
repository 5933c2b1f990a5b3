//! A typical kube-rs operator: informers, server-side apply and leader election.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use futures::StreamExt;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use kube::{
    Api, Client, Config, Resource,
    api::{DeleteParams, Patch, PatchParams, PostParams},
    config::{KubeConfigOptions, Kubeconfig},
    runtime::{Controller, controller::Action, wait::await_condition, watcher},
};
use kube_lease_manager::{LeaseManager, LeaseManagerBuilder};
use serde_json::json;
use tokio::{sync::watch, task::JoinHandle, time::timeout};

use super::{Fixture, WAIT_TIMEOUT};

const NAMESPACE: &str = "operator";
const SOURCE_SELECTOR: &str = "role=wish";

/// A kube-rs operator maintains an owned copy of a ConfigMap, recreates the copy when it is
/// deleted, fails over to a second instance, and relies on garbage collection for cleanup.
pub fn operator_reconciles_and_fails_over(fixture: &Fixture) -> Result<()> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    runtime.block_on(async {
        let options = KubeConfigOptions::default();
        let config = Config::from_custom_kubeconfig(
            Kubeconfig::read_from(&fixture.cluster.kubeconfig)?,
            &options,
        )
        .await?;
        scenario(Client::try_from(config)?).await
    })
}

async fn scenario(client: Client) -> Result<()> {
    let namespace = serde_json::from_value(json!({"metadata": {"name": NAMESPACE}}))?;
    Api::<Namespace>::all(client.clone()).create(&PostParams::default(), &namespace).await?;
    let maps = Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE);
    let (mut first, first_task) = candidate(&client, "first").await?;
    wait_for_leadership(&mut first).await?;
    let (mut second, _) = candidate(&client, "second").await?;

    let operator = start_operator(&client);
    maps.create(&PostParams::default(), &source_config_map("one")?).await?;
    wait_until(&maps, "copy", |copy| has_text(copy, "one"))
        .await
        .context("a copy of a new wish")?;
    maps.patch("wish", &PatchParams::default(), &Patch::Merge(json!({"data": {"text": "two"}})))
        .await?;
    wait_until(&maps, "copy", |copy| has_text(copy, "two"))
        .await
        .context("a copy of a changed wish")?;
    maps.delete("copy", &DeleteParams::default()).await?;
    wait_until(&maps, "copy", |copy| has_text(copy, "two"))
        .await
        .context("recreate the deleted copy")?;
    operator.abort();

    maps.patch("wish", &PatchParams::default(), &Patch::Merge(json!({"data": {"text": "three"}})))
        .await?;
    ensure!(!(*first.borrow() && *second.borrow()), "both instances are leaders");
    drop(first);
    first_task.await??;
    wait_for_leadership(&mut second).await.context("the second instance")?;
    let operator = start_operator(&client);
    wait_until(&maps, "copy", |copy| has_text(copy, "three"))
        .await
        .context("what the second instance found")?;
    maps.delete("wish", &DeleteParams::default()).await?;
    wait_until(&maps, "copy", |copy| copy.is_none())
        .await
        .context("the end of a copy whose wish is gone")?;
    operator.abort();
    Ok(())
}

type ElectionTask = JoinHandle<kube_lease_manager::Result<LeaseManager>>;

/// Starts a leader election candidate. Returns its leadership flag and its task, which ends when
/// the receiver is dropped.
async fn candidate(client: &Client, name: &str) -> Result<(watch::Receiver<bool>, ElectionTask)> {
    let builder = LeaseManagerBuilder::new(client.clone(), "leader")
        .with_namespace(NAMESPACE)
        .with_identity(name);
    Ok(builder.with_duration(5).with_grace(3).build().await?.watch().await)
}

async fn wait_for_leadership(is_leader: &mut watch::Receiver<bool>) -> Result<()> {
    timeout(WAIT_TIMEOUT, is_leader.wait_for(|wait_for_leadership| *wait_for_leadership))
        .await
        .context("the operator did not become leader")??;
    Ok(())
}

fn source_config_map(text: &str) -> Result<ConfigMap> {
    Ok(serde_json::from_value(
        json!({"metadata": {"name": "wish", "labels": {"role": "wish"}}, "data": {"text": text}}),
    )?)
}

fn has_text(map: Option<&ConfigMap>, text: &str) -> bool {
    map.and_then(|map| map.data.as_ref())
        .is_some_and(|data| *data == BTreeMap::from([("text".to_owned(), text.to_owned())]))
}

async fn wait_until(
    maps: &Api<ConfigMap>,
    name: &str,
    condition: impl Fn(Option<&ConfigMap>) -> bool,
) -> Result<()> {
    match timeout(WAIT_TIMEOUT, await_condition(maps.clone(), name, condition)).await {
        Ok(is_leader) => is_leader.map(drop).context("follow an object"),
        Err(_) => bail!("{name}: not within {WAIT_TIMEOUT:?}"),
    }
}

/// Runs one operator instance: a controller that watches the source ConfigMaps and their copies.
fn start_operator(client: &Client) -> JoinHandle<()> {
    let maps = Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE);
    let controller =
        Controller::new(maps.clone(), watcher::Config::default().labels(SOURCE_SELECTOR))
            .owns(maps, watcher::Config::default())
            .run(
                reconcile,
                |_, _, _| Action::requeue(Duration::from_secs(1)),
                Arc::new(client.clone()),
            );
    tokio::spawn(controller.for_each(|_| async {}))
}

async fn reconcile(desired: Arc<ConfigMap>, client: Arc<Client>) -> Result<Action, kube::Error> {
    let copy = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "copy", "ownerReferences": [desired.controller_owner_ref(&())]},
        "data": desired.data,
    });
    let maps = Api::<ConfigMap>::namespaced(Client::clone(&client), NAMESPACE);
    maps.patch("copy", &PatchParams::apply("operator").force(), &Patch::Apply(copy)).await?;
    Ok(Action::await_change())
}
