//! A small value that is mirrored in a JSON file. Writes are not synced, and a missing or torn file
//! yields the default.

use std::{
    fs,
    ops::Deref,
    path::{Path, PathBuf},
};

use serde::{Serialize, de::DeserializeOwned};

/// A value that is persisted in a file. Dereferences to the value.
pub struct Persisted<T> {
    path: PathBuf,
    value: T,
}

impl<T: Default + PartialEq + Serialize + DeserializeOwned> Persisted<T> {
    /// Loads the value that the previous process saved, or the default value.
    pub fn load(path: &Path) -> Self {
        let value = fs::read(path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        Self { path: path.to_owned(), value: value.unwrap_or_default() }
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
}

impl<T> Deref for Persisted<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}
