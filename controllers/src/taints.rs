//! Computes how long a pod's tolerations let it stay under a set of taints. No I/O.

use jiff::SignedDuration;
use kontiki_api::taint::{NO_EXECUTE, Taint, Toleration};

/// How long a pod may remain on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TolerationTime {
    /// Never evicted.
    Unlimited,
    /// Evicted immediately.
    Untolerated,
    /// Evicted after this time.
    Limited(SignedDuration),
}

/// The shortest time for which a pod tolerates any of the `NoExecute` taints. For each taint, the
/// first matching toleration applies.
pub fn min_toleration_time(taints: &[Taint], tolerations: &[Toleration]) -> TolerationTime {
    let evicting: Vec<_> = taints.iter().filter(|taint| taint.effect == NO_EXECUTE).collect();
    if evicting.is_empty() {
        return TolerationTime::Unlimited;
    }
    let mut shortest = None;
    for taint in evicting {
        let Some(matching) = tolerations.iter().find(|toleration| toleration.tolerates(taint))
        else {
            return TolerationTime::Untolerated;
        };
        match matching.toleration_seconds {
            None => {}
            Some(seconds) if seconds <= 0 => return TolerationTime::Untolerated,
            Some(seconds) => shortest = Some(shortest.map_or(seconds, |min: i64| min.min(seconds))),
        }
    }
    shortest.map_or(TolerationTime::Unlimited, |seconds| {
        TolerationTime::Limited(SignedDuration::from_secs(seconds))
    })
}

#[cfg(test)]
mod tests {
    use kontiki_api::taint::NO_SCHEDULE;

    use super::*;

    #[test]
    fn shortest_toleration_determines_eviction_delay() {
        let taint = Taint::new("k", NO_EXECUTE);
        let other = Taint::new("l", NO_EXECUTE);
        let timed = |key: &str, seconds| Toleration {
            toleration_seconds: Some(seconds),
            ..Toleration::exists(key, NO_EXECUTE)
        };
        let forever = |key: &str| Toleration::exists(key, "");
        let cases = [
            (vec![], vec![], TolerationTime::Unlimited),
            (vec![Taint::new("k", NO_SCHEDULE)], vec![], TolerationTime::Unlimited),
            (vec![taint.clone()], vec![], TolerationTime::Untolerated),
            (vec![taint.clone()], vec![forever("k")], TolerationTime::Unlimited),
            (
                vec![taint.clone()],
                vec![timed("k", 5), timed("k", 9)],
                TolerationTime::Limited(SignedDuration::from_secs(5)),
            ),
            (vec![taint.clone()], vec![forever("k"), timed("k", 0)], TolerationTime::Unlimited),
            (vec![taint.clone()], vec![timed("k", 0)], TolerationTime::Untolerated),
            (vec![taint.clone(), other.clone()], vec![timed("k", 5)], TolerationTime::Untolerated),
            (
                vec![taint, other],
                vec![timed("k", 5), forever("l")],
                TolerationTime::Limited(SignedDuration::from_secs(5)),
            ),
        ];
        for (taints, tolerations, expected) in cases {
            assert_eq!(
                min_toleration_time(&taints, &tolerations),
                expected,
                "{taints:?} {tolerations:?}"
            );
        }
    }
}
