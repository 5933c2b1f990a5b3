//! A simulated operator that adds and removes members while faults are injected, retrying until
//! each change succeeds.

use std::sync::Arc;

use futures::FutureExt;
use kontiki_proto::kontiki::store::v1::change_membership_request::Change;
use kontiki_store::Handle;
use parking_lot::Mutex;

use crate::entropy::mix;
use crate::member::Member;
use crate::network::host;
use crate::trace::Trace;

/// Request timeout, after which the operator retries on a random member.
const REQUEST_TIMEOUT_MS: u64 = 1500;
/// Minimum interval between attempts.
const RETRY_INTERVAL_MS: u64 = 100;

/// One change of the membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// A member joins.
    Add(usize),
    /// A member is permanently removed.
    Remove(usize),
}

impl MemberChange {
    fn member(self) -> usize {
        match self {
            Self::Add(member) | Self::Remove(member) => member,
        }
    }
}

/// Executes membership changes one at a time.
#[derive(Default)]
pub struct Operator {
    /// Pending changes, in order.
    pub pending: Vec<MemberChange>,
    /// Whether the current attempt succeeded; `None` until it completes.
    outcome: Arc<Mutex<Option<bool>>>,
    requested_ms: Option<u64>,
}

impl Operator {
    /// Advances the current change, and returns it if it has just completed.
    pub fn step(
        &mut self,
        seed: u64,
        members: &[Member],
        trace: &Arc<Trace>,
    ) -> Option<MemberChange> {
        let change = *self.pending.first()?;
        if matches!(change, MemberChange::Remove(_))
            && members.last().is_some_and(|joined| joined.handle().is_none())
        {
            // A joining member checks the member count against its initial cluster, so it must
            // start before a removal.
            return None;
        }
        let now = trace.now_ms();
        let result = self.outcome.lock().take();
        if result == Some(true) {
            trace.log(format_args!("done: {change:?}"));
            self.pending.remove(0);
            self.requested_ms = None;
            return Some(change);
        }
        let delay_ms = if result == Some(false) { RETRY_INTERVAL_MS } else { REQUEST_TIMEOUT_MS };
        match self.requested_ms {
            Some(started_at) if now < started_at + REQUEST_TIMEOUT_MS && result.is_none() => {
                return None;
            }
            Some(started_at) if now < started_at + delay_ms => {
                *self.outcome.lock() = result;
                return None;
            }
            _ => {}
        }
        let candidates = members
            .iter()
            .filter(|member| member.number != change.member() && member.handle().is_some());
        let candidates: Vec<&Member> = candidates.collect();
        let chosen = usize::try_from(mix(seed, now)).unwrap_or(0).checked_rem(candidates.len())?;
        let member = candidates[chosen];
        let handle = candidates[chosen].handle()?;
        self.requested_ms = Some(now);
        self.outcome = Arc::default();
        trace.log(format_args!("member {} receives: {change:?}", member.number));
        let result = self.outcome.clone();
        let trace = trace.clone();
        member.spawn(async move {
            let succeeded = request_change(&handle, change, now, &trace).await;
            *result.lock() = Some(succeeded);
        });
        None
    }
}

/// Requests a change through one member; returns whether it is in effect.
async fn request_change(handle: &Handle, change: MemberChange, now_ms: u64, trace: &Trace) -> bool {
    let url = format!("http://{}:1", host(change.member()));
    let existing = handle.members().into_iter().find(|member| member.peer_ur_ls.contains(&url));
    let result = match (change, existing) {
        (MemberChange::Add(_), Some(_)) | (MemberChange::Remove(_), None) => return true,
        (MemberChange::Add(_), None) => {
            handle.member_add(vec![url], false, now_ms.into()).await.map(drop)
        }
        (MemberChange::Remove(_), Some(member)) => {
            handle.member_change(Change::Remove(member.id)).await
        }
    };
    if let Err(error) = &result {
        trace.log(format_args!("not done: {change:?}: {error}"));
    }
    result.is_ok()
}

/// Whether a member has detected its own removal.
pub fn has_detected_removal(member: &Member) -> bool {
    member.handle().is_some_and(|handle| handle.removed().now_or_never().is_some())
}
