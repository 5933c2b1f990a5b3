//! Work estimation: the number of seats that a request occupies. For a list it grows with the
//! number of objects scanned.

use kontiki_api::registry;

use crate::{authorization::Attributes, request::RequestInfo, storage::Storage};

/// Listed objects per seat.
const OBJECTS_PER_SEAT: usize = 100;
/// Maximum seats for one list request.
const SEATS_MAX: usize = 10;

/// Estimates the number of seats that a request needs.
#[must_use]
pub fn seats(info: &RequestInfo, storage: &Storage) -> u32 {
    if info.verb != "list" {
        return 1;
    }
    let group = info.group.as_str();
    let version = info.version.as_str();
    let plural = info.resource.as_str();
    let resource = registry::find(group, version, plural)
        .or_else(|| storage.caches.custom.find(group, version, plural));
    let objects =
        resource.and_then(|resource| storage.caches.get(resource)).map_or(0, |cache| cache.len());
    let limit = if info.ignores_limit() { 0 } else { info.parameter("limit").parse().unwrap_or(0) };
    let seats = list_seats(objects, limit);
    // A list by name is a key lookup, whatever the collection size. Kubelets read their pods'
    // Secrets this way.
    let is_scoped =
        !info.namespace.is_empty() || resource.is_some_and(|resource| !resource.key.namespaced);
    if seats > 1 && is_scoped && !Attributes::from_request(info).name.is_empty() {
        1
    } else {
        seats
    }
}

fn list_seats(objects: usize, limit: usize) -> u32 {
    let scanned = if limit == 0 { objects } else { objects.min(limit) };
    let seats = scanned.div_ceil(OBJECTS_PER_SEAT).clamp(1, SEATS_MAX);
    u32::try_from(seats).unwrap_or(1)
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;
    use crate::{auth::UserInfo, testing};

    #[test]
    fn list_seats_grow_with_object_count() {
        let widths = [(0, 0), (100, 0), (101, 0), (5000, 0), (5000, 150)]
            .map(|(objects, limit)| list_seats(objects, limit));
        assert_eq!(widths, [1, 1, 2, 10, 2]);
    }

    #[tokio::test]
    async fn list_with_name_field_selector_takes_one_seat() {
        let handle = testing::server().await;
        let path = "/api/v1/namespaces/default/configmaps";
        for index in 0..=OBJECTS_PER_SEAT {
            let map = serde_json::json!({"metadata": {"name": format!("m{index}")}});
            testing::call(&handle, &UserInfo::apiserver(), Method::POST, path, &map).await;
        }
        let storage = &handle.server().storage;
        let width = |query: &str| {
            seats(
                &RequestInfo::parse(&Method::GET, &format!("{path}{query}").parse().unwrap()),
                storage,
            )
        };
        testing::eventually(async || (width("") == 2).then_some(())).await;
        assert_eq!(
            (
                width("?fieldSelector=metadata.name%3Dm1"),
                width("?fieldSelector=metadata.name!%3Dm1")
            ),
            (1, 2)
        );
    }
}
