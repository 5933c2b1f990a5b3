//! Builds projections from the sections of the watch cache's objects, for informers in the server's
//! process. Not a stable API.

use std::{
    collections::{BTreeMap, btree_map},
    ops::{Deref, DerefMut},
    sync::Arc,
};

use kontiki_api::{
    object::{Encoded, SectionName},
    selector::LabelSource,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::metadata;

/// A faster equivalent of deserializing `T`. If it returns `None`, the object is deserialized.
pub type ProjectFn<T> = fn(&Update<'_, T>) -> Option<T>;

/// A released name of [`ProjectFn`].
#[doc(hidden)]
pub type Project<T> = ProjectFn<T>;

/// A new version of an object.
pub struct Update<'a, T> {
    pub object: &'a Encoded,
    /// The cached object of that name, with its projection.
    pub previous: Option<(&'a Encoded, &'a T)>,
}

impl<T> Update<'_, T> {
    /// The previous projection, if this section has not changed.
    pub fn previous_if_unchanged(&self, name: SectionName) -> Option<&T> {
        self.previous
            .filter(|(previous, _)| self.object.shares(previous, name))
            .map(|(_, projection)| projection)
    }

    /// A released name of [`Self::previous_if_unchanged`].
    #[doc(hidden)]
    pub fn unchanged(&self, name: SectionName) -> Option<&T> {
        self.previous_if_unchanged(name)
    }

    /// Deserializes one section.
    pub fn decode<V: DeserializeOwned>(&self, name: SectionName) -> Option<V> {
        let json = self.object.section(name)?.json();
        metadata::as_utf8(&json).and_then(serde_json::from_str).ok()
    }

    /// A pod's `spec.nodeName`, which the spec's template lacks.
    pub fn node_name(&self) -> Option<String> {
        #[derive(Deserialize)]
        struct Spec {
            #[serde(default, rename = "nodeName")]
            node_name: String,
        }
        self.decode::<Spec>(SectionName::Spec).map(|spec| spec.node_name)
    }

    /// Exchanges `value` for the first of its type that any replica passed. It must depend only on
    /// the section's template.
    pub fn share<V: Clone + Send + Sync + 'static>(
        &self,
        name: SectionName,
        value: V,
    ) -> Option<V> {
        Some(Arc::unwrap_or_clone(self.object.section(name)?.view(|_| value)))
    }
}

/// A part of a projection that replicas share. It is copied on write.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Shared<T>(Arc<T>);

impl<T> From<T> for Shared<T> {
    fn from(value: T) -> Self {
        Self(Arc::new(value))
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Clone> DerefMut for Shared<T> {
    fn deref_mut(&mut self) -> &mut T {
        Arc::make_mut(&mut self.0)
    }
}

impl<T: LabelSource> LabelSource for Shared<T> {
    fn label(&self, key: &str) -> Option<&str> {
        self.0.label(key)
    }
}

impl<'a, K, V> IntoIterator for &'a Shared<BTreeMap<K, V>> {
    type Item = (&'a K, &'a V);
    type IntoIter = btree_map::Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

impl<'a, T> IntoIterator for &'a Shared<Vec<T>> {
    type Item = &'a T;
    type IntoIter = std::slice::Iter<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}
