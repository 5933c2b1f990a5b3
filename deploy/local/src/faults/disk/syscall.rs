//! Decodes the system calls that change or measure a file system. No I/O.

use nix::libc::{self, c_long};

/// The number of `fchmodat2` on every architecture. The libc crate lacks it for arm64.
const SYS_FCHMODAT2: c_long = 452;

/// How a system call names its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileRef {
    Descriptor(i32),
    /// The string at `address`, relative to the descriptor `directory` or to `AT_FDCWD`.
    Path {
        directory: i32,
        address: u64,
    },
    /// The file that is mapped at this address.
    Mapping(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Opens a file for writing, or creates it.
    Open {
        flags: i32,
    },
    /// Creates a directory, a link or a special file.
    Create,
    /// Removes or renames a directory entry.
    Unlink,
    /// Changes a file's length or attributes.
    SetAttribute,
    /// `offset` is `None` for a write at the descriptor's position.
    Write {
        offset: Option<u64>,
        length: u64,
    },
    /// Reserves blocks, or copies data into a file.
    Allocate,
    Sync,
    /// Stores a `struct statfs` at `buffer`.
    Statistics {
        buffer: u64,
    },
}

impl Operation {
    /// Whether the operation applies to a directory entry, and not to the file that it leads to.
    pub const fn is_on_entry(self) -> bool {
        matches!(self, Self::Create | Self::Unlink)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    pub file: FileRef,
    pub operation: Operation,
}

/// Returns `None` for a call that no disk fault affects. `read_word` reads the caller's memory.
pub fn decode(
    number: c_long,
    arguments: [u64; 6],
    read_word: impl FnOnce(u64) -> Option<u64>,
) -> Option<Call> {
    use Operation::{Allocate, Create, SetAttribute, Statistics, Sync, Unlink, Write};
    // The kernel ignores the upper half of an `int` argument.
    let int = |index: usize| arguments[index] as i32;
    let descriptor = |index: usize| FileRef::Descriptor(int(index));
    let path =
        |index: usize| FileRef::Path { directory: libc::AT_FDCWD, address: arguments[index] };
    let path_at =
        |index: usize| FileRef::Path { directory: int(index), address: arguments[index + 1] };
    // `pwritev2` takes -1 for the descriptor's position.
    let offset = Some(arguments[3]).filter(|offset| *offset != u64::MAX);
    // A vectored write counts as one byte, so it needs space if it starts at the end of the file.
    let vectored_length = arguments[2].min(1);
    let (file, operation) = match number {
        libc::SYS_write => (descriptor(0), Write { offset: None, length: arguments[2] }),
        libc::SYS_pwrite64 => (descriptor(0), Write { offset, length: arguments[2] }),
        libc::SYS_writev => (descriptor(0), Write { offset: None, length: vectored_length }),
        libc::SYS_pwritev | libc::SYS_pwritev2 => {
            (descriptor(0), Write { offset, length: vectored_length })
        }
        libc::SYS_fallocate if int(1) & libc::FALLOC_FL_PUNCH_HOLE != 0 => {
            (descriptor(0), SetAttribute)
        }
        libc::SYS_fallocate | libc::SYS_sendfile => (descriptor(0), Allocate),
        libc::SYS_splice | libc::SYS_copy_file_range => (descriptor(2), Allocate),
        libc::SYS_ioctl if int(1) == libc::FICLONE as i32 => (descriptor(0), Allocate),
        libc::SYS_fsync | libc::SYS_fdatasync | libc::SYS_syncfs | libc::SYS_sync_file_range => {
            (descriptor(0), Sync)
        }
        libc::SYS_msync if int(2) & libc::MS_SYNC != 0 => (FileRef::Mapping(arguments[0]), Sync),
        libc::SYS_openat => (path_at(0), open(int(2))?),
        // The flags are the first field of `struct open_how`.
        libc::SYS_openat2 => (path_at(0), open(read_word(arguments[2])? as i32)?),
        libc::SYS_mkdirat | libc::SYS_mknodat => (path_at(0), Create),
        libc::SYS_symlinkat => (path_at(1), Create),
        libc::SYS_linkat => (path_at(2), Create),
        libc::SYS_unlinkat | libc::SYS_renameat | libc::SYS_renameat2 => (path_at(0), Unlink),
        libc::SYS_ftruncate
        | libc::SYS_fchmod
        | libc::SYS_fchown
        | libc::SYS_fsetxattr
        | libc::SYS_fremovexattr => (descriptor(0), SetAttribute),
        libc::SYS_truncate
        | libc::SYS_setxattr
        | libc::SYS_lsetxattr
        | libc::SYS_removexattr
        | libc::SYS_lremovexattr => (path(0), SetAttribute),
        libc::SYS_fchmodat | SYS_FCHMODAT2 | libc::SYS_fchownat | libc::SYS_utimensat => {
            (path_at(0), SetAttribute)
        }
        libc::SYS_statfs => (path(0), Statistics { buffer: arguments[1] }),
        libc::SYS_fstatfs => (descriptor(0), Statistics { buffer: arguments[1] }),
        _ => {
            let (index, operation) = decode_legacy(number, int(1))?;
            (path(index), operation)
        }
    };
    Some(Call { file, operation })
}

/// Decodes the calls without a directory descriptor, which newer architectures lack. Returns the
/// index of the path argument.
#[cfg(target_arch = "x86_64")]
fn decode_legacy(number: c_long, second_argument: i32) -> Option<(usize, Operation)> {
    Some(match number {
        libc::SYS_open => (0, open(second_argument)?),
        libc::SYS_creat => (0, open(libc::O_WRONLY | libc::O_CREAT | libc::O_TRUNC)?),
        libc::SYS_mkdir | libc::SYS_mknod => (0, Operation::Create),
        libc::SYS_link | libc::SYS_symlink => (1, Operation::Create),
        libc::SYS_unlink | libc::SYS_rmdir | libc::SYS_rename => (0, Operation::Unlink),
        libc::SYS_chmod
        | libc::SYS_chown
        | libc::SYS_lchown
        | libc::SYS_utime
        | libc::SYS_utimes => (0, Operation::SetAttribute),
        _ => return None,
    })
}

#[cfg(not(target_arch = "x86_64"))]
const fn decode_legacy(_number: c_long, _second_argument: i32) -> Option<(usize, Operation)> {
    None
}

fn open(flags: i32) -> Option<Operation> {
    let changes = flags & (libc::O_WRONLY | libc::O_RDWR | libc::O_CREAT | libc::O_TRUNC) != 0;
    (changes && flags & libc::O_PATH == 0).then_some(Operation::Open { flags })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(number: c_long, arguments: [u64; 4]) -> Option<(FileRef, Operation)> {
        let [a, b, c, d] = arguments;
        decode(number, [a, b, c, d, 0, 0], |_| Some(libc::O_RDWR as u64))
            .map(|call| (call.file, call.operation))
    }

    #[test]
    fn reads_are_not_decoded() {
        assert_eq!(decoded(libc::SYS_read, [3, 100, 10, 0]), None);
        assert_eq!(decoded(libc::SYS_openat, [3, 100, libc::O_RDONLY as u64, 0]), None);
    }

    #[test]
    fn calls_with_two_files_refer_to_the_one_that_changes() {
        assert_eq!(
            decoded(libc::SYS_copy_file_range, [3, 0, 4, 0]),
            Some((FileRef::Descriptor(4), Operation::Allocate))
        );
        assert_eq!(
            decoded(libc::SYS_linkat, [3, 100, 4, 200]),
            Some((FileRef::Path { directory: 4, address: 200 }, Operation::Create))
        );
    }

    #[test]
    fn special_argument_values_are_decoded() {
        let working_directory = u64::from(libc::AT_FDCWD as u32);
        assert_eq!(
            decoded(libc::SYS_openat2, [working_directory, 100, 200, 24]),
            Some((
                FileRef::Path { directory: libc::AT_FDCWD, address: 100 },
                Operation::Open { flags: libc::O_RDWR }
            ))
        );
        assert_eq!(
            decoded(libc::SYS_pwritev2, [3, 100, 2, u64::MAX]),
            Some((FileRef::Descriptor(3), Operation::Write { offset: None, length: 1 }))
        );
    }
}
