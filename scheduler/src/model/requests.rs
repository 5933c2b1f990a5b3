//! Resource quantities, in the form in which the scheduler adds and compares them.

use std::collections::BTreeMap;

use kontiki_api::kinds::pod::resources::ResourceQuantities;

/// Resource amounts, with dedicated fields for the common resources and a map for the rest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Requests {
    /// Thousandths of a CPU.
    pub milli_cpu: i64,
    /// Bytes of memory.
    pub memory: i64,
    /// Bytes of local ephemeral storage.
    pub ephemeral_storage: i64,
    /// Other resources by name, such as extended resources and huge pages.
    pub others: BTreeMap<String, i64>,
}

/// CPU and memory requests for scoring, with non-zero defaults for containers without requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NonZeroRequests {
    pub milli_cpu: i64,
    /// In bytes.
    pub memory: i64,
}

impl NonZeroRequests {
    /// Saturates, like [`Requests::add`].
    pub fn add(&mut self, other: Self) {
        self.milli_cpu = self.milli_cpu.saturating_add(other.milli_cpu);
        self.memory = self.memory.saturating_add(other.memory);
    }
}

impl From<&ResourceQuantities> for Requests {
    fn from(amounts: &ResourceQuantities) -> Self {
        let mut requests = Self::default();
        for (name, amount) in amounts {
            match name.as_str() {
                "cpu" => requests.milli_cpu = amount.milli(),
                "memory" => requests.memory = amount.value(),
                "ephemeral-storage" => requests.ephemeral_storage = amount.value(),
                "pods" => {}
                _ if amount.is_zero() => {}
                _ => {
                    requests.others.insert(name.clone(), amount.value());
                }
            }
        }
        requests
    }
}

impl Requests {
    /// The amount of an extended resource or of huge pages.
    pub fn other(&self, name: &str) -> i64 {
        self.others.get(name).copied().unwrap_or(0)
    }

    /// Whether any amount is greater than the corresponding one in `other`.
    pub fn exceeds(&self, other: &Self) -> bool {
        self.milli_cpu > other.milli_cpu
            || self.memory > other.memory
            || self.ephemeral_storage > other.ephemeral_storage
            || self.others.iter().any(|(name, amount)| *amount > other.other(name))
    }

    /// Adds `other`. Saturates, because a pod that sets `nodeName` bypasses scheduling and may
    /// request any amount.
    pub fn add(&mut self, other: &Self) {
        self.milli_cpu = self.milli_cpu.saturating_add(other.milli_cpu);
        self.memory = self.memory.saturating_add(other.memory);
        self.ephemeral_storage = self.ephemeral_storage.saturating_add(other.ephemeral_storage);
        for (name, amount) in &other.others {
            let sum = self.others.entry(name.clone()).or_default();
            *sum = sum.saturating_add(*amount);
        }
    }
}
