//! CPU and memory as integers, and their conversion from and to resource lists.

use std::ops::{Index, IndexMut};

use kontiki_api::quantity::{Quantity, to_canonical_string};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

/// Upper limit of any amount, so that sums over a pod's containers cannot overflow.
pub const AMOUNT_MAX: i64 = 1 << 50;

/// A resource that can be autoscaled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// Counted in millicores.
    Cpu,
    /// Counted in bytes.
    Memory,
}

impl Resource {
    pub const ALL: [Self; 2] = [Self::Cpu, Self::Memory];

    /// The key in a resource list.
    pub fn name(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Memory => "memory",
        }
    }

    /// Converts a quantity to this resource's unit, rounding up.
    pub fn parse(self, value: &Value) -> Option<i64> {
        let unit = match self {
            Self::Cpu => Quantity::milli,
            Self::Memory => Quantity::value,
        };
        Some(unit(quantity(value)?).clamp(-AMOUNT_MAX, AMOUNT_MAX))
    }

    /// The amount as a quantity in canonical form, which is the form in which pods are stored.
    pub fn format(self, amount: i64) -> String {
        match self {
            Self::Cpu => Quantity::from_milli(amount).to_string(),
            Self::Memory => {
                let text = Quantity::from_integer(amount).to_binary();
                to_canonical_string(&text).unwrap_or(text)
            }
        }
    }
}

/// Parses a quantity that is a string or a number.
pub fn quantity(value: &Value) -> Option<Quantity> {
    match value {
        Value::String(text) => text.parse().ok(),
        Value::Number(number) => number.to_string().parse().ok(),
        _ => None,
    }
}

/// `amount * numerator / denominator`, rounded down. A denominator below 1 counts as 1.
pub fn scale(amount: i64, numerator: i64, denominator: i64) -> i64 {
    let scaled = i128::from(amount) * i128::from(numerator) / i128::from(denominator.max(1));
    i64::try_from(scaled).unwrap_or(AMOUNT_MAX).min(AMOUNT_MAX)
}

/// The CPU and memory entries of a resource list. Decoding drops other resources.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amounts([Option<i64>; 2]);

impl Amounts {
    /// The entries that are set.
    pub fn entries(self) -> impl Iterator<Item = (Resource, i64)> {
        Resource::ALL.into_iter().filter_map(move |resource| Some((resource, self[resource]?)))
    }
}

impl Index<Resource> for Amounts {
    type Output = Option<i64>;

    fn index(&self, resource: Resource) -> &Option<i64> {
        &self.0[resource as usize]
    }
}

impl IndexMut<Resource> for Amounts {
    fn index_mut(&mut self, resource: Resource) -> &mut Option<i64> {
        &mut self.0[resource as usize]
    }
}

impl<'de> Deserialize<'de> for Amounts {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let list = Value::deserialize(deserializer)?;
        Ok(Self(Resource::ALL.map(|resource| resource.parse(&list[resource.name()]))))
    }
}

impl Serialize for Amounts {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(
            self.entries().map(|(resource, amount)| (resource.name(), resource.format(amount))),
        )
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn numeric_and_string_quantities_serialize_in_canonical_form() {
        for (list, expected) in [
            (
                json!({"cpu": 2, "memory": "1024Mi", "pods": 1}),
                json!({"cpu": "2", "memory": "1Gi"}),
            ),
            (json!({"cpu": "0.0001", "memory": 1_000_000}), json!({"cpu": "1m", "memory": "1M"})),
            (json!({"memory": "1e99"}), json!({"memory": "1Pi"})),
            (Value::Null, json!({})),
        ] {
            assert_eq!(json!(Amounts::deserialize(&list).unwrap()), expected);
        }
    }
}
