//! Renders an object as `kontiki get -o yaml` does, with the values of Secrets hidden.

use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::Value;

const REDACTED: &str = "(hidden)";

/// Omits `managedFields`. `reveal` shows a Secret's text values decoded, as `stringData`.
pub fn render(mut object: Value, reveal: bool) -> String {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
    let is_secret = object["apiVersion"] == "v1" && object["kind"] == "Secret";
    if is_secret && reveal {
        decode_secret_data(&mut object);
    } else if is_secret {
        // Tools keep copies of the data in annotations, such as kubectl's last applied
        // configuration.
        for pointer in ["/data", "/metadata/annotations"] {
            for (_, value) in
                object.pointer_mut(pointer).and_then(Value::as_object_mut).into_iter().flatten()
            {
                *value = REDACTED.into();
            }
        }
    }
    kontiki_yaml::encode(&object)
}

fn decode_secret_data(secret: &mut Value) {
    let Some(Value::Object(data)) = secret.as_object_mut().and_then(|fields| fields.remove("data"))
    else {
        return;
    };
    for (key, value) in data {
        match value
            .as_str()
            .and_then(|encoded| String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok())
        {
            Some(text) => secret["stringData"][key] = text.into(),
            None => secret["data"][key] = value,
        }
    }
}
