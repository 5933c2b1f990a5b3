//! `kubernetes.Quantity` as a CEL value.

use std::fmt;

use kontiki_quantity::Quantity;

/// A quantity with the text that it is printed as.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuantityValue {
    pub quantity: Quantity,
    text: String,
}

impl QuantityValue {
    /// Returns `None` if the text is invalid or out of range.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        Quantity::parse_in_range(text).map(|quantity| Self { quantity, text: text.to_owned() })
    }
}

impl From<Quantity> for QuantityValue {
    fn from(quantity: Quantity) -> Self {
        Self { quantity, text: quantity.to_plain_decimal() }
    }
}

impl fmt::Display for QuantityValue {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.text)
    }
}
