//! `GetTable`, and the conversion of a `meta.k8s.io/v1` Table to its message.

use bytes::Bytes;
use http::{HeaderValue, Method, header};
use kontiki_api::status::Status;
use kontiki_proto::api::{self as pb, Encoding};
use serde::Deserialize;
use serde_json::{Value, value::RawValue};

use super::{
    caller::Caller,
    object,
    operation::Operation,
    read::{self, ListMeta},
    status,
};
use crate::executor;

pub(super) const ACCEPT: HeaderValue =
    HeaderValue::from_static("application/json;as=Table;v=v1;g=meta.k8s.io");

pub(super) async fn get(caller: &Caller, request: pb::TableRequest) -> Result<pb::Table, Status> {
    let list = request.list.unwrap_or_default();
    let encoding = object::encoding(list.encoding, Encoding::Json)?;
    executor::move_to_own_task().await;
    let operation = match request.name.as_str() {
        "" => read::list_request(&list)?,
        name => Operation::object(Method::GET, list.resource.as_ref(), name)?
            .parameter("resourceVersion", &list.resource_version),
    };
    let body = caller
        .fetch(
            operation
                .parameter("includeObject", &request.include_object)
                .header(header::ACCEPT, ACCEPT),
        )
        .await?;
    convert(&body, encoding)
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Table<'a> {
    kind: Option<String>,
    metadata: Option<ListMeta>,
    column_definitions: Option<Vec<Column>>,
    #[serde(borrow)]
    rows: Option<Vec<Row<'a>>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Column {
    name: String,
    r#type: String,
    format: String,
    description: String,
    priority: i32,
}

#[derive(Deserialize)]
struct Row<'a> {
    cells: Option<Vec<Value>>,
    #[serde(borrow)]
    object: Option<&'a RawValue>,
}

/// Converts the JSON of a Table. `encoding` applies to the objects of its rows.
pub(super) fn convert(json: &Bytes, encoding: Encoding) -> Result<pb::Table, Status> {
    let table: Table<'_> = serde_json::from_slice(json).map_err(status::malformed)?;
    if table.kind.as_deref() != Some("Table") {
        return Err(Status::failure(
            406,
            "NotAcceptable",
            "the resource is not available as a table",
        ));
    }
    let column = |Column { name, r#type, format, description, priority }| pb::TableColumn {
        name,
        r#type,
        format,
        description,
        priority,
    };
    let row = |row: Row<'_>| -> Result<_, Status> {
        let object = row
            .object
            .map(|object| object::from_json(json.slice_ref(object.get().as_bytes()), encoding))
            .transpose()?;
        Ok(pb::TableRow {
            cells: row.cells.into_iter().flatten().map(format_cell).collect(),
            object,
        })
    };
    let metadata = table.metadata.unwrap_or_default();
    Ok(pb::Table {
        columns: table.column_definitions.into_iter().flatten().map(column).collect(),
        rows: table.rows.into_iter().flatten().map(row).collect::<Result<_, _>>()?,
        resource_version: metadata.resource_version,
        r#continue: metadata.r#continue,
    })
}

/// Formats a cell as kubectl does, with Go's `%v`.
fn format_cell(value: Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text,
        Value::Array(items) => {
            format!("[{}]", items.into_iter().map(format_cell).collect::<Vec<_>>().join(" "))
        }
        Value::Object(members) => {
            let members: Vec<_> = members
                .into_iter()
                .map(|(name, value)| format!("{name}:{}", format_cell(value)))
                .collect();
            format!("map[{}]", members.join(" "))
        }
        Value::Number(number) if number.is_f64() => {
            format_float(number.as_f64().unwrap_or_default())
        }
        other => other.to_string(),
    }
}

/// Formats a float as kubectl does: with an exponent if its magnitude is below 1e-4 or at least
/// 1e6. Whole numbers that fit in an `i64` have no exponent, because kubectl decodes them as
/// integers.
fn format_float(number: f64) -> String {
    let is_integer = number.fract() == 0.0 && number.abs() < i64::MAX as f64;
    let scientific = format!("{number:e}");
    match scientific
        .split_once('e')
        .and_then(|(digits, exponent)| Some((digits, exponent.parse::<i32>().ok()?)))
    {
        Some((digits, exponent)) if !is_integer && !(-4..6).contains(&exponent) => {
            format!("{digits}e{exponent:+03}")
        }
        _ => number.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn cell_formatting_matches_kubectl() {
        let cells = [
            json!(null),
            json!("a"),
            json!(3),
            json!(2.0),
            json!(0.5),
            json!(true),
            json!(["a", 1]),
            json!({"k": "v"}),
        ];
        assert_eq!(cells.map(format_cell), ["", "a", "3", "2", "0.5", "true", "[a 1]", "map[k:v]"]);
        assert_eq!(
            [0.0001, 0.00001, 1_234_567.5, 2e6, 1e21].map(format_float),
            ["0.0001", "1e-05", "1.2345675e+06", "2000000", "1e+21"]
        );
    }
}
