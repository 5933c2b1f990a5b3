//! `logs`, `exec` and `port-forward`, with pipes as their standard streams.

use std::{
    fs::{self, File},
    io::{Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    os::unix::{fs::PermissionsExt, process::CommandExt},
    path::PathBuf,
    process::Command,
};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::eventually,
    host::{Host, WAIT_TIMEOUT},
    process::ChildGuard,
};

use super::{fails, kontiki_outcome, outcome, same, split_arguments};

/// A command in the background, whose standard output and standard error go to a file.
pub struct Background {
    process: ChildGuard,
    output: PathBuf,
}

impl Background {
    pub fn start(host: &Host, line: &str) -> Result<Self> {
        let output = host.directory().join(format!("output-{:08x}", rand::random::<u32>()));
        let file = File::create(&output)?;
        Ok(Self {
            process: ChildGuard::start(
                host.command(&split_arguments(line)).stderr(file.try_clone()?).stdout(file),
            )?,
            output,
        })
    }

    /// Waits until the output contains `part`, and returns the whole output.
    pub fn wait_for_output(&self, part: &str) -> Result<String> {
        eventually(WAIT_TIMEOUT, part, || {
            let text = String::from_utf8_lossy(&fs::read(&self.output)?).into_owned();
            ensure!(text.contains(part), "{text}");
            Ok(Some(text))
        })
    }

    pub fn exit_code(&mut self) -> Result<Option<i32>> {
        Ok(eventually(WAIT_TIMEOUT, "the command exits", || Ok(self.process.0.try_wait()?))?.code())
    }
}

pub fn logs(host: &Host) -> Result<()> {
    ensure!(same(host, "logs rich")?.stdout.lines().count() == 15);
    ensure!(same(host, "logs -l app=rich")?.stdout.lines().count() == 10);
    for line in [
        "logs rich init",
        "logs pod/rich -c main --tail=2 --timestamps --prefix=true",
        "logs rich --since 1h --limit-bytes 5",
        "logs rich --since-time 2099-01-01T00:00:00Z",
        "logs -l app=web",
        "logs -l app=absent",
        "logs deployment/web",
        "logs -f job/once",
        "logs absent",
    ] {
        same(host, line)?;
    }
    let exact = host.command(&split_arguments("logs rich -c side")).output()?.stdout;
    ensure!(
        exact == host.kubectl()?.command(&split_arguments("logs rich -c side")).output()?.stdout
            && exact.contains(&0x1b),
        "{exact:?}"
    );
    let all = kontiki_outcome(host, "logs rich --all-containers --prefix --tail 1")?.stdout;
    ensure!(
        all.starts_with("[pod/rich/init] initialized\n[pod/rich/side] ")
            && all.ends_with("[pod/rich/main] 15\n"),
        "{all}"
    );
    fails(host, "logs rich -c absent", "error: container absent is not valid for pod rich")?;
    fails(host, "logs rich -p", "previous terminated container")?;
    fails(
        host,
        "logs -f rich --all-containers --max-log-requests 2",
        "attempting to follow 3 log streams",
    )?;
    fails(host, "logs sts/database --pod-running-timeout 0", "timed out waiting for a pod")?;
    eventually(WAIT_TIMEOUT, "the previous log", || {
        Ok((kontiki_outcome(host, "logs pod/agent-1 -p")?.stdout == "first\n").then_some(()))
    })?;

    let followed = Background::start(host, "logs -f deployment/web --all-pods")?;
    followed.wait_for_output("serving")?;
    host.kontiki(&["exec", "deployment/web", "--", "sh", "-c", "echo later > /proc/1/fd/1"])?;
    followed.wait_for_output("/web] later\n").map(drop)
}

/// Tests `kontiki logs` for nodes. The name `agent-1` is ambiguous: both a node and a pod have it.
pub fn node_logs(host: &Host) -> Result<()> {
    ensure!(kontiki_outcome(host, "logs server-1")?.stdout.contains("==> server <=="));
    ensure!(kontiki_outcome(host, "logs agent-1")?.stdout.contains("INFO"));
    fails(host, "logs agent-1 --tail 1", "for a pod, use pod/agent-1")?;
    fails(host, "logs agent-1 --part server", "invalid --part")?;
    fails(host, "logs rich --part agent", "has no node rich")?;
    fails(host, "logs pod/rich --part agent", "--part applies only to a node")?;
    fails(host, "logs agent-9", "it has server-1, agent-1")?;

    // Simulate a non-root user who has a copy of the kubeconfig but cannot read the state
    // directory.
    let public = tempfile::tempdir()?;
    fs::set_permissions(public.path(), fs::Permissions::from_mode(0o755))?;
    fs::write(public.path().join("kubeconfig"), fs::read(host.directory().join("kubeconfig"))?)?;
    fs::create_dir(public.path().join("state"))?;
    fs::set_permissions(public.path().join("state"), fs::Permissions::from_mode(0o700))?;
    let unprivileged = |line: &str| {
        // Execute the binary through a file descriptor, because the unprivileged user may not have
        // access to its directory.
        let mut command = Command::new("/proc/self/fd/0");
        command
            .stdin(File::open(host.command(&[]).get_program())?)
            .args(split_arguments(line))
            .current_dir("/")
            .uid(65534)
            .gid(65534);
        command
            .env("KUBECONFIG", public.path().join("kubeconfig"))
            .env("KONTIKI_STATE", public.path().join("state"));
        outcome(command)
    };
    let pod = unprivileged("logs rich --tail 1")?;
    let node = unprivileged("logs server-1")?;
    ensure!(pod.stdout == "15\n" && pod.stderr.is_empty(), "{pod:?}");
    ensure!(node.code == Some(1) && node.stderr.contains("Permission denied"), "{node:?}");
    Ok(())
}

pub fn exec(host: &Host) -> Result<()> {
    for line in [
        "exec rich -- ls /www",
        "exec svc/web -c web -- cat /www/index.html",
        "exec -it rich -- cat",
        "exec job/once -- ls",
    ] {
        same(host, line)?;
    }
    let failing = ["exec", "rich", "--", "sh", "-c", "echo out; echo error >&2; exit 42"];
    let failed = outcome(host.command(&failing))?;
    let expected = outcome(host.kubectl()?.command(&failing))?;
    ensure!(failed == expected && failed.code == Some(42), "{failed:?}, {expected:?}");
    fails(host, "exec rich ls", "Use exec [POD] -- [COMMAND] instead")?;
    fails(host, "exec rich -- /absent", "/absent")?;

    let data = random_bytes(3 << 20);
    let echoed = host
        .command(&split_arguments("exec -i rich -- cat"))
        .stdin(File::open(host.write("input", &data)?)?)
        .output()?;
    ensure!(
        echoed.status.success() && echoed.stdout == data,
        "{} of {} bytes came back",
        echoed.stdout.len(),
        data.len()
    );
    // The command exits although its input never ends.
    ensure!(
        host.command(&split_arguments("exec -i rich -- head -c 3"))
            .stdin(File::open("/dev/zero")?)
            .output()?
            .stdout
            == [0; 3]
    );
    Ok(())
}

pub fn port_forward(host: &Host) -> Result<()> {
    let fetch = |mut socket: TcpStream| {
        let mut response = String::new();
        socket.write_all(b"GET /index.html HTTP/1.0\r\n\r\n")?;
        socket.read_to_string(&mut response)?;
        ensure!(response.ends_with("hello\n\tworld\n"), "{response}");
        Ok(())
    };
    let connect = |address: &str, port: u16| {
        let socket = TcpStream::connect((address, port))?;
        socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
        anyhow::Ok(socket)
    };
    let service = Background::start(host, "port-forward service/web web")?;
    service.wait_for_output("Forwarding from 127.0.0.1:80 -> 8080\n")?;
    // Open all connections first, then use them in reverse order.
    let sockets = (0..40).map(|_| connect("127.0.0.1", 80)).collect::<Result<Vec<_>>>()?;
    sockets.into_iter().rev().try_for_each(fetch)?;
    service.wait_for_output("Handling connection for 80\n")?;

    let deployment =
        Background::start(host, "port-forward deployment/web :http --address 127.0.0.2")?;
    let announced = deployment.wait_for_output(" -> 8080\n")?;
    let port = announced
        .strip_prefix("Forwarding from 127.0.0.2:")
        .and_then(|rest| rest.split(' ').next())
        .context("no port")?;
    fetch(connect("127.0.0.2", port.parse()?)?)?;

    let occupied_port = TcpListener::bind("127.0.0.1:7002")?;
    ensure!(
        fails(host, "port-forward rich 7000 7002", "unable to listen on 127.0.0.1:7002")?
            .stdout
            .is_empty()
    );
    drop(occupied_port);
    fails(host, "port-forward service/web 82", "Service web does not have a service port 82")?;
    fails(host, "port-forward job/once 80", "pod is not running")?;

    // A refused connection leaves the other port working, and a half-close reaches the pod.
    let pod = Background::start(host, "port-forward rich echo 7001")?;
    pod.wait_for_output("-> 7001\n")?;
    drop(connect("127.0.0.1", 7001)?);
    pod.wait_for_output("an error occurred forwarding 7001 -> 7001")?;
    let mut socket = connect("127.0.0.1", 7000)?;
    let data = random_bytes(3 << 20);
    let mut echoed = Vec::new();
    let mut writer = socket.try_clone()?;
    let sent = data.clone();
    std::thread::spawn(move || {
        writer.write_all(&sent).and_then(|()| writer.shutdown(Shutdown::Write))
    });
    socket.read_to_end(&mut echoed)?;
    ensure!(echoed == data, "{} of {} bytes came back", echoed.len(), data.len());

    let mut deleted_pod_forward = Background::start(host, "port-forward pod/agent-1 7003")?;
    deleted_pod_forward.wait_for_output("-> 7003\n")?;
    host.kubectl()?.run(&["delete", "pod", "agent-1"])?;
    drop(connect("127.0.0.1", 7003)?);
    deleted_pod_forward.wait_for_output("error: lost connection to pod")?;
    ensure!(deleted_pod_forward.exit_code()? == Some(1));
    Ok(())
}

fn random_bytes(length: usize) -> Vec<u8> {
    (0..length).map(|index| (index % 251) as u8).collect()
}
