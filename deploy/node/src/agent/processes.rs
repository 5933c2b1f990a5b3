//! The paths of a node that plain processes must not see: Kontiki's keys and data, and the files of other pods.

use std::path::PathBuf;

use kontiki_kubelet::root_dir;

use super::Options;

/// Paths that are hidden regardless of the agent's flags, because a server or another container runtime on the machine may use
/// them.
const ALWAYS_HIDDEN: [&str; 6] =
    [crate::DATA_DIR, "/etc/kontiki", root_dir::DEFAULT_PATH, "/var/lib/containerd", "/var/lib/containers", "/var/lib/docker"];

/// The paths to hide from process pods; `None` if the process runtime is disabled.
pub(super) fn hidden_paths(options: &Options) -> Option<Vec<PathBuf>> {
    let own = [&options.data_dir, &options.log_dir, &options.run_dir, &options.certificate.1];
    let credentials = options.registries_file.iter().chain(options.credential_providers.as_ref().map(|(config, _)| config));
    let configured = own.into_iter().chain(credentials).chain(&options.process_hidden_paths).cloned();
    options.enable_process_runtime.then(|| configured.chain(ALWAYS_HIDDEN.map(PathBuf::from)).collect())
}
