//! The local clusters in the state directory.

use std::{fs, io::ErrorKind};

use anyhow::{Context, Result};

use crate::{
    faults,
    mode::Mode,
    paths::{Paths, state_roots},
    provision,
    spec::{ClusterSpec, Node},
};

/// A cluster in the listing.
#[derive(Debug)]
pub struct Entry {
    pub name: String,
    pub mode: Mode,
    /// The spec and the number of running nodes, or the error from reading the spec.
    pub state: Result<(ClusterSpec, usize)>,
}

/// All clusters, sorted by name.
pub fn clusters() -> Result<Vec<Entry>> {
    let mut clusters = Vec::new();
    for (position, root) in state_roots()?.iter().enumerate() {
        let entries = match fs::read_dir(root) {
            // Root's directory may be closed to an ordinary user.
            Err(error) if error.kind() == ErrorKind::NotFound || position > 0 => continue,
            entries => entries.with_context(|| format!("read {}", root.display()))?,
        };
        let paths = entries
            .flatten()
            .filter_map(|entry| Paths::in_state_root(root, entry.file_name().to_str()?).ok());
        clusters.extend(paths.filter(|paths| paths.spec().exists()).map(|paths| entry(&paths)));
    }
    clusters.sort_by(|left, right| left.name.cmp(&right.name));
    Ok(clusters)
}

fn entry(paths: &Paths) -> Entry {
    let state = provision::read_spec(paths).map(|spec| {
        let running = spec.nodes().iter().filter(|node| is_running(paths, node)).count();
        (spec, running)
    });
    Entry { name: paths.name().to_owned(), mode: paths.mode(), state }
}

/// A process cannot enter the namespaces of several rootless clusters to look at their cgroups.
fn is_running(paths: &Paths, node: &Node) -> bool {
    if paths.mode() != Mode::Rootless {
        return faults::init_pid(paths, node).is_some();
    }
    let init = fs::read_to_string(paths.init_pid(&node.name)).unwrap_or_default();
    let cmdline = fs::read_to_string(format!("/proc/{}/cmdline", init.trim())).unwrap_or_default();
    cmdline.split('\0').skip(1).take(5).eq([
        "node-init",
        "--cluster",
        paths.name(),
        "--node",
        &node.name,
    ])
}
