//! Renders an object as `kontiki get -o yaml` does, with the values of Secrets hidden.

use serde_json::Value;

const HIDDEN: &str = "(hidden)";

/// Omits `managedFields`. `reveal` keeps a Secret's values.
pub fn render(mut object: Value, reveal: bool) -> String {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
    if !reveal && object["apiVersion"] == "v1" && object["kind"] == "Secret" {
        // Tools keep copies of the data in annotations, such as kubectl's last applied configuration.
        for pointer in ["/data", "/metadata/annotations"] {
            for (_, value) in object.pointer_mut(pointer).and_then(Value::as_object_mut).into_iter().flatten() {
                *value = HIDDEN.into();
            }
        }
    }
    kontiki_yaml::encode(&object)
}
