//! Caches a custom object's conversions to other versions, made by a conversion webhook or by the
//! schema alone.
//!
//! Takes a target version and a conversion future, and returns the converted object. A result is
//! cached as long as the object and the CRD's versions are unchanged, so lists and watches convert
//! once per change and need no webhook for unchanged objects. Concurrent callers share one
//! conversion; failures are not cached.

use std::sync::{Arc, Weak};

use futures::{
    FutureExt,
    future::{BoxFuture, Shared, WeakShared},
};
use kontiki_api::{
    custom::{crd::Version, strategy::ServedVersion},
    status::Status,
};
use parking_lot::Mutex;

use super::CachedObject;

pub type ConversionResult = Result<Arc<CachedObject>, Status>;
/// A pending call to a conversion webhook.
pub type Conversion = BoxFuture<'static, ConversionResult>;

/// The conversions of one object, at most one per served version.
#[derive(Debug, Default)]
pub struct ConversionCache(Mutex<Vec<Entry>>);

/// The cache entry for one version.
#[derive(Debug)]
struct Entry {
    /// The CRD versions used for the conversion. A schema change invalidates the entry.
    versions: Weak<[Version]>,
    name: Box<str>,
    state: State,
}

#[derive(Debug)]
enum State {
    /// In flight for as long as at least one caller awaits it.
    InFlight(WeakShared<Conversion>),
    Converted(Arc<CachedObject>),
}

impl Entry {
    fn is_for(&self, served: &ServedVersion) -> bool {
        std::ptr::addr_eq(self.versions.as_ptr(), Arc::as_ptr(&served.crd.versions))
            && *self.name == *served.version().name
    }
}

fn set_entry(entries: &mut Vec<Entry>, served: &ServedVersion, state: State) {
    entries.retain(|entries| entries.versions.strong_count() > 0 && !entries.is_for(served));
    let versions = Arc::downgrade(&served.crd.versions);
    entries.push(Entry { versions, name: served.version().name.as_str().into(), state });
}

impl ConversionCache {
    /// Returns the cached conversion to a version.
    pub fn get(&self, served: &ServedVersion) -> Option<Arc<CachedObject>> {
        let entries = self.0.lock();
        entries.iter().find(|entries| entries.is_for(served)).and_then(|entries| {
            match &entries.state {
                State::Converted(object) => Some(Arc::clone(object)),
                State::InFlight(_) => None,
            }
        })
    }

    /// Caches the conversion to a version.
    pub fn insert(&self, served: &ServedVersion, object: Arc<CachedObject>) {
        set_entry(&mut self.0.lock(), served, State::Converted(object));
    }

    /// Returns the cached conversion, joins one in flight, or starts one with `convert`.
    pub async fn get_or_convert(
        &self,
        served: &ServedVersion,
        convert: impl FnOnce() -> Conversion,
    ) -> ConversionResult {
        let request = {
            let mut entries = self.0.lock();
            let pending = match entries
                .iter()
                .find(|entries| entries.is_for(served))
                .map(|entries| &entries.state)
            {
                Some(State::Converted(object)) => return Ok(Arc::clone(object)),
                Some(State::InFlight(request)) => {
                    request.upgrade().filter(|request| request.peek().is_none())
                }
                None => None,
            };
            pending.unwrap_or_else(|| {
                let request: Shared<Conversion> = convert().shared();
                if let Some(in_flight) = request.downgrade() {
                    set_entry(&mut entries, served, State::InFlight(in_flight));
                }
                request
            })
        };
        request.await
    }
}
