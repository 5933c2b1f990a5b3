//! CEL selectors that choose devices for ResourceClaims. The module is pure.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/>

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock},
};

use kontiki_cel::{
    Budget, DeclaredSize, Environment, EvalError, HostValue, Key, Program, Type, TypeTable, Value,
    VariableSizes,
};
use serde::Deserialize;

use crate::cel::{CompileError, compile};

/// CEL cost limit for evaluating a selector against one device.
const COST_MAX: u64 = 1_000_000;
const DEVICE: &str = "device";
const QUANTITY: &str = "kubernetes.Quantity";

/// An error from matching a selector against a device.
#[derive(Debug, thiserror::Error)]
pub enum MatchError {
    #[error("CEL compile error: {0}")]
    Compile(CompileError),
    #[error("CEL runtime error: {0}")]
    Runtime(EvalError),
    #[error("CEL runtime error: expected a bool, got {type_name}")]
    NotBool { type_name: String },
}

/// The value of a device attribute. Exactly one field should be set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Attribute {
    pub int: Option<i64>,
    pub bool: Option<bool>,
    pub string: Option<String>,
    /// A semantic version.
    pub version: Option<String>,
}

/// The data exposed to expressions as the `device` variable.
pub struct Device<'a> {
    pub driver: &'a str,
    /// Whether the device can be allocated to several claims at once (`allowMultipleAllocations`).
    pub allow_multiple_allocations: bool,
    /// Attributes by name. An unqualified name belongs to the driver's domain.
    pub attributes: &'a BTreeMap<String, Attribute>,
    /// Capacities by name, as quantity strings.
    pub capacity: BTreeMap<&'a str, &'a str>,
}

/// A compiled device selector expression, or its compile error.
#[derive(Clone, Debug)]
pub struct Selector(Result<Program, CompileError>);

static ENVIRONMENT: LazyLock<Environment> = LazyLock::new(|| {
    let fields = [
        ("driver", Type::String),
        ("allowMultipleAllocations", Type::Bool),
        ("attributes", Type::map(Type::map(Type::Dyn))),
        ("capacity", Type::map(Type::map(Type::opaque(QUANTITY)))),
    ];
    let mut table = TypeTable::default();
    table.insert(DEVICE, fields.map(|(name, type_)| (name.to_owned(), type_)).into());
    Environment::new(Arc::new(table)).with_variable(DEVICE, Type::object(DEVICE)).with_bindings()
});

/// Size bounds for cost estimation: the lengths of the driver name and of attribute values, and the
/// number of map entries.
static EXTENT: LazyLock<DeclaredSize> = LazyLock::new(|| {
    let sized = |size: u64| DeclaredSize { size, ..DeclaredSize::default() };
    let map = |items: DeclaredSize| DeclaredSize { items: Some(Box::new(items)), ..sized(32) };
    let fields = [
        ("driver", sized(63)),
        ("allowMultipleAllocations", sized(0)),
        ("attributes", map(DeclaredSize { has_named_items: true, ..map(sized(64)) })),
        ("capacity", map(map(sized(0)))),
    ];
    let device = DeclaredSize {
        fields: fields.map(|(name, extent)| (name.to_owned(), extent)).into(),
        ..DeclaredSize::default()
    };
    DeclaredSize { fields: [(DEVICE.to_owned(), device)].into(), ..DeclaredSize::default() }
});

impl Selector {
    /// Compiles an expression. A compile error is stored and returned on evaluation.
    #[must_use]
    pub fn new(expression: &str) -> Self {
        Self(compile(expression, &ENVIRONMENT, |type_| match type_ {
            Type::Bool | Type::Dyn => Ok(()),
            other => Err(CompileError::invalid(format!(
                "must evaluate to bool or the unknown type, not {other}"
            ))),
        }))
    }

    #[must_use]
    pub fn compile_error(&self) -> Option<&CompileError> {
        self.0.as_ref().err()
    }

    /// Whether the estimated cost for one device exceeds the cost limit.
    #[must_use]
    pub fn is_too_complex(&self) -> bool {
        self.cost() > COST_MAX
    }

    /// Worst-case cost of evaluation against one device, as kube-apiserver estimates it.
    fn cost(&self) -> u64 {
        self.0
            .as_ref()
            .map_or(0, |program| program.cost(&ENVIRONMENT, VariableSizes::PerVariable(&EXTENT)))
    }

    /// Returns whether the selector matches `device`, and adds the evaluation cost to `spent`.
    ///
    /// # Errors
    /// The expression did not compile or fails at run time, for example on a missing attribute.
    pub fn matches(&self, device: &Device<'_>, spent: &mut u64) -> Result<bool, MatchError> {
        let program = self.0.as_ref().map_err(|error| MatchError::Compile(error.clone()))?;
        let variables = BTreeMap::from([(DEVICE.to_owned(), device.value())]);
        let mut budget = Budget::new(COST_MAX);
        let result = program.evaluate(&variables, &mut budget);
        *spent += budget.spent();
        match result {
            Ok(Value::Bool(is_match)) => Ok(is_match),
            Ok(other) => Err(MatchError::NotBool { type_name: other.type_name().to_owned() }),
            Err(error) => Err(MatchError::Runtime(error)),
        }
    }
}

impl Device<'_> {
    fn value(&self) -> Value {
        let attributes = self
            .attributes
            .iter()
            .filter_map(|(name, attribute)| Some((name.as_str(), attribute.value()?)));
        let capacity = self
            .capacity
            .iter()
            .filter_map(|(name, amount)| Some((*name, Value::quantity(amount)?)));
        Value::map(BTreeMap::from([
            (Key::string("driver"), Value::string(self.driver)),
            (Key::string("allowMultipleAllocations"), Value::Bool(self.allow_multiple_allocations)),
            (Key::string("attributes"), Domains::value(self.driver, attributes)),
            (Key::string("capacity"), Domains::value(self.driver, capacity)),
        ]))
    }
}

impl Attribute {
    fn value(&self) -> Option<Value> {
        let number_or_bool = self.int.map(Value::Int).or_else(|| self.bool.map(Value::Bool));
        let text = || self.string.as_deref().map(Value::string);
        number_or_bool.or_else(text).or_else(|| Value::semver(self.version.as_deref()?))
    }
}

/// Attributes or capacities grouped by domain. Indexing an unknown domain yields an empty map
/// instead of an error.
#[derive(Debug)]
struct Domains(BTreeMap<Key, BTreeMap<Key, Value>>);

impl Domains {
    fn value<'a>(driver: &str, entries: impl Iterator<Item = (&'a str, Value)>) -> Value {
        let mut domains: BTreeMap<Key, BTreeMap<Key, Value>> = BTreeMap::new();
        for (name, value) in entries {
            let (domain, name) = name.split_once('/').unwrap_or((driver, name));
            domains.entry(Key::string(domain)).or_default().insert(Key::string(name), value);
        }
        Value::HostValue(Arc::new(Self(domains)))
    }
}

impl HostValue for Domains {
    fn type_name(&self) -> &'static str {
        "map"
    }

    fn call(&self, _function: &str, _arguments: &[Value]) -> Result<Value, EvalError> {
        Err(EvalError::no_such_overload())
    }

    fn entry(&self, key: &Key) -> Option<Value> {
        Some(Value::map(self.0.get(key).cloned().unwrap_or_default()))
    }

    fn contains(&self, key: &Key) -> bool {
        self.0.contains_key(key)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn selector_matches_on_driver_attributes_and_capacity() {
        let attribute_values = json!({
            "model": {"string": "a100"},
            "example.com/numa": {"int": 1},
            "fast": {"bool": true},
            "version": {"version": "1.2.3"},
        });
        let attributes: BTreeMap<String, Attribute> =
            serde_json::from_value(attribute_values).unwrap_or_default();
        let device = Device {
            driver: "gpu.example.com",
            allow_multiple_allocations: false,
            attributes: &attributes,
            capacity: [("memory", "40Gi")].into(),
        };
        for (expression, expected) in [
            ("device.driver == 'gpu.example.com'", Ok(true)),
            (
                "device.attributes['gpu.example.com'].model == 'a100' && \
                 device.attributes['example.com'].numa == 1",
                Ok(true),
            ),
            ("device.attributes['gpu.example.com'].fast", Ok(true)),
            ("device.attributes['gpu.example.com'].version.isLessThan(semver('1.2.0'))", Ok(false)),
            (
                "device.capacity['gpu.example.com'].memory.compareTo(quantity('40Gi')) >= 0",
                Ok(true),
            ),
            ("has(device.attributes['other.com'].model)", Ok(false)),
            ("'other.com' in device.attributes", Ok(false)),
            ("'model' in device.attributes['gpu.example.com']", Ok(true)),
            (
                "device.attributes['other.com'].model == 'x'",
                Err("CEL runtime error: no such key: model".to_owned()),
            ),
        ] {
            assert_eq!(
                Selector::new(expression)
                    .matches(&device, &mut 0)
                    .map_err(|error| error.to_string()),
                expected,
                "{expression}"
            );
        }
        assert!(Selector::new("device.driver").compile_error().is_some());
        assert!(
            Selector::new("device.nothing == 1")
                .compile_error()
                .is_some_and(|error| error.to_string().contains("undefined field"))
        );
    }

    #[test]
    fn cost_estimates_match_kubernetes() {
        let loops = (0..7).fold("int('1'.find('[0-9]*')) < 9".to_owned(), |inner, depth| {
            format!("[1, 2, 3, 4, 5, 6, 7, 8, 9, 0].all(x{depth}, {inner})")
        });
        for (expression, cost) in [
            ("device.driver == 'gpu.example.com'", 4),
            ("device.attributes['gpu.example.com'].model == 'a100'", 5),
            ("cel.bind(gpu, device.attributes['gpu.example.com'], gpu.fast)", 15),
            ("device.attributes['gpu.example.com'].version.isGreaterThan(semver('0.0.1'))", 6),
            ("device.attributes['gpu.example.com'].models.split('example').size() >= 2", 19),
            ("device.attributes['gpu.example.com'].models.matches('[^a]?sym')", 18),
        ] {
            assert_eq!(Selector::new(expression).cost(), cost, "{expression}");
        }
        for (expression, is_too_complex) in [
            ("device.attributes.exists_one(x, x == 'gpu.example.com')", false),
            (
                "device.attributes['gpu.example.com'].exists(x, x.startsWith('a') || x in ['b', \
                 'c'])",
                false,
            ),
            (
                "device.attributes['a.com'].model.lowerAscii().contains('x') || 'm' in \
                 device.capacity['a.com']",
                false,
            ),
            (
                "device.attributes['a.com'].models.split(',').exists(x, \
                 x.trim().matches('^[a-z]+$') && x.size() > 2)",
                true,
            ),
            ("lists.range(8).exists(x, device.attributes['a.com'].numa == x)", false),
            ("device.capacity['a.com'].memory.compareTo(quantity('1Gi')) >= 0", false),
            ("lists.range(100000).distinct().size() > 0", true),
            (loops.as_str(), true),
        ] {
            let selector = Selector::new(expression);
            assert_eq!(
                (selector.compile_error(), selector.is_too_complex()),
                (None, is_too_complex),
                "{expression}: {}",
                selector.cost()
            );
        }
    }
}
