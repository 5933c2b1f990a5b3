//! Post-processing of a range read: filters, sorts, applies the limit and strips values.

use kontiki_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kontiki_proto::etcdserverpb::{RangeRequest, RangeResponse};
use kontiki_proto::mvccpb::KeyValue;

// Released names, kept for backward compatibility.
#[doc(hidden)]
pub use self::{passes_filters as admits, prune as thin};

/// Whether a request reads in ascending key order without revision filters.
#[must_use]
pub fn is_plain(request: &RangeRequest) -> bool {
    request.sort_order != SortOrder::Descend as i32
        && request.sort_target == SortTarget::Key as i32
        && request.min_mod_revision == 0
        && request.max_mod_revision == 0
        && request.min_create_revision == 0
        && request.max_create_revision == 0
}

/// The maximum number of keys in the response to a plain request; `None` if [`finish`] must filter
/// or sort.
#[must_use]
pub fn plain_limit(request: &RangeRequest) -> Option<usize> {
    let limit = usize::try_from(request.limit).unwrap_or(0);
    is_plain(request).then_some(match limit {
        _ if request.count_only => 0,
        0 => usize::MAX,
        limit => limit,
    })
}

/// The number of keys that a scan must return for [`finish`] to be exact; `None` means all.
#[must_use]
pub fn scan_limit(request: &RangeRequest) -> Option<usize> {
    match plain_limit(request) {
        _ if request.count_only => Some(0),
        None | Some(usize::MAX) => None,
        Some(limit) => Some(limit + 1),
    }
}

/// Whether a key with these create and mod revisions passes the request's filters.
#[must_use]
pub fn passes_filters(request: &RangeRequest, create_revision: i64, mod_revision: i64) -> bool {
    let outside = |revision: i64, min: i64, max: i64| {
        (min != 0 && revision < min) || (max != 0 && revision > max)
    };
    !outside(mod_revision, request.min_mod_revision, request.max_mod_revision)
        && !outside(create_revision, request.min_create_revision, request.max_create_revision)
}

/// Once `matching` exceeds twice the limit, drops the keys that cannot be in the response. Keeps
/// one key beyond the limit, so that [`finish`] can set `more`.
pub fn prune(request: &RangeRequest, matching: &mut Vec<KeyValue>) {
    if let Ok(limit @ 1..) = usize::try_from(request.limit)
        && matching.len() / 2 > limit
    {
        sort(request, matching);
        matching.truncate(limit + 1);
    }
}

/// Builds the response. `kvs` holds the keys in key order, or as reduced by [`prune`]; `count` is
/// their number before filtering.
#[must_use]
pub fn finish(request: &RangeRequest, mut kvs: Vec<KeyValue>, count: i64) -> RangeResponse {
    kvs.retain(|kv| passes_filters(request, kv.create_revision, kv.mod_revision));
    sort(request, &mut kvs);
    let mut more = false;
    if let Ok(limit) = usize::try_from(request.limit)
        && limit > 0
        && kvs.len() > limit
    {
        kvs.truncate(limit);
        more = true;
    }
    if request.keys_only {
        for kv in &mut kvs {
            kv.value.clear();
        }
    }
    RangeResponse { header: None, kvs, more, count }
}

/// Ties stay in key order, for both sort directions.
fn sort(request: &RangeRequest, kvs: &mut [KeyValue]) {
    let descending = request.sort_order == SortOrder::Descend as i32;
    if !descending && request.sort_target == SortTarget::Key as i32 {
        // Already in this order.
        return;
    }
    let order = |left: &KeyValue, right: &KeyValue| match SortTarget::try_from(request.sort_target)
    {
        Ok(SortTarget::Version) => left.version.cmp(&right.version),
        Ok(SortTarget::Create) => left.create_revision.cmp(&right.create_revision),
        Ok(SortTarget::Mod) => left.mod_revision.cmp(&right.mod_revision),
        Ok(SortTarget::Value) => left.value.cmp(&right.value),
        Ok(SortTarget::Key) | Err(_) => left.key.cmp(&right.key),
    };
    kvs.sort_by(
        |left, right| if descending { order(left, right).reverse() } else { order(left, right) },
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(request: &RangeRequest) -> (String, bool) {
        let kvs = [("a", 3, 9), ("b", 2, 2), ("c", 1, 5)];
        let kvs = kvs.into_iter().map(|(key, create_revision, mod_revision)| KeyValue {
            key: key.into(),
            create_revision,
            mod_revision,
            value: key.into(),
            ..Default::default()
        });
        let response = finish(request, kvs.collect(), 3);
        let keys =
            response.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect();
        (keys, response.more)
    }

    #[test]
    fn results_are_filtered_sorted_and_limited() {
        let request = RangeRequest::default();
        assert_eq!(keys(&request), ("abc".to_owned(), false));
        assert_eq!(keys(&RangeRequest { limit: 2, ..request.clone() }), ("ab".to_owned(), true));
        let descend = RangeRequest { sort_order: SortOrder::Descend as i32, ..request.clone() };
        assert_eq!(keys(&descend), ("cba".to_owned(), false));
        let by_mod =
            RangeRequest { sort_target: SortTarget::Mod as i32, limit: 2, ..request.clone() };
        assert_eq!(keys(&by_mod), ("bc".to_owned(), true));
        let equal = RangeRequest {
            sort_target: SortTarget::Version as i32,
            sort_order: SortOrder::Descend as i32,
            ..request.clone()
        };
        assert_eq!(keys(&equal), ("abc".to_owned(), false), "ties stay in key order");
        assert_eq!(
            keys(&RangeRequest { max_mod_revision: 5, ..request.clone() }),
            ("bc".to_owned(), false)
        );
        assert_eq!(
            keys(&RangeRequest { min_create_revision: 2, ..request.clone() }),
            ("ab".to_owned(), false)
        );
        let bounded = RangeRequest { min_mod_revision: 3, max_create_revision: 2, ..request };
        assert_eq!(keys(&bounded), ("c".to_owned(), false));
    }

    #[test]
    fn scan_is_limited_only_without_revision_filters() {
        let plain = || RangeRequest { limit: 2, ..Default::default() };
        assert_eq!((plain_limit(&plain()), scan_limit(&plain())), (Some(2), Some(3)));
        for bounded in [
            RangeRequest { min_mod_revision: 1, ..plain() },
            RangeRequest { max_mod_revision: 1, ..plain() },
            RangeRequest { min_create_revision: 1, ..plain() },
            RangeRequest { max_create_revision: 1, ..plain() },
        ] {
            assert_eq!((plain_limit(&bounded), scan_limit(&bounded)), (None, None), "{bounded:?}");
        }
    }
}
