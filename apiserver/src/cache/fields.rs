//! The values of an object's selectable fields.

/// In the strategy's order. A pod or an Event has about ten, so they share an allocation.
#[derive(Clone, Debug)]
pub struct FieldValues {
    text: Box<str>,
    ends: Box<[u32]>,
}

impl FieldValues {
    pub(super) fn new(values: &[String]) -> Self {
        let mut end = 0;
        let ends = values.iter().map(|value| {
            end += value.len() as u32;
            end
        });
        Self { text: values.concat().into(), ends: ends.collect() }
    }

    #[must_use]
    pub fn get(&self, position: usize) -> Option<&str> {
        let end = *self.ends.get(position)?;
        let start = position.checked_sub(1).map_or(0, |before| self.ends[before]);
        self.text.get(start as usize..end as usize)
    }

    #[must_use]
    pub fn contains(&self, value: &str) -> bool {
        (0..self.ends.len()).any(|position| self.get(position) == Some(value))
    }
}
