//! The Vertical Pod Autoscaler, with real usage. All workloads share one cluster and are sampled at
//! the same time.

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::{checked_stdout, eventually},
    host::{Host, TINY_IMAGE, WAIT_TIMEOUT},
    kubectl::Kubectl,
};
use serde_json::{Value, json};

pub const TESTS: &[(&str, crate::Test)] = &[("pods_get_the_resources_that_they_use", autoscaling)];

const EXAMPLE: &str = include_str!("../../../examples/autoscaling/vertical.yaml");
const CRD: &str = "verticalpodautoscalers.autoscaling.k8s.io";
const SETTINGS: [(&str, &str); 4] = [
    ("KONTIKI_VPA_RECOMMENDER_INTERVAL", "1s"),
    ("KONTIKI_VPA_UPDATER_INTERVAL", "1s"),
    ("KONTIKI_VPA_CONFIDENCE_INTERVAL_MEMORY", "1m"),
    ("KONTIKI_VPA_POD_RECOMMENDATION_MIN_MEMORY_MB", "1"),
];
const IDLE: &str = "exec sleep 9999";

fn autoscaling(host: &Host) -> Result<()> {
    let up = |settings: &[(&str, &str)]| {
        checked_stdout(
            &host
                .command(&["up", "--servers", "1", "--agents", "1"])
                .envs(settings.iter().copied())
                .output()?,
        )
    };
    up(&SETTINGS)?;
    let kubectl = &host.kubectl()?;
    kubectl.run_with(
        &["apply", "-f", "-"],
        &EXAMPLE.replace("nginx:1.21", TINY_IMAGE).replace("replicas: 2", "replicas: 0"),
    )?;
    host.import_tiny()?;
    create_workloads(kubectl)?;

    invalid_autoscalers_are_rejected(kubectl)?;
    roles_are_aggregated(kubectl)?;
    evictions_respect_budgets_and_limit_ranges(kubectl)?;
    quotas_are_respected(kubectl)?;
    passive_modes_leave_running_pods_alone(kubectl)?;
    a_growing_container_is_resized_in_place(kubectl)?;
    an_oom_killed_container_gets_more_memory(kubectl)?;
    history_survives_a_new_leader(host, kubectl)?;
    upstream_takes_precedence(kubectl)?;

    host.kontiki(&["down", "--keep-data"])?;
    up(&[("KONTIKI_DISABLE_VERTICAL_AUTOSCALER", "true")])?;
    ensure!(cpu_of_new_pod(kubectl, "foreign")? == "10m", "the disabled autoscaler changed a pod");
    Ok(())
}

fn create(kubectl: &Kubectl, objects: &[Value]) -> Result<String> {
    kubectl.run_with(
        &["create", "-f", "-"],
        &json!({ "apiVersion": "v1", "kind": "List", "items": objects }).to_string(),
    )
}

/// Builds an object named `app`. Each workload has its own namespace, so names do not collide.
fn object(api_version: &str, kind: &str, namespace: &str, spec: &Value) -> Value {
    json!({
        "apiVersion": api_version,
        "kind": kind,
        "metadata": { "name": "app", "namespace": namespace },
        "spec": spec,
    })
}

fn deployment(namespace: &str, replicas: u32, script: &str, resources: &Value) -> Value {
    let container = json!({
        "name": "main",
        "image": TINY_IMAGE,
        "command": ["sh", "-ec", script],
        "resources": resources,
    });
    let labels = json!({ "app": "app" });
    let template = json!({
        "metadata": { "labels": labels },
        "spec": { "terminationGracePeriodSeconds": 0, "containers": [container] },
    });
    object(
        "apps/v1",
        "Deployment",
        namespace,
        &json!({
            "replicas": replicas,
            "selector": { "matchLabels": labels },
            "template": template,
        }),
    )
}

fn target() -> Value {
    json!({ "apiVersion": "apps/v1", "kind": "Deployment", "name": "app" })
}

fn autoscaler(namespace: &str, mode: &str, mut policy: Value) -> Value {
    policy["containerName"] = json!("*");
    let policies = json!({ "containerPolicies": [policy] });
    let spec = json!({
        "targetRef": target(),
        "updatePolicy": { "updateMode": mode },
        "resourcePolicy": policies,
    });
    object("autoscaling.k8s.io/v1", "VerticalPodAutoscaler", namespace, &spec)
}

fn create_workloads(kubectl: &Kubectl) -> Result<()> {
    let namespaces = ["growing", "killed", "evicted", "quota", "initial", "off", "foreign"];
    create(
        kubectl,
        &namespaces.map(
            |name| json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": name } }),
        ),
    )?;
    let cpu = json!({ "requests": { "cpu": "10m" }, "limits": { "cpu": "20m" } });
    let memory = |request: &str, limit: &str| {
        json!({
            "requests": { "memory": request },
            "limits": { "memory": limit },
        })
    };
    let more_cpu = || {
        json!({
            "controlledResources": ["cpu"],
            "minAllowed": { "cpu": "100m" },
            "maxAllowed": { "cpu": "100m" },
        })
    };
    let budget = json!({ "minAvailable": 2, "selector": { "matchLabels": { "app": "app" } } });
    let mut foreign = autoscaler("foreign", "Initial", json!({}));
    foreign["spec"]["recommenders"] = json!([{ "name": "other" }]);
    let objects = [
        object(
            "v1",
            "LimitRange",
            "evicted",
            &json!({ "limits": [{ "type": "Container", "max": { "cpu": "160m" } }] }),
        ),
        object("policy/v1", "PodDisruptionBudget", "evicted", &budget),
        object("v1", "ResourceQuota", "quota", &json!({ "hard": { "requests.cpu": "90m" } })),
        // dd blocks writing to the pipe, which keeps its 40 MiB buffer in memory.
        deployment(
            "growing",
            1,
            "dd if=/dev/zero bs=40M count=1 | sleep 9999",
            &memory("10Mi", "100Mi"),
        ),
        deployment(
            "killed",
            1,
            "dd if=/dev/zero of=/dev/null bs=60M count=1; echo survived; sleep 9999",
            &memory("32Mi", "32Mi"),
        ),
        deployment("evicted", 2, IDLE, &cpu),
        deployment("quota", 2, IDLE, &cpu),
        deployment("initial", 1, IDLE, &cpu),
        deployment("off", 1, IDLE, &cpu),
        deployment("foreign", 0, IDLE, &cpu),
        autoscaler(
            "growing",
            "InPlaceOrRecreate",
            json!({ "controlledResources": ["memory"], "controlledValues": "RequestsOnly" }),
        ),
        autoscaler("killed", "InPlaceOrRecreate", json!({ "controlledResources": ["memory"] })),
        autoscaler("evicted", "Recreate", more_cpu()),
        autoscaler("quota", "Auto", more_cpu()),
        autoscaler("initial", "Initial", more_cpu()),
        autoscaler("off", "Off", more_cpu()),
        foreign,
    ];
    create(kubectl, &objects).map(drop)
}

fn pods(kubectl: &Kubectl, namespace: &str) -> Result<Vec<Value>> {
    Ok(serde_json::from_value(kubectl.get(&["pods", "-n", namespace])?["items"].take())?)
}

/// The CPU requests and limits of the namespace's pods, such as `10m/20m 10m/20m`.
fn cpu(kubectl: &Kubectl, namespace: &str) -> Result<String> {
    let template = "jsonpath={range \
                    .items[*].spec.containers[0].resources}{.requests.cpu}/{.limits.cpu} {end}";
    Ok(kubectl.run(&["get", "pods", "-n", namespace, "-o", template])?.trim().to_owned())
}

/// Submits a pod of the namespace's ReplicaSet as a dry run.
fn new_pod(kubectl: &Kubectl, namespace: &str) -> Result<Value> {
    let set = kubectl.get(&["replicasets", "-n", namespace])?["items"][0].take();
    let name = &set["metadata"]["name"];
    let uid = &set["metadata"]["uid"];
    let mut pod = object("v1", "Pod", namespace, &set["spec"]["template"]["spec"]);
    pod["metadata"]["ownerReferences"] = json!([{
        "apiVersion": "apps/v1",
        "kind": "ReplicaSet",
        "name": name,
        "uid": uid,
        "controller": true,
    }]);
    Ok(serde_json::from_str(
        &kubectl
            .run_with(&["create", "--dry-run=server", "-o", "json", "-f", "-"], &pod.to_string())?,
    )?)
}

fn cpu_of_new_pod(kubectl: &Kubectl, namespace: &str) -> Result<Value> {
    Ok(new_pod(kubectl, namespace)?["spec"]["containers"][0]["resources"]["requests"]["cpu"].take())
}

fn mebibytes(quantity: &Value) -> u32 {
    quantity.as_str().and_then(|text| text.strip_suffix("Mi")?.parse().ok()).unwrap_or(0)
}

/// Waits until `check` succeeds; a timeout reports its last error.
fn wait(description: &str, check: impl Fn() -> Result<()>) -> Result<()> {
    eventually(WAIT_TIMEOUT, description, || check().map(Some))
}

fn wait_for_output(kubectl: &Kubectl, command: &str, expected: &str) -> Result<()> {
    wait(&format!("`kubectl {command}` prints {expected:?}"), || {
        let output = kubectl.run(&command.split(' ').collect::<Vec<_>>())?;
        ensure!(output.contains(expected), "{output}");
        Ok(())
    })
}

fn wait_for_event(kubectl: &Kubectl, namespace: &str, reason: &str, message: &str) -> Result<()> {
    wait_for_output(
        kubectl,
        &format!("get events -n {namespace} --field-selector=reason={reason}"),
        message,
    )
}

fn invalid_autoscalers_are_rejected(kubectl: &Kubectl) -> Result<()> {
    for (mode, policy, expected) in [
        ("Sometimes", json!({}), "Unsupported value: \"Sometimes\""),
        ("Off", json!({ "minAllowed": { "cpu": "much" } }), "minAllowed.cpu"),
        (
            "Off",
            json!({ "minAllowed": { "cpu": 2 }, "maxAllowed": { "cpu": "1" } }),
            "must not be less than the minimum, 2",
        ),
        (
            "Off",
            json!({ "startupBoost": { "cpu": { "type": "Factor", "factor": 2 } } }),
            "does not support startup boosts",
        ),
    ] {
        let error = create(kubectl, &[autoscaler("default", mode, policy)])
            .err()
            .with_context(|| format!("no {expected:?}"))?;
        ensure!(error.to_string().contains(expected), "{error}");
    }
    wait_for_output(
        kubectl,
        "get vpa nginx-vertical -o yaml",
        "No pods are controlled by Deployment nginx-vertical",
    )
}

fn roles_are_aggregated(kubectl: &Kubectl) -> Result<()> {
    for role in ["view", "edit"] {
        kubectl.run(&["create", "rolebinding", role, "--clusterrole", role, "--user", role])?;
    }
    wait_for_output(kubectl, "auth can-i list vpa --as=view", "yes")?;
    wait_for_output(kubectl, "auth can-i create vpa --as=edit", "yes")?;
    ensure!(kubectl.run(&["auth", "can-i", "create", "vpa", "--as=view"]).is_err());
    Ok(())
}

fn evictions_respect_budgets_and_limit_ranges(kubectl: &Kubectl) -> Result<()> {
    wait_for_event(kubectl, "evicted", "FailedUpdate", "disruption budget")?;
    ensure!(cpu(kubectl, "evicted")? == "10m/20m 10m/20m");
    kubectl.run(&[
        "patch",
        "pdb",
        "app",
        "-n",
        "evicted",
        "-p",
        r#"{"spec": {"minAvailable": 1}}"#,
    ])?;
    wait("both pods are replaced by the largest that the LimitRange allows", || {
        let cpu = cpu(kubectl, "evicted")?;
        ensure!(cpu == "80m/160m 80m/160m", "{cpu}");
        Ok(())
    })?;
    wait_for_event(kubectl, "evicted", "EvictedPod", "VPA Updater evicted Pod app-")
}

fn quotas_are_respected(kubectl: &Kubectl) -> Result<()> {
    wait_for_event(kubectl, "quota", "ExceededQuota", "exceeded quota: app")?;
    ensure!(cpu(kubectl, "quota")? == "10m/20m 10m/20m");
    let pod = new_pod(kubectl, "quota")?;
    ensure!(
        pod["metadata"]["annotations"]["vpaUpdates"]
            .to_string()
            .contains("not updated by app: exceeded quota"),
        "{pod}"
    );
    Ok(())
}

fn passive_modes_leave_running_pods_alone(kubectl: &Kubectl) -> Result<()> {
    for (namespace, new) in [("initial", "100m"), ("off", "10m")] {
        wait_for_output(kubectl, &format!("get vpa -n {namespace}"), "100m         True")?;
        ensure!(
            cpu_of_new_pod(kubectl, namespace)? == new && cpu(kubectl, namespace)? == "10m/20m",
            "{namespace}"
        );
    }
    let horizontal = json!({ "scaleTargetRef": target(), "maxReplicas": 1 });
    create(
        kubectl,
        &[object("autoscaling/v2", "HorizontalPodAutoscaler", "initial", &horizontal)],
    )?;
    wait_for_event(
        kubectl,
        "initial",
        "HorizontalAutoscalerConflict",
        "HorizontalPodAutoscaler app also scales on cpu",
    )
}

fn a_growing_container_is_resized_in_place(kubectl: &Kubectl) -> Result<()> {
    wait("the running container's request covers its 40 MiB", || {
        let status =
            pods(kubectl, "growing")?.first().context("no pod")?["status"]["containerStatuses"][0]
                .clone();
        ensure!(mebibytes(&status["resources"]["requests"]["memory"]) > 40, "{status}");
        ensure!(
            status["restartCount"] == 0 && status["resources"]["limits"]["memory"] == "100Mi",
            "{status}"
        );
        Ok(())
    })?;
    wait_for_event(kubectl, "growing", "InPlaceResizedByVPA", "resized in place")?;
    let created = kubectl.run(&[
        "get",
        "events",
        "-n",
        "growing",
        "--field-selector=reason=SuccessfulCreate",
        "--no-headers",
    ])?;
    ensure!(created.lines().count() == 1, "{created}");
    Ok(())
}

fn an_oom_killed_container_gets_more_memory(kubectl: &Kubectl) -> Result<()> {
    wait_for_output(kubectl, "logs deployment/app -n killed", "survived")?;
    let pod = pods(kubectl, "killed")?.pop().context("no pod")?;
    ensure!(
        mebibytes(&pod["spec"]["containers"][0]["resources"]["limits"]["memory"]) >= 132,
        "{pod}"
    );
    Ok(())
}

fn history_survives_a_new_leader(host: &Host, kubectl: &Kubectl) -> Result<()> {
    let checkpoint = || {
        anyhow::Ok(kubectl.get(&["vpacheckpoint", "app-main", "-n", "killed"])?["status"].take())
    };
    // Remove the pod, so that only the VPA's history records the OOM kill.
    kubectl.run(&["scale", "deployment", "app", "-n", "killed", "--replicas=0"])?;
    wait_for_output(kubectl, "get vpa app -n killed -o yaml", "NoPodsMatched")?;
    let before = checkpoint()?;
    host.kontiki(&["node", "stop", "server-1"])?;
    host.kontiki(&["node", "start", "server-1"])?;
    wait_for_output(kubectl, "scale deployment app -n killed --replicas=1", "scaled")?;
    wait("the new leader writes the checkpoint", || {
        ensure!(checkpoint()?["lastUpdateTime"] != before["lastUpdateTime"]);
        Ok(())
    })?;
    let after = checkpoint()?;
    let status = kubectl.get(&["vpa", "app", "-n", "killed"])?["status"].take();
    let buckets =
        before["memoryHistogram"]["bucketWeights"].as_object().context("no memory peaks")?;
    ensure!(
        buckets.keys().all(|bucket| after["memoryHistogram"]["bucketWeights"][bucket].is_number()),
        "{before} {after}"
    );
    ensure!(
        mebibytes(&status["recommendation"]["containerRecommendations"][0]["target"]["memory"])
            >= 132,
        "{status}"
    );
    Ok(())
}

fn upstream_takes_precedence(kubectl: &Kubectl) -> Result<()> {
    ensure!(
        kubectl.get(&["vpa", "app", "-n", "foreign"])?["status"].is_null(),
        "the status was written although the VPA names another recommender"
    );
    let recommendation = json!({
        "containerRecommendations": [{ "containerName": "main", "target": { "cpu": "70m" } }],
    });
    let patch = json!({ "status": { "recommendation": recommendation } }).to_string();
    kubectl.run(&[
        "patch",
        "vpa",
        "app",
        "-n",
        "foreign",
        "--subresource=status",
        "--type=merge",
        "-p",
        &patch,
    ])?;
    let wait_for_cpu = |expected: &str| {
        wait(&format!("a new pod requests {expected}"), || {
            ensure!(cpu_of_new_pod(kubectl, "foreign")? == expected);
            Ok(())
        })
    };
    wait_for_cpu("70m")?;

    let mut upstream = deployment("default", 1, IDLE, &json!({}));
    upstream["spec"]["template"]["spec"]["containers"][0]["image"] =
        json!("autoscaling/vpa-updater:1.5.1");
    upstream["spec"]["template"]["spec"]["schedulerName"] = json!("none");
    create(kubectl, &[upstream])?;
    wait_for_event(kubectl, "foreign", "Standby", "Deployment default/app")?;
    wait_for_cpu("10m")?;
    kubectl.run(&["delete", "deployment", "app"])?;
    wait_for_cpu("70m")?;

    let mut crd = kubectl.get(&["crd", CRD])?;
    crd["metadata"] = json!({ "name": CRD, "annotations": crd["metadata"]["annotations"] });
    crd["spec"]["versions"][0]["additionalPrinterColumns"][0]["name"] = json!("Replaced");
    kubectl.run_with(&["apply", "--server-side", "-f", "-"], &crd.to_string())?;
    let checkpoints = "crd verticalpodautoscalercheckpoints.autoscaling.k8s.io";
    wait_for_output(kubectl, &format!("delete {checkpoints} --wait=false"), "deleted")?;
    wait("the deleted CRD is recreated", || {
        let crd = kubectl.get(&checkpoints.split(' ').collect::<Vec<_>>())?;
        ensure!(crd["metadata"]["deletionTimestamp"].is_null());
        Ok(())
    })?;
    wait_for_output(kubectl, "get vpa -n foreign", "REPLACED")
}
