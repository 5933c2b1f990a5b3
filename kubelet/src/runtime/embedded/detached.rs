//! Lists and stops containers from outside the kubelet, through the runtime's records and shims. It
//! changes no record.
//!
//! It also works with the records and shims of every earlier release.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use kontiki_shim::protocol::{ContainerStatus, Reply, Request};
use tokio::sync::Notify;

use super::{
    exec, failed, names,
    records::{self, ContainerRecord, SandboxRecord},
    shim::Shim,
    state::State,
};
use crate::{
    pods::model::Observed,
    runtime::{ExecResult, RuntimeError},
};

/// A shim that takes longer to list its containers cannot signal them either.
const STATE_TIMEOUT: Duration = Duration::from_secs(20);

/// The embedded runtime of another process.
pub struct Detached {
    run_dir: PathBuf,
    /// The records as of the last [`Self::observe`].
    state: State,
}

fn subdirectories(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

impl Detached {
    pub(crate) fn new(run_dir: &Path) -> Self {
        Self { run_dir: run_dir.to_owned(), state: State::new() }
    }

    /// The sandboxes whose shims respond, with their containers.
    pub(crate) async fn observe(&self) -> Result<Observed, RuntimeError> {
        let directories = subdirectories(&self.run_dir.join("sandboxes"));
        futures::future::join_all(directories.iter().map(|directory| self.load(directory))).await;
        Ok(Observed { sandboxes: self.state.sandboxes(), containers: self.state.containers() })
    }

    async fn load(&self, directory: &Path) {
        let Ok(sandbox) = records::read::<SandboxRecord>(directory) else { return };
        let shim = Shim::new(directory.to_owned());
        let Ok(Ok(response)) =
            tokio::time::timeout(STATE_TIMEOUT, shim.call(Request::State, Vec::new())).await
        else {
            return;
        };
        let Reply::State { containers } = response.reply else { return };
        self.state.add_sandbox(sandbox, true);
        for status in containers {
            if let Ok(record) =
                records::read::<ContainerRecord>(&directory.join("containers").join(&status.id))
            {
                self.state.add_container(record, Some(status));
            }
        }
    }

    fn find(&self, id: &str) -> Result<(ContainerRecord, Shim), RuntimeError> {
        let record = self
            .state
            .container(id)
            .ok_or_else(|| RuntimeError::NotFound(format!("container {id}")))?;
        let shim = Shim::new(names::sandbox_directory(&self.run_dir, &record.sandbox_id));
        Ok((record, shim))
    }

    pub(crate) async fn exec(
        &self,
        id: &str,
        command: Vec<String>,
        timeout: Duration,
    ) -> Result<ExecResult, RuntimeError> {
        let (_, shim) = self.find(id)?;
        exec::run_to_completion(&shim, id, command, timeout).await
    }

    /// Sends the stop signal, and SIGKILL after `grace`. The caller bounds the wait for the exit
    /// after that.
    pub(crate) async fn stop(&self, id: &str, grace: Duration) -> Result<(), RuntimeError> {
        let (record, shim) = self.find(id)?;
        let escalate = async {
            // A signal fails if the container or its shim has exited, which `wait_for_exit`
            // detects.
            let _ = shim
                .call(Request::Kill { id: id.to_owned(), signal: record.stop_signal }, Vec::new())
                .await;
            tokio::time::sleep(grace).await;
            let _ = shim
                .call(Request::Kill { id: id.to_owned(), signal: nix::libc::SIGKILL }, Vec::new())
                .await;
            std::future::pending().await
        };
        tokio::select! {
            result = wait_for_exit(&shim, id) => result,
            never = escalate => never,
        }
    }
}

async fn wait_for_exit(shim: &Shim, id: &str) -> Result<(), RuntimeError> {
    let exited = Notify::new();
    let on_status = |status: ContainerStatus| {
        if status.id == id && status.finished_at != 0 {
            exited.notify_one();
        }
    };
    tokio::select! {
        () = exited.notified() => Ok(()),
        // A shim removes its socket and disconnects once all its containers have exited.
        listened = shim.watch(on_status) => match listened {
            Err(error) if shim.has_socket() => Err(failed("stop container", error)),
            _ => Ok(()),
        },
    }
}
