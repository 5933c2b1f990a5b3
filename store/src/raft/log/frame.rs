//! A frame: the encoding of one log write within a segment. No I/O.
//!
//! A frame is a 16-byte header (body length, body and header checksums, a marker), the body, and
//! one byte that is never zero. Frames start at multiples of 16, and the rest of a segment is
//! zeros. A torn last write can therefore be distinguished from corruption, because its unwritten
//! part is still zero. The header checksum covers the frame's position, so a frame copied from
//! elsewhere is invalid.
//! Invariant: a frame is treated as a torn write only if part of it is missing and no later frame
//! follows. (A corrupt last write is also treated as torn if it contains a whole sector of zeros.)

use super::device::Record;

/// Alignment of frames. It divides the sector size, so that no header spans two sectors.
pub const ALIGNMENT: usize = 16;
const HEADER_BYTES: usize = 16;
const MAGIC: [u8; 4] = *b"Klog";
const END_MARKER: u8 = 0xff;
/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;
/// The format version, stored in the first frame of each segment.
const VERSION: u8 = 1;

const SEGMENT_HEADER: u8 = 0;
const ENTRY: u8 = 1;
const VOTE: u8 = 2;
const COMMITTED: u8 = 3;
const TRUNCATED: u8 = 4;
const PURGED: u8 = 5;

/// The location of an entry's record within its segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryLocation {
    /// Index of the entry.
    pub index: u64,
    /// Byte offset from the start of the segment.
    pub offset: u32,
    /// Length of the record in bytes.
    pub length: u32,
}

/// A decoded item of a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// The segment header, with the previous segment's end offset.
    SegmentHeader(u32),
    /// The location of an entry.
    Entry(EntryLocation),
    /// Any record other than an entry.
    Record(Record),
}

/// The result of parsing a segment at an offset.
#[derive(Debug, PartialEq, Eq)]
pub enum ParseResult {
    /// A valid frame and the offset of the next one.
    Frame(Vec<Item>, usize),
    /// The rest of the segment is unwritten.
    Unwritten,
    /// A torn last write.
    Torn,
    /// Corrupt data, with a description.
    Damaged(&'static str),
}

/// A frame under construction.
pub struct Frame {
    bytes: Vec<u8>,
    locations: Vec<EntryLocation>,
    offset: u32,
}

impl Frame {
    /// Creates an empty frame to be written at `offset`.
    #[must_use]
    pub fn new(offset: u32, capacity: usize) -> Self {
        let mut bytes = Vec::with_capacity(HEADER_BYTES + capacity + ALIGNMENT);
        bytes.resize(HEADER_BYTES, 0);
        Self { bytes, locations: Vec::new(), offset }
    }

    /// Adds the segment header.
    pub fn add_segment_header(&mut self, previous_end: u32) {
        self.bytes.extend([SEGMENT_HEADER, VERSION]);
        self.bytes.extend(previous_end.to_le_bytes());
    }

    /// Adds a record.
    pub fn add(&mut self, record: &Record) {
        match record {
            Record::Entry(index, entry) => {
                self.bytes.push(ENTRY);
                self.bytes.extend(index.to_le_bytes());
                let length = self.add_length_prefixed(entry);
                let offset = self.offset + length32(self.bytes.len()) - length;
                self.locations.push(EntryLocation { index: *index, offset, length });
            }
            Record::Vote(vote) => {
                self.bytes.push(VOTE);
                self.add_length_prefixed(vote);
            }
            Record::Committed(position) => {
                self.bytes.push(COMMITTED);
                self.add_length_prefixed(position);
            }
            Record::Truncated(from) => {
                self.bytes.push(TRUNCATED);
                self.bytes.extend(from.to_le_bytes());
            }
            Record::Purged(upto, position) => {
                self.bytes.push(PURGED);
                self.bytes.extend(upto.to_le_bytes());
                self.add_length_prefixed(position);
            }
        }
    }

    fn add_length_prefixed(&mut self, bytes: &[u8]) -> u32 {
        let length = length32(bytes.len());
        self.bytes.extend(length.to_le_bytes());
        self.bytes.extend_from_slice(bytes);
        length
    }

    /// Finishes the frame for segment `sequence`. Returns its bytes and the locations of its
    /// entries.
    #[must_use]
    pub fn seal(mut self, sequence: u64) -> (Vec<u8>, Vec<EntryLocation>) {
        let (header, body) = self.bytes.split_at_mut(HEADER_BYTES);
        let length = length32(body.len()).to_le_bytes();
        let checksum = crc32fast::hash(body).to_le_bytes();
        header[..4].copy_from_slice(&length);
        header[4..8].copy_from_slice(&checksum);
        let checksum = header_checksum(&header[..8], sequence, self.offset).to_le_bytes();
        header[8..12].copy_from_slice(&checksum);
        header[12..].copy_from_slice(&MAGIC);
        self.bytes.push(END_MARKER);
        self.bytes.resize(self.bytes.len().next_multiple_of(ALIGNMENT), 0);
        (self.bytes, self.locations)
    }
}

/// An upper bound on the size of a frame with a body of `body` bytes.
#[must_use]
pub const fn max_frame_bytes(body: usize) -> usize {
    HEADER_BYTES + body + 1 + ALIGNMENT
}

/// Converts a length or offset to `u32`. It always fits, because segments are far smaller than 4
/// GiB.
fn length32(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}

fn header_checksum(start: &[u8], sequence: u64, offset: u32) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(start);
    hasher.update(&sequence.to_le_bytes());
    hasher.update(&offset.to_le_bytes());
    hasher.finalize()
}

/// The body's length and checksum, if there is a valid header at `offset`.
fn parse_header(segment: &[u8], offset: usize, sequence: u64) -> Option<(usize, u32)> {
    let header = segment.get(offset..offset + HEADER_BYTES)?;
    let read_u32 =
        |at: usize| header[at..].first_chunk::<4>().map(|bytes| u32::from_le_bytes(*bytes));
    let is_valid = header[12..] == MAGIC
        && read_u32(8)? == header_checksum(&header[..8], sequence, length32(offset));
    is_valid.then_some((usize::try_from(read_u32(0)?).ok()?, read_u32(4)?))
}

/// The body of the frame at `offset`, if the frame is valid.
fn parse_body(segment: &[u8], offset: usize, sequence: u64) -> Option<&[u8]> {
    let (length, checksum) = parse_header(segment, offset, sequence)?;
    let body = segment.get(offset + HEADER_BYTES..offset + HEADER_BYTES + length)?;
    let end = *segment.get(offset + HEADER_BYTES + length)?;
    (end == END_MARKER && crc32fast::hash(body) == checksum).then_some(body)
}

/// Parses the frame at `offset`, distinguishing unwritten space, a torn write and corruption.
#[must_use]
pub fn parse_at(segment: &[u8], offset: usize, sequence: u64) -> ParseResult {
    if let Some(body) = parse_body(segment, offset, sequence) {
        let next = (offset + HEADER_BYTES + body.len() + 1).next_multiple_of(ALIGNMENT);
        return parse_items(body, offset + HEADER_BYTES)
            .map_or(ParseResult::Damaged("a part of it is malformed"), |items| {
                ParseResult::Frame(items, next)
            });
    }
    let rest = segment.get(offset..).unwrap_or_default();
    if is_zero(rest) {
        return ParseResult::Unwritten;
    }
    let has_later_frame = (offset + ALIGNMENT..segment.len())
        .step_by(ALIGNMENT)
        .any(|later| parse_body(segment, later, sequence).is_some());
    if has_later_frame {
        return ParseResult::Damaged("its checksum does not match, and more was written after it");
    }
    if is_torn(segment, offset, sequence) {
        ParseResult::Torn
    } else {
        ParseResult::Damaged("its checksum does not match")
    }
}

/// Whether an invalid last frame is torn, meaning that part of it never reached the disk.
fn is_torn(segment: &[u8], offset: usize, sequence: u64) -> bool {
    let rest = &segment[offset..];
    match parse_header(segment, offset, sequence) {
        Some((length, _)) => {
            let end = HEADER_BYTES + length;
            rest.get(end).is_none_or(|byte| *byte == 0)
                || has_zero_sector(segment, offset, offset + end)
        }
        // The header's sector was not written, or the write ended within the header.
        None => {
            is_zero(&rest[..HEADER_BYTES.min(rest.len())])
                || rest.len() < HEADER_BYTES
                || (rest[12..HEADER_BYTES] != MAGIC && is_zero(&rest[HEADER_BYTES..]))
        }
    }
}

fn has_zero_sector(segment: &[u8], from: usize, to: usize) -> bool {
    let first = from / SECTOR_BYTES * SECTOR_BYTES;
    (first..to)
        .step_by(SECTOR_BYTES)
        .any(|sector| is_zero(&segment[sector.max(from)..(sector + SECTOR_BYTES).min(to)]))
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Decodes a frame body that starts at offset `base` of its segment.
fn parse_items(body: &[u8], base: usize) -> Option<Vec<Item>> {
    let mut items = Vec::new();
    let mut cursor = Cursor { bytes: body, offset: base };
    while let [kind] = *cursor.take(1).unwrap_or_default() {
        items.push(match kind {
            SEGMENT_HEADER if *cursor.take(1)? == [VERSION] => {
                Item::SegmentHeader(u32::from_le_bytes(*cursor.take(4)?.first_chunk()?))
            }
            ENTRY => {
                let index = cursor.read_u64()?;
                let length = cursor.read_length()?;
                let offset = length32(cursor.offset);
                cursor.take(length)?;
                Item::Entry(EntryLocation { index, offset, length: length32(length) })
            }
            VOTE => Item::Record(Record::Vote(cursor.read_length_prefixed()?)),
            COMMITTED => Item::Record(Record::Committed(cursor.read_length_prefixed()?)),
            TRUNCATED => Item::Record(Record::Truncated(cursor.read_u64()?)),
            PURGED => {
                Item::Record(Record::Purged(cursor.read_u64()?, cursor.read_length_prefixed()?))
            }
            _ => return None,
        });
    }
    Some(items)
}

/// A cursor over the unread part of a frame body.
struct Cursor<'a> {
    bytes: &'a [u8],
    offset: usize,
}

impl<'a> Cursor<'a> {
    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (bytes, rest) = self.bytes.split_at_checked(count)?;
        self.bytes = rest;
        self.offset += count;
        Some(bytes)
    }

    fn read_u64(&mut self) -> Option<u64> {
        self.take(8)?.first_chunk().map(|bytes| u64::from_le_bytes(*bytes))
    }

    fn read_length(&mut self) -> Option<usize> {
        usize::try_from(u32::from_le_bytes(*self.take(4)?.first_chunk()?)).ok()
    }

    fn read_length_prefixed(&mut self) -> Option<Vec<u8>> {
        let length = self.read_length()?;
        self.take(length).map(<[u8]>::to_vec)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEQUENCE: u64 = 7;

    fn frame(offset: usize, records: &[Record]) -> Vec<u8> {
        let mut frame = Frame::new(length32(offset), 0);
        records.iter().for_each(|record| frame.add(record));
        frame.seal(SEQUENCE).0
    }

    /// A segment with three frames, and their offsets. The last frame spans several sectors.
    fn segment() -> (Vec<u8>, [usize; 3]) {
        let writes = [
            vec![Record::Vote(b"vote".to_vec())],
            vec![Record::Entry(1, vec![1; 40])],
            vec![
                Record::Entry(2, vec![2; 900]),
                Record::Entry(3, (1..=250).cycle().take(700).collect()),
            ],
        ];
        let mut bytes = Vec::new();
        let offsets = writes.map(|records| {
            let start = bytes.len();
            bytes.extend(frame(start, &records));
            start
        });
        bytes.resize(4096, 0);
        (bytes, offsets)
    }

    #[test]
    fn frame_round_trips() {
        let records = [
            Record::Vote(b"v".to_vec()),
            Record::Committed(b"c".to_vec()),
            Record::Truncated(9),
            Record::Purged(3, b"p".to_vec()),
        ];
        let mut complete = Frame::new(0, 0);
        complete.add_segment_header(4711);
        records.iter().for_each(|record| complete.add(record));
        complete.add(&Record::Entry(8, b"entry".to_vec()));
        let (bytes, locations) = complete.seal(SEQUENCE);
        let ParseResult::Frame(items, next) = parse_at(&bytes, 0, SEQUENCE) else {
            panic!("no frame")
        };
        let expected = [Item::SegmentHeader(4711)]
            .into_iter()
            .chain(records.map(Item::Record))
            .chain([Item::Entry(locations[0])]);
        assert_eq!(items, expected.collect::<Vec<_>>());
        assert_eq!(next, bytes.len());
        let from = locations[0].offset as usize;
        let length = locations[0].length as usize;
        assert_eq!(&bytes[from..from + length], b"entry");
        assert_eq!(
            parse_at(&bytes, 0, SEQUENCE + 1),
            ParseResult::Damaged("its checksum does not match"),
            "a frame from another segment is rejected"
        );
    }

    #[test]
    fn last_write_truncated_at_any_byte_is_incomplete() {
        let (complete, [_, _, last]) = segment();
        let end = complete.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        for cut in last + 1..=end {
            let mut bytes = complete.clone();
            bytes[cut..].fill(0);
            assert_eq!(
                parse_at(&bytes, last, SEQUENCE),
                ParseResult::Torn,
                "cut at {cut} of {end}"
            );
        }
        let mut bytes = complete;
        bytes[last..].fill(0);
        assert_eq!(parse_at(&bytes, last, SEQUENCE), ParseResult::Unwritten);
    }

    #[test]
    fn last_write_with_a_missing_sector_is_incomplete() {
        let (complete, [_, _, last]) = segment();
        for sector in (0..4).map(|read_u32| read_u32 * SECTOR_BYTES) {
            let mut bytes = complete.clone();
            bytes[sector.max(last)..sector + SECTOR_BYTES].fill(0);
            assert_eq!(
                parse_at(&bytes, last, SEQUENCE),
                ParseResult::Torn,
                "missing sector at offset {sector}"
            );
        }
    }

    #[test]
    fn any_flipped_bit_is_reported_as_corruption() {
        let (complete, offsets) = segment();
        for (read_u32, start) in offsets.into_iter().enumerate() {
            let end = offsets.get(read_u32 + 1).copied().unwrap_or(complete.len());
            let ParseResult::Frame(..) = parse_at(&complete, start, SEQUENCE) else {
                panic!("no frame at {start}")
            };
            let used = complete[start..end].iter().rposition(|byte| *byte != 0).unwrap_or(0);
            for bit in 0..(used + 1) * 8 {
                let mut bytes = complete.clone();
                bytes[start + bit / 8] ^= 1 << (bit % 8);
                assert!(
                    matches!(parse_at(&bytes, start, SEQUENCE), ParseResult::Damaged(_)),
                    "bit {bit} of write {read_u32}"
                );
            }
        }
    }
}
