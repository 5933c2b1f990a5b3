//! Decides what a disk fault does to a system call on one of the node's files. No I/O.

use nix::{errno::Errno, libc};

use super::{DiskFault, syscall::Operation};

/// A file on the node's disk, before the call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileState {
    /// Only its directory exists.
    Missing,
    /// `position` is that of the caller's descriptor, and `None` if it appends.
    Exists { size: u64, position: Option<u64> },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Allow,
    /// The call starts when the fault ends.
    Hold,
    /// The call fails without any effect.
    Fail(Errno),
    /// The call runs, and the `struct statfs` at `buffer` then shows no free block.
    HideFreeSpace {
        buffer: u64,
    },
}

/// What a call would do to a healthy disk.
enum Effect {
    /// It changes nothing, or fails for a reason of its own.
    Nothing,
    OpensForWriting,
    Changes,
    NeedsSpace,
}

pub fn decide(fault: DiskFault, operation: Operation, file: FileState) -> Verdict {
    if let (DiskFault::Full, Operation::Statistics { buffer }) = (fault, operation) {
        return Verdict::HideFreeSpace { buffer };
    }
    match (fault, effect(operation, file)) {
        (DiskFault::Hang, Effect::Changes | Effect::NeedsSpace) => Verdict::Hold,
        (DiskFault::Full, Effect::NeedsSpace) => Verdict::Fail(Errno::ENOSPC),
        (DiskFault::ReadOnly, Effect::OpensForWriting | Effect::Changes | Effect::NeedsSpace) => {
            Verdict::Fail(Errno::EROFS)
        }
        _ => Verdict::Allow,
    }
}

fn effect(operation: Operation, file: FileState) -> Effect {
    let FileState::Exists { size, position } = file else {
        return match operation {
            Operation::Create => Effect::NeedsSpace,
            Operation::Open { flags } if flags & libc::O_CREAT != 0 => Effect::NeedsSpace,
            _ => Effect::Nothing,
        };
    };
    match operation {
        Operation::Open { flags } => effect_of_opening_existing_file(flags),
        Operation::Create | Operation::Statistics { .. } | Operation::Write { length: 0, .. } => {
            Effect::Nothing
        }
        Operation::Write { offset, length } => {
            // Under `O_APPEND`, Linux ignores the offset of `pwrite`.
            let start = position.map_or(size, |position| offset.unwrap_or(position));
            if start.saturating_add(length) > size { Effect::NeedsSpace } else { Effect::Changes }
        }
        Operation::Allocate => Effect::NeedsSpace,
        Operation::Unlink | Operation::SetAttribute | Operation::Sync => Effect::Changes,
    }
}

fn effect_of_opening_existing_file(flags: i32) -> Effect {
    let has = |bits: i32| flags & bits == bits;
    if has(libc::O_CREAT | libc::O_EXCL) {
        Effect::Nothing
    } else if has(libc::O_TMPFILE) || has(libc::O_TRUNC) {
        // If the truncation succeeded on a full disk, the file could not be written again and its
        // contents would be lost.
        Effect::NeedsSpace
    } else if has(libc::O_WRONLY) || has(libc::O_RDWR) {
        Effect::OpensForWriting
    } else {
        Effect::Nothing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: FileState = FileState::Exists { size: 100, position: Some(0) };
    const APPENDED: FileState = FileState::Exists { size: 100, position: None };
    const ALLOWED: [Verdict; 3] = [Verdict::Allow; 3];
    const CHANGE: [Verdict; 3] = [Verdict::Hold, Verdict::Allow, Verdict::Fail(Errno::EROFS)];
    const GROWTH: [Verdict; 3] =
        [Verdict::Hold, Verdict::Fail(Errno::ENOSPC), Verdict::Fail(Errno::EROFS)];

    fn verdicts(operation: Operation, file: FileState) -> [Verdict; 3] {
        [DiskFault::Hang, DiskFault::Full, DiskFault::ReadOnly]
            .map(|fault| decide(fault, operation, file))
    }

    #[test]
    fn full_disk_fails_only_writes_that_extend_a_file() {
        let write = |offset, length| Operation::Write { offset, length };
        assert_eq!(verdicts(write(None, 100), FILE), CHANGE);
        assert_eq!(verdicts(write(None, 101), FILE), GROWTH);
        assert_eq!(verdicts(write(Some(100), 1), FILE), GROWTH);
        assert_eq!(verdicts(write(Some(0), 1), APPENDED), GROWTH);
        assert_eq!(verdicts(Operation::Unlink, FILE), CHANGE);
        assert_eq!(verdicts(Operation::Sync, FILE), CHANGE);
    }

    #[test]
    fn no_fault_lets_an_open_truncate_or_create_a_file() {
        let open = |flags| Operation::Open { flags: libc::O_WRONLY | flags };
        assert_eq!(verdicts(open(libc::O_TRUNC), FILE), GROWTH);
        assert_eq!(verdicts(open(libc::O_CREAT), FileState::Missing), GROWTH);
        assert_eq!(verdicts(open(libc::O_TMPFILE), FILE), GROWTH);
        assert_eq!(
            verdicts(open(libc::O_CREAT), FILE),
            [Verdict::Allow, Verdict::Allow, Verdict::Fail(Errno::EROFS)]
        );
    }

    #[test]
    fn calls_that_fail_on_a_healthy_disk_keep_their_error() {
        let exclusive = Operation::Open { flags: libc::O_RDWR | libc::O_CREAT | libc::O_EXCL };
        assert_eq!(verdicts(exclusive, FILE), ALLOWED);
        assert_eq!(verdicts(Operation::Create, FILE), ALLOWED);
        assert_eq!(verdicts(Operation::Unlink, FileState::Missing), ALLOWED);
        assert_eq!(verdicts(Operation::Open { flags: libc::O_RDWR }, FileState::Missing), ALLOWED);
    }

    #[test]
    fn only_a_full_disk_hides_free_space() {
        assert_eq!(
            verdicts(Operation::Statistics { buffer: 8 }, FILE),
            [Verdict::Allow, Verdict::HideFreeSpace { buffer: 8 }, Verdict::Allow]
        );
    }
}
