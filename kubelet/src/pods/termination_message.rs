//! Reads the termination messages of containers.
//!
//! <https://kubernetes.io/docs/tasks/debug/debug-application/determine-reason-pod-failure/>

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod};

use super::{
    model::{self, Observed},
    mounts,
    worker::Worker,
};
use crate::runtime::{Container, ContainerState};

/// Maximum size of a termination message; longer messages are truncated.
const BYTES_MAX: u64 = 4096;
/// Maximum number of log lines used for `FallbackToLogsOnError`.
const LOG_FALLBACK_LINES_MAX: usize = 80;
/// Maximum size of those lines together.
const LOG_FALLBACK_BYTES_MAX: usize = 2048;

impl Worker {
    /// Reads the messages of containers that have exited since the last sync.
    pub(super) fn read_termination_messages(&self, pod: &Pod, observed: &Observed) {
        let has_files = |container: &&Container| {
            container.state == ContainerState::Exited && !container.sandbox_id.is_empty()
        };
        for container in observed.containers.iter().filter(has_files) {
            if self.state.lock().termination_messages.contains_key(&container.id) {
                continue;
            }
            let Some(spec) = model::container(pod, &container.name) else { continue };
            let file = mounts::message_file(&self.options, pod, &container.name, container.attempt);
            self.pods.counters.count_termination(
                pod,
                &container.name,
                container.exit_code,
                container.finished_at,
            );
            let message = message(&file, &spec, container);
            self.state.lock().termination_messages.insert(container.id.clone(), message);
        }
    }
}

fn message(file: &Path, spec: &ContainerSpec, container: &Container) -> String {
    // A missing file means no message: the container failed before the file was created.
    let contents = read_truncated(file).unwrap_or_default();
    let from_logs = spec.termination_message_policy.as_deref() == Some("FallbackToLogsOnError");
    if contents.is_empty() && from_logs && container.exit_code != 0 {
        return crate::server::last_lines(
            &container.log_path,
            LOG_FALLBACK_LINES_MAX,
            LOG_FALLBACK_BYTES_MAX,
        );
    }
    String::from_utf8_lossy(&contents).into_owned()
}

/// Reads at most `BYTES_MAX`, since the container controls the file's size.
fn read_truncated(file: &Path) -> io::Result<Vec<u8>> {
    let mut contents = Vec::new();
    File::open(file)?.take(BYTES_MAX).read_to_end(&mut contents)?;
    Ok(contents)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn huge_message_file_is_read_only_up_to_limit() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(1 << 40).unwrap();
        assert_eq!(read_truncated(file.path()).unwrap(), [0; 4096]);
    }
}
