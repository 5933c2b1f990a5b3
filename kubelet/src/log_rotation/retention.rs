//! Decides from their names which rotated log files to compress and which to remove. Pure.

use std::path::{Path, PathBuf};

use jiff::Timestamp;

/// Suffix of a compressed file.
pub const GZIP_SUFFIX: &str = ".gz";
/// Suffix of the temporary file used during compression.
pub const TEMP_SUFFIX: &str = ".tmp";

/// An action on a rotated log file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Remove(PathBuf),
    /// Compress the file.
    Compress(PathBuf),
}

/// The name for a log rotated at `now`. Names sort chronologically.
pub fn rotated_path(log: &Path, now: Timestamp) -> PathBuf {
    PathBuf::from(format!("{}.{}", log.display(), now.strftime("%Y%m%d-%H%M%S")))
}

/// Plans the cleanup before a rotation, so that at most `files_max` files remain after it: the new
/// log, the previous one (uncompressed, because it may still have readers), and compressed older
/// ones.
pub fn plan_cleanup(existing: &[PathBuf], files_max: usize) -> Vec<Step> {
    let has_suffix = |path: &Path, suffix: &str| {
        path.as_os_str().as_encoded_bytes().ends_with(suffix.as_bytes())
    };
    let gzip = |path: &Path| PathBuf::from(format!("{}{GZIP_SUFFIX}", path.display()));
    let (mut used, unused): (Vec<&PathBuf>, Vec<&PathBuf>) = existing.iter().partition(|path| {
        !has_suffix(path, TEMP_SUFFIX)
            && (has_suffix(path, GZIP_SUFFIX) || !existing.contains(&gzip(path)))
    });
    used.sort();
    let excess = used.len().saturating_sub(files_max.saturating_sub(2));
    let removed = unused.into_iter().chain(used.iter().copied().take(excess));
    let mut steps: Vec<Step> = removed.map(|path| Step::Remove(path.clone())).collect();
    let uncompressed = used.iter().skip(excess).filter(|path| !has_suffix(path, GZIP_SUFFIX));
    steps.extend(uncompressed.map(|path| Step::Compress((*path).clone())));
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(existing: &[&str], files_max: usize, expected: &[&str]) {
        let existing: Vec<PathBuf> = existing.iter().map(PathBuf::from).collect();
        let steps = plan_cleanup(&existing, files_max);
        let strings = steps.iter().map(|step| match step {
            Step::Remove(path) => format!("remove {}", path.display()),
            Step::Compress(path) => format!("pack {}", path.display()),
        });
        assert_eq!(strings.collect::<Vec<_>>(), expected, "{existing:?}");
    }

    #[test]
    fn newest_files_are_kept_and_compressed() {
        check(&[], 5, &[]);
        check(&["l.1"], 5, &["pack l.1"]);
        check(&["l.3", "l.1.gz", "l.2.gz"], 5, &["pack l.3"]);
        check(&["l.4", "l.1.gz", "l.3.gz", "l.2.gz"], 5, &["remove l.1.gz", "pack l.4"]);
        check(&["l.1", "l.2"], 2, &["remove l.1", "remove l.2"]);
    }

    #[test]
    fn leftovers_of_interrupted_compression_are_removed() {
        check(&["l.1.tmp", "l.1"], 5, &["remove l.1.tmp", "pack l.1"]);
        check(&["l.1", "l.1.gz"], 5, &["remove l.1"]);
    }

    #[test]
    fn rotated_name_has_a_sortable_timestamp() {
        let at = |text: &str| {
            text.parse::<Timestamp>()
                .map(|now| rotated_path(Path::new("/l/0.log"), now))
                .unwrap_or_default()
        };
        assert_eq!(at("2026-01-02T03:04:05Z"), Path::new("/l/0.log.20260102-030405"));
    }
}
