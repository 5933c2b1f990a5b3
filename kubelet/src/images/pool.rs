//! A directory of unpacked layers, used by one image store or shared by several.
//!
//! | Path | Contents |
//! |--|--|
//! | `layers/<name>/`, `layers/<name>.size` | A layer and its metadata |
//! | `references/<store>` | The layers used by the images of one member store |
//! | `downloads/<process>/` | A process's staging directory, with its leases |
//! | `locks/<name>` | Locked while the layer is being unpacked |
//!
//! A layer is deleted once it is neither referenced nor leased by a running process. Processes
//! coordinate only through `flock`, which works across PID namespaces and is released on exit. A
//! layer is usable as soon as it is unpacked, but is referenced only after [`Pool::sync`]. A layer
//! left incomplete by a power failure is therefore unreferenced, and the sweep before the pool's
//! first use removes it.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Read, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    compression,
    layer::LayerMetadata,
    layer_variant,
    staging::{self, StagedPath, StagingDir, ignore_not_found},
    tree::with_path,
};

/// Extension of lease files.
const LEASE_EXTENSION: &str = "lease";
/// How long to wait for another process that makes no progress unpacking a layer, for example
/// because its node is paused.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// One process's handle to a pool.
pub struct Pool {
    root: PathBuf,
    staging: StagingDir,
}

/// Keeps layers and their variants from being deleted, until it is dropped or the process exits.
pub struct Lease {
    pool: Arc<Pool>,
    file: PathBuf,
}

impl Lease {
    /// The pool that holds the layers.
    pub fn pool(&self) -> &Pool {
        &self.pool
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.file) {
            tracing::warn!(path = %self.file.display(), %error, "cannot release a lease on layers");
        }
    }
}

impl Pool {
    /// Opens or creates a pool. The caller sweeps it before using its layers.
    pub fn open(root: &Path) -> io::Result<Self> {
        for directory in ["layers", "references", "locks"].map(|name| root.join(name)) {
            fs::create_dir_all(&directory).map_err(with_path(&directory))?;
        }
        Ok(Self { root: root.to_owned(), staging: StagingDir::open(&root.join("downloads"))? })
    }

    /// This process's staging directory, on the same mount as the layers.
    pub fn staging(&self) -> &StagingDir {
        &self.staging
    }

    /// The directory of a layer or variant.
    pub fn layer(&self, name: &str) -> PathBuf {
        self.root.join("layers").join(file_name(name))
    }

    /// Whether a layer is unpacked. The result stays valid only under a lease.
    pub fn has(&self, layer: &str) -> bool {
        LayerMetadata::read(&self.layer(layer)).is_some()
    }

    /// Serialises sweeps with the creation of leases and staging directories.
    fn lock(&self) -> io::Result<File> {
        staging::lock(&self.root.join("downloads"))
    }

    /// Takes a lease on layers, which need not exist yet.
    pub fn lease(self: &Arc<Self>, layers: &[String]) -> io::Result<Lease> {
        let file =
            self.staging.directory().join(format!("{}.{LEASE_EXTENSION}", uuid::Uuid::new_v4()));
        let lease = Lease { pool: Arc::clone(self), file };
        let _lock = self.lock()?;
        fs::write(&lease.file, layers.join("\n")).map_err(with_path(&lease.file))?;
        Ok(lease)
    }

    /// Unpacks a leased layer, or waits for another thread or process that is already doing so.
    pub fn unpack(&self, layer: &str, compressed: impl Read) -> io::Result<()> {
        let path = self.root.join("locks").join(file_name(layer));
        let lock = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .map_err(with_path(&path))?;
        self.wait_for_lock(layer, &lock, STALL_TIMEOUT).map_err(with_path(&path))?;
        if self.has(layer) {
            return Ok(());
        }
        let mut position = 0_u64;
        let compressed = compression::observe(compressed, |bytes| {
            position += bytes.len() as u64;
            // Publish progress to waiting processes. If the write fails, a waiter times out and
            // unpacks the layer too, which is harmless.
            let _ = lock.write_at(&position.to_le_bytes(), 0);
        });
        let [directory, metadata] = [(); 2].map(|()| self.staging.new_path());
        compression::unpack(compressed, layer, &directory)?.write(&metadata)?;
        if self.has(layer) {
            return Ok(());
        }
        let file = LayerMetadata::path(&self.layer(layer));
        fs::rename(&*metadata, &file).map_err(with_path(&file))?;
        self.publish(layer, &directory)
    }

    /// Waits until the lock is acquired, the layer exists, or the progress counter that the lock
    /// holder writes to `lock` is unchanged for `stall_timeout`.
    fn wait_for_lock(&self, layer: &str, lock: &File, stall_timeout: Duration) -> io::Result<()> {
        let mut last_position = [0; 8];
        let mut last_progress_at = Instant::now();
        while !staging::try_lock(lock)?
            && !self.has(layer)
            && last_progress_at.elapsed() < stall_timeout
        {
            std::thread::sleep(Duration::from_millis(rand::random_range(10..40)));
            let mut position = [0; 8];
            lock.read_at(&mut position, 0)?;
            if position != last_position {
                last_position = position;
                last_progress_at = Instant::now();
            }
        }
        Ok(())
    }

    /// Moves a complete directory from the staging directory into the pool, unless the name exists.
    pub fn publish(&self, name: &str, staged: &Path) -> io::Result<()> {
        let layer = self.layer(name);
        // Check for an existing layer under the lock: `rename` would replace an empty layer
        // directory, which may be mounted.
        let _lock = self.lock()?;
        if layer.is_dir() { Ok(()) } else { fs::rename(staged, &layer).map_err(with_path(&layer)) }
    }

    /// Makes all layers durable.
    pub fn sync(&self) -> io::Result<()> {
        File::open(&self.root)
            .and_then(|root| Ok(nix::unistd::syncfs(root)?))
            .map_err(with_path(&self.root))
    }

    /// Durably replaces a store's references. The caller holds a lease on the layers that it adds.
    pub fn set_references(&self, store: &str, layers: &BTreeSet<String>) -> io::Result<()> {
        let directory = self.root.join("references");
        let file = directory.join(store);
        let text = layers.iter().map(|layer| format!("{layer}\n")).collect::<String>();
        if fs::read_to_string(&file).unwrap_or_else(|_| "unreadable".to_owned()) == text {
            return Ok(());
        }
        let staged = self.staging.new_path();
        let replace = || {
            let mut writer = File::create(&*staged)?;
            writer.write_all(text.as_bytes())?;
            writer.sync_all()?;
            fs::rename(&*staged, &file)?;
            File::open(&directory)?.sync_all()
        };
        replace().map_err(with_path(&file))
    }

    /// Removes the layers that are not leased, referenced or in `keep`, and the staging directories
    /// of exited processes. Their files are deleted when the result is dropped.
    pub fn sweep(&self, keep: &BTreeSet<String>) -> io::Result<Vec<StagedPath>> {
        let mut garbage = Vec::new();
        let mut leased = BTreeSet::new();
        let _lock = self.lock()?;
        // Leases are read before references, because a reference is written before its lease ends.
        for staging in list(&self.root.join("downloads"))? {
            if File::open(&staging)
                .and_then(|directory| staging::try_lock(&directory))
                .unwrap_or(false)
            {
                garbage.push(self.staging.discard(&staging)?);
                continue;
            }
            for file in list(&staging)?.iter().filter(|file| {
                file.extension().is_some_and(|extension| extension == LEASE_EXTENSION)
            }) {
                read_names(file, &mut leased)?;
            }
        }
        let mut referenced = keep.iter().map(|name| file_name(name)).collect();
        for file in list(&self.root.join("references"))? {
            read_names(&file, &mut referenced)?;
        }
        for path in [list(&self.root.join("layers"))?, list(&self.root.join("locks"))?].concat() {
            let name = path.file_stem().unwrap_or_default().to_string_lossy();
            if !leased.contains(layer_variant::base_layer(&name)) && !referenced.contains(&*name) {
                garbage.push(self.staging.discard(&path)?);
            }
        }
        Ok(garbage)
    }
}

/// The file name for a digest.
pub fn file_name(name: &str) -> String {
    name.replace(':', "-")
}

/// The entries of a directory; none if it was removed.
fn list(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    let result = fs::read_dir(directory).and_then(|mut entries| {
        entries.try_for_each(|entry| entry.map(|entry| paths.push(entry.path())))
    });
    ignore_not_found(result).map_err(with_path(directory))?;
    Ok(paths)
}

/// Adds the layers that a lease or reference file lists, as file names.
fn read_names(file: &Path, names: &mut BTreeSet<String>) -> io::Result<()> {
    ignore_not_found(fs::read_to_string(file).map(|text| names.extend(text.lines().map(file_name))))
        .map_err(with_path(file))
}

#[cfg(test)]
mod tests;
