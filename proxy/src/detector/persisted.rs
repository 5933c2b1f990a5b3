//! A small value that is mirrored in a JSON file. Writes are not synced, and a missing or torn file
//! yields the default.

use std::{
    fs, io,
    ops::Deref,
    path::{Path, PathBuf},
    thread::{self, JoinHandle},
};

use serde::{Serialize, de::DeserializeOwned};

/// A value that is persisted in a file. Dereferences to the value.
pub struct Persisted<T> {
    path: PathBuf,
    value: T,
    /// The write that [`Self::set_in_background`] started last.
    writer: Option<JoinHandle<io::Result<()>>>,
    /// Whether `value` has changed since that write started, or that write has failed.
    is_dirty: bool,
}

impl<T: Default + PartialEq + Serialize + DeserializeOwned> Persisted<T> {
    /// Loads the value that the previous process saved, or the default value.
    pub fn load(path: &Path) -> Self {
        let value = fs::read(path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        Self {
            path: path.to_owned(),
            value: value.unwrap_or_default(),
            writer: None,
            is_dirty: false,
        }
    }

    /// Writes the file if the value differs. A failure is logged.
    pub fn set(&mut self, value: T) {
        if std::mem::replace(&mut self.value, value) != self.value
            && let Err(error) = fs::write(&self.path, serde_json::json!(self.value).to_string())
        {
            tracing::warn!(
                path = %self.path.display(),
                %error,
                "cannot save the failure detector's state",
            );
        }
    }

    /// Like [`Self::set`], for a file on a disk that may hang. The caller must repeat the call
    /// periodically: a change waits for the write in progress, and a failed write is retried.
    pub fn set_in_background(&mut self, value: T) {
        self.is_dirty |= std::mem::replace(&mut self.value, value) != self.value;
        if let Some(writer) = self.writer.take_if(|writer| writer.is_finished())
            && let Ok(Err(error)) = writer.join()
        {
            // The check of the data disk reports a lasting failure.
            tracing::debug!(path = %self.path.display(), %error, "cannot save a file; retrying");
            self.is_dirty = true;
        }
        if self.is_dirty && self.writer.is_none() {
            let path = self.path.clone();
            let text = serde_json::json!(self.value).to_string();
            self.writer = thread::Builder::new().spawn(move || fs::write(path, text)).ok();
            self.is_dirty = self.writer.is_none();
        }
    }
}

impl<T> Deref for Persisted<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}
