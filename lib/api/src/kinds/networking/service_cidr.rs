//! The strategy for ServiceCIDR objects.

use serde_json::{Value, json};

use crate::{
    check::{At, Errors},
    cidr,
    kinds::{
        common::{AGE, NAME, age, column, items, join_or_none, name},
        kind::Kind,
    },
};

pub static SERVICE_CIDR: Kind = Kind {
    metadata_kept_by_status: crate::strategy::USER_METADATA,
    validate: |object, errors| check(&At::root(object).get("spec.cidrs"), errors),
    validate_on_create_only: true,
    validate_update: |new, old, errors| {
        let new = At::root(new).get("spec.cidrs");
        let old = At::root(old).get("spec.cidrs");
        let becomes_dual_stack = (old.len(), new.len()) == (1, 2);
        if old.len() != new.len() && !becomes_dual_stack {
            return new.immutable(&old, errors);
        }
        // Existing CIDRs are immutable, because addresses may have been allocated from them.
        new.elements().zip(old.elements()).for_each(|(new, old)| new.immutable(&old, errors));
        if becomes_dual_stack {
            check(&new, errors);
        }
    },
    columns: &[
        NAME,
        column("CIDRs", "string", 0, "Ranges from which cluster IPs are allocated."),
        AGE,
    ],
    cells: |object, now| {
        let ranges = items(object, "/spec/cidrs").filter_map(Value::as_str).map(str::to_owned);
        vec![name(object), json!(join_or_none(ranges)), age(object, now)]
    },
    ..Kind::WITH_STATUS
};

fn check(cidrs: &At<'_>, errors: &mut Errors) {
    if cidrs.is_empty() {
        return cidrs.required("at least one CIDR required", errors);
    }
    if cidrs.len() > 2 {
        return cidrs.invalid("may only hold up to 2 values", errors);
    }
    let mut parsed = Vec::new();
    for at in cidrs.elements() {
        let errors_before = errors.len();
        let Some(range) = cidr::check(&at, errors) else { continue };
        let canonical = range.to_string();
        if errors.len() == errors_before && at.text() != canonical {
            at.invalid(format!("must be in canonical form ({canonical:?})"), errors);
        }
        parsed.push(range);
    }
    if let [first, second] = parsed.as_slice()
        && first.is_v6() == second.is_v6()
    {
        cidrs.invalid(
            "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and \
             2001:db8::/64",
            errors,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;

    #[test]
    fn cidrs_are_immutable_except_for_dual_stack_upgrade() {
        let object = |cidrs: Value| json!({"spec": {"cidrs": cidrs}});
        assert_eq!(SERVICE_CIDR.validate(&object(json!(["10.96.0.0/16", "fd00::/112"]))), vec![]);
        for invalid in [
            json!([]),
            json!(["10.96.0.1/16"]),
            json!(["FD00::/112"]),
            json!(["10.0.0.0/16", "10.1.0.0/16"]),
            json!(["x"]),
        ] {
            assert_eq!(SERVICE_CIDR.validate(&object(invalid)).len(), 1);
        }
        let old = object(json!(["10.96.0.0/16"]));
        assert_eq!(
            SERVICE_CIDR.validate_update(&object(json!(["10.96.0.0/16", "fd00::/112"])), &old),
            vec![]
        );
        assert_eq!(SERVICE_CIDR.validate_update(&object(json!(["10.97.0.0/16"])), &old).len(), 1);
    }
}
