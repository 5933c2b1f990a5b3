//! Gang scheduling. Pods compete for an extended resource, so that the tests do not depend on the
//! machine's size.

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::eventually,
    host::{Host, TINY_IMAGE, WAIT_TIMEOUT},
    kubectl::Kubectl,
};
use serde_json::{Value, json};

pub const TESTS: &[(&str, crate::Test)] = &[
    ("gangs_take_turns_preempt_and_scale_up_as_a_whole", gangs_are_placed_whole),
    ("leader_change_halfway_ends_with_all_or_none", leader_change_halfway),
];

const SLOT: &str = "example.com/slot";

struct Cluster(Kubectl);

impl Cluster {
    fn create(&self, items: &[Value]) -> Result<()> {
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": items });
        self.0.run_with(&["create", "--validate=false", "-f", "-"], &list.to_string()).map(drop)
    }

    fn run(&self, command: &str) -> Result<String> {
        self.0.run(&command.split(' ').collect::<Vec<_>>())
    }

    /// Waits until a line of a command's output contains all of `parts`.
    fn wait_for(&self, command: &str, parts: &[&str]) -> Result<()> {
        eventually(WAIT_TIMEOUT, &parts.join(" "), || {
            let output = self.run(command)?;
            ensure!(
                output.lines().any(|line| parts.iter().all(|part| line.contains(part))),
                "{output}"
            );
            Ok(Some(()))
        })
    }

    /// The first letters of the bound pods that are not terminating.
    fn bound(&self) -> Result<String> {
        let pods = self.0.get(&["pods"])?;
        let is_bound = |pod: &&Value| {
            pod["spec"]["nodeName"].is_string() && pod["metadata"]["deletionTimestamp"].is_null()
        };
        let bound = pods["items"].as_array().context("no items")?.iter().filter(is_bound);
        Ok(bound.filter_map(|pod| pod["metadata"]["name"].as_str()?.chars().next()).collect())
    }

    fn wait_until_bound(&self, expected: &str) -> Result<()> {
        eventually(WAIT_TIMEOUT, &format!("the bound pods are {expected:?}"), || {
            let bound = self.bound()?;
            ensure!(bound == expected, "they are {bound:?}");
            Ok(Some(()))
        })
    }

    /// Waits for an event, and checks the bound pods at that time.
    fn expect(&self, event: &[&str], expected: &str) -> Result<()> {
        self.wait_for("get events", event)?;
        let bound = self.bound()?;
        ensure!(bound == expected, "after {event:?}, the bound pods are {bound:?}");
        Ok(())
    }
}

fn object(version: &str, kind: &str, name: &str, spec: &Value) -> Value {
    json!({ "apiVersion": version, "kind": kind, "metadata": { "name": name }, "spec": spec })
}

fn pod_spec(mut container: Value) -> Value {
    (container["name"], container["image"], container["command"]) =
        (json!("c"), json!(TINY_IMAGE), json!(["sleep", "600"]));
    json!({
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 0,
        "containers": [container],
    })
}

fn job(name: &str, pods: usize, spec: &Value) -> Value {
    let mut job = object(
        "batch/v1",
        "Job",
        name,
        &json!({ "parallelism": pods, "template": { "spec": spec } }),
    );
    job["metadata"]["annotations"] = json!({ "kontiki.io/gang": "true" });
    job
}

fn gangs_are_placed_whole(host: &Host) -> Result<()> {
    host.up(&["--enable-gang-scheduling", "--max-agents", "3"])?;
    let cluster = Cluster(host.kubectl()?);
    cluster.0.run_with(
        &["apply", "-f", "-"],
        &include_str!("../../../examples/gang.yaml").replace("busybox:1.36", TINY_IMAGE),
    )?;
    cluster.wait_for("get jobs", &["training", "Complete"])?;
    cluster.wait_for("get podgroups", &["training-", "Gang", "Scheduled"])?;
    cluster.run("delete job training --cascade=foreground")?;
    ensure!(cluster.run("get podgroups -o name")?.is_empty(), "the PodGroup outlived its Job");

    let slots = json!({ "status": { "capacity": { SLOT: "4" }, "allocatable": { SLOT: "4" } } });
    cluster.run(&format!("patch node agent-1 --subresource=status -p {slots}"))?;
    let mut spec = pod_spec(json!({ "resources": { "limits": { SLOT: "1" } } }));
    spec["nodeSelector"] = json!({ "kubernetes.io/hostname": "agent-1" });
    let pod = |name: &str| object("v1", "Pod", name, &spec);
    // A gang that can never fit delays nobody.
    cluster.create(&[job("huge", 5, &spec)])?;
    cluster.expect(
        &[
            "podgroup/huge-",
            "needs 5 pods placed together, but 4 fit",
            "Insufficient example.com/slot",
        ],
        "",
    )?;
    cluster.create(&[pod("x"), pod("y")])?;
    cluster.wait_until_bound("xy")?;

    // Two gangs of three have room for two. They run in turn, before a later small pod.
    cluster.create(&[job("a", 3, &spec)])?;
    cluster.expect(&["podgroup/a-", "but 2 fit", "reserved"], "xy")?;
    cluster.create(&[job("b", 3, &spec), pod("z")])?;
    cluster.expect(&["podgroup/b-", "Insufficient"], "xy")?;
    cluster.expect(&["pod/z", "reserved for a waiting PodGroup"], "xy")?;
    cluster.run("delete pod x")?;
    cluster.wait_until_bound("aaay")?;
    cluster.run("delete job a")?;
    cluster.wait_until_bound("bbby")?;
    cluster.run("delete job b huge")?;
    cluster.wait_until_bound("yz")?;

    cluster.run("create priorityclass urgent --value=10")?;
    spec["priorityClassName"] = json!("urgent");
    cluster.create(&[job("vast", 5, &spec)])?;
    cluster.expect(&["podgroup/vast-", "but 2 fit"], "yz")?;
    cluster.expect(&["pod/vast-", "didn't trigger scale-up"], "yz")?;
    cluster.create(&[job("urgent", 4, &spec)])?;
    cluster.wait_until_bound("uuuu")?;

    // Each of these pods needs a node of its own.
    let spec = pod_spec(json!({ "ports": [{ "containerPort": 80, "hostPort": 8080 }] }));
    cluster.create(&[job("wide", 4, &spec)])?;
    cluster
        .expect(&["pod/wide-", "needs 4 pods placed together, but at most 3 would fit"], "uuuu")?;
    ensure!(
        !cluster.run("get events -A")?.contains("ScaledUpGroup"),
        "a node was added for a gang that can never fit"
    );
    cluster.create(&[job("narrow", 3, &spec)])?;
    cluster.wait_for("get events", &["pod/narrow-", "agents 1->3"])?;
    cluster.wait_until_bound("nnnuuuu")
}

/// An admission policy holds back the last pod of two gangs. After the leader has changed, it
/// admits one of them.
fn leader_change_halfway(host: &Host) -> Result<()> {
    const ADMISSION: &str = "admissionregistration.k8s.io/v1";
    const SCHEDULING: &str = "scheduling.k8s.io/v1alpha2";
    host.up(&["--enable-gang-scheduling"])?;
    let cluster = Cluster(host.kubectl()?);
    let mut objects = Vec::new();
    let policy = json!({ "gang": { "minCount": 3 } });
    objects.push(object(
        SCHEDULING,
        "Workload",
        "w",
        &json!({ "podGroupTemplates": [{ "name": "t", "schedulingPolicy": policy }] }),
    ));
    for name in ["a", "b"] {
        let rule = json!({
            "apiGroups": [""],
            "apiVersions": ["v1"],
            "operations": ["CREATE"],
            "resources": ["pods/binding", "configmaps"],
        });
        let validation =
            json!({ "expression": format!("request.name != '{name}2'"), "message": "held back" });
        cluster.create(&[
            object(
                ADMISSION,
                "ValidatingAdmissionPolicy",
                name,
                &json!({
                    "matchConstraints": { "resourceRules": [rule] },
                    "validations": [validation],
                }),
            ),
            object(
                ADMISSION,
                "ValidatingAdmissionPolicyBinding",
                name,
                &json!({ "policyName": name, "validationActions": ["Deny"] }),
            ),
        ])?;
        eventually(WAIT_TIMEOUT, "the policy is in force", || {
            Ok(cluster
                .run(&format!("create configmap {name}2 --dry-run=server"))
                .err()
                .filter(|error| error.to_string().contains("held back")))
        })?;
        let mut spec = pod_spec(json!({}));
        spec["schedulingGroup"] = json!({ "podGroupName": name });
        objects.extend((0..3).map(|index| object("v1", "Pod", &format!("{name}{index}"), &spec)));
        let template = json!({ "workload": { "workloadName": "w", "podGroupTemplateName": "t" } });
        objects.push(object(
            SCHEDULING,
            "PodGroup",
            name,
            &json!({ "podGroupTemplateRef": template, "schedulingPolicy": policy }),
        ));
    }
    cluster.create(&objects)?;
    cluster.wait_until_bound("aabb")?;
    host.kontiki(&["node", "kill", "server-1"])?;
    eventually(WAIT_TIMEOUT, "the server is back", || {
        cluster.run("delete validatingadmissionpolicybinding a --ignore-not-found").map(Some)
    })?;
    cluster.wait_until_bound("aaa")?;
    cluster.expect(&["podgroup/b", "RolledBack"], "aaa")?;
    cluster.wait_for("get podgroup a", &["Scheduled"])
}
