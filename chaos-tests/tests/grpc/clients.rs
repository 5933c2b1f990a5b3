//! The Rust client, the Python package and grpcurl: the examples of docs/grpc.md, the package's
//! tests, and failover.

use std::{
    env,
    fs::{self, File},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::{checked_stdout, eventually},
    host::{Host, TINY_IMAGE, WAIT_TIMEOUT},
    machine::Machine,
    process::ChildGuard,
    tiny_image::TinyImage,
};
use serde_json::json;

use crate::Test;

pub const TESTS: &[(&str, Test)] = &[
    ("the_documented_examples_and_the_python_tests_pass", examples_and_python_tests),
    ("watches_and_calls_survive_the_death_of_a_server", failover),
];

fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

/// The code blocks of one language in a section of docs/grpc.md.
fn documented_code(heading: &str, language: &str) -> Result<Vec<String>> {
    let page = fs::read_to_string(repository("docs/grpc.md"))?;
    let section = page
        .split("\n## ")
        .find(|section| section.starts_with(heading))
        .with_context(|| format!("no {heading}"))?;
    let blocks = section.split("```").skip(1).step_by(2);
    Ok(blocks
        .filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n'))
        .map(str::to_owned)
        .collect())
}

/// Returns the path of a kontiki-client example binary, in Cargo's `examples` output directory.
fn rust_example(name: &str) -> Result<PathBuf> {
    let path = env::current_exe()?
        .ancestors()
        .nth(2)
        .context("no target directory")?
        .join("examples")
        .join(name);
    ensure!(
        path.is_file(),
        "{} is missing: run `cargo build --workspace --examples`",
        path.display()
    );
    Ok(path)
}

/// The environment of a user who has installed grpcurl and the Python package.
struct Workstation<'a> {
    host: &'a Host,
    tools: PathBuf,
}

impl<'a> Workstation<'a> {
    fn new(host: &'a Host) -> Result<Self> {
        let tools = checked_stdout(&Command::new(repository("tools/client-tools.sh")).output()?)?
            .trim()
            .into();
        let workstation = Self { host, tools };
        // Install from a copy, because the build writes generated files into the source tree.
        let install = "mkdir clients && cp -r \"$0/clients/python\" clients && cp -r \"$0/proto\" \
                       . && rm -rf clients/python/src/kontiki/api && python3 -m pip install \
                       --no-index --no-deps --no-build-isolation --no-compile --target site \
                       ./clients/python";
        run(workstation.command("bash").args(["-c", install]).arg(repository("")))
            .context("install the Python package")?;
        Ok(workstation)
    }

    fn command(&self, program: impl AsRef<Path>) -> Command {
        let directory = self.host.directory();
        let tools = self.tools.display();
        let mut command = Command::new(program.as_ref());
        command.current_dir(directory).env("KUBECONFIG", directory.join("kubeconfig"));
        command.env("PATH", format!("{tools}/bin:{}", env::var("PATH").unwrap_or_default()));
        command
            .env("PYTHONPATH", format!("{}/site:{tools}", directory.display()))
            .env("PYTHONDONTWRITEBYTECODE", "1");
        for proxy in ["HTTPS_PROXY", "https_proxy"] {
            command.env_remove(proxy);
        }
        command
    }

    /// Runs a program with a timeout and returns its standard output.
    fn run(&self, arguments: &[&str]) -> Result<String> {
        run(self.command("timeout").arg(WAIT_TIMEOUT.as_secs().to_string()).args(arguments))
    }

    fn start(&self, name: &str, command: &mut Command) -> Result<Background> {
        let log = self.host.write(&format!("{name}.log"), "")?;
        let file = File::options().append(true).open(&log)?;
        Ok(Background {
            process: ChildGuard::start(command.stdout(file.try_clone()?).stderr(file))?,
            log,
        })
    }
}

fn run(command: &mut Command) -> Result<String> {
    checked_stdout(&command.output()?)
}

struct Background {
    process: ChildGuard,
    log: PathBuf,
}

impl Background {
    /// Waits until the output contains `expected`, and returns the whole output.
    fn wait_for(&mut self, expected: &str) -> Result<String> {
        let read = || fs::read_to_string(&self.log).unwrap_or_default();
        let is_finished = || {
            Ok((read().contains(expected) || self.process.0.try_wait()?.is_some()).then_some(()))
        };
        eventually(WAIT_TIMEOUT, &format!("the output contains {expected:?}"), is_finished)
            .with_context(read)?;
        ensure!(
            read().contains(expected),
            "the program has exited without printing {expected:?}: {}",
            read()
        );
        Ok(read())
    }
}

fn examples_and_python_tests(host: &Host) -> Result<()> {
    let workstation = Workstation::new(host)?;
    host.up(&[])?;
    host.write(
        "nginx.tar",
        TinyImage::new(&json!({ "Cmd": ["/bin/sleep", "600"] }))?.docker_archive("nginx:1.21")?,
    )?;
    host.kontiki(&["image", "import", "nginx.tar"])?;
    let ensure_deleted = || {
        let left = host.kubectl()?.run(&["get", "deployments", "-o", "name"])?;
        ensure!(left.is_empty(), "{left}");
        Ok(())
    };

    grpcurl_example(&workstation).and_then(|()| ensure_deleted()).context("grpcurl")?;

    let source = fs::read_to_string(repository("clients/rust/examples/deployment.rs"))?;
    ensure!(
        documented_code("Rust", "rust")? == [source],
        "docs/grpc.md differs from clients/rust/examples/deployment.rs"
    );
    let rust = rust_example("deployment")?;
    let python = documented_code("Python", "python")?.concat();
    for example in [&[&*rust.to_string_lossy()][..], &["python3", "-c", &python]] {
        let output = workstation.run(example).context(example[0].to_owned())?;
        ensure!(
            output.starts_with("created\n") && output.ends_with("2 of 2 ready\ndeleted\n"),
            "{}: {output}",
            example[0]
        );
        ensure_deleted()?;
    }

    let image = format!("KONTIKI_TEST_IMAGE={TINY_IMAGE}");
    let tests = repository("clients/python/tests");
    workstation
        .run(&["env", &image, "python3", "-m", "unittest", "discover", &tests.to_string_lossy()])
        .map(drop)
}

fn grpcurl_example(workstation: &Workstation<'_>) -> Result<()> {
    let [setup, create, watch, delete] = &documented_code("grpcurl", "sh")?[..] else {
        anyhow::bail!("expected four code blocks")
    };
    let shell = |script: &str| workstation.run(&["bash", "-ec", &format!("{setup}{script}")]);
    let created = shell(create)?;
    ensure!(
        created.contains(r#""outcome": "CREATED""#) && created.contains(r#""image": "nginx:1.21""#),
        "{created}"
    );
    // With `exec`, grpcurl replaces the shell and is killed when `watcher` is dropped.
    let script = format!("{setup}grpcurl() {{ exec grpcurl \"$@\"; }}\n{watch}");
    let mut watcher =
        workstation.start("grpcurl", workstation.command("bash").args(["-ec", &script]))?;
    watcher.wait_for(r#""readyReplicas": 2"#)?;
    shell(delete)?;
    watcher.wait_for(r#""type": "DELETED""#).map(drop)
}

/// Tests client failover. The clients' kubeconfig lists only one server, which is then powered off.
fn failover(host: &Host) -> Result<()> {
    let workstation = Workstation::new(host)?;
    let mut servers =
        [Machine::new(host, "s1", 1)?, Machine::new(host, "s2", 2)?, Machine::new(host, "s3", 3)?];
    servers[0].start("server --cluster-init --disable-agent")?;
    let join = eventually(WAIT_TIMEOUT, "the first server prints the join command", || {
        Ok(servers[0]
            .log()
            .lines()
            .find_map(|line| line.strip_prefix("  kontiki server").map(str::to_owned)))
    })?;
    for server in &mut servers[1..] {
        server.start(&format!("server {join} --disable-agent"))?;
    }
    let kubectl = servers[1].kubectl()?;
    eventually(WAIT_TIMEOUT, "there are three voters and three endpoints", || {
        let endpoints =
            kubectl.get(&["endpointslice", "kubernetes"])?["endpoints"].as_array().map(Vec::len);
        Ok((endpoints == Some(3)
            && servers[0].kontiki("status")?.matches(" follower ").count() == 2)
            .then_some(()))
    })?;
    host.write("kubeconfig", fs::read(servers[0].kubeconfig())?)?;
    let first =
        host.kubectl()?.run(&["config", "view", "-o", "jsonpath={.clusters[0].cluster.server}"])?;
    ensure!(first == servers[0].url(), "{first}");

    let mut rust =
        workstation.start("rust", &mut workstation.command(rust_example("controller")?))?;
    let mut python = workstation.start(
        "python",
        workstation.command("python3").arg(repository("clients/python/tests/failover.py")),
    )?;
    let mut round_trip = |name: &str| {
        let template = json!({
            "metadata": { "labels": { "app": name } },
            "spec": { "containers": [{ "name": "a", "image": "a" }] },
        });
        let objects = json!({
            "apiVersion": "v1",
            "kind": "List",
            "items": [
                {
                    "apiVersion": "v1",
                    "kind": "ConfigMap",
                    "metadata": { "name": name, "labels": { "ping": "true" } },
                },
                {
                    "apiVersion": "apps/v1",
                    "kind": "Deployment",
                    "metadata": { "name": name, "labels": { "expose": "80" } },
                    "spec": {
                        "replicas": 0,
                        "selector": { "matchLabels": { "app": name } },
                        "template": template,
                    },
                },
            ],
        });
        let apply = || {
            kubectl
                .run_with(&["apply", "--validate=false", "-f", "-"], &objects.to_string())
                .map(Some)
        };
        eventually(WAIT_TIMEOUT, "the cluster accepts writes", apply)?;
        let printed = python.wait_for(&format!("ADDED {name}\n"))?;
        let written = || {
            kubectl
                .run(&["get", &format!("service/{name}"), &format!("configmap/{name}-python")])
                .map(Some)
        };
        eventually(WAIT_TIMEOUT, "both clients have written", written)
            .with_context(|| rust.wait_for("").unwrap_or_default())?;
        anyhow::Ok(printed)
    };
    round_trip("before")?;
    servers[0].power_off()?;
    let printed = round_trip("after")?;
    ensure!(printed == "ADDED before\nADDED after\n", "{printed}");
    Ok(())
}
