//! Logs, exec, attach and port forwarding over gRPC.

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures::{SinkExt, TryStreamExt, channel::mpsc};
use kontiki_chaos_tests::{
    host::{Host, TINY_IMAGE},
    machine::Machine,
    tiny_image::TinyImage,
};
use kontiki_proto::api::{
    self as pb, exec_request::Message as Input, exec_response::Message as Output,
    port_forward_request::Message as Forwarded,
};
use nix::sys::signal::Signal;
use serde_json::json;
use tonic::{Code, Status, Streaming};

use crate::{
    Test,
    grpc::server::{self, Server, audited, fails, request, wait},
};

pub const TESTS: &[(&str, Test)] = &[("logs_exec_attach_and_port_forward", streams)];

const NAMESPACE: &str = "streams";
/// Disables disk eviction and image GC, so that the pod runs even if the host's disk is nearly
/// full.
const KUBELET_CONFIG: &str = "{apiVersion: kubelet.config.k8s.io/v1beta1, kind: \
                              KubeletConfiguration, imageGCHighThresholdPercent: 100, \
                              evictionHard: {nodefs.available: 0%, imagefs.available: 0%}}";
/// `main` echoes its input, and `net` echoes TCP connections to port 7000 once they are
/// half-closed.
const SCRIPTS: [(&str, &str); 2] = [
    ("main", "echo one; echo two; while read line; do echo got $line; done"),
    ("net", "echo 'cat >/tmp/$$; cat /tmp/$$' >/tmp/echo; exec nc -ll -p 7000 -e sh /tmp/echo"),
];

fn streams(host: &Host) -> Result<()> {
    let mut machine = Machine::new(host, "server", 1)?;
    let image = host.write(
        "tiny.tar",
        TinyImage::new(&json!({ "Env": ["PATH=/bin"] }))?.docker_archive(TINY_IMAGE)?,
    )?;
    machine
        .kontiki(&format!("image import --data-dir /var/lib/kontiki/agent {}", image.display()))?;
    let flags =
        format!("--kubelet-config {}", host.write("kubelet.yaml", KUBELET_CONFIG)?.display());
    server::run(host, &mut machine, &flags, async |server, machine| {
        start_pod(server).await?;
        logs_and_attach(server).await.context("logs and attach")?;
        exec(server).await.context("exec")?;
        back_pressure(server).await.context("back-pressure")?;
        port_forward(server).await.context("port forwarding")?;
        access(server).await.context("access")?;

        let mut session = Session::exec(server, "admin", start(&["sleep", "1000"])).await?;
        let mut log = server
            .pods()
            .logs(request("admin", pb::LogsRequest { follow: true, tail_lines: Some(0), ..logs() }))
            .await?;
        machine.stop(Signal::SIGTERM)?;
        fails(session.output.message().await, Code::Unavailable, "")?;
        fails(log.get_mut().message().await, Code::Unavailable, "")
    })
}

async fn start_pod(server: &Server) -> Result<()> {
    server.create_namespace(NAMESPACE).await?;
    let containers = SCRIPTS.map(|(name, script)| {
        json!({
            "name": name,
            "image": TINY_IMAGE,
            "command": ["sh", "-c", script],
            "stdin": true,
        })
    });
    let metadata = json!({ "name": "pod", "namespace": NAMESPACE });
    server
        .apply([json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": metadata,
            "spec": { "containers": containers },
        })])
        .await?;
    wait("the pod runs", async || {
        let pod = server.get_json("/api/v1/namespaces/streams/pods/pod").await?;
        ensure!(
            (0..2).all(|index| pod["status"]["containerStatuses"][index]["ready"] == true),
            "{}",
            pod["status"]
        );
        Ok(())
    })
    .await
}

fn logs() -> pb::LogsRequest {
    pb::LogsRequest {
        namespace: NAMESPACE.into(),
        pod: "pod".into(),
        container: "main".into(),
        ..Default::default()
    }
}

async fn read_log(
    server: &Server,
    user: &str,
    requested: pb::LogsRequest,
) -> Result<String, Status> {
    let chunks: Vec<_> =
        server.pods().logs(request(user, requested)).await?.into_inner().try_collect().await?;
    Ok(chunks.iter().map(|chunk| String::from_utf8_lossy(&chunk.data)).collect())
}

fn start(command: &[&str]) -> pb::ExecStart {
    let command = command.iter().map(|word| (*word).to_owned()).collect();
    pb::ExecStart {
        namespace: NAMESPACE.into(),
        pod: "pod".into(),
        container: "main".into(),
        command,
        ..Default::default()
    }
}

/// An exec or attach call.
struct Session {
    input: mpsc::Sender<pb::ExecRequest>,
    output: Streaming<pb::ExecResponse>,
    stdout: Vec<u8>,
    stderr: Vec<u8>,
}

impl Session {
    async fn open(
        server: &Server,
        user: &str,
        id: &str,
        start: pb::ExecStart,
        is_attach: bool,
    ) -> Result<Self, Status> {
        let (mut input, requests) = mpsc::channel(1);
        input
            .try_send(pb::ExecRequest { message: Some(Input::Start(start)) })
            .map_err(|error| Status::unknown(error.to_string()))?;
        let mut client = server.pods();
        let requests = audited(user, id, requests);
        let output =
            if is_attach { client.attach(requests).await } else { client.exec(requests).await };
        Ok(Self { input, output: output?.into_inner(), stdout: Vec::new(), stderr: Vec::new() })
    }

    async fn exec(server: &Server, user: &str, start: pb::ExecStart) -> Result<Self, Status> {
        Self::open(server, user, "exec", start, false).await
    }

    async fn send(&mut self, message: Input) -> Result<()> {
        Ok(self.input.send(pb::ExecRequest { message: Some(message) }).await?)
    }

    /// Reads one message. Buffers output, and returns `Some` for an exit code.
    async fn read(&mut self) -> Result<Option<i32>> {
        match self.output.message().await?.and_then(|response| response.message) {
            Some(Output::Stdout(data)) => self.stdout.extend_from_slice(&data),
            Some(Output::Stderr(data)) => self.stderr.extend_from_slice(&data),
            Some(Output::ExitCode(code)) => return Ok(Some(code)),
            None => bail!("the stream has ended without an exit code"),
        }
        Ok(None)
    }

    async fn expect(&mut self, text: &str) -> Result<()> {
        while !String::from_utf8_lossy(&self.stdout).contains(text) {
            ensure!(
                self.read().await?.is_none(),
                "no {text:?} in {:?}",
                String::from_utf8_lossy(&self.stdout)
            );
        }
        Ok(())
    }

    async fn exit_code(&mut self) -> Result<i32> {
        loop {
            if let Some(code) = self.read().await? {
                ensure!(self.output.message().await?.is_none(), "a message follows the exit code");
                return Ok(code);
            }
        }
    }
}

async fn logs_and_attach(server: &Server) -> Result<()> {
    wait("the log is written", async || {
        ensure!(read_log(server, "admin", logs()).await? == "one\ntwo\n");
        Ok(())
    })
    .await?;
    for (query, requested) in [
        ("tailLines=1", pb::LogsRequest { tail_lines: Some(1), ..logs() }),
        ("tailLines=0", pb::LogsRequest { tail_lines: Some(0), ..logs() }),
        (
            "limitBytes=5&sinceSeconds=3600",
            pb::LogsRequest { limit_bytes: Some(5), since_seconds: Some(3600), ..logs() },
        ),
        ("timestamps=true", pb::LogsRequest { timestamps: true, ..logs() }),
        (
            "sinceTime=2100-01-01T00:00:00Z",
            pb::LogsRequest { since_time: "2100-01-01T00:00:00Z".into(), ..logs() },
        ),
    ] {
        let expected = server
            .get(&format!("/api/v1/namespaces/streams/pods/pod/log?container=main&{query}"), "*/*")
            .await?;
        ensure!(expected == read_log(server, "admin", requested).await?, "{query}");
    }
    for (requested, code, text) in [
        (
            pb::LogsRequest { container: String::new(), ..logs() },
            Code::InvalidArgument,
            "a container name must be specified",
        ),
        (
            pb::LogsRequest { previous: true, ..logs() },
            Code::InvalidArgument,
            "previous terminated container",
        ),
        (pb::LogsRequest { tail_lines: Some(-1), ..logs() }, Code::InvalidArgument, "tailLines"),
        (pb::LogsRequest { pod: "none".into(), ..logs() }, Code::NotFound, "not found"),
        (
            pb::LogsRequest { pod: "pod/exec".into(), ..logs() },
            Code::InvalidArgument,
            "may not contain '/'",
        ),
    ] {
        fails(read_log(server, "admin", requested).await, code, text)?;
    }

    let follow = pb::LogsRequest { follow: true, ..logs() };
    let mut log = server.pods().logs(audited("admin", "follow", follow)).await?.into_inner();
    let mut attached =
        Session::open(server, "admin", "attach", pb::ExecStart { stdin: true, ..start(&[]) }, true)
            .await?;
    attached.send(Input::Stdin("three\n".into())).await?;
    attached.expect("got three\n").await?;
    let mut followed = Vec::new();
    while followed != b"one\ntwo\ngot three\n" {
        followed.extend(log.message().await?.context("the log has ended")?.data);
    }
    // A stream's final audit event is logged only after the server closes the stream.
    drop((log, attached));
    ensure!(server.audit_event("follow").await?["objectRef"]["subresource"] == "log");
    ensure!(server.audit_event("attach").await?["objectRef"]["subresource"] == "attach");
    fails(
        Session::open(server, "admin", "attach", start(&["sh"]), true).await,
        Code::InvalidArgument,
        "does not take a command",
    )
}

async fn exec(server: &Server) -> Result<()> {
    let script = r#"printf '[%s]' "$@"; echo oops >&2; exit 3"#;
    let mut session =
        Session::exec(server, "admin", start(&["sh", "-c", script, "sh", "", "a b&tty=true+é"]))
            .await?;
    ensure!(session.exit_code().await? == 3);
    ensure!(session.stdout == "[][a b&tty=true+é]".as_bytes() && session.stderr == b"oops\n");

    let data = pattern(1 << 20);
    for closes_stream in [false, true] {
        let mut session =
            Session::exec(server, "admin", pb::ExecStart { stdin: true, ..start(&["cat"]) })
                .await?;
        session.send(Input::Stdin(data.clone())).await?;
        if closes_stream {
            session.input.close_channel();
        } else {
            session.send(Input::CloseStdin(true)).await?;
        }
        ensure!(session.exit_code().await? == 0 && session.stdout == data);
    }

    let script = "until [ \"$(stty size)\" = '40 100' ]; do sleep 0.02; done; echo resized >&2; \
                  read line; exit $line";
    let mut terminal = Session::exec(
        server,
        "admin",
        pb::ExecStart { stdin: true, tty: true, ..start(&["sh", "-c", script]) },
    )
    .await?;
    terminal.send(Input::Resize(pb::TerminalSize { width: 100, height: 40 })).await?;
    terminal.expect("resized").await?;
    terminal.send(Input::Stdin("7\n".into())).await?;
    ensure!(terminal.exit_code().await? == 7);

    fails(Session::exec(server, "admin", start(&[])).await, Code::InvalidArgument, "at least 1")?;
    let elsewhere = pb::ExecStart { container: "x".into(), ..start(&["true"]) };
    fails(
        Session::exec(server, "admin", elsewhere).await,
        Code::InvalidArgument,
        "container x is not valid",
    )?;
    fails(
        Session::exec(server, "admin", start(&["nothing"])).await?.output.message().await,
        Code::Internal,
        "nothing",
    )?;
    for (message, text) in [
        (Input::Stdin("x".into()), "stdin was not requested"),
        (Input::Start(start(&["true"])), "expected stdin"),
        (Input::Resize(pb::TerminalSize { width: 1 << 16, height: 1 }), "invalid terminal size"),
    ] {
        let mut session = Session::exec(server, "admin", start(&["sleep", "1000"])).await?;
        session.send(message).await?;
        fails(session.output.message().await, Code::InvalidArgument, text)?;
    }
    let no_start =
        futures::stream::iter([pb::ExecRequest { message: Some(Input::Stdin("x".into())) }]);
    fails(
        server.pods().exec(request("admin", no_start)).await,
        Code::InvalidArgument,
        "must be start",
    )
}

fn pattern(length: usize) -> Bytes {
    (0..length).map(|index| (index % 251) as u8).collect()
}

/// A command blocks while its output is not read, and resumes when the client reads.
async fn back_pressure(server: &Server) -> Result<()> {
    let script = "while head -c 1048576 /dev/zero; do echo >>/tmp/megabytes; done";
    let mut flood = Session::exec(server, "admin", start(&["sh", "-c", script])).await?;
    let mut counts = Vec::new();
    let written = wait("the command is blocked", async || {
        let mut count = Session::exec(server, "admin", start(&["cat", "/tmp/megabytes"])).await?;
        ensure!(count.exit_code().await? == 0);
        counts.push(count.stdout.len());
        ensure!(counts.ends_with(&[count.stdout.len(); 5]), "{counts:?}");
        Ok(count.stdout.len())
    })
    .await?;
    ensure!(written < 64, "{written} MiB were buffered");
    while flood.stdout.len() < (written + 2) << 20 {
        ensure!(flood.read().await?.is_none());
    }
    Ok(())
}

/// Sends data to a port, half-closes the connection, and returns the response.
async fn forward(server: &Server, user: &str, port: u32, data: Bytes) -> Result<Vec<u8>, Status> {
    let start = pb::PortForwardStart { namespace: NAMESPACE.into(), pod: "pod".into(), port };
    let messages = [Forwarded::Start(start), Forwarded::Data(data)]
        .map(|message| pb::PortForwardRequest { message: Some(message) });
    let responses = server
        .pods()
        .port_forward(audited(user, "forward", futures::stream::iter(messages)))
        .await?;
    responses.into_inner().map_ok(|response| response.data.to_vec()).try_concat().await
}

async fn port_forward(server: &Server) -> Result<()> {
    let data = pattern(1 << 20);
    let echoed =
        wait("the pod listens", async || Ok(forward(server, "admin", 7000, data.clone()).await?))
            .await?;
    ensure!(echoed == data, "{} bytes came back", echoed.len());
    let event = server.audit_event("forward").await?;
    ensure!(
        event["verb"] == "create"
            && event["requestURI"] == "/api/v1/namespaces/streams/pods/pod/portforward?ports=7000"
    );
    fails(
        forward(server, "admin", 7001, Bytes::new()).await,
        Code::FailedPrecondition,
        "error forwarding port 7001",
    )?;
    fails(
        forward(server, "admin", 1 << 16, Bytes::new()).await,
        Code::InvalidArgument,
        "invalid port",
    )
}

async fn access(server: &Server) -> Result<()> {
    let metadata = json!({ "name": "ann", "namespace": NAMESPACE });
    let rbac = "rbac.authorization.k8s.io/v1";
    let rules = json!([
        {
            "apiGroups": [""],
            "resources": ["pods", "pods/attach", "pods/portforward"],
            "verbs": ["get"],
        },
        { "apiGroups": [""], "resources": ["pods/exec"], "verbs": ["create"] },
    ]);
    let role = json!({ "kind": "Role", "name": "ann" });
    let subjects = json!([{ "kind": "User", "name": "ann" }]);
    let version = "admissionregistration.k8s.io/v1";
    let admission = |kind: &str, spec| {
        json!({
            "apiVersion": version,
            "kind": kind,
            "metadata": { "name": "no-rm" },
            "spec": spec,
        })
    };
    let connect = json!({
        "apiGroups": [""],
        "apiVersions": ["v1"],
        "operations": ["CONNECT"],
        "resources": ["pods/exec"],
    });
    let validations = json!([{
        "expression": "object.command[0] != 'rm'",
        "message": "no rm",
        "reason": "Forbidden",
    }]);
    let policy =
        json!({ "matchConstraints": { "resourceRules": [connect] }, "validations": validations });
    let objects = [
        json!({ "apiVersion": rbac, "kind": "Role", "metadata": metadata, "rules": rules }),
        json!({
            "apiVersion": rbac,
            "kind": "RoleBinding",
            "metadata": metadata,
            "roleRef": role,
            "subjects": subjects,
        }),
        admission("ValidatingAdmissionPolicy", policy),
        admission(
            "ValidatingAdmissionPolicyBinding",
            json!({ "policyName": "no-rm", "validationActions": ["Deny"] }),
        ),
    ];
    server.apply(objects).await?;

    fails(read_log(server, "ann", logs()).await, Code::PermissionDenied, "pods/log")?;
    fails(
        Session::open(server, "ann", "denied", start(&[]), true).await,
        Code::PermissionDenied,
        "pods/attach",
    )?;
    fails(
        forward(server, "ann", 7000, Bytes::new()).await,
        Code::PermissionDenied,
        "pods/portforward",
    )?;
    fails(Session::exec(server, "", start(&["true"])).await, Code::PermissionDenied, "pods/exec")?;
    fails(
        Session::exec(server, "nobody", start(&["true"])).await,
        Code::Unauthenticated,
        "Unauthorized",
    )?;
    ensure!(
        Session::open(server, "admin as ann", "allowed", start(&["true"]), false)
            .await?
            .exit_code()
            .await?
            == 0
    );
    let event = server.audit_event("allowed").await?;
    ensure!(
        event["impersonatedUser"]["username"] == "ann" && event["responseStatus"]["code"] == 101,
        "{event}"
    );
    ensure!(
        event["requestURI"]
            .as_str()
            .is_some_and(|uri| uri.contains("/pods/pod/exec?command=true&")),
        "{event}"
    );
    wait("the policy is enforced", async || {
        fails(
            Session::exec(server, "ann", start(&["rm", "-f", "/tmp/x"])).await,
            Code::PermissionDenied,
            "no rm",
        )
    })
    .await
}
