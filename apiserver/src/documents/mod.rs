//! Cache of discovery and OpenAPI documents. Each is stored compressed and rebuilt only when its
//! inputs change.
//!
//! In: the APIs currently served, and a function that builds the document. Out: the document.
//! kubectl and Helm read several documents before doing anything else. With a thousand CRDs a build
//! takes seconds, so builds run on dedicated threads. Invariant: a client never receives a document
//! older than the APIs that were served when it sent the request.

mod document;
#[cfg(test)]
mod tests;

use std::{
    collections::HashMap,
    fmt::Display,
    sync::{Arc, OnceLock},
};

use kontiki_api::{
    registry::{self, Resource},
    status::Status,
};
use parking_lot::Mutex;
use tokio::sync::oneshot;

pub use self::document::{Document, tagged};
use crate::{aggregation, custom, service::ApiServer};

/// Cache key of a document.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Name {
    /// `/apis` in the legacy form.
    Groups,
    /// `/api` in the given version of the aggregated discovery format.
    AggregatedCore(&'static str),
    /// `/apis` in the given version of the aggregated discovery format.
    AggregatedGroups(&'static str),
    /// `/openapi/v2` in JSON.
    OpenApiV2,
    /// `/openapi/v2` in protobuf.
    OpenApiV2Protobuf,
    /// OpenAPI v3 of a group and a version.
    OpenApiV3(&'static str, &'static str),
}

impl Name {
    /// Discovery documents are requested often and are much smaller than OpenAPI documents.
    fn is_discovery(self) -> bool {
        matches!(self, Self::Groups | Self::AggregatedCore(_) | Self::AggregatedGroups(_))
    }
}

/// A snapshot of the APIs served in addition to the built-in ones.
#[derive(Clone)]
pub struct Served {
    pub custom: Arc<custom::Table>,
    /// Group versions served by aggregated API servers.
    pub others: Arc<aggregation::Table>,
}

impl Served {
    /// Snapshots the server's current APIs.
    #[must_use]
    pub fn by(server: &ApiServer) -> Self {
        Self { custom: server.storage.caches.custom.table(), others: server.aggregator.table() }
    }

    /// The server's own resources, in the order of discovery.
    #[must_use]
    pub fn resources(&self) -> Vec<&'static Resource> {
        registry::with_custom(&self.custom.resources)
    }
}

/// The inputs from which a document was built, used to detect staleness.
enum Basis {
    /// The revisions of one group's CRDs. Changes in other groups do not invalidate the document.
    Group(&'static str, Vec<i64>),
    /// The version of the CRD cache, and the aggregated APIs.
    Everything(crate::cache::CacheVersion, Arc<aggregation::Table>),
}

impl Basis {
    fn of(name: Name, served: &Served) -> Self {
        match name {
            Name::OpenApiV3(group, _) => {
                Self::Group(group, served.custom.revisions_of(group).to_vec())
            }
            _ => Self::Everything(served.custom.cache_version, Arc::clone(&served.others)),
        }
    }

    fn is_current(&self, served: &Served) -> bool {
        match self {
            Self::Group(group, revisions) => served.custom.revisions_of(group) == revisions,
            Self::Everything(changes, others) => {
                *changes == served.custom.cache_version && others.has_same_documents(&served.others)
            }
        }
    }
}

/// Empty until the document is built.
type Slot = Arc<OnceLock<Arc<Document>>>;

/// The document cache, filled on demand.
#[derive(Default)]
pub struct Documents {
    slots: Mutex<HashMap<Name, (Basis, Slot)>>,
    /// Serializes builds, because each temporarily uses many times the document's size in memory.
    build_lock: Arc<tokio::sync::Mutex<()>>,
    /// OpenAPI v2 covers every API and is slow to build, so it has its own lock.
    v2_build_lock: Arc<tokio::sync::Mutex<()>>,
}

impl Documents {
    /// Returns the cached document or builds it with `make`. A started build completes and is
    /// cached even if the client disconnects.
    ///
    /// # Errors
    /// 500 if the build fails.
    pub async fn get(
        &self,
        name: Name,
        served: &Served,
        make: impl FnOnce(&Served) -> Vec<u8> + Send + 'static,
    ) -> Result<Arc<Document>, Status> {
        let slot = self.slot(name, served);
        if let Some(document) = slot.get() {
            return Ok(Arc::clone(document));
        }
        let turn = if matches!(name, Name::OpenApiV2 | Name::OpenApiV2Protobuf) {
            &self.v2_build_lock
        } else {
            &self.build_lock
        };
        let turn = Arc::clone(turn).lock_owned().await;
        let served = served.clone();
        let (made, document) = oneshot::channel();
        let work = move || {
            let _turn = turn;
            let document =
                slot.get_or_init(|| Arc::new(Document::new(make(&served), name.is_discovery())));
            drop(made.send(Arc::clone(document)));
        };
        let failed =
            |why: &dyn Display| Status::internal_error(format!("cannot build the document: {why}"));
        // A dedicated thread releases its memory on exit, whereas a pool thread would retain it.
        std::thread::Builder::new()
            .name("document".into())
            .spawn(work)
            .map_err(|error| failed(&error))?;
        document.await.map_err(|error| failed(&error))
    }

    fn slot(&self, name: Name, served: &Served) -> Slot {
        let mut slots = self.slots.lock();
        if slots.get(&name).is_none_or(|(basis, _)| !basis.is_current(served)) {
            slots.retain(|_, (basis, _)| basis.is_current(served));
        }
        Arc::clone(
            &slots.entry(name).or_insert_with(|| (Basis::of(name, served), Slot::default())).1,
        )
    }
}
