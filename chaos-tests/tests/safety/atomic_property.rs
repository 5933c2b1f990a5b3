//! A seeded property test of `apply --atomic` that varies the pre-existing objects, a second
//! writer, the user's permissions and the point of failure. `SEED` replays one case.
//!
//! After the failed apply, every pre-existing object and every write of the second writer is
//! preserved, every other difference is reported, and a corrected manifest applies.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{host::Host, suites::Test};
use rand::{Rng, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};

use super::{
    atomic::StuckApply, claim, contains, database, expect_failure, manifest, object, run, workload,
};
use crate::wait;

pub const TESTS: &[(&str, Test)] =
    &[("undo_keeps_older_and_foreign_objects_for_any_seed", all_seeds)];

const SEEDS: u64 = 24;
const KINDS: &str = "configmaps,services,deployments,statefulsets,pvc,pods";

/// Objects by `kind/name`, in lower case.
type State = BTreeMap<String, Value>;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Permissions {
    Admin,
    /// The `edit` role, which cannot list every kind.
    Edit,
    /// A role that cannot list PVCs, ConfigMaps or Services.
    NoList,
    NoDelete,
}

struct Trial<'a> {
    host: &'a Host,
    namespace: String,
    random: StdRng,
}

fn all_seeds(host: &Host) -> Result<()> {
    run(host, "up --servers 1 --agents 0")?;
    let kubectl = host.kubectl()?;
    for line in [
        "clusterrole NoList --verb=get,create,patch,delete --resource=configmaps,services,pvc",
        "clusterrole workloads --verb=* --resource=deployments,statefulsets,replicasets,pods",
        &format!("clusterrole NoDelete --verb=get,list,watch,create,patch --resource={KINDS}"),
        "clusterrolebinding a --user=Admin --clusterrole=cluster-admin",
        "clusterrolebinding b --user=Edit --clusterrole=edit",
        "clusterrolebinding c --user=NoList --clusterrole=NoList",
        "clusterrolebinding d --user=NoList --clusterrole=workloads",
        "clusterrolebinding e --user=NoDelete --clusterrole=NoDelete",
    ] {
        kubectl.run(&["create"].into_iter().chain(line.split(' ')).collect::<Vec<_>>())?;
    }
    for user in ["Admin", "Edit", "NoList", "NoDelete"] {
        host.write(user, run(host, &format!("kubeconfig create {user}"))?)?;
    }
    let seeds = std::env::var("SEED")
        .ok()
        .and_then(|seed| seed.parse().ok())
        .map_or(0..SEEDS, |seed| seed..seed + 1);
    for seed in seeds {
        let mut trial =
            Trial { host, namespace: format!("seed-{seed}"), random: StdRng::seed_from_u64(seed) };
        trial.check().with_context(|| format!("SEED={seed}"))?;
    }
    Ok(())
}

/// The application's objects. Its pods are unschedulable, which keeps each test case fast.
fn application(release: &str) -> Vec<Value> {
    let unschedulable = json!({ "no": "node" });
    let mut set = database(&unschedulable);
    set["spec"]["podManagementPolicy"] = "Parallel".into();
    set["spec"]["persistentVolumeClaimRetentionPolicy"] = json!({ "whenDeleted": "Delete" });
    let service = object(
        "v1",
        "Service",
        "web",
        json!({ "spec": { "selector": { "app": "web" }, "ports": [{ "port": 80 }] } }),
    );
    let map = object(
        "v1",
        "ConfigMap",
        "settings",
        json!({ "data": { "release": release, release: "added" } }),
    );
    let mut objects =
        vec![map, service, claim("files"), workload("Deployment", "web", &unschedulable), set];
    for object in &mut objects {
        object["metadata"]["labels"] = json!({ "release": release });
    }
    objects
}

fn key(object: &Value) -> String {
    format!("{}/{}", object["kind"], object["metadata"]["name"]).replace('"', "").to_lowercase()
}

/// The fields that an undo must restore.
fn content(object: &Value) -> Value {
    let metadata = &object["metadata"];
    json!([
        metadata["uid"],
        metadata["labels"]["release"],
        metadata["deletionTimestamp"],
        object["data"],
        object["spec"]
    ])
}

impl Trial<'_> {
    fn send(&self, command: &str, objects: &[Value]) -> Result<()> {
        run(
            self.host,
            &format!("{command} -n {} -f {}", self.namespace, manifest(self.host, objects)?),
        )
        .map(drop)
    }

    fn state(&self) -> Result<State> {
        let list: Value = serde_json::from_str(&run(
            self.host,
            &format!("get {KINDS} -n {} -o json", self.namespace),
        )?)?;
        Ok(list["items"]
            .as_array()
            .context("no list")?
            .iter()
            .map(|object| (key(object), object.clone()))
            .collect())
    }

    fn check(&mut self) -> Result<()> {
        let method = if self.random.random() { "--server-side" } else { "--validate=strict" };
        let permissions = [
            Permissions::Admin,
            Permissions::Admin,
            Permissions::Edit,
            Permissions::NoList,
            Permissions::NoDelete,
        ][self.random.random_range(0..5)];
        let earlier = self.create_earlier(method)?;
        let flags = format!("{method} --kubeconfig {permissions:?} -n {}", self.namespace);
        let mut objects = application("2");
        let (report, foreign) = if self.random.random_ratio(1, 3) {
            let invalid = object("v1", "LimitRange", "Invalid", json!({}));
            objects.insert(self.random.random_range(1..=objects.len()), invalid);
            (
                expect_failure(
                    self.host,
                    &format!("apply --atomic {flags} -f {}", manifest(self.host, &objects)?),
                )?,
                Vec::new(),
            )
        } else {
            let stuck = StuckApply::start(self.host, &flags, &objects)?;
            let foreign = self.interfere()?;
            (stuck.interrupt()?, foreign)
        };
        self.verify(&earlier, &foreign, &report)
            .with_context(|| format!("{flags}, {foreign:?}:\n{report}"))?;
        if foreign.is_empty() && permissions == Permissions::Admin {
            contains(&report, "All changes were undone")?;
        }
        if foreign.iter().all(|(_, label)| *label != "release") {
            self.send(&format!("apply {method}"), &application("3")).context("the retry")?;
        }
        Ok(())
    }

    /// Creates an earlier release of some of the objects, and a claim that the StatefulSet would
    /// adopt.
    fn create_earlier(&mut self, method: &str) -> Result<State> {
        let mut objects = [vec![claim("data-db-0")], application("1")].concat();
        objects.retain(|_| self.random.random());
        objects.insert(0, object("v1", "Namespace", &self.namespace, json!({})));
        self.send(&format!("apply {method}"), &objects)?;
        wait("the namespace has its ServiceAccount", || {
            run(self.host, &format!("get sa default -n {}", self.namespace))
        })?;
        let mut state = self.state()?;
        state.retain(|name, _| objects.iter().any(|object| key(object) == *name));
        Ok(state)
    }

    /// Acts as a second writer that labels some objects and creates dependents of others. Returns
    /// each written object's name and the label that was set to `hotfix`.
    fn interfere(&mut self) -> Result<Vec<(String, &'static str)>> {
        let state = self.state()?;
        let mut written = Vec::new();
        for name in application("2").iter().map(key) {
            match self.random.random_range(0..8) {
                choice @ 0..2 => {
                    let label = ["release", "team"][choice];
                    self.host.kubectl()?.run(&[
                        "label",
                        "-n",
                        &self.namespace,
                        &name,
                        "--overwrite",
                        &format!("{label}=hotfix"),
                    ])?;
                    written.push((name, label));
                }
                // Skip Services: as documented, deleting a Service may cascade to dependents that
                // the user cannot list.
                2 if !name.starts_with("service/") => {
                    let owner = &state[&name];
                    let metadata = &state[&name]["metadata"];
                    let owner = json!({
                        "apiVersion": owner["apiVersion"],
                        "kind": owner["kind"],
                        "name": metadata["name"],
                        "uid": metadata["uid"],
                    });
                    let metadata =
                        json!({ "labels": { "team": "hotfix" }, "ownerReferences": [owner] });
                    let dependent = object(
                        "v1",
                        "ConfigMap",
                        &name.replace('/', "-"),
                        json!({ "metadata": metadata }),
                    );
                    written.push((key(&dependent), "team"));
                    self.send("create", &[dependent])?;
                }
                _ => {}
            }
        }
        Ok(written)
    }

    fn verify(&self, earlier: &State, foreign: &[(String, &str)], report: &str) -> Result<()> {
        let state = self.state()?;
        for name in earlier.keys().chain(foreign.iter().map(|(name, _)| name)) {
            let metadata =
                &state.get(name).with_context(|| format!("{name} was deleted"))?["metadata"];
            let has_owner = |owner: &Value| {
                state.values().any(|object| object["metadata"]["uid"] == owner["uid"])
            };
            let is_garbage =
                !metadata["ownerReferences"].as_array().into_iter().flatten().all(has_owner);
            ensure!(
                metadata["deletionTimestamp"].is_null() && !is_garbage,
                "{name} is being deleted"
            );
        }
        for (name, label) in foreign {
            ensure!(
                state[name]["metadata"]["labels"][label] == "hotfix",
                "the label {label} of {name} was overwritten"
            );
        }
        let report = report.replace(".apps/", "/");
        for name in application("2").iter().map(key) {
            let is_restored = state.get(&name).map(content) == earlier.get(&name).map(content);
            ensure!(
                is_restored != report.contains(&format!("{name} not undone")),
                "the report for {name} does not match its state (restored: {is_restored})"
            );
        }
        wait("no pod is left without its workload", || {
            let state = self.state()?;
            let workloads = [("pod/web-", "deployment/web"), ("pod/db-", "statefulset/db")];
            let stray = |name: &&String| {
                workloads
                    .iter()
                    .any(|(pod, owner)| name.starts_with(pod) && !state.contains_key(*owner))
            };
            state.keys().find(stray).map_or(Ok(()), |name| anyhow::bail!("{name}"))
        })
    }
}
