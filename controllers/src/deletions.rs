//! Deletion notifications for objects of every kind.
//!
//! The garbage collector watches every served kind and publishes deletions here, so other
//! controllers need no watches for them.

use kontiki_api::resources::ResourceKey;
use parking_lot::RwLock;

use crate::model::Meta;

type Listener = Box<dyn Fn(&ResourceKey, &Meta) + Send + Sync>;

/// The registered deletion listeners.
#[derive(Default)]
pub struct Deletions(RwLock<Vec<Listener>>);

impl Deletions {
    /// Calls `listener` for each deleted object; it must not block. Deletions while the watch was
    /// disconnected are not reported.
    pub fn listen(&self, listener: impl Fn(&ResourceKey, &Meta) + Send + Sync + 'static) {
        self.0.write().push(Box::new(listener));
    }

    /// Notifies every subscriber of a deleted object.
    pub fn notify(&self, kind: &ResourceKey, object: &Meta) {
        self.0.read().iter().for_each(|listener| listener(kind, object));
    }
}
