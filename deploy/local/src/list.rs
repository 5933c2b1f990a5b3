//! The local clusters in the state directory.

use std::{fs, io::ErrorKind};

use anyhow::{Context, Result};

use crate::{
    faults,
    paths::{Paths, state_root},
    provision,
    spec::ClusterSpec,
};

/// A cluster in the listing.
#[derive(Debug)]
pub struct Entry {
    pub name: String,
    /// The spec and the number of running nodes, or the error from reading the spec.
    pub state: Result<(ClusterSpec, usize)>,
}

/// All clusters, sorted by name.
pub fn clusters() -> Result<Vec<Entry>> {
    let root = state_root()?;
    let entries = match fs::read_dir(&root) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(|| format!("read {}", root.display()))?,
    };
    let paths = entries.flatten().filter_map(|entry| Paths::below(&root, entry.file_name().to_str()?).ok());
    let mut clusters: Vec<Entry> = paths.filter(|paths| paths.spec().exists()).map(|paths| entry(&paths)).collect();
    clusters.sort_by(|left, right| left.name.cmp(&right.name));
    Ok(clusters)
}

fn entry(paths: &Paths) -> Entry {
    let state = provision::read_spec(paths).map(|spec| {
        let running = spec.nodes().iter().filter(|node| faults::running(paths, node).is_some()).count();
        (spec, running)
    });
    Entry { name: paths.name().to_owned(), state }
}
