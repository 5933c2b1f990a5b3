//! Resource lists: quantities by resource name, each keeping its original format.

use std::{collections::BTreeMap, fmt};

use serde_json::{Map, Value};

use crate::quantity::Quantity;

/// A quantity and its display format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amount {
    pub quantity: Quantity,
    /// Whether to format with a binary suffix: `1Gi` rather than `1073741824`.
    pub binary: bool,
}

impl Amount {
    /// Creates an amount from an integer count.
    #[must_use]
    pub fn from_count(number: i64) -> Self {
        Self { quantity: Quantity::from_integer(number), binary: false }
    }

    /// Parses a JSON string or number. An invalid quantity yields zero.
    #[must_use]
    pub fn parse(value: &Value) -> Self {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        Self { quantity: text.parse().unwrap_or_default(), binary: text.ends_with('i') }
    }

    /// The sum keeps the format of the first non-zero operand.
    fn plus(self, other: Self) -> Self {
        let binary = if self.quantity.is_zero() { other.binary } else { self.binary };
        Self { quantity: self.quantity + other.quantity, binary }
    }
}

impl fmt::Display for Amount {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.binary {
            formatter.write_str(&self.quantity.to_binary())
        } else {
            self.quantity.fmt(formatter)
        }
    }
}

/// Amounts by resource name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResourceList(pub BTreeMap<String, Amount>);

impl ResourceList {
    /// Parses a JSON map of quantities. Returns an empty list if the value is not a map.
    #[must_use]
    pub fn parse(value: Option<&Value>) -> Self {
        let entries = value.and_then(Value::as_object).into_iter().flatten();
        Self(entries.map(|(name, value)| (name.clone(), Amount::parse(value))).collect())
    }

    /// Converts the list to a JSON map of quantities.
    #[must_use]
    pub fn to_value(&self) -> Value {
        let entries =
            self.0.iter().map(|(name, amount)| (name.clone(), Value::String(amount.to_string())));
        Value::Object(entries.collect::<Map<_, _>>())
    }

    pub fn add(&mut self, name: &str, amount: Amount) {
        let sum = self.0.entry(name.to_owned()).or_default();
        *sum = sum.plus(amount);
    }

    /// Adds every amount of another list.
    pub fn add_all(&mut self, other: &Self) {
        other.0.iter().for_each(|(name, amount)| self.add(name, *amount));
    }

    /// Returns `self - other`, with each amount clamped at zero.
    #[must_use]
    pub fn saturating_sub(&self, other: &Self) -> Self {
        let differences = self.0.iter().map(|(name, amount)| {
            let subtrahend = other.0.get(name).copied().unwrap_or_default();
            let quantity = (amount.quantity - subtrahend.quantity).max(Quantity::default());
            (name.clone(), Amount { quantity, ..*amount })
        });
        Self(differences.collect())
    }

    /// Subtracts `other` in place, clamping each amount at zero.
    pub fn saturating_sub_assign(&mut self, other: &Self) {
        for (name, amount) in &mut self.0 {
            if let Some(subtrahend) = other.0.get(name) {
                amount.quantity = (amount.quantity - subtrahend.quantity).max(Quantity::default());
            }
        }
    }

    /// Returns the amounts whose names are also in `names`.
    #[must_use]
    pub fn mask(&self, names: &Self) -> Self {
        self.filter(|name, _| names.0.contains_key(name))
    }

    /// Returns the amounts for which `keep` is true.
    #[must_use]
    pub fn filter(&self, keep: impl Fn(&str, Amount) -> bool) -> Self {
        let kept = self.0.iter().filter(|(name, amount)| keep(name, **amount));
        Self(kept.map(|(name, amount)| (name.clone(), *amount)).collect())
    }

    /// Whether the amounts are equal, ignoring their format.
    #[must_use]
    pub fn has_same_quantities(&self, other: &Self) -> bool {
        self.0.len() == other.0.len()
            && self.0.iter().all(|(name, amount)| {
                other
                    .0
                    .get(name)
                    .is_some_and(|other_amount| other_amount.quantity == amount.quantity)
            })
    }
}

/// Formats as `a=1,b=2`.
impl fmt::Display for ResourceList {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts: Vec<String> =
            self.0.iter().map(|(name, amount)| format!("{name}={amount}")).collect();
        formatter.write_str(&parts.join(","))
    }
}
