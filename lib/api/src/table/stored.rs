//! Tables and metadata-only lists of stored objects, as chunks that share the objects' bytes.
//!
//! Building a row requires decoding its object, so rows are cacheable and record how long they stay
//! valid. Cells depend only on the object, the columns and the time. If a row has the same cells
//! now and at a later time, it is valid for the whole interval, because ages only increase.

use std::{ops::RangeInclusive, sync::Arc};

use bytes::Bytes;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Map, Value};

use super::{IncludeObject, column_definitions, row};
use crate::{
    object::{Chunk, Encoded, Parts},
    registry::Resource,
    resources::PARTIAL_OBJECT_METADATA_LIST,
};

/// Candidate lifetimes of a cached row in seconds, ascending. Ages are printed in seconds, minutes,
/// hours or days, so rows of older objects change less often.
const ROW_LIFETIMES: [i64; 3] = [10, 120, 3600];

/// A pre-encoded, cacheable table row.
#[derive(Debug)]
pub struct Row {
    /// The row's JSON up to the value of `object`, its last member.
    head: Bytes,
    /// The JSON of the object's metadata.
    metadata: Chunk,
    rank: i64,
    /// Validity period, in Unix seconds.
    valid_period: RangeInclusive<i64>,
    /// See [`columns_serial`].
    columns_serial: u32,
}

/// Returns a number that changes whenever a kind's columns do, which can happen for custom
/// resources.
fn columns_serial(resource: &Resource) -> u32 {
    resource.strategy.custom().map_or(0, |served| served.version().serial)
}

impl Row {
    /// Builds the row of an object in its served form.
    #[must_use]
    pub fn new(resource: &Resource, item: &Encoded, now: Timestamp) -> Self {
        let strategy = resource.stored().strategy;
        let columns = columns_serial(resource);
        let object = match strategy.table_paths() {
            Some(paths) => item.parts(Parts::Only(&[paths])),
            // A CRD's printer columns can refer to any field.
            None if strategy.custom().is_some() => item.value(),
            None => item.value_without_owners(),
        };
        let row_without_object = row(resource, &object, now, IncludeObject::None, "");
        let is_unchanged_after = |lifetime: &i64| {
            let later = now.checked_add(SignedDuration::from_secs(*lifetime));
            later.is_ok_and(|later| {
                row_without_object["cells"].as_array() == Some(&strategy.cells(&object, later))
            })
        };
        let lifetime = ROW_LIFETIMES.into_iter().take_while(is_unchanged_after).last().unwrap_or(0);
        let json = serde_json::to_vec(&row_without_object).unwrap_or_default();
        Self {
            head: Bytes::copy_from_slice(json.strip_suffix(b"null}").unwrap_or_default()),
            metadata: Chunk::metadata(item),
            rank: strategy.row_rank(&object),
            valid_period: now.as_second()..=now.as_second() + lifetime,
            columns_serial: columns,
        }
    }

    /// Whether the cached row is still valid: [`Row::new`] would build the same row from the same
    /// object.
    #[must_use]
    pub fn is_valid(&self, resource: &Resource, now: Timestamp) -> bool {
        self.valid_period.contains(&now.as_second())
            && self.columns_serial == columns_serial(resource)
    }
}

/// Encodes a table as JSON chunks, from objects and their rows.
pub fn table_chunks<'a>(
    resource: &Resource,
    group_version: &str,
    metadata: Map<String, Value>,
    rows: impl Iterator<Item = (&'a Encoded, Arc<Row>)>,
    include: IncludeObject,
) -> Vec<Chunk> {
    let mut rows: Vec<_> = rows.collect();
    rows.sort_by_key(|(_, row)| row.rank);
    let metadata = Value::from(metadata);
    let columns = column_definitions(resource);
    let partial = partial_head(group_version);
    let head = format!(
        r#"{{"kind":"Table","apiVersion":"{group_version}","metadata":{metadata},"columnDefinitions":{columns},"rows":["#
    );
    join_items(head, rows, |chunks, (item, row)| {
        chunks.push(row.head.clone().into());
        match include {
            IncludeObject::None => chunks.push(Chunk::text("null")),
            IncludeObject::Metadata => {
                chunks.extend(
                    partial.iter().cloned().chain([row.metadata.clone(), Chunk::text("}")]),
                );
            }
            IncludeObject::Object if resource.conversion.is_none() => {
                chunks.push(Chunk::object(item, 0));
            }
            IncludeObject::Object => {
                chunks.push(Bytes::from(resource.to_served(item.value()).to_string()).into());
            }
        }
    })
}

/// Encodes a `PartialObjectMetadataList` as JSON chunks.
pub fn partial_chunks<'a>(
    group_version: &str,
    metadata: Map<String, Value>,
    items: impl Iterator<Item = &'a Encoded>,
) -> Vec<Chunk> {
    let metadata = Value::from(metadata);
    let partial = partial_head(group_version);
    let head = format!(
        r#"{{"kind":"{PARTIAL_OBJECT_METADATA_LIST}","apiVersion":"{group_version}","metadata":{metadata},"items":["#
    );
    join_items(head, items, |chunks, item| {
        chunks.extend(partial.iter().cloned().chain([Chunk::metadata(item)]));
    })
}

/// Encodes a `PartialObjectMetadata` as JSON.
#[must_use]
pub fn partial_json(object: &Encoded, group_version: &str) -> Bytes {
    let [kind, version] = partial_head(group_version);
    Chunk::join(&[kind, version, Chunk::metadata(object), Chunk::text("}")])
}

/// Returns the JSON that precedes the metadata in a `PartialObjectMetadata`. The long chunk is
/// shared by all responses, so that identical responses can be detected.
fn partial_head(group_version: &str) -> [Chunk; 2] {
    const KIND: &str = r#"{"kind":"PartialObjectMetadata","apiVersion":""#;
    [Chunk::text(KIND), Bytes::from(format!(r#"{group_version}","metadata":"#)).into()]
}

/// Builds a JSON object whose last member is an array of objects. `head` is everything before the
/// first item. `write` omits each item's closing brace.
fn join_items<T>(
    head: String,
    items: impl IntoIterator<Item = T>,
    write: impl Fn(&mut Vec<Chunk>, T),
) -> Vec<Chunk> {
    let mut chunks = vec![Chunk::from(Bytes::from(head))];
    for item in items {
        write(&mut chunks, item);
        chunks.push(Chunk::text("},"));
    }
    if let [_, .., last] = &mut chunks[..] {
        *last = Chunk::text("}");
    }
    chunks.push(Chunk::text("]}\n"));
    chunks
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;
    use serde_json::json;

    use super::{
        super::{partial_object_metadata, table},
        *,
    };
    use crate::{registry, resources};

    #[test]
    fn tables_from_encoded_objects_match_tables_from_decoded_objects() {
        let schemas = registry::find_by_key(&resources::FLOW_SCHEMAS).unwrap();
        let named = |name: &str, rank: i64| {
            let metadata = json!({
                "name": name,
                "managedFields": [{"manager": "m"}],
                "annotations": {"a": "}\""},
            });
            Encoded::from_value(
                &json!({
                    "kind": "FlowSchema",
                    "metadata": metadata,
                    "spec": {"matchingPrecedence": rank},
                }),
                7,
            )
            .unwrap()
        };
        let objects = [named("a", 9000), named("b", 1)];
        let now = Timestamp::UNIX_EPOCH;
        let read =
            |chunks: &[Chunk]| serde_json::from_slice::<Value>(&Chunk::join(chunks)).unwrap();
        for some in [&objects[..0], &objects] {
            let values: Vec<_> = some.iter().map(Encoded::value).collect();
            for include in [IncludeObject::None, IncludeObject::Metadata, IncludeObject::Object] {
                let expected = table(schemas, "v1", Map::new(), values.iter(), now, include);
                let rows = some.iter().map(|item| (item, Arc::new(Row::new(schemas, item, now))));
                assert_eq!(read(&table_chunks(schemas, "v1", Map::new(), rows, include)), expected);
            }
            let expected: Value =
                values.iter().map(|value| partial_object_metadata(value, "v1")).collect();
            assert_eq!(read(&partial_chunks("v1", Map::new(), some.iter()))["items"], expected);
        }
        assert_eq!(
            read(&[partial_json(&objects[0], "v1").into()]),
            partial_object_metadata(&objects[0].value(), "v1")
        );
    }

    fn pod_row(second: i64) -> Row {
        let pod = json!({
            "kind": "Pod",
            "metadata": {"name": "a", "creationTimestamp": "1970-01-01T00:00:00Z"},
            "status": {
                "containerStatuses": [{
                    "restartCount": 1,
                    "lastState": {"terminated": {"finishedAt": "1970-01-01T01:00:07Z"}},
                }],
            },
        });
        Row::new(
            pods(),
            &Encoded::from_value(&pod, 1).unwrap(),
            Timestamp::from_second(second).unwrap(),
        )
    }

    fn pods() -> &'static Resource {
        registry::find_by_key(&resources::PODS).unwrap()
    }

    #[test]
    fn rows_of_older_objects_stay_valid_longer() {
        let day = 86_400;
        for (second, lifetime) in [(30, 0), (1200, 10), (day + 60, 120), (30 * day + 7200, 3600)] {
            assert_eq!(pod_row(second).valid_period, second..=second + lifetime);
        }
    }

    proptest! {
        #[test]
        fn valid_cached_row_equals_a_freshly_built_row(made in prop_oneof![-5..20_000_i64, 0..1_000_000_i64], later in prop_oneof![-3..130_i64, 0..4000_i64]) {
            let row = pod_row(made);
            if row.is_valid(pods(), Timestamp::from_second(made + later).unwrap()) {
                prop_assert_eq!(row.head, pod_row(made + later).head);
            }
        }
    }
}
