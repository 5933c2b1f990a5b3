//! Caches the decoded objects of a kind until one changes. Meant for kinds that have few objects
//! and that every write reads.

use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;

use super::CacheVersion;

type Objects = Arc<Vec<Arc<Value>>>;

/// The most recently decoded objects and their version.
#[derive(Default)]
pub(super) struct DecodedObjects(Mutex<Option<(CacheVersion, Objects)>>);

impl DecodedObjects {
    /// Returns the objects for `version`, calling `decode` only if the cached version differs.
    pub(super) fn get(
        &self,
        version: CacheVersion,
        decode: impl FnOnce() -> Vec<Arc<Value>>,
    ) -> Objects {
        let mut last = self.0.lock();
        match last.as_ref().filter(|(cached_version, _)| *cached_version == version) {
            Some((_, objects)) => Arc::clone(objects),
            None => {
                let objects = Arc::new(decode());
                *last = Some((version, Arc::clone(&objects)));
                objects
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unchanged_version_is_decoded_once() {
        let decoded = DecodedObjects::default();
        let get = |(event_count, window_start), value: i64| {
            let version = CacheVersion { event_count, window_start };
            decoded.get(version, || vec![Arc::new(value.into())])[0].as_i64()
        };
        assert_eq!(
            [get((1, 0), 1), get((1, 0), 2), get((2, 0), 3), get((2, 1), 4)],
            [Some(1), Some(1), Some(3), Some(4)]
        );
    }
}
