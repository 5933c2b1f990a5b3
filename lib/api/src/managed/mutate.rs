//! Applies the mutation of an admission policy. It is merged like an applied configuration, but no
//! manager owns the fields.

use serde_json::Value;

use super::MutateError;
use super::{Owned, compare::merge, shape::Node, walk::check};

/// Merges a policy's configuration into an object.
///
/// # Errors
/// The configuration violates the schema, or sets an atomic value, which would overwrite its
/// existing content. Messages match Kubernetes'.
pub fn mutate(
    owned: &Owned<'_>,
    object: &Value,
    configuration: &Value,
) -> Result<Value, MutateError> {
    check(owned.node, configuration).map_err(MutateError::Invalid)?;
    let mut wholes = Vec::new();
    find_atomic(owned.node, configuration, "", &mut wholes);
    if !wholes.is_empty() {
        return Err(MutateError::Atomic { paths: wholes });
    }
    Ok(merge(owned.node, Some(object), Some(configuration)).unwrap_or_else(|| object.clone()))
}

/// Collects the paths of atomic lists, maps and structs.
fn find_atomic(node: Node<'_>, value: &Value, path: &str, wholes: &mut Vec<String>) {
    match value {
        Value::Object(members) => {
            if node.atomic {
                wholes.push(path.to_owned());
            }
            // As in Kubernetes, only declared fields are traversed.
            for (name, member) in members.iter().filter(|(name, _)| node.is_field(name)) {
                find_atomic(
                    node.member(name).unwrap_or(Node::ANY),
                    member,
                    &format!("{path}.{name}"),
                    wholes,
                );
            }
        }
        Value::Array(items) => {
            let list = node.granular_list();
            if list.is_none() {
                wholes.push(path.to_owned());
            }
            for (index, item) in items.iter().enumerate() {
                find_atomic(
                    list.map_or(Node::ANY, |list| list.item()),
                    item,
                    &format!("{path}[{index}]"),
                    wholes,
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
        let owned = Owned::of(schema::find("io.k8s.api.core.v1.Pod").unwrap());
        let pod = json!({"spec": {"containers": [{"name": "a"}], "tolerations": [{"key": "x"}]}});
        let set = |spec: Value| mutate(&owned, &pod, &json!({ "spec": spec }));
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
        let owned = Owned::of(
            schema::find("io.k8s.api.certificates.v1.CertificateSigningRequest").unwrap(),
        );
        let request = json!({"spec": {"extra": {"a": ["b"]}}});
        assert_eq!(
            mutate(&owned, &json!({"spec": {}}), &request),
            Ok(request),
            "map entries are not checked for atomic values"
        );
    }
}
