//! `--atomic`: records the writes of an apply and undoes them.
//!
//! [`revert`] computes the state to restore for a changed object, and [`cascade`] decides whether a
//! created one may be deleted. Neither performs I/O; [`undo`] executes their plans.
//!
//! Invariant: the undo never overwrites another client's later write, and never deletes, directly
//! or by cascade, an object that predates the apply or belongs to another client. Changes that
//! cannot be verified as safe to undo are kept and reported.

mod cascade;
mod inventory;
pub(super) mod ownership;
mod revert;
mod undo;

use std::collections::HashMap;

use kontiki_proto::api::Outcome;
use serde_json::Value;

use self::{inventory::Baseline, undo::Undo};
use super::{interrupt::Interrupts, writer::Entry};
use crate::{manifest::Manifest, object::Object, output, session::Session};

/// The state of an object before the apply.
enum Before {
    Absent,
    Present(Value),
    /// Another client wrote the object between two of the apply's requests.
    Unknown,
}

struct Write {
    before: Before,
    /// The object after the apply's last write, or the manifest if the result of that write is
    /// uncertain.
    after: Object,
    is_certain: bool,
}

/// The objects that an apply has or may have changed, in the order of their first write.
pub struct Journal {
    writes: Vec<Write>,
    /// The index into `writes`, by namespace and `kind/name`.
    indexes: HashMap<(String, String), usize>,
    baseline: Baseline,
    /// The apply's field manager.
    manager: String,
}

impl Journal {
    /// Must be called before the first write.
    pub async fn begin(session: &Session, manifests: &[Manifest], manager: String) -> Self {
        Self {
            writes: Vec::new(),
            indexes: HashMap::new(),
            baseline: Baseline::read(session, manifests).await,
            manager,
        }
    }

    /// Records the result of one manifest.
    pub fn record(&mut self, entry: &Entry) {
        let (before, after, outcome) = match entry {
            Entry::Done(done) if done.is_changed() => {
                (&done.before, &done.after, Some(done.outcome))
            }
            Entry::Failed { uncertain: Some(uncertain), .. } => {
                (&uncertain.before, &uncertain.desired, None)
            }
            Entry::Done(_) | Entry::Failed { .. } => return,
        };
        let before = match (before, outcome) {
            (_, Some(Outcome::Created)) | (None, None) => Before::Absent,
            (Some(before), _) => Before::Present(before.value.clone()),
            (None, _) => Before::Unknown,
        };
        let write = Write { before, after: after.clone(), is_certain: outcome.is_some() };
        let index = *self
            .indexes
            .entry((after.namespace().to_owned(), after.reference()))
            .or_insert(self.writes.len());
        let Some(first) = self.writes.get_mut(index) else { return self.writes.push(write) };
        if !matches!(
            &write.before,
            Before::Present(between) if !ownership::is_changed_by_client(
                &first.after.value,
                between,
            ),
        ) {
            first.before = Before::Unknown;
        }
        first.after = write.after;
        first.is_certain = write.is_certain;
    }

    /// Undoes the writes and reports each on standard error. A second SIGINT or SIGTERM aborts the
    /// undo.
    pub async fn restore(self, session: &Session, interrupts: &mut Interrupts) {
        if self.writes.is_empty() {
            return output::note("Nothing was changed.");
        }
        output::note("Restoring the previous state (--atomic):");
        let mut undo = Undo::new(session, &self);
        tokio::select! {
            () = Box::pin(undo.run()) => {}
            () = interrupts.abort() => output::note("error: interrupted again"),
        }
        undo.finish();
    }
}
