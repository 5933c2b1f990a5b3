//! Caches upstream responses for their TTL, at most 30 seconds. The caller passes the current time.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use hickory_proto::op::Message;

/// Cache capacity. When the cache is full, expired entries are evicted. If no entry has expired,
/// the cache is cleared.
const ENTRIES_MAX: usize = 2048;
/// Maximum lifetime of a cached response. `NEGATIVE_TTL` is the lifetime of a negative response.
const TTL_MAX: Duration = Duration::from_secs(30);
const NEGATIVE_TTL: Duration = Duration::from_secs(5);

/// Cache key: the lower-case query name and the numeric record type.
pub type Question = (String, u16);

#[derive(Default)]
pub struct Cache {
    entries: HashMap<Question, Entry>,
}

struct Entry {
    message: Message,
    stored_at: Instant,
    expires_at: Instant,
}

impl Cache {
    /// Returns an unexpired response, with its TTLs reduced by its age.
    pub fn get(&self, question: &Question, now: Instant) -> Option<Message> {
        let Entry { message, stored_at, expires_at } = self.entries.get(question)?;
        if now >= *expires_at {
            return None;
        }
        let age =
            u32::try_from(now.saturating_duration_since(*stored_at).as_secs()).unwrap_or(u32::MAX);
        let mut message = message.clone();
        for record in message.answers.iter_mut().chain(&mut message.authorities) {
            record.ttl = record.ttl.saturating_sub(age);
        }
        Some(message)
    }

    /// Caches a response, unless it is truncated or has a zero TTL.
    pub fn put(&mut self, question: Question, message: &Message, now: Instant) {
        let min_ttl = message.answers.iter().map(|record| record.ttl).min();
        let lifetime = min_ttl
            .map_or(NEGATIVE_TTL, |seconds| Duration::from_secs(seconds.into()).min(TTL_MAX));
        if lifetime.is_zero() || message.metadata.truncation {
            return;
        }
        if self.entries.len() >= ENTRIES_MAX {
            self.entries.retain(|_, entry| entry.expires_at > now);
        }
        if self.entries.len() >= ENTRIES_MAX {
            self.entries.clear();
        }
        let entry = Entry { message: message.clone(), stored_at: now, expires_at: now + lifetime };
        self.entries.insert(question, entry);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use hickory_proto::rr::{Name, RData, Record, rdata::A};

    use super::*;

    #[test]
    fn cached_response_expires_with_its_ttl() {
        let mut cache = Cache::default();
        let now = Instant::now();
        let question = ("example.org".to_owned(), 1);
        let mut message = Message::query();
        let name = Name::from_ascii("example.org.").unwrap();
        message.add_answer(Record::from_rdata(name, 10, RData::A(A::new(192, 0, 2, 1))));
        cache.put(question.clone(), &message, now);
        assert_eq!(cache.get(&question, now + Duration::from_secs(4)).unwrap().answers[0].ttl, 6);
        assert!(cache.get(&question, now + Duration::from_secs(10)).is_none());
        cache.put(question.clone(), &Message::query(), now);
        assert!(cache.get(&question, now + Duration::from_secs(4)).is_some());
        assert!(cache.get(&question, now + Duration::from_secs(5)).is_none());
    }
}
