//! A simulated file: its visible contents, its durable contents, and its unsynced writes.

use rand::{Rng, rngs::StdRng};

/// A change that no fsync has covered yet.
#[derive(Clone, Debug)]
enum Change {
    Write { offset: usize, data: Vec<u8> },
    Resize(usize),
}

/// Contents of a file.
#[derive(Clone, Debug, Default)]
pub struct File {
    visible: Vec<u8>,
    durable: Vec<u8>,
    unsynced: Vec<Change>,
}

fn apply(bytes: &mut Vec<u8>, change: &Change) {
    match change {
        Change::Write { offset, data } => {
            let end = offset + data.len();
            if bytes.len() < end {
                bytes.resize(end, 0);
            }
            bytes[*offset..end].copy_from_slice(data);
        }
        Change::Resize(length) => bytes.resize(*length, 0),
    }
}

impl File {
    /// The visible contents, including unsynced writes.
    pub fn visible(&self) -> &[u8] {
        &self.visible
    }

    fn change(&mut self, change: Change) {
        apply(&mut self.visible, &change);
        self.unsynced.push(change);
    }

    /// Writes, growing the file as needed.
    pub fn write(&mut self, offset: usize, data: &[u8]) {
        self.change(Change::Write { offset, data: data.to_vec() });
    }

    /// Truncates the file or extends it with zeros.
    pub fn resize(&mut self, length: usize) {
        self.change(Change::Resize(length));
    }

    /// Makes all changes durable, like fsync.
    pub fn sync(&mut self) {
        for change in self.unsynced.drain(..) {
            apply(&mut self.durable, &change);
        }
    }

    /// Simulates a power failure: a random prefix of the unsynced changes survives, and the next
    /// write may be torn.
    pub fn lose_unsynced(&mut self, rng: &mut StdRng) {
        let surviving = rng.random_range(0..=self.unsynced.len());
        for change in &self.unsynced[..surviving] {
            apply(&mut self.durable, change);
        }
        if let Some(Change::Write { offset, data }) = self.unsynced.get(surviving) {
            let torn = data[..rng.random_range(0..=data.len())].to_vec();
            apply(&mut self.durable, &Change::Write { offset: *offset, data: torn });
        }
        self.unsynced.clear();
        self.visible.clone_from(&self.durable);
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn power_failure_keeps_synced_data_and_a_prefix_of_the_rest() {
        let mut outcomes = std::collections::BTreeSet::new();
        for seed in 0..200 {
            let mut file = File::default();
            file.write(0, b"safe");
            file.sync();
            file.write(4, b"-first");
            file.write(10, b"-second");
            file.lose_unsynced(&mut StdRng::seed_from_u64(seed));
            assert!(
                b"safe-first-second".starts_with(file.visible()) && file.visible().len() >= 4,
                "{:?}",
                file.visible()
            );
            outcomes.insert(file.visible().len());
        }
        assert!(
            outcomes.contains(&4) && outcomes.iter().any(|length| (11..17).contains(length)),
            "{outcomes:?}"
        );
    }

    #[test]
    fn write_past_end_zero_fills_and_resize_truncates() {
        let mut file = File::default();
        file.write(2, b"x");
        assert_eq!(file.visible(), b"\0\0x");
        file.resize(1);
        assert_eq!(file.visible(), b"\0");
    }
}
