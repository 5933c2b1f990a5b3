//! Evaluates the comparisons of a transaction.

use std::cmp::Ordering;

use kontiki_proto::etcdserverpb::Compare;
use kontiki_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kontiki_proto::mvccpb::KeyValue;

/// Whether a comparison holds for all keys in `kvs`. If `kvs` is empty, the comparison is
/// evaluated against zero values, except that a value comparison always fails, even against the
/// empty value.
#[must_use]
pub fn holds(compare: &Compare, kvs: &[KeyValue]) -> bool {
    if !kvs.is_empty() {
        return kvs.iter().all(|kv| holds_for(compare, kv));
    }
    compare.target != CompareTarget::Value as i32 && holds_for(compare, &KeyValue::default())
}

fn holds_for(compare: &Compare, kv: &KeyValue) -> bool {
    let ordering = match (CompareTarget::try_from(compare.target), &compare.target_union) {
        (Ok(CompareTarget::Value), Some(TargetUnion::Value(value))) => kv.value.cmp(value),
        (Ok(CompareTarget::Value), _) => kv.value.as_ref().cmp(&[]),
        (Ok(CompareTarget::Version), Some(TargetUnion::Version(version))) => {
            kv.version.cmp(version)
        }
        (Ok(CompareTarget::Version), _) => kv.version.cmp(&0),
        (Ok(CompareTarget::Create), Some(TargetUnion::CreateRevision(revision))) => {
            kv.create_revision.cmp(revision)
        }
        (Ok(CompareTarget::Create), _) => kv.create_revision.cmp(&0),
        (Ok(CompareTarget::Mod), Some(TargetUnion::ModRevision(revision))) => {
            kv.mod_revision.cmp(revision)
        }
        (Ok(CompareTarget::Mod), _) => kv.mod_revision.cmp(&0),
        (Ok(CompareTarget::Lease), Some(TargetUnion::Lease(lease))) => kv.lease.cmp(lease),
        (Ok(CompareTarget::Lease), _) => kv.lease.cmp(&0),
        // As in etcd, an unknown target compares as equal.
        (Err(_), _) => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering == Ordering::Equal,
        Ok(CompareResult::NotEqual) => ordering != Ordering::Equal,
        Ok(CompareResult::Greater) => ordering == Ordering::Greater,
        Ok(CompareResult::Less) => ordering == Ordering::Less,
        Err(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(
        result: CompareResult,
        union: TargetUnion,
        target: CompareTarget,
        kvs: &[KeyValue],
        expected: bool,
    ) {
        let compare = Compare {
            result: result as i32,
            target: target as i32,
            key: "k".into(),
            target_union: Some(union),
            range_end: Default::default(),
        };
        assert_eq!(holds(&compare, kvs), expected, "{compare:?} on {kvs:?}");
    }

    #[test]
    fn comparison_must_hold_for_all_keys_and_missing_key_has_zero_values() {
        use CompareResult::{Equal, Greater, Less, NotEqual};
        let kv = KeyValue { version: 3, mod_revision: 7, value: "v".into(), ..Default::default() };
        let other = KeyValue { version: 4, ..kv.clone() };
        check(Equal, TargetUnion::ModRevision(0), CompareTarget::Mod, &[], true);
        check(Equal, TargetUnion::Value(Default::default()), CompareTarget::Value, &[], false);
        check(NotEqual, TargetUnion::Value("x".into()), CompareTarget::Value, &[], false);
        check(
            Equal,
            TargetUnion::Value("v".into()),
            CompareTarget::Value,
            std::slice::from_ref(&kv),
            true,
        );
        check(
            Greater,
            TargetUnion::Version(2),
            CompareTarget::Version,
            &[kv.clone(), other.clone()],
            true,
        );
        check(Less, TargetUnion::Version(4), CompareTarget::Version, &[kv, other], false);
    }

    #[test]
    fn unknown_compare_target_compares_as_equal() {
        for (result, expected) in [(CompareResult::Equal, true), (CompareResult::Greater, false)] {
            let compare =
                Compare { result: result as i32, target: 5, key: "k".into(), ..Default::default() };
            assert_eq!(holds(&compare, &[]), expected, "{result:?}");
        }
    }
}
