//! Decides whether the file system of a directory is nearly full.

use std::path::{Path, PathBuf};

/// A large disk with this much free space is not nearly full, however small the fraction is.
const SUFFICIENT_FREE_BYTES: u64 = 10 << 30;

/// Describes the first nearly full file system among those of `directories`. Returns `None` also if
/// one of them hangs.
pub async fn find_shortage(directories: [PathBuf; 2]) -> Option<String> {
    let find = move || directories.iter().find_map(|directory| describe_shortage(directory));
    kontiki_kubelet::blocking::query(find).await.flatten()
}

fn describe_shortage(directory: &Path) -> Option<String> {
    let stats = nix::sys::statvfs::statvfs(directory).ok()?;
    let bytes = [stats.blocks_available(), stats.blocks()]
        .map(|blocks| blocks.saturating_mul(stats.fragment_size()));
    let free = describe(bytes, [stats.files_available(), stats.files()])?;
    Some(format!("the disk of {} is nearly full ({free})", directory.display()))
}

/// Describes a shortage of space or inodes. Each argument is `[free, total]`. Percentages are whole
/// numbers, so that the Node's condition does not change with every write.
fn describe(bytes: [u64; 2], inodes: [u64; 2]) -> Option<String> {
    let percent = |[free, total]: [u64; 2]| (u128::from(free) * 100).checked_div(total.into());
    match (percent(bytes), percent(inodes)) {
        (Some(free @ ..10), _) if bytes[0] < SUFFICIENT_FREE_BYTES => Some(format!("{free}% free")),
        (_, Some(free @ ..5)) => Some(format!("{free}% of its inodes free")),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortage_of_space_or_inodes_is_described() {
        assert_eq!(describe([9, 100], [0, 0]).unwrap(), "9% free");
        assert_eq!(describe([50, 100], [4, 100]).unwrap(), "4% of its inodes free");
        assert_eq!(describe([10, 100], [0, 0]), None);
        assert_eq!(describe([50 << 30, 1 << 40], [5, 100]), None);
    }
}
