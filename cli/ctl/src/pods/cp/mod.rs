//! `kontiki cp`: copies files through a `tar` in the container.

mod archive;

use std::{io, path::PathBuf};

use anyhow::{Context, Result, bail, ensure};
use futures::TryStreamExt;
use kontiki_api::resources::PODS;
use kontiki_proto::api::{ExecStart, exec_response::Message};
use tokio::{
    io::{AsyncRead, AsyncWriteExt, empty},
    net::unix::pipe,
    sync::mpsc,
    task::spawn_blocking,
};
use tokio_stream::wrappers::ReceiverStream;

use super::{exec, select, sink::Sink};
use crate::{discovery::ResourceType, output, session::Session};

/// The flags of `cp`.
#[derive(clap::Args)]
pub struct Arguments {
    /// A local path, POD:PATH or NAMESPACE/POD:PATH
    #[arg(value_hint = clap::ValueHint::AnyPath)]
    source: String,
    /// The same forms; exactly one of the two is in a pod
    #[arg(value_hint = clap::ValueHint::AnyPath)]
    destination: String,
    /// Container [default: the kubectl.kubernetes.io/default-container annotation, else the first]
    #[arg(short, long)]
    container: Option<String>,
    /// Do not keep the files' owners and permissions in the container
    #[arg(long)]
    no_preserve: bool,
}

impl Arguments {
    pub async fn run(self, session: &Session) -> Result<()> {
        let (from, source) = split_pod(&self.source);
        let (to, destination) = split_pod(&self.destination);
        ensure!(!source.is_empty() && !destination.is_empty(), "filepath can not be empty");
        let pod = from
            .xor(to)
            .context("one of src or dest must be a local path, and the other POD:PATH")?;
        let (namespace, pod) = pod.split_once('/').unwrap_or((session.namespace.as_str(), pod));
        ensure!(!session.blank_namespace, "--namespace is blank");
        ensure!(!pod.is_empty(), "resource name may not be empty");
        let pod_object = session.get(&ResourceType::builtin(&PODS), namespace, pod).await?;
        let (container, notes) = select::container(&pod_object.value, self.container.as_deref())?;
        notes.into_iter().for_each(output::stderr_line);
        let start = ExecStart {
            namespace: namespace.into(),
            pod: pod.into(),
            container,
            stdin: to.is_some(),
            ..Default::default()
        };
        let container = Container { session, start };
        match to {
            Some(_) => container.upload(source, destination, self.no_preserve).await,
            None => container.download(source, destination.into()).await,
        }
    }
}

/// Splits `POD:PATH`. A local path with a colon has to start with `.` or `/`.
fn split_pod(argument: &str) -> (Option<&str>, &str) {
    argument
        .split_once(':')
        .filter(|_| !argument.starts_with(['.', '/']))
        .map_or((None, argument), |(pod, path)| (Some(pod), path))
}

/// Splits a path into a directory and a name in it, which is `.` for a path such as `/` or
/// `data/.`.
fn split_name(path: &str) -> (&str, &str) {
    let trimmed = path.trim_end_matches('/');
    match trimmed.rsplit_once('/').unwrap_or((".", trimmed)) {
        (_, "" | "." | "..") => (path, "."),
        ("", name) => ("/", name),
        parts => parts,
    }
}

struct Container<'a> {
    session: &'a Session,
    start: ExecStart,
}

impl Container<'_> {
    async fn upload(&self, source: &str, destination: &str, no_preserve: bool) -> Result<()> {
        let path = std::fs::canonicalize(source).with_context(|| format!("read {source}"))?;
        let is_directory = destination.ends_with('/') || self.is_directory(destination).await?;
        let (directory, name) = if is_directory {
            (destination, split_name(source).1)
        } else {
            split_name(destination)
        };
        let mut command = vec!["tar", "-xmf", "-", "-C", directory];
        if no_preserve {
            command.extend(["--no-same-permissions", "--no-same-owner"]);
        }
        let (reader, writer) = io::pipe()?;
        let name = name.to_owned();
        let pack_task = spawn_blocking(move || archive::pack(&path, &name, writer));
        let result =
            self.execute(&command, pipe::Receiver::from_owned_fd(reader.into())?, None).await;
        match pack_task.await? {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                Err(error).with_context(|| format!("read {source}"))
            }
            _ => check_tar(result),
        }
    }

    async fn is_directory(&self, path: &str) -> Result<bool> {
        interpret_directory_test(self.execute(&["test", "-d", path], empty(), None).await)
    }

    async fn download(&self, source: &str, destination: PathBuf) -> Result<()> {
        let (directory, name) = split_name(source);
        let member = format!("./{name}");
        let name = name.to_owned();
        let (reader, writer) = io::pipe()?;
        let unpack_task = spawn_blocking(move || archive::unpack(reader, &name, &destination));
        let writer = pipe::Sender::from_owned_fd(writer.into())?;
        let result = self
            .execute(&["tar", "-cf", "-", "-C", directory, &member], empty(), Some(writer))
            .await;
        let extracted = unpack_task.await??;
        check_tar(result)?;
        ensure!(extracted > 0, "nothing was copied");
        Ok(())
    }

    /// Runs a command and returns its exit code.
    async fn execute(
        &self,
        command: &[&str],
        stdin: impl AsyncRead + Unpin,
        mut stdout: Option<pipe::Sender>,
    ) -> Result<i32> {
        let start = ExecStart {
            command: command.iter().map(|&argument| argument.to_owned()).collect(),
            ..self.start.clone()
        };
        let (sender, receiver) = mpsc::channel(exec::QUEUE_CAPACITY);
        let mut responses =
            Box::pin(self.session.client.exec(start, ReceiverStream::new(receiver))).await?;
        let receive = async {
            let mut stderr = Sink::stderr();
            while let Some(response) = responses.try_next().await? {
                match (response.message, &mut stdout) {
                    (Some(Message::Stdout(chunk)), Some(stdout)) => {
                        stdout.write_all(&chunk).await?;
                    }
                    (Some(Message::Stderr(chunk)), _) => stderr.write(chunk).await?,
                    (Some(Message::ExitCode(code)), _) => {
                        return stderr.finish().await.map(|()| code);
                    }
                    _ => {}
                }
            }
            bail!("the connection ended before the command did")
        };
        tokio::select! {
            code = receive => code,
            Err(error) = exec::send_stdin(stdin, &sender), if self.start.stdin => Err(error),
        }
    }
}

/// Interprets the result of `test -d`. In an image without `test`, only a trailing slash marks a
/// directory.
fn interpret_directory_test(result: Result<i32>) -> Result<bool> {
    match result {
        Ok(0) => Ok(true),
        Ok(1 | 126 | 127) => Ok(false),
        Ok(code) => bail!("`test -d` in the container exited with code {code}"),
        Err(error)
            if ["executable file", "not found"]
                .iter()
                .all(|part| format!("{error:#}").contains(part)) =>
        {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

fn check_tar(result: Result<i32>) -> Result<()> {
    let code = result.context("run `tar` in the container")?;
    ensure!(code == 0, "`tar` in the container exited with code {code}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupted_directory_test_fails_the_copy() {
        let failed =
            |message: &'static str| interpret_directory_test(Err(anyhow::anyhow!(message))).ok();
        assert_eq!(failed("exec: \"test\": executable file not found in $PATH"), Some(false));
        assert_eq!(failed("the connection ended before the command did"), None);
        assert_eq!(
            [0, 1, 137].map(|code| interpret_directory_test(Ok(code)).ok()),
            [Some(true), Some(false), None]
        );
    }
}
