//! Computes how long a pod's tolerations let it stay under a set of taints. No I/O.

use jiff::SignedDuration;
use kontiki_api::taint::{NO_EXECUTE, Taint, Toleration};

/// How long a pod may remain on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stay {
    /// Never evicted.
    Forever,
    /// Evicted immediately.
    No,
    /// Evicted after this time.
    For(SignedDuration),
}

/// The shortest time for which a pod tolerates any of the `NoExecute` taints. For each taint, the
/// first matching toleration applies.
pub fn stay(taints: &[Taint], tolerations: &[Toleration]) -> Stay {
    let driving: Vec<_> = taints.iter().filter(|taint| taint.effect == NO_EXECUTE).collect();
    if driving.is_empty() {
        return Stay::Forever;
    }
    let mut shortest = None;
    for taint in driving {
        let Some(tolerating) = tolerations.iter().find(|toleration| toleration.tolerates(taint))
        else {
            return Stay::No;
        };
        match tolerating.toleration_seconds {
            None => {}
            Some(seconds) if seconds <= 0 => return Stay::No,
            Some(seconds) => {
                shortest = Some(shortest.map_or(seconds, |least: i64| least.min(seconds)))
            }
        }
    }
    shortest.map_or(Stay::Forever, |seconds| Stay::For(SignedDuration::from_secs(seconds)))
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
            (vec![], vec![], Stay::Forever),
            (vec![Taint::new("k", NO_SCHEDULE)], vec![], Stay::Forever),
            (vec![taint.clone()], vec![], Stay::No),
            (vec![taint.clone()], vec![forever("k")], Stay::Forever),
            (
                vec![taint.clone()],
                vec![timed("k", 5), timed("k", 9)],
                Stay::For(SignedDuration::from_secs(5)),
            ),
            (vec![taint.clone()], vec![forever("k"), timed("k", 0)], Stay::Forever),
            (vec![taint.clone()], vec![timed("k", 0)], Stay::No),
            (vec![taint.clone(), other.clone()], vec![timed("k", 5)], Stay::No),
            (
                vec![taint, other],
                vec![timed("k", 5), forever("l")],
                Stay::For(SignedDuration::from_secs(5)),
            ),
        ];
        for (taints, tolerations, wanted) in cases {
            assert_eq!(stay(&taints, &tolerations), wanted, "{taints:?} {tolerations:?}");
        }
    }
}
