//! Applies the mutation of an admission policy. It is merged like an applied configuration, but no
//! manager owns the fields.

use serde_json::Value;

use super::{MutateError, ObjectSchema, compare::merge, shape::Node, walk::check};

/// Merges a policy's configuration into an object.
///
/// # Errors
/// The configuration violates the schema, or sets an atomic value, which would overwrite its
/// existing content. Messages match Kubernetes'.
pub fn mutate(
    object_schema: &ObjectSchema<'_>,
    object: &Value,
    configuration: &Value,
) -> Result<Value, MutateError> {
    check(object_schema.node, configuration).map_err(MutateError::Invalid)?;
    let mut atomic_paths = Vec::new();
    find_atomic(object_schema.node, configuration, "", &mut atomic_paths);
    if !atomic_paths.is_empty() {
        return Err(MutateError::Atomic { paths: atomic_paths });
    }
    Ok(merge(object_schema.node, Some(object), Some(configuration))
        .unwrap_or_else(|| object.clone()))
}

/// Collects the paths of atomic lists, maps and structs.
fn find_atomic(node: Node<'_>, value: &Value, path: &str, atomic_paths: &mut Vec<String>) {
    match value {
        Value::Object(members) => {
            if node.atomic {
                atomic_paths.push(path.to_owned());
            }
            // As in Kubernetes, only declared fields are traversed.
            for (name, member) in members.iter().filter(|(name, _)| node.is_field(name)) {
                find_atomic(
                    node.member(name).unwrap_or(Node::ANY),
                    member,
                    &format!("{path}.{name}"),
                    atomic_paths,
                );
            }
        }
        Value::Array(items) => {
            let list = node.granular_list();
            if list.is_none() {
                atomic_paths.push(path.to_owned());
            }
            for (index, item) in items.iter().enumerate() {
                find_atomic(
                    list.map_or(Node::ANY, |list| list.item()),
                    item,
                    &format!("{path}[{index}]"),
                    atomic_paths,
                );
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::schema;

    #[test]
    fn mutation_of_atomic_values_is_rejected() {
        let object_schema = ObjectSchema::for_type(schema::find("io.k8s.api.core.v1.Pod").unwrap());
        let pod = json!({"spec": {"containers": [{"name": "a"}], "tolerations": [{"key": "x"}]}});
        let set = |spec: Value| mutate(&object_schema, &pod, &json!({ "spec": spec }));
        let merged = set(json!({"containers": [{"name": "a", "tty": true}]})).unwrap();
        assert_eq!(
            merged["spec"],
            json!({"containers": [{"name": "a", "tty": true}], "tolerations": [{"key": "x"}]})
        );
        for (spec, error) in [
            (
                json!({"tolerations": [{"key": "y"}]}),
                "invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: \
                 .spec.tolerations",
            ),
            (
                json!({"nothing": 1}),
                "failed to convert patch object to typed object: .spec.nothing: field not \
                 declared in schema",
            ),
        ] {
            assert_eq!(set(spec).unwrap_err().to_string(), error);
        }
        let object_schema = ObjectSchema::for_type(
            schema::find("io.k8s.api.certificates.v1.CertificateSigningRequest").unwrap(),
        );
        let request = json!({"spec": {"extra": {"a": ["b"]}}});
        assert_eq!(
            mutate(&object_schema, &json!({"spec": {}}), &request),
            Ok(request),
            "map entries are not checked for atomic values"
        );
    }
}
