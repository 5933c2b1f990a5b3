//! A checked expression, ready to be evaluated.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    ast::Expr,
    check::{self, Checked, SumZeros},
    cost::{self, VariableSizes},
    error::{EvalError, InstantiationError, Issue, Issues},
    eval::{self, Budget},
    parser, patterns,
    types::{Type, TypeProvider},
    value::Value,
};

const SOURCE_BYTES_MAX: usize = 64 << 10;

/// The variables and types that expressions can refer to.
#[derive(Clone)]
pub struct Environment {
    variables: Vec<(String, Type)>,
    types: Arc<dyn TypeProvider>,
    allows_bind: bool,
}

/// Values of variables.
pub trait Variables {
    /// Returns the value of a variable, or `None` if it is undefined.
    fn get(&self, name: &str) -> Option<Result<Value, EvalError>>;
}

impl Variables for BTreeMap<String, Value> {
    fn get(&self, name: &str) -> Option<Result<Value, EvalError>> {
        self.get(name).cloned().map(Ok)
    }
}

impl Environment {
    /// An environment without variables.
    #[must_use]
    pub fn new(types: Arc<dyn TypeProvider>) -> Self {
        Self { variables: Vec::new(), types, allows_bind: false }
    }

    /// Enables the `cel.bind` macro, which Kubernetes allows only in device selectors.
    #[must_use]
    pub fn with_bindings(self) -> Self {
        Self { allows_bind: true, ..self }
    }

    /// Adds a variable; its name may be qualified, such as `variables.x`.
    #[must_use]
    pub fn with_variable(mut self, name: &str, type_: Type) -> Self {
        self.variables.push((name.to_owned(), type_));
        self
    }
}

/// A checked expression.
#[derive(Clone, Debug)]
pub struct Program {
    expression: Arc<Expr>,
    type_: Type,
    zeros: Arc<SumZeros>,
}

impl Program {
    /// Parses and type-checks an expression.
    pub fn compile(source: &str, environment: &Environment) -> Result<Self, Issues> {
        // Nodes are identified by address, so the tree must not move after this.
        let expression = Arc::new(Self::parse_tree(source, environment.allows_bind)?);
        match check::check(&expression, &environment.variables, environment.types.as_ref()) {
            Ok(checked) => {
                Ok(Self { expression, type_: checked.type_, zeros: checked.zeros.into() })
            }
            Err(issues) => Err(Issues::new(source, issues)),
        }
    }

    /// Parses an expression without type checking. Type errors surface during evaluation.
    pub fn parse(source: &str) -> Result<Self, Issues> {
        let expression = Self::parse_tree(source, false)?;
        Ok(Self { expression: expression.into(), type_: Type::Dyn, zeros: Arc::default() })
    }

    fn parse_tree(source: &str, allows_bind: bool) -> Result<Expr, Issues> {
        if source.len() > SOURCE_BYTES_MAX {
            let message = format!("expression is longer than {SOURCE_BYTES_MAX} bytes");
            return Err(Issues::new("", vec![Issue { offset: 0, message }]));
        }
        parser::parse(source, allows_bind).map_err(|issue| Issues::new(source, vec![issue]))
    }

    /// Validates constant patterns and conversions, as Kubernetes does in its final step, program
    /// instantiation.
    ///
    /// # Errors
    /// Returns Go's message for the first invalid constant.
    pub fn instantiate(&self) -> Result<(), InstantiationError> {
        patterns::check(&self.expression)
    }

    /// Result type of the expression.
    #[must_use]
    pub fn type_(&self) -> &Type {
        &self.type_
    }

    /// Whether the expression refers to a variable.
    #[must_use]
    pub fn uses(&self, name: &str) -> bool {
        self.expression.uses(name)
    }

    /// Estimates the worst-case evaluation cost for variables bounded by `sizes`.
    #[must_use]
    pub fn cost(&self, environment: &Environment, sizes: VariableSizes<'_>) -> u64 {
        let checked =
            check::check(&self.expression, &environment.variables, environment.types.as_ref());
        cost::estimate(
            &self.expression,
            &checked.map(Checked::into_node_types).unwrap_or_default(),
            sizes,
        )
    }

    /// Evaluates the expression, charging its cost to `budget`.
    pub fn evaluate(
        &self,
        variables: &dyn Variables,
        budget: &mut Budget,
    ) -> Result<Value, EvalError> {
        eval::evaluate(&self.expression, &self.zeros, variables, budget)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::{NoTypes, TypeTable, from_json, to_json};
    use serde_json::json;

    fn environment() -> Environment {
        let mut table = TypeTable::default();
        let spec = [
            ("replicas", Type::Int),
            ("name", Type::String),
            ("tags", Type::list(Type::String)),
            ("labels", Type::map(Type::String)),
        ];
        table.insert("spec", spec.map(|(name, type_)| (name.to_owned(), type_)).into());
        table.insert(
            "self",
            [("spec".to_owned(), Type::object("spec")), ("__namespace__".to_owned(), Type::String)]
                .into(),
        );
        Environment::new(Arc::new(table))
            .with_variable("self", Type::object("self"))
            .with_bindings()
    }

    fn check(source: &str, expected: serde_json::Value) {
        let program =
            Program::compile(source, &environment()).unwrap_or_else(|issues| panic!("{issues}"));
        let object = json!({
            "namespace": "n",
            "spec": {"replicas": 3, "name": "web", "tags": ["b", "a"], "labels": {"k": "v"}},
        });
        let value = from_json(&object, &Type::Dyn, &NoTypes);
        let variables = BTreeMap::from([("self".to_owned(), value)]);
        let value = program.evaluate(&variables, &mut Budget::new(100_000));
        let actual = match value {
            Ok(value) => to_json(&value).unwrap(),
            Err(error) => json!({ "error": error.to_string() }),
        };
        assert_eq!(actual, expected, "{source}");
    }

    #[test]
    fn operators_and_literals_are_evaluated() {
        check("1 + 2 * 3 == 7 && !(1 > 2)", json!(true));
        check("self.spec.replicas >= 3 ? 'many' : 'few'", json!("many"));
        check("-5 / 2", json!(-2));
        check("5 % 3", json!(2));
        check("1 / 0", json!({"error": "division by zero"}));
        check("1 / 0 == 1 || true", json!(true));
        check("9223372036854775807 + 1", json!({"error": "integer overflow"}));
        check("[1, 2][5]", json!({"error": "index out of bounds: 5"}));
        check("{'a': 1}['b']", json!({"error": "no such key: b"}));
        check("'x' in {'x': 1} && 2 in [1, 2]", json!(true));
        check("has(self.spec.name)", json!(true));
        check("has(self.namespace) && self.namespace == self.__namespace__", json!(true));
        check("dyn(1) == 1.0 && 2u > 1", json!(true));
        check("\"a\\u00e9\\n\" + r'\\n'", json!("aé\n\\n"));
        check(
            "type(1) == int && type(ip('::1')) == net.IP && type(cidr('::/0')) == net.CIDR",
            json!(true),
        );
        check("b'abc' == bytes('abc')", json!(true));
    }

    #[test]
    fn comprehension_macros_are_evaluated() {
        check("[1, 2, 3].all(x, x > 0)", json!(true));
        check("[1, 2, 3].exists(x, x == 2)", json!(true));
        check("[1, 2, 2].exists_one(x, x == 2)", json!(false));
        check("[1, 2, 3].filter(x, x % 2 == 1)", json!([1, 3]));
        check("[1, 2, 3].map(x, x * x)", json!([1, 4, 9]));
        check("[1, 2, 3].map(x, x > 1, x * x)", json!([4, 9]));
        check("self.spec.labels.all(k, self.spec.labels[k] == 'v')", json!(true));
        check("[5, 6].transformList(i, x, i + x)", json!([5, 7]));
        check("{'a': 1}.transformMap(k, v, k + string(v))", json!({"a": "a1"}));
        check("{'a': 'b'}.transformMapEntry(k, v, {v: k})", json!({"b": "a"}));
        check("[5, 6].all(i, x, x == i + 5)", json!(true));
        check("['bb', 'a'].sortBy(x, size(x))", json!(["a", "bb"]));
        check("cel.bind(x, 2, x * x)", json!(4));
    }

    #[test]
    fn library_functions_are_evaluated() {
        check("'a,b'.split(',')", json!(["a", "b"]));
        check("['a', 'b'].join('-')", json!("a-b"));
        check("'hello'.substring(1, 3) + 'Abc'.lowerAscii()", json!("elabc"));
        check("'%s is %d'.format(['x', 3])", json!("x is 3"));
        check("'abc 123'.find('[0-9]+')", json!("123"));
        check("'a1b2'.findAll('[0-9]')", json!(["1", "2"]));
        check("'abc'.matches('^a.c$')", json!(true));
        check("[3, 1].isSorted() || [1, 3].sum() == 4", json!(true));
        check("quantity('1Gi').isGreaterThan(quantity('1G'))", json!(true));
        check("url('https://a.example:80/x?y=1').getHost()", json!("a.example:80"));
        check(
            "ip('10.0.0.1').family() == 4 && cidr('10.0.0.0/8').containsIP('10.1.2.3')",
            json!(true),
        );
        check(
            "isIP('x') || isCIDR('1.2.3.4') || isQuantity('x') || isURL('x') || isSemver('1')",
            json!(false),
        );
        check("semver('1.2.3').isLessThan(semver('1.10.0'))", json!(true));
        check("format.dns1123Label().validate('a').hasValue()", json!(false));
        let rule = "a lowercase RFC 1123 label must consist of lower case alphanumeric characters \
                    or '-', and must start and end with an alphanumeric character (e.g. \
                    'my-name',  or '123-abc', regex used for validation is \
                    '[a-z0-9]([-a-z0-9]*[a-z0-9])?')";
        check("format.dns1123Label().validate('a b').value()", json!([rule]));
        check("sets.contains([1, 2], [2]) && sets.equivalent([1, 1], [1])", json!(true));
        check("optional.of(1).value() + optional.none().orValue(2)", json!(3));
        check("{'a': 1}[?'b'].orValue(7)", json!(7));
        check("self.?spec.?name.hasValue()", json!(true));
        check("[?optional.none(), 2]", json!([2]));
        check(
            "duration('1h30m').getMinutes() == 90 && \
             timestamp('2026-01-02T03:04:05Z').getFullYear() == 2026",
            json!(true),
        );
        check(
            "timestamp('2026-01-02T00:00:00Z') + duration('24h') == \
             timestamp('2026-01-03T00:00:00Z')",
            json!(true),
        );
        check("timestamp('2026-01-02T03:04:05.5+02:00')", json!("2026-01-02T03:04:05.5+02:00"));
        check(
            "string(timestamp('2026-01-02T03:04:05-05:30') + duration('1h'))",
            json!("2026-01-02T04:04:05-05:30"),
        );
        check(
            "timestamp('2026-01-02T03:04:05+02:00') == timestamp('2026-01-02T01:04:05Z')",
            json!(true),
        );
        check(
            "timestamp(self.spec.name + ' 2026')",
            json!({"error": "type conversion error from 'string' to 'google.protobuf.Timestamp'"}),
        );
        check("jsonpatch.escapeKey('a/b~c')", json!("a~1b~0c"));
        check("self.spec.tags.sort()", json!(["a", "b"]));
    }

    fn assert_rejected(source: &str, expected: &str) {
        let issues = Program::compile(source, &environment())
            .map(|program| program.type_().to_string())
            .unwrap_err();
        assert_eq!(issues.issues[0].message, expected, "{source}");
    }

    #[test]
    fn fields_of_null_and_scalar_values_are_absent() {
        check("[dyn(null), dyn({'f': 1})].all(x, !has(x.f) || x.f == 1)", json!(true));
        check(
            "dyn(null).?f.hasValue() || dyn(1)[?'f'].hasValue() || has(dyn('a').f)",
            json!(false),
        );
        let fails = |source: &str| {
            let program = Program::compile(source, &environment()).unwrap();
            program
                .evaluate(&BTreeMap::new(), &mut Budget::new(Budget::PER_CALL))
                .unwrap_err()
                .to_string()
        };
        assert_eq!(fails("dyn(null).f == 1"), "no such key: f");
        assert_eq!(fails("has(dyn([1]).f)"), "unsupported index type 'string' in list");
        assert_eq!(fails("dyn([1])[0.5] == 1"), "unsupported index value 0.5 in list");
    }

    #[test]
    fn only_macros_enabled_in_kubernetes_are_available() {
        let issues =
            Program::compile("cel.bind(x, 2, x * x)", &Environment::new(Arc::new(NoTypes)))
                .unwrap_err();
        assert_eq!(issues.issues[0].message, "undeclared reference to 'cel' (in container '')");
        assert_rejected(
            "[1].existsOne(x, x == 1)",
            "undeclared reference to 'existsOne' (in container '')",
        );
        check("[1].existsOne(i, x, i == 0 && x == 1)", json!(true));
    }

    #[test]
    fn compile_errors_match_cel_go() {
        assert_rejected("self.z == 100", "undefined field 'z'");
        assert_rejected("nothing", "undeclared reference to 'nothing' (in container '')");
        assert_rejected(
            "self.spec.replicas > '1'",
            "found no matching overload for '_>_' applied to '(int, string)'",
        );
        assert_rejected(
            "'a' + 1",
            "found no matching overload for '_+_' applied to '(string, int)'",
        );
        assert_rejected("self = 42", "Syntax error: token recognition error at: '= '");
        assert_rejected("[1].all(x, x)", "expected type 'bool' but found 'int'");
        assert_rejected(
            "1 +",
            "Syntax error: mismatched input '<EOF>' expecting {'[', '{', '(', '.', '-', '!', \
             'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER}",
        );
        let issues = Program::compile("self.z", &environment()).unwrap_err();
        assert_eq!(
            issues.to_string(),
            "ERROR: <input>:1:5: undefined field 'z'\n | self.z\n | ....^"
        );
        assert!(Program::compile(&"(".repeat(10_000), &environment()).is_err());
        assert!(Program::compile(&"!".repeat(10_000), &environment()).is_err());
    }

    #[test]
    fn long_operator_chains_are_rejected_without_stack_overflow() {
        let chains = |length: usize| {
            let nested = (0..length / 100)
                .fold("1".to_owned(), |inner, _| format!("({inner}{})", " + 1".repeat(100)));
            [
                "1".to_owned() + &" + 1".repeat(length),
                "{}".to_owned() + &".a".repeat(length),
                nested,
            ]
        };
        let brackets = "(".repeat(249) + "1" + &")".repeat(249);
        for source in chains(250).iter().chain(&chains(200)).chain([&brackets]) {
            let program = Program::compile(source, &environment())
                .unwrap_or_else(|issues| panic!("{issues}"));
            assert!(
                program
                    .cost(&environment(), VariableSizes::Uniform(&crate::DeclaredSize::default()))
                    > 0
                    || *source == brackets,
                "{source}"
            );
            let value = program.evaluate(&BTreeMap::new(), &mut Budget::new(Budget::PER_CALL));
            assert!(
                matches!(value, Ok(Value::Int(1..)) | Err(EvalError::Failed(_))),
                "{source}: {value:?}"
            );
        }
        for source in chains(300).iter().chain(&chains(5_000)) {
            assert_rejected(source, "expression recursion limit exceeded: 250");
        }
        check(&(["false"; 5_000].join(" || ") + " || true"), json!(true));
        check(&["true"; 5_000].join(" && "), json!(true));
    }

    #[test]
    fn evaluation_fails_when_budget_is_exceeded() {
        let source = "[1,2,3,4,5,6,7,8].all(x, [1,2,3,4,5,6,7,8].all(y, [1,2,3,4,5,6,7,8].all(z, \
                      x + y + z > 0)))";
        let program = Program::compile(source, &environment()).unwrap();
        let variables: BTreeMap<String, Value> = BTreeMap::new();
        assert_eq!(
            program.evaluate(&variables, &mut Budget::new(1000)).unwrap_err(),
            EvalError::CostExceeded
        );
        assert!(program.evaluate(&variables, &mut Budget::new(100_000)).is_ok());
    }

    #[test]
    fn call_cost_is_charged_before_execution() {
        let list =
            format!("[{}]", (0..1000).map(|item| item.to_string()).collect::<Vec<_>>().join(","));
        let spent = |source: &str| {
            let variables: BTreeMap<String, Value> = BTreeMap::new();
            let mut budget = Budget::new(Budget::PER_OBJECT);
            let result =
                Program::compile(source, &environment()).unwrap().evaluate(&variables, &mut budget);
            (budget.spent(), result.err())
        };
        for source in [
            format!("{list}.distinct().size() == 1000"),
            format!("sets.equivalent({list}, {list})"),
        ] {
            let (spent, error) = spent(&source);
            assert!(spent >= 1_000_000 && error.is_none(), "{spent} {error:?}");
        }
        for source in [
            "lists.range(100000).distinct().size() > 0",
            "cel.bind(a, lists.range(99999).map(x, 'aaaaaaaaaa').join('b'), a.replace('a', \
             a).size() > 0)",
            "cel.bind(a, lists.range(99999).map(x, 'aaaaaaaaaa').join('b'), \
             lists.range(9999).map(x, a).join().size() > 0)",
        ] {
            assert_eq!(spent(source).1, Some(EvalError::CostExceeded), "{source}");
        }
        // `size()` has constant cost, because it does not traverse the list.
        assert_eq!(spent("cel.bind(l, lists.range(20000), l.all(x, l.size() > x))").1, None);
        // The pattern is compiled once, not in every iteration.
        assert_eq!(spent("lists.range(20000).all(x, 'a'.matches('^(\\\\pL{100}|a)$'))").1, None);
    }

    #[test]
    fn loop_that_exits_early_does_not_copy_its_range() {
        let program = Program::compile(
            "l.all(x, l.exists(y, true))",
            &environment().with_variable("l", Type::list(Type::Int)),
        )
        .unwrap();
        let variables =
            BTreeMap::from([("l".to_owned(), Value::list(vec![Value::Int(1); 50_000]))]);
        let started_at = std::time::Instant::now();
        assert!(matches!(
            program.evaluate(&variables, &mut Budget::new(Budget::PER_OBJECT)),
            Ok(Value::Bool(true))
        ));
        // Copying the list once per item would take minutes.
        assert!(started_at.elapsed().as_secs() < 30, "{:?}", started_at.elapsed());
    }

    #[test]
    fn numbers_strings_and_times_behave_as_in_go() {
        check(
            "[1e6, 1e-5, 123456.5, 1.0 / 0.0].map(x, string(x))",
            json!(["1e+06", "1e-05", "123456.5", "+Inf"]),
        );
        check("'%.3e'.format([12345.678])", json!("1.234568×10⁰⁴"));
        check(
            "['abc'.split('', 2), 'abc'.split(''), 'abc'.split('', 9)]",
            json!([["a", "bc"], ["a", "b", "c"], ["a", "b", "c"]]),
        );
        check("{'a': 1, 'a': 2}", json!({"a": 2}));
        check("timestamp('9999-12-31T23:59:59Z') > timestamp('2026-01-01T00:00:00Z')", json!(true));
        check("timestamp('2026-02-28T23:00:00Z').getHours('')", json!(23));
        check(
            "duration('9223372036s') + duration('9223372036s')",
            json!({"error": "integer overflow"}),
        );
        check("isCIDR('10.0.0.0/08') || isSemver('1.2.3-01')", json!(false));
        assert_rejected("1e400", "invalid double literal");
        assert_rejected("self.`spec`", "unsupported syntax: '`'");
    }

    #[test]
    fn sum_of_empty_list_is_zero_of_the_item_type() {
        check("[duration('1h')].filter(x, false).sum() < duration('1s')", json!(true));
        check("[1.5].filter(x, false).sum() + 0.5", json!(0.5));
        check("[1].filter(x, false).sum() + 1", json!(1));
        check("[duration('1h'), duration('1h')].sum() == duration('2h')", json!(true));
    }

    #[test]
    fn format_prints_collection_items_as_literals() {
        check("'%s'.format([['a', 'b']])", json!("[\"a\", \"b\"]"));
        check("'%s'.format([{'a': [1, 0.5]}])", json!("{\"a\":[1, 0.500000]}"));
        check("'%s %s'.format(['a', duration('1s')])", json!("a 1s"));
    }

    #[test]
    fn string_indexes_count_code_points() {
        check(
            "['éaéa'.indexOf('a'), 'éaéa'.indexOf('a', 2), 'éa'.indexOf('x'), 'éa'.indexOf('', 2)]",
            json!([1, 3, -1, 2]),
        );
        check(
            "['abc'.indexOf('c', 9), 'abc'.lastIndexOf('a', 3), 'abc'.lastIndexOf('a', 2)]",
            json!([-1, -1, 0]),
        );
        check(
            "['éaéa'.lastIndexOf('a'), 'éaéa'.lastIndexOf('a', 2), 'éa'.lastIndexOf(''), \
             'aaa'.lastIndexOf('aa', 0)]",
            json!([3, 1, 2, 0]),
        );
    }
}
