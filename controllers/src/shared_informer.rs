//! A shared informer: one reflector and cache for all controllers that read a kind.
//!
//! Controllers register their event handlers first; the informer is then started once.

use std::{ops::Deref, sync::Arc};

use futures::future::BoxFuture;
use kontiki_api::resources::ResourceKey;
use kontiki_client::{
    Client,
    reflector::{Change, IndexFn, PreparedReflector, Reflector, ReflectorOptions},
};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;

use crate::model::{Meta, Object};

type Listener<T> = Box<dyn Fn(&Change<T>) + Send + Sync>;
/// Receives the metadata before and after each change.
pub type MetaListener = Box<dyn Fn(Option<&Meta>, Option<&Meta>) + Send + Sync>;

/// The state of an informer that has not started.
struct Unstarted<T> {
    prepared: PreparedReflector<T>,
    listeners: Vec<Listener<T>>,
}

/// A reflector and its event handlers.
pub struct SharedInformer<T> {
    key: ResourceKey,
    /// Whether all objects of the kind are watched.
    is_unfiltered: bool,
    reflector: Reflector<T>,
    unstarted: Mutex<Option<Unstarted<T>>>,
}

impl<T> Deref for SharedInformer<T> {
    type Target = Reflector<T>;

    fn deref(&self) -> &Reflector<T> {
        &self.reflector
    }
}

impl<T: Object + DeserializeOwned> SharedInformer<T> {
    /// An informer for the objects that `options` selects, with a cache indexed by `index`.
    pub fn new(
        client: &Client,
        key: ResourceKey,
        options: ReflectorOptions,
        index: IndexFn<T>,
    ) -> Self {
        let is_unfiltered = options == ReflectorOptions::default();
        let (reflector, prepared) = Reflector::prepare(client.clone(), key, options, index);
        Self {
            key,
            is_unfiltered,
            reflector,
            unstarted: Mutex::new(Some(Unstarted { prepared, listeners: Vec::new() })),
        }
    }

    /// Calls `listener` after each change; it must not block. Has no effect once the informer has
    /// started.
    pub fn on_change(&self, listener: impl Fn(&Change<T>) + Send + Sync + 'static) {
        if let Some(unstarted) = self.unstarted.lock().as_mut() {
            unstarted.listeners.push(Box::new(listener));
        }
    }

    /// Calls `listener` with the old and the new version of each changed object.
    pub fn on_old_and_new(&self, listener: impl Fn(&T) + Send + Sync + 'static) {
        self.on_change(move |change| {
            change.old.iter().chain(&change.new).for_each(|object| listener(object));
        });
    }
}

/// The change events of an informer, without access to its cache, which may not have synced.
pub struct Events<T>(Arc<SharedInformer<T>>);

impl<T> Events<T> {
    /// Wraps `informer`, exposing only its change events.
    pub fn new(informer: Arc<SharedInformer<T>>) -> Self {
        Self(informer)
    }
}

impl<T: Object + DeserializeOwned> Events<T> {
    /// See [`SharedInformer::on_change`].
    pub fn on_change(&self, listener: impl Fn(&Change<T>) + Send + Sync + 'static) {
        self.0.on_change(listener);
    }
}

/// A shared informer of any kind, without access to its cache.
pub trait AnyInformer: Send + Sync {
    fn key(&self) -> ResourceKey;
    /// Whether all objects of the kind are watched.
    fn is_unfiltered(&self) -> bool;
    /// Calls `listener` with the metadata of each changed object.
    fn on_meta(&self, listener: MetaListener);
    /// Starts to list and watch.
    fn start(&self, cancel: CancellationToken);
    /// Waits until the cache holds the initial list.
    fn synced(&self) -> BoxFuture<'_, ()>;
}

impl<T: Object + DeserializeOwned> AnyInformer for SharedInformer<T> {
    fn key(&self) -> ResourceKey {
        self.key
    }

    fn is_unfiltered(&self) -> bool {
        self.is_unfiltered
    }

    fn on_meta(&self, listener: MetaListener) {
        self.on_change(move |change| {
            listener(
                change.old.as_deref().map(Object::metadata),
                change.new.as_deref().map(Object::metadata),
            );
        });
    }

    fn start(&self, cancel: CancellationToken) {
        if let Some(Unstarted { prepared, listeners }) = self.unstarted.lock().take() {
            prepared.with_projection(T::project).start(
                move |change| listeners.iter().for_each(|listener| listener(change)),
                cancel,
            );
        }
    }

    fn synced(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.reflector.synced())
    }
}
