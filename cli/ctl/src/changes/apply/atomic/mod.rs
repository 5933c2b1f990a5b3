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
use super::{interrupt::Interrupts, writer::ApplyResult};
use crate::{manifest::Manifest, object::Object, output, session::Session};

/// The state of an object before the apply.
enum PreviousState {
    Absent,
    Present(Value),
    /// Another client wrote the object between two of the apply's requests.
    Unknown,
}

struct RecordedWrite {
    before: PreviousState,
    /// The object after the apply's last write, or the manifest if the result of that write is
    /// uncertain.
    after: Object,
    is_confirmed: bool,
}

/// The objects that an apply has or may have changed, in the order of their first write.
pub struct Journal {
    writes: Vec<RecordedWrite>,
    /// The index into `writes`, by namespace and `kind/name`.
    indexes: HashMap<(String, String), usize>,
    baseline: Baseline,
    /// The apply's field manager.
    manager: String,
}

impl Journal {
    /// Must be called before the first write.
    pub async fn start(session: &Session, manifests: &[Manifest], manager: String) -> Self {
        Self {
            writes: Vec::new(),
            indexes: HashMap::new(),
            baseline: Baseline::read(session, manifests).await,
            manager,
        }
    }

    /// Records the result of one manifest.
    pub fn record(&mut self, result: &ApplyResult) {
        let (before, after, outcome) = match result {
            ApplyResult::Applied(applied) if applied.is_changed() => {
                (&applied.before, &applied.after, Some(applied.outcome))
            }
            ApplyResult::Failed { uncertain: Some(uncertain), .. } => {
                (&uncertain.before, &uncertain.desired, None)
            }
            ApplyResult::Applied(_) | ApplyResult::Failed { .. } => return,
        };
        let before = match (before, outcome) {
            (_, Some(Outcome::Created)) | (None, None) => PreviousState::Absent,
            (Some(before), _) => PreviousState::Present(before.value.clone()),
            (None, _) => PreviousState::Unknown,
        };
        let write = RecordedWrite { before, after: after.clone(), is_confirmed: outcome.is_some() };
        let index = *self
            .indexes
            .entry((after.namespace().to_owned(), after.reference()))
            .or_insert(self.writes.len());
        let Some(first) = self.writes.get_mut(index) else { return self.writes.push(write) };
        if !matches!(
            &write.before,
            PreviousState::Present(intermediate) if !ownership::is_changed_by_client(
                &first.after.value,
                intermediate,
            ),
        ) {
            first.before = PreviousState::Unknown;
        }
        first.after = write.after;
        first.is_confirmed = write.is_confirmed;
    }

    /// Undoes the writes and reports each on standard error. A second SIGINT or SIGTERM aborts the
    /// undo.
    pub async fn restore(self, session: &Session, interrupts: &mut Interrupts) {
        if self.writes.is_empty() {
            return output::stderr_line("Nothing was changed.");
        }
        output::stderr_line("Restoring the previous state (--atomic):");
        let mut undo = Undo::new(session, &self);
        tokio::select! {
            () = Box::pin(undo.run()) => {}
            () = interrupts.wait_for_abort() => output::stderr_line("error: interrupted again"),
        }
        undo.finish();
    }
}
