//! The fault schedule: which faults occur and when, derived from the seed.

use rand::Rng;
use rand::rngs::StdRng;

/// An injected fault, or the recovery from one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A member loses power, which discards a suffix of its unsynced writes.
    PowerCut(usize),
    /// A member restarts from its disk.
    Start(usize),
    /// One direction of a link is blocked.
    Cut(usize, usize),
    /// A blocked direction is restored.
    Heal(usize, usize),
    /// All connections between two members break.
    Reset(usize, usize),
    /// A member's process is suspended.
    Pause(usize),
    /// A suspended member resumes, with no indication that it was paused.
    Resume(usize),
    /// Each sync of a member's disk takes at least this many milliseconds.
    Stall(usize, u64),
    /// A member's clock runs at this rate, in thousandths of normal speed.
    Drift(usize, u64),
    /// Every write to a member's disk fails.
    Break(usize),
    /// A member joins the cluster.
    Add(usize),
    /// A member is permanently removed from the cluster.
    Remove(usize),
    /// A bit flips on a stopped member's disk; the number selects the bit.
    Flip(usize, u64),
}

/// Faults with their times in milliseconds, in chronological order.
pub type Schedule = Vec<(u64, Fault)>;

/// Generates random faults for a time window, including clock drift only if `with_drift` is set.
/// Every fault is repaired later, at the latest in the final healing phase.
pub fn generate(
    random: &mut StdRng,
    members: usize,
    (from_ms, to_ms): (u64, u64),
    with_drift: bool,
) -> Schedule {
    let mut schedule = Schedule::new();
    let mut now = from_ms;
    loop {
        now += random.random_range(30..900);
        if now >= to_ms {
            break;
        }
        let until = now + random.random_range(20..1500);
        let target = random.random_range(0..members);
        let other = (target + random.random_range(1..members.max(2))) % members;
        match random.random_range(0..16) {
            14..=15 => delay_member(random, members, target, now, &mut schedule),
            0..=2 => {
                schedule.extend([(now, Fault::PowerCut(target)), (until, Fault::Start(target))]);
            }
            3 => {
                // All members lose power in quick succession.
                for member in 0..members {
                    let offset_ms = random.random_range(0..20);
                    schedule.extend([
                        (now + offset_ms, Fault::PowerCut(member)),
                        (until + offset_ms, Fault::Start(member)),
                    ]);
                }
            }
            4..=5 => {
                for peer in (0..members).filter(|peer| *peer != target) {
                    schedule
                        .extend([(now, Fault::Cut(target, peer)), (now, Fault::Cut(peer, target))]);
                    schedule.extend([
                        (until, Fault::Heal(target, peer)),
                        (until, Fault::Heal(peer, target)),
                    ]);
                }
            }
            6..=7 => schedule
                .extend([(now, Fault::Cut(target, other)), (until, Fault::Heal(target, other))]),
            8 => schedule.push((now, Fault::Reset(target, other))),
            9..=10 => {
                schedule.extend([(now, Fault::Pause(target)), (until, Fault::Resume(target))]);
            }
            11 => {
                let stall = random.random_range(20..800);
                schedule
                    .extend([(now, Fault::Stall(target, stall)), (until, Fault::Stall(target, 0))]);
            }
            12 if with_drift => {
                let speed = random.random_range(300..3000);
                schedule.extend([
                    (now, Fault::Drift(target, speed)),
                    (until, Fault::Drift(target, 1000)),
                ]);
            }
            _ => schedule.extend([
                (now, Fault::Break(target)),
                (until, Fault::PowerCut(target)),
                (until + 100, Fault::Start(target)),
            ]),
        }
    }
    schedule.sort_by_key(|(at, _)| *at);
    schedule
}

/// Delays messages to member `target` long enough for the other members to make progress without
/// it, by a slightly different amount per peer. The member's outgoing messages are delayed even
/// longer.
fn delay_member(
    random: &mut StdRng,
    members: usize,
    target: usize,
    from_ms: u64,
    schedule: &mut Schedule,
) {
    let until = from_ms + random.random_range(400..1500);
    for peer in (0..members).filter(|peer| *peer != target) {
        let muted_at = from_ms + random.random_range(5..20);
        let delivered_at = until + random.random_range(0..20);
        schedule
            .extend([(from_ms, Fault::Cut(peer, target)), (muted_at, Fault::Cut(target, peer))]);
        schedule.extend([
            (delivered_at, Fault::Heal(peer, target)),
            (delivered_at + random.random_range(20..200), Fault::Heal(target, peer)),
        ]);
    }
}

/// Schedules the run's only bit flip. It affects one member, so that the others still have all
/// data.
pub fn generate_flip(
    random: &mut StdRng,
    members: usize,
    (from_ms, to_ms): (u64, u64),
    schedule: &mut Schedule,
) {
    let target = random.random_range(0..members);
    let at = random.random_range(from_ms..to_ms);
    let bit = random.random::<u32>().into();
    schedule.extend([
        (at, Fault::PowerCut(target)),
        (at, Fault::Flip(target, bit)),
        (at + 50, Fault::Start(target)),
    ]);
    schedule.sort_by_key(|(at, _)| *at);
}

/// Schedules a new member that joins and loses power once, and usually a later removal of an
/// initial member.
pub fn generate_membership(
    random: &mut StdRng,
    members: usize,
    (from_ms, to_ms): (u64, u64),
    schedule: &mut Schedule,
) {
    let join_at = random.random_range(from_ms..to_ms);
    let leave_at = random.random_range(join_at..to_ms);
    let power_cut_at = random.random_range(join_at..to_ms);
    schedule.extend([
        (join_at, Fault::Add(members)),
        (power_cut_at, Fault::PowerCut(members)),
        (power_cut_at + 200, Fault::Start(members)),
    ]);
    if random.random_bool(0.7) {
        schedule.push((leave_at, Fault::Remove(random.random_range(0..members))));
    }
    schedule.sort_by_key(|(at, _)| *at);
}
