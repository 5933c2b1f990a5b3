//! Limits the number of open watches, per user and in total.

use std::{collections::HashMap, sync::Arc};

use kontiki_api::status::Status;
use parking_lot::Mutex;

use crate::limits::{WATCHES_MAX, WATCHES_PER_USER_MAX};

/// Open watches of each user.
#[derive(Debug, Default)]
pub struct Watches {
    open: Mutex<OpenWatches>,
}

#[derive(Debug, Default)]
struct OpenWatches {
    total: usize,
    per_user: HashMap<String, usize>,
}

/// A slot for one open watch, released on drop.
pub struct WatchSlot {
    watches: Arc<Watches>,
    user: String,
}

/// Acquires a watch slot.
///
/// # Errors
/// 429 if the per-user or total limit is reached.
pub fn acquire(watches: &Arc<Watches>, user: &str) -> Result<WatchSlot, Status> {
    let mut open = watches.open.lock();
    let count = open.per_user.get(user).copied().unwrap_or_default();
    if open.total >= WATCHES_MAX || count >= WATCHES_PER_USER_MAX {
        return Err(Status::too_many_requests("Too many requests, please try again later.", 1));
    }
    open.per_user.insert(user.to_owned(), count + 1);
    open.total += 1;
    drop(open);
    Ok(WatchSlot { watches: Arc::clone(watches), user: user.to_owned() })
}

impl Drop for WatchSlot {
    fn drop(&mut self) {
        let mut open = self.watches.open.lock();
        open.total -= 1;
        if let Some(count) = open.per_user.get_mut(&self.user) {
            *count -= 1;
            if *count == 0 {
                open.per_user.remove(&self.user);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn watch_slots_are_limited_per_user() {
        let watches = Arc::new(Watches::default());
        let mut slots: Vec<WatchSlot> =
            (0..WATCHES_PER_USER_MAX).map(|_| acquire(&watches, "greedy").unwrap()).collect();
        assert_eq!(acquire(&watches, "greedy").err().unwrap().code, 429);
        assert!(acquire(&watches, "other").is_ok());
        slots.pop();
        assert!(acquire(&watches, "greedy").is_ok());
    }
}
