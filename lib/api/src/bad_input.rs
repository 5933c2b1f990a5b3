//! Tests with malformed and oversized input: no decoder panics or runs for long, and each rejects
//! the input with a Status or an error message.
#![allow(clippy::unwrap_used)]

use proptest::prelude::*;
use serde_json::{Map, Value, json};

use crate::{
    decode::{self, ExpectedType, FieldValidation},
    managed::{self, FieldSet},
    patch::{self, PatchType},
    protobuf, quantity, registry,
    registry::Resource,
    selector::{FieldSelector, LabelSelector},
};

fn pods() -> &'static Resource {
    registry::find("", "v1", "pods").unwrap()
}

/// Generates JSON shaped like objects and patches, including patch directives.
fn any_json() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        "[a-z/%]{0,6}".prop_map(Value::from),
        Just(json!("delete")),
        Just(json!("replace")),
    ];
    let name = prop_oneof![
        Just("spec"),
        Just("metadata"),
        Just("containers"),
        Just("name"),
        Just("labels"),
        Just("ports"),
        Just("finalizers"),
        Just("managedFields"),
        Just("$patch"),
        Just("$retainKeys"),
        Just("$setElementOrder/containers"),
        Just("$deleteFromPrimitiveList/finalizers"),
        Just("f:spec"),
        Just("k:{\"name\":\"a\"}"),
    ];
    leaf.prop_recursive(5, 48, 6, move |inner| {
        prop_oneof![
            proptest::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            proptest::collection::vec((name.clone(), inner), 0..5).prop_map(|members| {
                Value::Object(
                    members
                        .into_iter()
                        .map(|(name, value)| (name.to_owned(), value))
                        .collect::<Map<_, _>>(),
                )
            }),
        ]
    })
}

fn any_operation() -> impl Strategy<Value = Value> {
    let verb = prop_oneof![
        Just("add"),
        Just("remove"),
        Just("replace"),
        Just("move"),
        Just("copy"),
        Just("test"),
        Just("?")
    ];
    let path = prop_oneof![
        Just("/spec"),
        Just("/spec/containers/0"),
        Just("/spec/containers/-"),
        Just(""),
        Just("x"),
        Just("/~2"),
        Just("/a/99999999999")
    ];
    (verb, path.clone(), path, any_json()).prop_map(
        |(op, path, from, value)| json!({"op": op, "path": path, "from": from, "value": value}),
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn parsers_do_not_panic_on_arbitrary_input(text in "\\PC{0,80}", bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let expected = ExpectedType::for_resource(pods()).unwrap();
        let _ = LabelSelector::parse(&text);
        let _ = FieldSelector::parse(&text);
        let _ = quantity::to_canonical_string(&text);
        let _ = protobuf::decode(&bytes);
        let _ = protobuf::decode(&[b"k8s\0", &bytes[..]].concat());
        let _ = decode::decode_delete_options(&bytes);
        for body in [text.as_bytes(), &bytes] {
            if let Err(status) = decode::decode(body, expected, FieldValidation::Strict) {
                prop_assert_eq!(status.code, 400);
            }
        }
    }

    #[test]
    fn parsed_label_selectors_round_trip(keys in proptest::collection::vec("[a-z(),=!<> ]{0,8}", 0..6)) {
        let text = keys.join(",");
        if let Ok(selector) = LabelSelector::parse(&text) {
            prop_assert_eq!(
                LabelSelector::parse(&selector.to_string()).unwrap().to_string(),
                selector.to_string(),
            );
        }
    }

    #[test]
    fn arbitrary_objects_and_patches_do_not_panic(object in any_json(), patch in any_json(), operations in proptest::collection::vec(any_operation(), 0..6)) {
        let object = json!({
            "kind": "Pod",
            "apiVersion": "v1",
            "spec": object["spec"],
            "metadata": object["metadata"],
        });
        let type_ = pods().type_().unwrap();
        let _ = decode::decode(object.to_string().as_bytes(), ExpectedType::for_resource(pods()).unwrap(), FieldValidation::Warn);
        for (kind, body) in [
            (PatchType::Strategic, patch.to_string()),
            (PatchType::Merge, patch.to_string()),
            (PatchType::Json, Value::from(operations).to_string()),
        ] {
            if let Err(status) = patch::apply(kind, &object, body.as_bytes(), type_, FieldValidation::Strict) {
                prop_assert!(matches!(status.code, 400 | 413 | 422 | 500), "{}", status);
            }
        }
        let _ = FieldSet::decode(&patch);
        let _ = protobuf::encode::encode_any(&object);
    }

    #[test]
    fn arbitrary_apply_configurations_do_not_panic(live in any_json(), config in any_json()) {
        use crate::managed::{ApplyParams, SingleVersion, ObjectSchema, Writer, apply};
        let pod = |value: &Value| json!({
            "kind": "Pod",
            "apiVersion": "v1",
            "spec": value["spec"],
            "metadata": {"name": "x"},
        });
        let live = pod(&live);
        let config = pod(&config);
        let ignored = FieldSet::default();
        let writer = Writer { manager: "m", api_version: "v1", subresource: "", now: jiff::Timestamp::UNIX_EPOCH };
        let request = ApplyParams { config: &config, writer, kind: "Pod", force: true, ignored: &ignored };
        let object_schema = ObjectSchema::for_type(pods().type_().unwrap());
        let _ = apply(&object_schema, &SingleVersion(&object_schema), Some(&live), &request);
    }
}

/// This thread's CPU time in nanoseconds, which excludes other load on the machine.
fn thread_cpu_time() -> u64 {
    // Yield so that the scheduler updates the counter, which otherwise lags by up to a few
    // milliseconds.
    std::thread::yield_now();
    let schedstat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    schedstat.split(' ').next().unwrap().parse().unwrap()
}

/// An input of unbounded size: its description, a generator that takes the size, and its consumer.
type ScalingCase = (&'static str, fn(usize) -> Vec<u8>, fn(&[u8]));

const SCALING_CASES: [ScalingCase; 9] = [
    ("lists in lists", |depth| nested("[", "]", depth), decode_deeply_nested),
    ("objects in objects", |depth| nested("{\"spec\":", "}", depth), decode_deeply_nested),
    ("objects in lists", |depth| nested("{\"a\":[", "]}", depth), decode_deeply_nested),
    ("many fields", many_fields, |body| {
        let expected = ExpectedType::for_resource(pods()).unwrap();
        assert!(
            decode::decode(body, expected, FieldValidation::Warn).unwrap().warnings.len() <= 100
        );
    }),
    (
        "a long selector",
        |terms| "a=b,".repeat(terms).into_bytes(),
        |text| {
            let _ = LabelSelector::parse(std::str::from_utf8(text).unwrap());
        },
    ),
    ("messages in messages", nested_messages, |bytes| {
        let _ = protobuf::decode(bytes);
    }),
    ("many keys that are retained", retained_keys, |body| {
        let pod = json!({"metadata": {"labels": {"a": "b"}}});
        let patched =
            pods().patch(PatchType::Strategic, &pod, body, FieldValidation::Ignore).unwrap();
        assert!(patched.object["metadata"]["labels"].get("a").is_none());
    }),
    ("many owners", many_managed_fields_entries, |body| {
        let owned = managed::ObjectSchema::for_type(pods().type_().unwrap());
        let mut pod = serde_json::from_slice::<Value>(body).unwrap();
        managed::create(&owned, &mut pod, &FieldSet::default(), &WRITER);
        assert_eq!(pod["metadata"]["managedFields"].as_array().unwrap().len(), 10);
    }),
    ("many fields below a long name", long_name, |body| {
        let owned = managed::ObjectSchema::for_type(pods().type_().unwrap());
        let config = serde_json::from_slice::<Value>(body).unwrap();
        let ignored = &FieldSet::default();
        let application = managed::ApplyParams {
            config: &config,
            writer: WRITER,
            kind: "Pod",
            force: false,
            ignored,
        };
        assert!(
            managed::apply(&owned, &managed::SingleVersion(&owned), None, &application).is_ok()
        );
    }),
];

const WRITER: managed::Writer<'static> = managed::Writer {
    manager: "m",
    api_version: "v1",
    subresource: "",
    now: jiff::Timestamp::UNIX_EPOCH,
};

fn retained_keys(count: usize) -> Vec<u8> {
    let names: Vec<String> = (0..count / 2).map(|index| format!("k{index}")).collect();
    let mut labels: Value = names.iter().map(|name| (name.clone(), json!("v"))).collect();
    labels["$retainKeys"] = names.into();
    json!({"metadata": {"labels": labels}}).to_string().into_bytes()
}

fn many_managed_fields_entries(count: usize) -> Vec<u8> {
    let owner = |index: usize| {
        let manager = index.to_string();
        let fields = json!({"f:status": {}});
        json!({
            "manager": manager,
            "operation": "Update",
            "apiVersion": "v1",
            "fieldsType": "FieldsV1",
            "fieldsV1": fields,
        })
    };
    json!({"metadata": {"managedFields": (0..count / 5).map(owner).collect::<Value>()}})
        .to_string()
        .into_bytes()
}

fn long_name(count: usize) -> Vec<u8> {
    let env: Value =
        (0..count / 10).map(|index| json!({"name": index.to_string(), "value": "v"})).collect();
    let container = json!({"name": "a".repeat(40 * count), "env": env});
    json!({"apiVersion": "v1", "kind": "Pod", "spec": {"containers": [container]}})
        .to_string()
        .into_bytes()
}

fn nested(open: &str, close: &str, depth: usize) -> Vec<u8> {
    [open.repeat(depth), close.repeat(depth)].concat().into_bytes()
}

fn many_fields(count: usize) -> Vec<u8> {
    let fields: String = (0..count).map(|index| format!("\"f{index}\":1,")).collect();
    format!("{{{fields}\"kind\":\"Pod\",\"apiVersion\":\"v1\"}}").into_bytes()
}

/// Nested protobuf messages, built backwards from the innermost one.
fn nested_messages(depth: usize) -> Vec<u8> {
    let mut reversed = Vec::new();
    for _ in 0..depth {
        let mut head = vec![0x0a];
        let mut length = reversed.len();
        while length >= 0x80 {
            head.push((length & 0x7f) as u8 | 0x80);
            length >>= 7;
        }
        head.push(length as u8);
        reversed.extend(head.iter().rev());
    }
    reversed.extend(b"k8s\0".iter().rev());
    reversed.reverse();
    reversed
}

fn decode_deeply_nested(body: &[u8]) {
    // The value of an unknown field is skipped, regardless of its depth.
    if let Err(status) =
        decode::decode(body, ExpectedType::for_resource(pods()).unwrap(), FieldValidation::Warn)
    {
        assert_eq!(status.code, 400);
    }
    let type_ = pods().type_().unwrap();
    for kind in [PatchType::Strategic, PatchType::Merge, PatchType::Json] {
        assert_eq!(
            patch::apply(kind, &json!({}), body, type_, FieldValidation::Warn).unwrap_err().code,
            400
        );
    }
}

/// A 16 times larger input should take about 16 times as long; a quadratic algorithm would take 256
/// times as long.
#[test]
fn cpu_time_scales_linearly_with_input_depth_and_length() {
    const LARGE_SIZE: usize = 100_000;
    for (description, generate, consume) in SCALING_CASES {
        let [small_ns, large_ns] = [LARGE_SIZE / 16, LARGE_SIZE].map(|size| {
            let input = generate(size);
            let before = thread_cpu_time();
            consume(&input);
            thread_cpu_time() - before
        });
        // Measurements below a millisecond are mostly noise.
        assert!(
            large_ns < 100 * small_ns.max(1_000_000),
            "{description}: {small_ns} ns, then {large_ns} ns"
        );
    }
}
