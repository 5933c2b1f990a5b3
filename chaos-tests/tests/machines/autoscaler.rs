//! The cluster autoscaler's command and gRPC providers, each tested with a real provider process
//! and a real agent.

use std::{
    fs::{self, File, Permissions},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::checked_stdout,
    host::Host,
    kubectl::Kubectl,
    machine::{GATEWAY, Machine, NO_DISK_EVICTION},
    process::ChildGuard,
};
use nix::sys::signal::Signal;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::json;

use super::init;
use crate::wait;

const FAST_SCAN_FLAGS: &str = "--disable-agent --scan-interval 300ms --scale-down-delay-after-add \
                               0s --initial-node-group-backoff-duration 200ms \
                               --max-node-group-backoff-duration 200ms";

/// Fake `ssh OPTIONS HOST SCRIPT`: runs the script locally, with only `PATH` and a per-host `HOME`
/// set.
const SSH: &str = r#"#!/bin/sh
shift 4
home=$(dirname "$0")/../$1
mkdir -p "$home"
exec env -i PATH="$PATH" HOME="$home" sh -c "$2""#;

/// Fake `kontiki install` and `uninstall`. Saves the settings with which the test then starts the
/// agent.
const INSTALL: &str = r#"#!/bin/sh
cd "$HOME/.."
echo "$1" >> calls
[ "$1" = install ] || exit 0
case $(cat outcome) in
  fails) echo "cannot use $KONTIKI_TOKEN" >&2; exit 3 ;;
  hangs) exec sleep 4321 ;;
  *) env | grep ^KONTIKI_ > settings.new && mv settings.new settings ;;
esac"#;

fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

/// Waits until a command prints `expected`, and returns its output.
fn wait_for(expected: &str, mut command: impl FnMut() -> Result<String>) -> Result<String> {
    wait(expected, || {
        let output = command()?;
        ensure!(output.contains(expected), "{output}");
        Ok(output)
    })
}

fn wait_for_event(kubectl: &Kubectl, expected: &str) -> Result<String> {
    wait_for(expected, || kubectl.run(&["get", "events", "-A"]))
}

/// Creates a pod with a node selector. Its image does not exist, so the test only waits for it to
/// be bound.
fn create_pod(kubectl: &Kubectl, name: &str, label: &str, value: &str) -> Result<()> {
    let spec = json!({
        "nodeSelector": { label: value },
        "terminationGracePeriodSeconds": 0,
        "containers": [{ "name": "main", "image": "none", "imagePullPolicy": "Never" }],
    });
    let pod =
        json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name }, "spec": spec });
    wait("the pod is created", || {
        kubectl.run_with(&["apply", "--validate=false", "-f", "-"], &pod.to_string())
    })
    .map(drop)
}

/// Returns the `kontiki status` report, and checks that the only reported problem is the pod from
/// [`create_pod`], which can never run.
fn status_with_failing_pod(server: &Machine<'_>) -> Result<String> {
    let report =
        format!("{:#}", server.kontiki("status").err().context("the pod is not reported")?);
    ensure!(report.matches("  * ").count() == 1 && report.contains("  * pod default/"), "{report}");
    Ok(report)
}

fn wait_until_bound(kubectl: &Kubectl, pod: &str, node: &str) -> Result<()> {
    wait_for(node, || kubectl.run(&["get", "pod", pod, "-o", "jsonpath={.spec.nodeName}"]))
        .map(drop)
}

fn wait_until_no_node(kubectl: &Kubectl) -> Result<()> {
    wait_for("nodes: .", || {
        kubectl.run(&["get", "nodes", "-o", "jsonpath=nodes: {.items[*].metadata.name}."])
    })
    .map(drop)
}

/// Tests the command provider with examples/autoscaling/node-groups.yaml and the script that it
/// references.
pub fn command(host: &Host) -> Result<()> {
    let mut server = Machine::new(host, "server", 1)?;
    let mut agent = Machine::new(host, "agent", 2)?;
    let other = Machine::new(host, "other", 3)?;
    for (name, script) in [("bin/ssh", SSH), ("bin/kontiki", INSTALL)] {
        fs::set_permissions(host.write(name, script)?, Permissions::from_mode(0o755))?;
    }
    server
        .environment
        .push(("PATH", format!("{}/bin:{}", host.directory().display(), std::env::var("PATH")?)));
    let read =
        |name: &str| Ok::<_, anyhow::Error>(fs::read_to_string(host.directory().join(name))?);
    let example = repository("examples/autoscaling/node-groups.yaml");
    let elsewhere = host.write("groups.yaml", fs::read(&example)?)?;
    server.fails(
        &format!("server --cluster-init --node-groups {}", elsewhere.display()),
        "ssh-pool.sh: No such file",
    )?;
    server.fails(
        "server --cluster-init --scan-interval 1s",
        "--scan-interval requires --node-groups",
    )?;
    let flags = format!(
        "{FAST_SCAN_FLAGS} --scale-down-unneeded-time 1s --node-groups {}",
        example.display()
    );
    host.write("outcome", "succeeds")?;
    init(&mut server, &flags)?;
    let kubectl = server.kubectl()?;

    // Scale up from zero, with a leader change between the request and the join.
    create_pod(&kubectl, "first", "node-role.kubernetes.io/worker", "")?;
    let settings = wait("the program installs an agent", || read("settings"))?;
    server.stop(Signal::SIGKILL)?;
    server.start(&format!("server --cluster-init {flags}"))?;
    wait_for("cluster_autoscaler_unschedulable_pods_count 1", || {
        kubectl.run(&["get", "--raw", "/metrics"])
    })?;
    wait_for("node group workers: 0 Ready, 1 starting (min 0, max 2)", || {
        status_with_failing_pod(&server)
    })?;
    let setting = |name: &str| {
        settings
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
            .context("not set")
    };
    let name = setting("KONTIKI_NODE_NAME")?;
    let token = setting("KONTIKI_TOKEN")?;
    let join = format!("agent --join {} --token {token}", server.url());
    other.fails(&join, &format!("the token is for the node {name}"))?;
    for variable in [
        "KONTIKI_JOIN",
        "KONTIKI_TOKEN",
        "KONTIKI_NODE_NAME",
        "KONTIKI_NODE_LABELS",
        "KONTIKI_REGISTER_WITH_TAINTS",
    ] {
        agent.environment.push((variable, setting(variable)?.to_owned()));
    }
    agent.start("agent")?;
    wait_until_bound(&kubectl, "first", name)?;
    other.fails(&format!("{join} --node-name {name}"), "the one-time token was already used")?;
    let node = kubectl.get(&["node", name])?;
    ensure!(
        node["metadata"]["labels"]["disk"] == "ssd" && node["spec"]["taints"][0]["key"] == "pool",
        "{node}"
    );
    wait_for_event(&kubectl, "but is kept: pod default/first has no controller")?;
    ensure!(read("calls")? == "install\n", "{}", read("calls")?);

    kubectl.run(&["delete", "pod", "first"])?;
    wait_until_no_node(&kubectl)?;
    ensure!(read("calls")? == "install\nuninstall\n", "{}", read("calls")?);
    agent.power_off()?;
    wait_for("node group workers: 0 Ready (min", || server.kontiki("status"))?;

    // Test three scale-up failures: the provider command fails, it hangs, or it succeeds but the
    // machine never joins.
    server.stop(Signal::SIGTERM)?;
    server.start(&format!("server --cluster-init {flags} --max-node-provision-time 1500ms"))?;
    host.write("outcome", "fails")?;
    create_pod(&kubectl, "second", "disk", "ssd")?;
    let events = wait_for_event(&kubectl, "exit status: 3: cannot use K1.")?;
    ensure!(
        events
            .lines()
            .filter(|line| line.contains("K1."))
            .all(|line| line.ends_with(".[redacted]")),
        "{events}"
    );
    host.write("outcome", "hangs")?;
    wait_for("sleep 4321", || server.shell("cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\\0' ' '"))?;
    host.write("outcome", "succeeds")?;
    wait("the machine of a program that succeeded times out too", || {
        ensure!(server.log().matches("did not join within 1.5s").count() >= 2);
        Ok(())
    })?;
    wait_for("cluster_autoscaler_failed_scale_ups_total{reason=\"timeout\"}", || {
        kubectl.run(&["get", "--raw", "/metrics"])
    })?;
    kubectl.run(&["delete", "pod", "second"])?;
    wait_for("node group workers: 0 Ready (min", || server.kontiki("status"))?;
    let processes = server.shell("cat /proc/[0-9]*/cmdline 2>/dev/null || true")?;
    let tokens = server.kontiki("token list")?;
    ensure!(
        !processes.contains("4321\0") && !tokens.contains("(one-time)"),
        "{processes}\n{tokens}"
    );
    for pool_host in ["root@worker-a.example", "root@worker-b.example"] {
        ensure!(
            !host.directory().join(pool_host).join(".kontiki-node").is_symlink(),
            "{pool_host} is still in use"
        );
    }
    Ok(())
}

/// Writes a CA, a certificate for the provider and one for the autoscaler.
fn write_certificates(host: &Host) -> Result<()> {
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.distinguished_name.push(DnType::CommonName, "provider CA");
    let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate()?)?;
    host.write("ca.crt", ca.pem())?;
    for name in ["server", "client"] {
        let key = KeyPair::generate()?;
        host.write(
            &format!("{name}.crt"),
            CertificateParams::new([GATEWAY.to_owned()])?.signed_by(&key, &ca)?.pem(),
        )?;
        host.write(&format!("{name}.key"), key.serialize_pem())?;
    }
    Ok(())
}

/// Runs autoscaler_provider.py with both versions of the protocol.
pub fn grpc(host: &Host) -> Result<()> {
    let mut server = Machine::new(host, "server", 1)?;
    let mut agent = Machine::new(host, "vm", 2)?;
    let tools = checked_stdout(&Command::new(repository("tools/client-tools.sh")).output()?)?;
    let address = format!("{GATEWAY}:8086");
    let calls = || Ok(fs::read_to_string(host.directory().join("calls"))?);
    let start_provider = |generation: &str, outcomes: &[&str]| {
        let mut command = Command::new("python3");
        let log = File::create(host.directory().join("calls"))?;
        command
            .arg(repository("chaos-tests/tests/machines/autoscaler_provider.py"))
            .args([generation, &address])
            .args(outcomes);
        ChildGuard::start(
            command.current_dir(host.directory()).env("PYTHONPATH", tools.trim()).stdout(log),
        )
    };
    write_certificates(host)?;
    let config = format!(
        "address: {address}\ncert: client.crt\nkey: client.key\ncacert: ca.crt\ngrpc_timeout: 1s\n"
    );
    init(
        &mut server,
        &format!(
            "{FAST_SCAN_FLAGS} --autoscaler-cloud-config {}",
            host.write("cloud.yaml", config)?.display()
        ),
    )?;
    let kubectl = server.kubectl()?;
    wait_for_event(
        &kubectl,
        &format!("autoscaling is paused: cannot list the node groups: connect to {address}"),
    )?;
    server.fails("status", "the autoscaler is paused")?;

    let provider = start_provider("current", &["joins"])?;
    create_pod(&kubectl, "first", "pool", "current")?;
    wait_for("increase: joins", calls)?;
    let kubelet =
        host.write("kubelet.yaml", format!("{NO_DISK_EVICTION}providerID: test://joins"))?;
    let token = server.kontiki("token create --one-time")?;
    let flags = format!("--kubelet-config {} --node-labels pool=current", kubelet.display());
    agent.start(&format!("agent --join {} --token {token} {flags}", server.url()))?;
    wait_until_bound(&kubectl, "first", "vm")?;
    wait_for("node group current: 1 Ready (min 0, max 1)", || status_with_failing_pod(&server))?;
    ensure!(server.kontiki("token list")?.contains("(used)"));
    kubectl.run(&["delete", "pod", "first"])?;
    wait_until_no_node(&kubectl)?;
    ensure!(
        calls()? == "increase: joins, target 1\ndelete: test://joins, target 0\n",
        "{}",
        calls()?
    );
    agent.power_off()?;
    drop(provider);

    let _provider =
        start_provider("older", &["refused", "stockout", "hung", "unfulfilled", "lost"])?;
    create_pod(&kubectl, "second", "pool", "older")?;
    let expected = [
        "increase: refused, target 0",
        "increase: stockout, target 1",
        "delete: test://stockout, target 0",
        "increase: hung, target 1",
        "delete: test://hung, target 0",
        "increase: unfulfilled, target 1",
        "decrease, target 0",
        "increase: lost, target 1",
        "delete: test://lost, target 0",
    ];
    let found = wait_for("delete: test://lost", calls)?;
    ensure!(found.lines().eq(expected), "{found}");
    wait_for_event(&kubectl, "NodeGroupIncreaseSize: ResourceExhausted: quota exceeded")?;
    wait_for_event(&kubectl, "did not join within 1.5s")?;
    wait_for("node group older: 0 Ready (min", || status_with_failing_pod(&server)).map(drop)
}
