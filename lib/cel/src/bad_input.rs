//! Tests that extreme expressions fail with an error, and that their ordinary forms work.

use std::{collections::BTreeMap, sync::Arc};

use crate::{Budget, Environment, EvalError, NoTypes, Program, Value};

/// The expression's value or error, as text.
fn run(source: &str) -> String {
    match Program::compile(source, &Environment::new(Arc::new(NoTypes))) {
        Ok(program) => program
            .evaluate(&BTreeMap::<String, Value>::new(), &mut Budget::new(Budget::PER_CALL))
            .map_or_else(|error| error.to_string(), |value| value.to_string()),
        Err(issues) => issues.to_string(),
    }
}

#[test]
fn extreme_quantities_do_not_overflow() {
    assert_eq!(
        run("isQuantity('1e2147483647') || isQuantity('0.0000000001e-2147483648')"),
        "false"
    );
    assert_eq!(run(&format!("quantity('{}e-47') == quantity('2n')", i128::MAX)), "true");
}

#[test]
fn time_zone_offset_out_of_range_is_an_error() {
    for zone in ["1193047:00", "-2147483648:00", "0:2147483647"] {
        assert_eq!(
            run(&format!("timestamp(0).getHours('{zone}')")),
            format!("unknown time zone {zone}")
        );
    }
    assert_eq!(run("timestamp(0).getHours('-02:30')"), "21");
}

#[test]
fn two_to_the_63_is_a_literal_only_when_negated() {
    for source in ["9223372036854775808", "0x8000000000000000", "1 - 9223372036854775808"] {
        assert!(run(source).contains("invalid int literal"), "{source}");
    }
    assert_eq!(run("-9223372036854775808"), i64::MIN.to_string());
}

#[test]
fn integers_that_round_to_the_same_double_are_sorted() {
    let list = "[dyn(9007199254740993), dyn(9007199254740992.0), dyn(9007199254740992)]";
    for sort in ["sort()", "sortBy(a, a)"] {
        assert_eq!(run(&format!("{list}.{sort}[0]")), "9007199254740992");
    }
}

#[test]
fn exponentially_large_or_deep_values_exceed_the_cost_limit() {
    let doubled =
        |times| run(&format!("[1]{}.flatten(99).size()", ".map(a, [a, a])".repeat(times)));
    assert_eq!(doubled(10), "1024");
    assert_eq!(doubled(22), EvalError::CostExceeded.to_string());
    let nest = format!(".map(a, dyn({}a{}))", "[".repeat(20), "]".repeat(20));
    assert_eq!(run(&format!("[1]{}.size()", nest.repeat(30))), EvalError::CostExceeded.to_string());
}

#[test]
fn exponentially_large_type_is_rejected() {
    let doubled = |times| run(&format!("[1]{}.size()", ".map(a, {a: a})".repeat(times)));
    assert_eq!(doubled(1), "1");
    assert!(doubled(12).contains("type is too complex"));
}

#[test]
fn at_most_100_issues_are_reported() {
    let reported = |count| run(&format!("[{}]", "a,".repeat(count))).matches("ERROR").count();
    assert_eq!((reported(3), reported(500)), (3, 100));
}
