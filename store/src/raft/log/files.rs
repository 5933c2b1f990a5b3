//! The log's segment files: zero-filled in advance, one frame per write, and every write synced.
//!
//! Records are appended to the newest segment; segments are named `<number>.log`. The first frame
//! of each segment holds the vote and the committed and purged positions, so that an earlier
//! segment can be deleted once its last entry is purged.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{Error as IoError, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use async_trait::async_trait;
use nix::fcntl::{Flock, FlockArg};
use parking_lot::Mutex;

use super::codec::Damaged;
use super::device::{Device, Held, Record};
use super::frame::{self, Found, Frame, Part};
use super::index::{Index, Located};
use super::spare::{Blank, Spare, UNFINISHED};
use crate::limits::LOG_FIRST_SEGMENT_BYTES;
use crate::metrics::Metrics;

/// A file whose presence in the log directory indicates the legacy log format.
const OLDER: &str = "CURRENT";
const LOCK: &str = "LOCK";

/// Why the log cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// An I/O error.
    #[error("cannot read the log")]
    Io(#[from] IoError),
    /// Another process holds the lock on the log.
    #[error("the log in {0} is in use by another process")]
    InUse(PathBuf),
    /// The log has a legacy format that is not supported.
    #[error(
        "the log in {0} was written by an older version; remove this member's data and let it \
         join again"
    )]
    Older(PathBuf),
    /// A segment is corrupt or missing.
    #[error(
        "the log is damaged: {file} at byte {offset}: {reason}; remove this member's data and let \
         it join again"
    )]
    Segment {
        /// Path of the segment.
        file: PathBuf,
        /// Byte offset of the corruption.
        offset: usize,
        /// Description of the corruption.
        reason: &'static str,
    },
    /// A record failed validation.
    #[error("the log is damaged; remove this member's data and let it join again")]
    Damaged(#[from] Damaged),
}

/// The segment that is written to.
struct Newest {
    file: Arc<File>,
    sequence: u64,
    end: usize,
    capacity: usize,
}

/// The state that is shared with readers.
struct Seen {
    index: Index,
    files: BTreeMap<u64, Arc<File>>,
}

/// A log device backed by segment files.
pub struct Files {
    directory: PathBuf,
    newest: Mutex<Newest>,
    spare: Mutex<Spare>,
    seen: Mutex<Seen>,
    metrics: Arc<Metrics>,
    _lock: Flock<File>,
}

impl Files {
    /// Opens or creates the segments. A torn last write is truncated; any other corruption is an
    /// error.
    pub fn open(folder: &Path, metrics: Arc<Metrics>) -> Result<Self, OpenError> {
        if folder.join(OLDER).exists() {
            return Err(OpenError::Older(folder.to_owned()));
        }
        let lock =
            OpenOptions::new().create(true).truncate(false).write(true).open(folder.join(LOCK))?;
        let lock = Flock::lock(lock, FlockArg::LockExclusiveNonblock)
            .map_err(|_| OpenError::InUse(folder.to_owned()))?;
        match fs::remove_file(folder.join(UNFINISHED)) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
            _ => {}
        }
        let sequences = sequences(folder)?;
        let Some(oldest) = sequences.first().copied() else {
            let index = Index::new(1);
            let blank =
                Blank::reserve(folder, LOG_FIRST_SEGMENT_BYTES)?.fill(&AtomicBool::new(false))?;
            let newest = create(folder, blank, 1, 0, &index)?;
            return Ok(Self::of(folder, newest, (index, BTreeMap::new()), metrics, lock));
        };
        let mut index = Index::new(oldest);
        let mut files = BTreeMap::new();
        let mut newest = None;
        for (sequence, is_last) in
            sequences.iter().map(|sequence| (*sequence, Some(sequence) == sequences.last()))
        {
            let before = newest.take().map(|before: Newest| {
                index.next_segment();
                files.insert(before.sequence, before.file);
                (before.sequence, before.end)
            });
            newest = Some(read_segment(folder, sequence, before, is_last, &mut index)?);
        }
        let newest = newest.ok_or_else(|| IoError::other("a segment disappeared"))?;
        // A crash may have left the last write or a segment's directory entry unsynced, and both
        // are treated as durable from here on.
        newest.file.sync_data()?;
        sync_folder(folder)?;
        let files = Self::of(folder, newest, (index, files), metrics, lock);
        files.remove_useless()?;
        Ok(files)
    }

    fn of(
        directory: &Path,
        newest: Newest,
        (index, mut files): (Index, BTreeMap<u64, Arc<File>>),
        metrics: Arc<Metrics>,
        lock: Flock<File>,
    ) -> Self {
        files.insert(newest.sequence, newest.file.clone());
        let seen = Mutex::new(Seen { index, files });
        let spare = Mutex::new(Spare::new(directory));
        Self {
            directory: directory.to_owned(),
            newest: Mutex::new(newest),
            spare,
            seen,
            metrics,
            _lock: lock,
        }
    }

    /// Writes and syncs one frame. Called only by the log writer; readers do not wait for the
    /// write.
    fn append(&self, records: &[Record]) -> Result<(), IoError> {
        let newest = &mut *self.newest.lock();
        let bytes = records.iter().map(bytes_of).sum::<usize>();
        if newest.end + frame::bytes_of(bytes) > newest.capacity {
            self.rotate(newest, bytes)?;
        }
        let mut frame = Frame::new(offset32(newest.end), bytes);
        records.iter().for_each(|record| frame.add(record));
        let (written, places) = frame.seal(newest.sequence);
        let begin = Instant::now();
        newest.file.write_all_at(&written, newest.end as u64)?;
        let handed_over = Instant::now();
        newest.file.sync_data()?;
        self.metrics.wal_write.observe(handed_over - begin);
        self.metrics.wal_fsync.observe(handed_over.elapsed());
        newest.end += written.len();
        if newest.end > newest.capacity / 2 {
            self.spare.lock().prepare();
        }
        let mut places = places.into_iter();
        let seen = &mut *self.seen.lock();
        for record in records {
            match record {
                Record::Entry(..) => {
                    let fits = places.next().and_then(|place| seen.index.entry(place));
                    fits.ok_or_else(|| IoError::other("log entries are not contiguous"))?;
                }
                other => seen.index.record(other.clone()),
            }
        }
        Ok(())
    }

    /// Switches to a new segment with capacity for at least `bytes`.
    fn rotate(&self, newest: &mut Newest, bytes: usize) -> Result<(), IoError> {
        let blank = self.spare.lock().take(frame::bytes_of(bytes) * 2)?;
        let next = create(
            &self.directory,
            blank,
            newest.sequence + 1,
            offset32(newest.end),
            &self.seen.lock().index,
        )?;
        let seen = &mut *self.seen.lock();
        seen.index.next_segment();
        seen.files.insert(next.sequence, next.file.clone());
        *newest = next;
        Ok(())
    }

    /// Deletes segments without live entries, oldest first, so that the sequence never has a gap.
    fn remove_useless(&self) -> Result<(), IoError> {
        let dropped = {
            let seen = &mut *self.seen.lock();
            let dropped = seen.index.drop_useless();
            dropped.iter().for_each(|sequence| drop(seen.files.remove(sequence)));
            dropped
        };
        for sequence in dropped {
            fs::remove_file(path(&self.directory, sequence))?;
            sync_folder(&self.directory)?;
        }
        Ok(())
    }

    fn fetch(
        &self,
        find: impl FnOnce(&Index) -> Vec<Located>,
    ) -> Result<Vec<(u64, Vec<u8>)>, IoError> {
        let located: Vec<_> = {
            let seen = self.seen.lock();
            let file = |(segment, place)| (seen.files.get(&segment).cloned(), place);
            find(&seen.index).into_iter().map(file).collect()
        };
        let read = |(file, place): (Option<Arc<File>>, frame::Place)| {
            let file = file.ok_or_else(|| IoError::other("a log segment is missing"))?;
            let mut record = vec![0; place.length as usize];
            file.read_exact_at(&mut record, u64::from(place.offset))?;
            Ok((place.index, record))
        };
        located.into_iter().map(read).collect()
    }
}

#[async_trait]
impl Device for Files {
    async fn write(&self, records: Vec<Record>) -> Result<(), IoError> {
        self.append(&records)?;
        if records.iter().any(|record| matches!(record, Record::Purged(..))) {
            self.remove_useless()
        } else {
            Ok(())
        }
    }

    fn read(&self, start: u64, end: u64) -> Result<Vec<(u64, Vec<u8>)>, IoError> {
        self.fetch(|index| index.range(start, end))
    }

    fn held(&self) -> Result<Held, IoError> {
        let last = self.fetch(|index| index.last().into_iter().collect())?.pop();
        let index = &self.seen.lock().index;
        Ok(Held {
            vote: index.vote.clone(),
            committed: index.committed.clone(),
            purged: index.purged.clone(),
            last,
        })
    }
}

fn bytes_of(record: &Record) -> usize {
    match record {
        Record::Entry(_, bytes)
        | Record::Vote(bytes)
        | Record::Committed(bytes)
        | Record::Purged(_, bytes) => bytes.len() + 16,
        Record::Truncated(_) => 16,
    }
}

fn offset32(offset: usize) -> u32 {
    u32::try_from(offset).unwrap_or(u32::MAX)
}

fn path(directory: &Path, sequence: u64) -> PathBuf {
    directory.join(format!("{sequence:020}.log"))
}

fn sync_folder(directory: &Path) -> Result<(), IoError> {
    File::open(directory)?.sync_all()
}

/// The segments' sequence numbers in ascending order. Fails if there is a gap.
pub(super) fn sequences(directory: &Path) -> Result<Vec<u64>, OpenError> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        found.extend(
            name.to_str()
                .and_then(|name| name.strip_suffix(".log"))
                .and_then(|name| name.parse::<u64>().ok()),
        );
    }
    found.sort_unstable();
    for pair in found.windows(2) {
        if pair[1] != pair[0] + 1 {
            let file = path(directory, pair[0] + 1);
            return Err(OpenError::Segment { file, offset: 0, reason: "the file is missing" });
        }
    }
    Ok(found)
}

/// Turns a preallocated file into a segment. The file is renamed only after its first frame is
/// durable.
fn create(
    directory: &Path,
    blank: Blank,
    sequence: u64,
    previous_end: u32,
    index: &Index,
) -> Result<Newest, IoError> {
    let Blank { file, capacity } = blank;
    let mut frame = Frame::new(0, 0);
    frame.begin(previous_end);
    index.positions().iter().for_each(|record| frame.add(record));
    let (written, _) = frame.seal(sequence);
    file.write_all_at(&written, 0)?;
    file.sync_all()?;
    fs::rename(directory.join(UNFINISHED), path(directory, sequence))?;
    sync_folder(directory)?;
    Ok(Newest { file: Arc::new(file), sequence, end: written.len(), capacity })
}

/// Reads a segment into the index. `before` is the previous segment's sequence number and end
/// offset.
fn read_segment(
    directory: &Path,
    sequence: u64,
    before: Option<(u64, usize)>,
    is_last: bool,
    index: &mut Index,
) -> Result<Newest, OpenError> {
    let file_path = path(directory, sequence);
    let bytes = fs::read(&file_path)?;
    let damaged = |offset, reason| OpenError::Segment { file: file_path.clone(), offset, reason };
    let mut offset = 0;
    let cut = loop {
        match frame::parse_at(&bytes, offset, sequence) {
            Found::Frame(parts, next) => {
                if offset == 0 {
                    check_begin(&parts, before).map_err(|reason| damaged(0, reason))?;
                }
                for part in parts {
                    index.part(part).ok_or_else(|| {
                        damaged(offset, "there is a gap before one of its entries")
                    })?;
                }
                offset = next;
            }
            // A segment is renamed only after its first frame is durable, so that frame cannot be
            // torn.
            Found::Nothing | Found::Incomplete if offset == 0 => {
                return Err(damaged(0, "its beginning is missing"));
            }
            Found::Nothing => break false,
            Found::Incomplete if is_last => break true,
            Found::Incomplete => {
                return Err(damaged(
                    offset,
                    "a write is incomplete, and more was written after it",
                ));
            }
            Found::Damaged(reason) => return Err(damaged(offset, reason)),
        }
    };
    let file = OpenOptions::new().read(true).write(true).open(&file_path)?;
    if cut {
        tracing::warn!(
            file = %file_path.display(),
            offset,
            "truncating an incomplete write at the end of the log",
        );
        file.write_all_at(&vec![0; bytes.len().saturating_sub(offset)], offset as u64)?;
    }
    Ok(Newest { file: Arc::new(file), sequence, end: offset, capacity: bytes.len() })
}

/// Compares the previous segment's end with the offset in this segment's header, to detect writes
/// missing from the end of the previous segment.
fn check_begin(parts: &[Part], before: Option<(u64, usize)>) -> Result<(), &'static str> {
    match (parts.first(), before) {
        (Some(Part::Begin(_)), None) => Ok(()),
        (Some(Part::Begin(end)), Some((_, found))) if *end as usize == found => Ok(()),
        (Some(Part::Begin(_)), Some(_)) => {
            Err("writes at the end of the previous segment are missing")
        }
        _ => Err("it does not start with a segment header"),
    }
}
