//! The strategy for IPAddress objects.

use serde_json::{Value, json};

use crate::{
    check::At,
    cidr,
    kinds::{
        common::{NAME, column, name},
        kind::Kind,
    },
    names,
    object::text,
};

pub static IP_ADDRESS: Kind = Kind {
    validate_name: |name| cidr::canonical_address_error(name).into_iter().collect(),
    validate: |object, errors| {
        let parent = At::root(object).get("spec.parentRef");
        if parent.is_absent() {
            return parent.required("", errors);
        }
        parent.get("group").validate_if_non_empty(names::dns_subdomain, errors);
        parent.get("resource").require_valid_name(names::path_segment, errors);
        parent.get("name").require_valid_name(names::path_segment, errors);
        parent.get("namespace").validate_if_non_empty(names::path_segment, errors);
    },
    validate_update: |new, old, errors| {
        At::root(new).get("spec.parentRef").immutable(&At::root(old).get("spec.parentRef"), errors);
    },
    columns: &[NAME, column("ParentRef", "string", 0, "Object that the address is allocated to.")],
    cells: |object, _now| vec![name(object), json!(format_parent_ref(object))],
    ..Kind::NEW
};

/// Formats the parent reference, such as `services/default/kubernetes`.
fn format_parent_ref(object: &Value) -> String {
    let parent = &object["spec"]["parentRef"];
    if parent.is_null() {
        return "<none>".to_owned();
    }
    let group = text(parent, "/group");
    let resource = if group.is_empty() { String::new() } else { format!(".{group}") };
    let resource = format!("{}{resource}", text(parent, "/resource")).to_lowercase();
    let parts = [resource.as_str(), text(parent, "/namespace"), text(parent, "/name")];
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("/")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;

    #[test]
    fn name_must_be_a_canonical_ip_address() {
        for (name, good) in [
            ("10.0.0.1", true),
            ("fd00::1", true),
            ("fd00:0::1", false),
            ("::ffff:10.0.0.1", false),
            ("x", false),
        ] {
            assert_eq!(IP_ADDRESS.validate_name(name).is_empty(), good, "{name}");
        }
        let object = json!({
            "spec": {
                "parentRef": {"resource": "services", "namespace": "default", "name": "kubernetes"},
            },
        });
        assert_eq!(format_parent_ref(&object), "services/default/kubernetes");
    }
}
