//! Saves a reflector's cache to a file, and starts from that file if no server responds.

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use kontiki_api::resources::ResourceKey;
use kontiki_host::lasting_failures::{Operation, Scope};
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{
    CacheWriter, Change, Entry, ObjectKey, PreparedReflector, Reflector, ReflectorOptions,
};
use crate::{
    client::Client,
    list_watch::{self, Sink},
};

/// How long the first list may take before the checkpoint is used.
const LIST_TIMEOUT: Duration = Duration::from_millis(750);
const SAVE_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// The interval is at least this multiple of the time that encoding took, which bounds the cost of
/// a large cache.
const SAVE_INTERVAL_FACTOR: u32 = 100;

const SAVE: Operation = Operation::new(
    Scope::Agent,
    "save a checkpoint",
    "make the directory writable, or a restart without servers loses Services, policies and routes",
);

/// The file's contents: namespace, name and projection of each object.
type Objects<T> = Vec<(String, String, Arc<T>)>;

impl<T: PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static> Reflector<T> {
    /// Like [`Self::start`], but also checkpoints the cache to `file`. If the first list does not
    /// complete in time, the cache is restored from the checkpoint and counts as synced. A missing
    /// or corrupt file is ignored.
    pub fn start_with_checkpoint(
        client: Client,
        resource: ResourceKey,
        options: ReflectorOptions,
        file: PathBuf,
        on_change: impl Fn(&Change<T>) + Send + Sync + 'static,
        cancel: CancellationToken,
    ) -> Self {
        let (mut reflector, PreparedReflector { client, options, cache, synced, .. }) =
            Self::prepare(client, resource, options, |_| Vec::new());
        let listed = watch::Sender::new(false);
        let is_dirty = watch::Sender::new(true);
        reflector.listed = listed.subscribe();
        let saver =
            Arc::new(Saver { reflector: reflector.clone(), file, is_dirty: is_dirty.clone() });
        let on_change = Box::new(move |change: &Change<T>| {
            is_dirty.send_if_modified(|is_dirty| {
                change.old != change.new && !std::mem::replace(is_dirty, true)
            });
            on_change(change);
        });
        let writer = Arc::new(Mutex::new(CacheWriter { cache, on_change, synced, listed: None }));
        list_watch::start(
            client,
            resource,
            options,
            SharedWriter { writer: Arc::clone(&writer), listed },
            cancel.clone(),
        );
        tokio::spawn(cancel.run_until_cancelled_owned(saver.run(writer)));
        reflector
    }
}

impl<T> Reflector<T> {
    /// Whether the cache holds a server's list, and not only a checkpoint.
    #[must_use]
    pub fn is_listed(&self) -> bool {
        *self.listed.borrow()
    }

    /// Waits until [`Self::is_listed`], or until the reflector has stopped.
    pub async fn listed(&self) {
        let _ = self.listed.clone().wait_for(|listed| *listed).await;
    }
}

struct SharedWriter<T> {
    writer: Arc<Mutex<CacheWriter<T>>>,
    listed: watch::Sender<bool>,
}

impl<T: DeserializeOwned + Send + Sync + 'static> Sink for SharedWriter<T> {
    fn begin_list(&mut self) {
        self.writer.lock().begin_list();
    }

    fn put(&mut self, object: &[u8]) -> Result<String, serde_json::Error> {
        self.writer.lock().put(object)
    }

    fn delete(&mut self, object: &[u8]) -> Result<String, serde_json::Error> {
        self.writer.lock().delete(object)
    }

    fn end_list(&mut self) {
        self.writer.lock().end_list();
        self.listed.send_replace(true);
    }

    fn set_watching(&mut self, is_watching: bool) {
        self.writer.lock().set_watching(is_watching);
    }
}

/// Writes the cache to the checkpoint file when it changes, and flushes pending changes on drop.
struct Saver<T: Serialize> {
    reflector: Reflector<T>,
    file: PathBuf,
    is_dirty: watch::Sender<bool>,
}

impl<T: Serialize + DeserializeOwned + Send + Sync + 'static> Saver<T> {
    async fn run(self: Arc<Self>, writer: Arc<Mutex<CacheWriter<T>>>) {
        if tokio::time::timeout(LIST_TIMEOUT, self.reflector.listed()).await.is_err() {
            if let Some(error) = self
                .restore(&writer)
                .await
                .err()
                .filter(|error| error.kind() != io::ErrorKind::NotFound)
            {
                tracing::warn!(path = %self.file.display(), %error, "ignoring a checkpoint");
            }
            self.reflector.listed().await;
        }
        while self.is_dirty.subscribe().wait_for(|is_dirty| *is_dirty).await.is_ok() {
            let saver = Arc::clone(&self);
            let encoding_time =
                tokio::task::spawn_blocking(move || saver.save()).await.unwrap_or_default();
            tokio::time::sleep(SAVE_INTERVAL_MIN.max(encoding_time * SAVE_INTERVAL_FACTOR)).await;
        }
    }

    async fn restore(&self, writer: &Mutex<CacheWriter<T>>) -> io::Result<()> {
        let objects: Objects<T> = serde_json::from_slice(&tokio::fs::read(&self.file).await?)?;
        let writer = writer.lock();
        if !self.reflector.is_synced() {
            tracing::info!(
                path = %self.file.display(),
                "no server has responded yet; using the last known state",
            );
            for (namespace, name, object) in objects {
                // The empty resource version ensures that the first list replaces every restored
                // entry.
                writer.apply(
                    ObjectKey { namespace, name },
                    Some(Entry { object, resource_version: String::new(), source: None }),
                );
            }
            writer.synced.send_replace(true);
        }
        Ok(())
    }
}

impl<T: Serialize> Saver<T> {
    /// Writes the checkpoint if the cache has changed, with blocking I/O. Returns the time spent
    /// encoding.
    fn save(&self) -> Duration {
        if !self.reflector.is_listed() || !self.is_dirty.send_replace(false) {
            return Duration::ZERO;
        }
        let start = Instant::now();
        let record = |(key, entry): (&Arc<ObjectKey>, &Entry<T>)| {
            (key.namespace.clone(), key.name.clone(), Arc::clone(&entry.object))
        };
        let objects: Objects<T> = self.reflector.cache.read().objects.iter().map(record).collect();
        let encoded = serde_json::to_vec(&objects);
        let encoding_time = start.elapsed();
        if let Err(error) =
            encoded.map_err(io::Error::from).and_then(|bytes| replace(&self.file, &bytes))
        {
            if SAVE.fail(&self.file.to_string_lossy(), &error) {
                tracing::warn!(path = %self.file.display(), %error, "cannot save a checkpoint");
            }
            // A stale checkpoint would undo newer changes at the next start.
            drop(fs::remove_file(&self.file));
            // Retry without waiting for the next change.
            self.is_dirty.send_replace(true);
        } else {
            SAVE.resolve(&self.file.to_string_lossy());
        }
        encoding_time
    }
}

impl<T: Serialize> Drop for Saver<T> {
    fn drop(&mut self) {
        self.save();
        SAVE.resolve(&self.file.to_string_lossy());
    }
}

fn replace(file: &Path, bytes: &[u8]) -> io::Result<()> {
    let staged = file.with_extension("tmp");
    let mut output = fs::File::create(&staged)?;
    output.write_all(bytes)?;
    output.sync_data()?;
    fs::rename(staged, file)
}
