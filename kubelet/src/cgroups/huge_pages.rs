//! Huge pages: the pools that are preallocated on the machine, and the limits of the pods that
//! request them.
//!
//! <https://kubernetes.io/docs/tasks/manage-hugepages/scheduling-hugepages/>

use std::{collections::BTreeMap, fs, io, path::Path, sync::LazyLock};

use super::{hierarchy::Hierarchies, table::Version};

/// Prefix of huge page resource names, followed by the page size.
pub const PREFIX: &str = "hugepages-";

/// Total bytes by page size.
pub type HugePages = BTreeMap<u64, u64>;

/// The node's huge page pools, read once at startup.
pub static HUGE_PAGE_POOLS: LazyLock<HugePages> =
    LazyLock::new(|| read(Path::new("/sys/kernel/mm/hugepages")));

fn read(directory: &Path) -> HugePages {
    let read_pool = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let kibibytes = name.strip_prefix(PREFIX)?.strip_suffix("kB")?.parse::<u64>().ok()?;
        let count = fs::read_to_string(entry.path().join("nr_hugepages"))
            .ok()?
            .trim()
            .parse::<u64>()
            .ok()?;
        Some((kibibytes * 1024, kibibytes * 1024 * count))
    };
    fs::read_dir(directory).into_iter().flatten().flatten().filter_map(read_pool).collect()
}

/// Formats a size in its largest whole unit (K, M or G), followed by the suffix `suffix`.
fn format_size(size: u64, suffix: &str) -> String {
    let (unit, prefix) = [(1 << 30, 'G'), (1 << 20, 'M')]
        .into_iter()
        .find(|(unit, _)| size.is_multiple_of(*unit))
        .unwrap_or((1024, 'K'));
    format!("{}{prefix}{suffix}", size / unit)
}

/// The resource name for a page size, such as `hugepages-2Mi`.
pub fn resource_name(size: u64) -> String {
    format!("{PREFIX}{}", format_size(size, "i"))
}

/// A page size as the hugetlb controller names it, such as `2MB`.
pub fn hugetlb_page_size(size: u64) -> String {
    format_size(size, "B")
}

impl Hierarchies {
    /// Sets a cgroup's limit for each of the node's huge page pools. Sizes missing from `limits`
    /// get a limit of zero.
    pub fn limit_huge_pages(&self, path: &str, limits: &HugePages) -> io::Result<()> {
        let file = if self.version() == Version::V1 { "limit_in_bytes" } else { "max" };
        let Some(directory) = self.directory("hugetlb", path) else { return Ok(()) };
        for size in HUGE_PAGE_POOLS
            .iter()
            .filter(|(_, total_bytes)| **total_bytes > 0)
            .map(|(size, _)| size)
        {
            let file = directory.join(format!("hugetlb.{}.{file}", hugetlb_page_size(*size)));
            // Without the hugetlb controller, the limit is not enforced.
            if file.exists() {
                fs::write(file, limits.get(size).copied().unwrap_or(0).to_string())?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn preallocated_pools_are_read_from_sysfs() {
        let directory = tempfile::tempdir().unwrap();
        for (name, count) in
            [("hugepages-2048kB", "3\n"), ("hugepages-1048576kB", "0\n"), ("hugepages-64kB", "1\n")]
        {
            fs::create_dir(directory.path().join(name)).unwrap();
            fs::write(directory.path().join(name).join("nr_hugepages"), count).unwrap();
        }
        let found: Vec<_> = read(directory.path())
            .into_iter()
            .map(|(size, bytes)| (resource_name(size), bytes))
            .collect();
        let limits =
            [("hugepages-64Ki", 64 << 10), ("hugepages-2Mi", 6 << 20), ("hugepages-1Gi", 0)];
        assert_eq!(found, limits.map(|(name, bytes)| (name.to_owned(), bytes)));
        assert_eq!(
            [2 << 20, 1 << 30].map(|size| format_size(size, "B")),
            ["2MB", "1GB"],
            "sizes as they appear in hugetlb cgroup file names"
        );
    }
}
