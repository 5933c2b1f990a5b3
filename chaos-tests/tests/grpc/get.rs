//! `kontiki get` and the other commands that print objects, completion, and the README's first
//! session.

use std::{
    fs::{self, File, Permissions},
    io::{BufRead, BufReader, Read},
    os::unix::{
        fs::{PermissionsExt, symlink},
        process::CommandExt,
    },
    path::Path,
    process::{Command, Output, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::{binary, checked_stdout, eventually},
    host::{Host, WAIT_TIMEOUT},
};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use serde_json::{Value, json};

use crate::Test;

pub const TESTS: &[(&str, Test)] =
    &[("output_is_that_of_kubectl", reading), ("the_readme_needs_no_kubectl", first_session)];

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// UID and GID of the standard unprivileged user.
const UNPRIVILEGED: u32 = 65534;

fn reading(host: &Host) -> Result<()> {
    host.up(&[])?;
    let kubectl = host.kubectl()?;
    for (name, manifest) in [
        ("crd.yaml", include_str!("get/crd.yaml")),
        ("objects.yaml", include_str!("get/objects.yaml")),
    ] {
        host.write(name, manifest)?;
        eventually(WAIT_TIMEOUT, name, || {
            kubectl.run_with(&["apply", "--validate=false", "-f", "-"], manifest).map(Some)
        })?;
    }
    kubectl.run(&["-n", "shop", "rollout", "status", "deployment/web"])?;
    same_as_kubectl(host)?;
    cluster_and_version(host).context("cluster-info and version")?;
    watches(host).context("--watch")?;
    pages(host).context("a list of several pages")?;
    control_characters(host).context("control characters")?;
    without_root(host).context("without root")?;
    completion(host).context("completion")?;
    usage(host).context("usage")
}

pub(super) fn split_arguments(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn outcome(output: &Output) -> String {
    format!(
        "{}{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr),
        output.status
    )
}

fn same_as_kubectl(host: &Host) -> Result<()> {
    let kubectl = host.kubectl()?;
    for line in include_str!("get/commands.txt").lines().filter(|line| !line.starts_with('#')) {
        // Retry, because ages and statuses may change between the two commands.
        eventually(Duration::from_secs(30), line, || {
            let expected =
                kubectl.command(&split_arguments(line)).current_dir(host.directory()).output()?;
            let actual = host.command(&split_arguments(line)).output()?;
            let ours = outcome(&actual);
            let theirs = outcome(&expected);
            let difference = ours.lines().zip(theirs.lines()).find(|(ours, theirs)| ours != theirs);
            ensure!(
                actual == expected,
                "first difference between kontiki and kubectl: {difference:#?}"
            );
            Ok(Some(()))
        })?;
    }
    Ok(())
}

fn cluster_and_version(host: &Host) -> Result<()> {
    let kubectl = host.kubectl()?;
    let ours = host.kontiki(&["cluster-info"])?;
    let theirs = kubectl.run(&["cluster-info"])?;
    ensure!(ours.split("\n\n").next() == theirs.split("\n\n").next(), "{ours}{theirs}");
    let server: Value = serde_json::from_str(&kubectl.run(&["get", "--raw", "/version"])?)?;
    let versions: Value =
        serde_json::from_str(&host.kontiki(&split_arguments("version -o json"))?)?;
    ensure!(versions["serverVersion"] == server, "{versions}");
    ensure!(
        host.kontiki(&split_arguments("version --client --kubeconfig /missing"))?
            .starts_with("Client Version: v")
    );
    Ok(())
}

/// Starts a watch, waits for its `initial` lines, runs `change`, and expects one more line. Lines
/// are compared by prefix.
fn watch(host: &Host, line: &str, initial: &[&str], change: &str, next: &str) -> Result<()> {
    let mut child = host
        .command(&split_arguments(line))
        .arg("--request-timeout=120")
        .stdout(Stdio::piped())
        .spawn()?;
    let mut lines = BufReader::new(child.stdout.take().context("no pipe")?).lines();
    let mut expect = |start: &&str| {
        let printed = lines.next().context("the watch ended")??;
        ensure!(printed.starts_with(start), "`{line}` printed {printed:?} instead of {start:?}");
        Ok(())
    };
    let result = initial
        .iter()
        .try_for_each(&mut expect)
        .and_then(|()| host.kubectl()?.run(&split_arguments(change)))
        .and_then(|_| expect(&next));
    child.kill()?;
    child.wait()?;
    result
}

fn watches(host: &Host) -> Result<()> {
    let initial = ["EVENT      NAME    SIZE", "ADDED      large   1", "ADDED      small   2"];
    watch(
        host,
        "-n shop get wg -w --output-watch-events",
        &initial,
        "-n shop label wg small a=1",
        "MODIFIED   small   2",
    )?;
    let initial = ["NAME    SIZE   A", "small   2.5    1"];
    watch(
        host,
        "-n shop get wg small -w -L a",
        &initial,
        "-n shop label --overwrite wg small a=2",
        "small   2.5    2",
    )?;
    let line = r#"-n shop get wg small -w -o jsonpath={.metadata.labels.a}{"\n"}"#;
    watch(host, line, &["2"], "-n shop label --overwrite wg small a=3", "3")?;
    let line = "-n shop events -w --for deploy/web -o jsonpath={.reason}{'\\n'}";
    watch(
        host,
        line,
        &["ScalingReplicaSet"],
        "-n shop scale deploy/web --replicas=0",
        "ScalingReplicaSet",
    )
}

fn pages(host: &Host) -> Result<()> {
    let object = |index| {
        json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": format!("c{index}"), "labels": {"a": "b"}},
        })
    };
    host.write(
        "many.json",
        json!({
            "apiVersion": "v1",
            "kind": "List",
            "items": (0..501).map(object).collect::<Vec<_>>(),
        })
        .to_string(),
    )?;
    host.kontiki(&split_arguments("apply -f many.json"))?;
    for line in ["get cm -l a=b --no-headers", "get cm -l a=b -o name"] {
        ensure!(host.kontiki(&split_arguments(line))?.lines().count() == 501, "{line}");
    }
    let (reader, writer) = std::io::pipe()?;
    drop(reader);
    let closed = host.command(&split_arguments("get cm")).stdout(writer).output()?;
    ensure!(
        closed.status.success() && closed.stderr.is_empty(),
        "into a closed pipe: {}",
        outcome(&closed)
    );
    Ok(())
}

fn control_characters(host: &Host) -> Result<()> {
    const NOTE: &str = "start\x1b[2J\x07\x08\u{9b}\x7fend";
    let widget = json!({
        "apiVersion": "example.com/v1",
        "kind": "Widget",
        "metadata": {"name": "odd"},
        "spec": {"note": NOTE},
    });
    let involved = json!({"kind": "Widget", "name": "odd", "namespace": "default"});
    let event = json!({
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"name": "odd"},
        "involvedObject": involved,
        "message": NOTE,
    });
    host.kubectl()?
        .run_with(&split_arguments("create --validate=false -f -"), &format!("{widget}{event}"))?;
    let formats =
        ["wide", "yaml", "json", "jsonpath={.spec.note}", "custom-columns=NOTE:.spec.note"];
    for line in formats
        .map(|format| format!("get wg odd -o {format}"))
        .into_iter()
        .chain(["events --for wg/odd".to_owned()])
    {
        let terminal = nix::pty::openpty(None, None)?;
        ensure!(
            host.command(&split_arguments(&line)).stdout(terminal.slave).status()?.success(),
            "{line}"
        );
        let mut printed = Vec::new();
        // A PTY reports EOF as an error.
        drop(File::from(terminal.master).read_to_end(&mut printed));
        let printed = String::from_utf8(printed)?.replace("\r\n", " ");
        ensure!(
            printed.contains("start")
                && printed.contains("end")
                && !printed.contains(char::is_control),
            "{line}: {printed:?}"
        );
    }
    ensure!(
        host.kontiki(&split_arguments("get wg odd -o jsonpath={.spec.note}"))? == NOTE,
        "a pipe must receive the exact value"
    );
    let yaml: Value =
        serde_norway::from_str(&host.kontiki(&split_arguments("get wg odd -o yaml"))?)?;
    let json: Value = serde_json::from_str(&host.kontiki(&split_arguments("get wg odd -o json"))?)?;
    ensure!(yaml == json && json["spec"]["note"] == NOTE, "{yaml}\n{json}");
    Ok(())
}

fn without_root(host: &Host) -> Result<()> {
    let home = tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir()?;
    fs::create_dir(home.path().join(".kube"))?;
    let kubeconfig = home.path().join(".kube/config");
    fs::copy(host.directory().join("kubeconfig"), &kubeconfig)?;
    std::os::unix::fs::chown(&kubeconfig, Some(UNPRIVILEGED), None)?;
    // Bind-mount the binary, because the unprivileged user may not have access to the build
    // directory.
    let program = home.path().join("kontiki");
    File::create(&program)?;
    mount(binary().as_deref(), &program, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    let mut command = Command::new(&program);
    command
        .args(split_arguments("get nodes -o name"))
        .env_clear()
        .env("HOME", home.path())
        .current_dir("/");
    let output = command.uid(UNPRIVILEGED).gid(UNPRIVILEGED).output();
    umount2(&program, MntFlags::MNT_DETACH)?;
    ensure!(checked_stdout(&output?)? == "node/agent-1\nnode/server-1\n");
    Ok(())
}

/// A shell with the environment of [`Host::command`], whose `PATH` has `kontiki` and every program
/// but kubectl.
fn shell(host: &Host, script: &str) -> Result<Command> {
    let programs = host.directory().join("bin");
    if fs::create_dir(&programs).is_ok() {
        symlink(binary().context("no binary")?.canonicalize()?, programs.join("kontiki"))?;
        let directories = ["/usr/sbin", "/usr/bin", "/sbin", "/bin"]
            .into_iter()
            .filter_map(|path| fs::read_dir(path).ok());
        for entry in directories
            .flatten()
            .flatten()
            .filter(|entry| !entry.file_name().to_string_lossy().starts_with("kubectl"))
        {
            // The first program with a given name wins.
            drop(symlink(entry.path(), programs.join(entry.file_name())));
        }
    }
    let mut command = Command::new("timeout");
    for (name, value) in host.command(&[]).get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command
        .args([&WAIT_TIMEOUT.as_secs().to_string(), "bash", "-c", script])
        .env("PATH", programs)
        .current_dir(REPOSITORY)
        .stdin(Stdio::null());
    Ok(command)
}

fn completion(host: &Host) -> Result<()> {
    let script = r#"source <(kontiki completion bash); COMP_WORDS=("$0" "$@"); COMP_CWORD=$#; _kontiki; echo "${COMPREPLY[*]}""#;
    // The words are split as bash splits them.
    for (line, expected) in [
        ("kontiki api-r", "api-resources"),
        ("kontiki get --show-l", "--show-labels"),
        ("kontiki get wid", "widgets.example.com"),
        ("kontiki get pods,names", "pods,namespaces"),
        ("kontiki get nodes ", "agent-1 server-1"),
        ("kontiki get nodes agent-1 ", "server-1"),
        ("kontiki get pods -n sh", "shop"),
        ("kontiki -n shop get wg l", "large"),
        ("kontiki get --namespace = shop deploy/", "deploy/web"),
        ("kontiki get clusterrole system : disco", "discovery"),
        ("kontiki -n shop rollout status deploy/w", "deploy/web"),
        ("kontiki cordon a", "agent-1"),
        ("kontiki --kubeconfig /missing get nodes a", ""),
    ] {
        let output = shell(host, script)?.args(split_arguments(line)).output()?;
        ensure!(
            checked_stdout(&output)?.trim_end() == expected && output.stderr.is_empty(),
            "{line}: {}",
            outcome(&output)
        );
    }
    for shell in ["zsh", "fish", "elvish", "powershell"] {
        ensure!(host.kontiki(&["completion", shell])?.contains("KONTIKI_COMPLETE"), "{shell}");
    }
    Ok(())
}

fn usage(host: &Host) -> Result<()> {
    let help = host.kontiki(&["--help"])?;
    let markers =
        ["\nCluster:", "\n  up ", "\nWorkloads:", "\n  get ", "\nOperations:", "\n  token "]
            .map(|marker| help.find(marker));
    ensure!(markers[0].is_some() && markers.is_sorted(), "{help}");
    for (line, cause) in [
        ("get", "You must specify the type of resource"),
        ("get pods --nonsense", "--nonsense"),
        ("get pods -o xml", "allowed formats are"),
        ("get pods -o jsonpath={.a", "unclosed action"),
        ("get pods,svc -w", "single resource type"),
        ("get pods --context missing", "context \"missing\" does not exist"),
    ] {
        let output = host.command(&split_arguments(line)).output()?;
        ensure!(
            output.status.code() == Some(1) && outcome(&output).contains(cause),
            "{line}: {}",
            outcome(&output)
        );
    }
    Ok(())
}

/// Runs the commands in the README's "A first session" section, and checks that they print the
/// documented output.
fn first_session(host: &Host) -> Result<()> {
    let readme = fs::read_to_string(Path::new(REPOSITORY).join("README.md"))?;
    let section = readme.split_once("## A first session").context("no first session")?.1;
    let up = section.split('`').nth(1).context("no command that starts the cluster")?;
    checked_stdout(&shell(host, &format!("! command -v kubectl && {up}"))?.output()?)?;
    let session = section.split("```").nth(1).context("no console block")?;
    for step in session.split("\n$ ").skip(1) {
        let (command, shown) = step.split_once('\n').unwrap_or((step, ""));
        let run = || {
            let output = shell(host, command)?.output()?;
            let printed: Vec<_> = checked_stdout(&output)?.lines().map(without_ages).collect();
            ensure!(
                shown.lines().all(|line| printed.contains(&without_ages(line))),
                "{}",
                outcome(&output)
            );
            Ok(Some(()))
        };
        // Retry, because role labels and Service rules appear asynchronously. An `apply` must run
        // only once.
        eventually(
            if command.contains(" apply ") { Duration::ZERO } else { WAIT_TIMEOUT },
            command,
            run,
        )?;
    }
    Ok(())
}

fn without_ages(line: &str) -> String {
    let is_age = |word: &&str| {
        word.starts_with(|first: char| first.is_ascii_digit()) && word.ends_with(['s', 'm'])
    };
    line.split_whitespace().filter(|word| !is_age(word)).collect::<Vec<_>>().join(" ")
}
