//! Encodes and decodes single pages. No I/O.
//!
//! A page starts with its ID, its type, its element count and the number of overflow pages that
//! follow it. The elements come next, 16 bytes each, followed by their keys and values. Integers
//! are little-endian, as on every machine that etcd targets.

use std::ops::Range;

use super::Error;

/// Page size of the files that this module writes.
pub const PAGE_BYTES: usize = 4096;
/// Size of the page header in bytes.
pub const HEADER_BYTES: usize = 16;
/// Size of an element header in bytes, excluding its key and value.
const ELEMENT_BYTES: usize = 16;
/// Identifies a bbolt meta page.
const MAGIC: u32 = 0xED0C_DAED;
/// The only format version that bbolt has used.
const VERSION: u32 = 2;
/// Size of the meta fields in bytes, excluding the checksum.
const META_BYTES: usize = 56;

/// The page type flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// References child pages.
    Branch = 0x01,
    /// Holds keys and values.
    Leaf = 0x02,
    /// Holds the file's metadata.
    Meta = 0x04,
    /// The freelist of unused pages.
    Freelist = 0x10,
}

/// A meta page: one of the first two pages of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Meta {
    /// Page size in bytes.
    pub page_bytes: u32,
    /// Root page of the tree of buckets.
    pub root: u64,
    /// ID of the freelist page.
    pub freelist: u64,
    /// Number of pages in the file.
    pub pages: u64,
    /// Transaction ID. The meta page with the higher ID is current.
    pub transaction: u64,
}

impl Meta {
    /// Encodes the meta page, without padding.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut page = encode_header(self.transaction % 2, Kind::Meta, 0, 0);
        for field in [MAGIC, VERSION, self.page_bytes, 0] {
            page.extend_from_slice(&field.to_le_bytes());
        }
        // The zero is the root bucket's sequence number, which etcd does not use.
        for field in [self.root, 0, self.freelist, self.pages, self.transaction] {
            page.extend_from_slice(&field.to_le_bytes());
        }
        page.extend_from_slice(&checksum(&page[HEADER_BYTES..]).to_le_bytes());
        page
    }

    /// Decodes a meta page; `None` if its magic number, version or checksum is wrong.
    #[must_use]
    pub fn decode(page: &[u8]) -> Option<Self> {
        let fields = page.get(HEADER_BYTES..HEADER_BYTES + META_BYTES)?;
        let is_valid = u32_at(fields, 0)? == MAGIC
            && u32_at(fields, 4)? == VERSION
            && u64_at(page, HEADER_BYTES + META_BYTES)? == checksum(fields);
        let field = |offset| u64_at(fields, offset);
        let meta = Self {
            page_bytes: u32_at(fields, 8)?,
            root: field(16)?,
            freelist: field(32)?,
            pages: field(40)?,
            transaction: field(48)?,
        };
        is_valid.then_some(meta)
    }
}

/// FNV-1a, which bbolt uses to detect a torn meta page.
fn checksum(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

/// Encodes a page header. `overflow_pages` is the number of overflow pages.
#[must_use]
pub fn encode_header(id: u64, kind: Kind, count: u16, overflow_pages: u32) -> Vec<u8> {
    let mut header = id.to_le_bytes().to_vec();
    header.extend_from_slice(&(kind as u16).to_le_bytes());
    header.extend_from_slice(&count.to_le_bytes());
    header.extend_from_slice(&overflow_pages.to_le_bytes());
    header
}

fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    bytes.get(offset..)?.first_chunk().map(|chunk| u16::from_le_bytes(*chunk))
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    bytes.get(offset..)?.first_chunk().map(|chunk| u32::from_le_bytes(*chunk))
}

/// Reads a little-endian `u64` at offset `offset`; `None` if out of bounds.
#[must_use]
pub fn u64_at(bytes: &[u8], offset: usize) -> Option<u64> {
    bytes.get(offset..)?.first_chunk().map(|chunk| u64::from_le_bytes(*chunk))
}

/// The number of overflow pages that follow a page.
#[must_use]
pub fn overflow_count(page: &[u8]) -> Option<u32> {
    u32_at(page, 12)
}

/// A key-value pair in a leaf page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    /// Whether the value is a bucket header.
    pub is_bucket: bool,
    /// Never empty.
    pub key: &'a [u8],
    /// May be empty.
    pub value: &'a [u8],
}

/// The contents of a branch or leaf page.
#[derive(Debug, PartialEq, Eq)]
pub enum Node<'a> {
    /// Child page IDs, in key order.
    Branch(Vec<u64>),
    /// Keys and values.
    Leaf(Vec<Entry<'a>>),
}

/// Decodes a branch or leaf page, including its overflow pages. Errors name it by `id`.
pub fn decode(id: u64, page: &[u8]) -> Result<Node<'_>, Error> {
    let corrupt = |reason| Error::Corrupt { page: id, reason };
    const TRUNCATED: &str = "it is truncated";
    let kind = u16_at(page, 8).ok_or_else(|| corrupt(TRUNCATED))?;
    let count = usize::from(u16_at(page, 10).ok_or_else(|| corrupt(TRUNCATED))?);
    // The minimum offset of the next key. bbolt stores keys consecutively, and enforcing this
    // prevents overlapping entries.
    let mut min_offset = HEADER_BYTES + count * ELEMENT_BYTES;
    let mut read_element =
        |element: usize, position_offset: usize, key: u32, value: u32| -> Option<(&[u8], &[u8])> {
            let key_start = element
                .checked_add(usize::try_from(u32_at(page, element + position_offset)?).ok()?)?;
            let value_start = key_start.checked_add(usize::try_from(key).ok()?)?;
            let end = value_start.checked_add(usize::try_from(value).ok()?)?;
            let range = |range: Range<usize>| page.get(range);
            let pair = (key_start >= min_offset && value_start > key_start)
                .then_some((range(key_start..value_start)?, range(value_start..end)?));
            min_offset = end;
            pair
        };
    const INVALID_OFFSET: &str = "a key has an invalid offset";
    let elements = (0..count).map(|index| HEADER_BYTES + index * ELEMENT_BYTES);
    if kind == Kind::Branch as u16 {
        let child = |element| {
            read_element(element, 0, u32_at(page, element + 4)?, 0)?;
            u64_at(page, element + 8)
        };
        return elements
            .map(child)
            .collect::<Option<_>>()
            .map(Node::Branch)
            .ok_or_else(|| corrupt(INVALID_OFFSET));
    }
    if kind == Kind::Leaf as u16 {
        let entry = |element| {
            let (key, value) =
                read_element(element, 4, u32_at(page, element + 8)?, u32_at(page, element + 12)?)?;
            Some(Entry { is_bucket: u32_at(page, element)? & 1 == 1, key, value })
        };
        return elements
            .map(entry)
            .collect::<Option<_>>()
            .map(Node::Leaf)
            .ok_or_else(|| corrupt(INVALID_OFFSET));
    }
    Err(corrupt("it is neither a branch nor a leaf page"))
}

/// A branch or leaf page under construction.
#[derive(Debug)]
pub struct PageBuilder {
    kind: Kind,
    elements: Vec<Element>,
    /// Concatenated keys and values.
    data: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
struct Element {
    /// In a branch, the child page ID. In a leaf, 1 for a bucket.
    child_or_flags: u64,
    key_bytes: usize,
    value_bytes: usize,
}

impl PageBuilder {
    /// Creates an empty page of the given type.
    #[must_use]
    pub fn new(kind: Kind) -> Self {
        Self { kind, elements: vec![], data: vec![] }
    }

    /// Appends an element; keys must be in ascending order. `child_or_flags` is the child page ID
    /// in a branch, or 1 for a bucket in a leaf. Returns the completed page if the element starts a
    /// new page.
    ///
    /// As in bbolt's own files, a completed page has at least two elements, so that large elements
    /// share overflow pages. After a split, the new branch page also starts with two elements,
    /// because bbolt assumes that minimum when it modifies the file.
    pub fn add(&mut self, child_or_flags: u64, key: &[u8], value: &[u8]) -> Option<Self> {
        let bytes = HEADER_BYTES
            + (self.elements.len() + 1) * ELEMENT_BYTES
            + self.data.len()
            + key.len()
            + value.len();
        let full = match self.kind {
            _ if bytes <= PAGE_BYTES => None,
            Kind::Branch => (self.elements.len() > 2).then(|| self.split_before_last()),
            _ => (self.elements.len() > 1).then(|| std::mem::replace(self, Self::new(self.kind))),
        };
        self.elements.push(Element {
            child_or_flags,
            key_bytes: key.len(),
            value_bytes: value.len(),
        });
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
        full
    }

    /// Splits off and returns all elements except the last.
    fn split_before_last(&mut self) -> Self {
        let last = self.elements.split_off(self.elements.len() - 1);
        let bytes: usize = last.iter().map(|last| last.key_bytes + last.value_bytes).sum();
        let data = self.data.split_off(self.data.len() - bytes);
        std::mem::replace(self, Self { kind: self.kind, elements: last, data })
    }

    /// The first key; empty if the page has no elements.
    #[must_use]
    pub fn first_key(&self) -> &[u8] {
        self.elements.first().and_then(|first| self.data.get(..first.key_bytes)).unwrap_or_default()
    }

    /// Encodes the page under ID `id`, with overflow pages as needed. The length is a multiple of
    /// the page size.
    #[must_use]
    pub fn encode(&self, id: u64) -> Vec<u8> {
        let bytes = HEADER_BYTES + self.elements.len() * ELEMENT_BYTES + self.data.len();
        let pages = bytes.div_ceil(PAGE_BYTES);
        // Lengths fit in `u32`: a key is no larger than a request, and a page with overflow pages
        // has at most three elements.
        let to_u32 = |field: usize| u32::try_from(field).unwrap_or(u32::MAX);
        let count = u16::try_from(self.elements.len()).unwrap_or(u16::MAX);
        let mut page = encode_header(id, self.kind, count, to_u32(pages - 1));
        page.reserve(pages * PAGE_BYTES - HEADER_BYTES);
        let mut data_offset = self.elements.len() * ELEMENT_BYTES;
        for element in &self.elements {
            let position = to_u32(data_offset).to_le_bytes();
            let key = to_u32(element.key_bytes).to_le_bytes();
            if self.kind == Kind::Branch {
                page.extend_from_slice(&[position, key].concat());
                page.extend_from_slice(&element.child_or_flags.to_le_bytes());
            } else {
                let is_bucket = u32::from(element.child_or_flags == 1).to_le_bytes();
                page.extend_from_slice(
                    &[is_bucket, position, key, to_u32(element.value_bytes).to_le_bytes()].concat(),
                );
            }
            // Offsets are relative to their element header.
            data_offset = data_offset + element.key_bytes + element.value_bytes - ELEMENT_BYTES;
        }
        page.extend_from_slice(&self.data);
        page.resize(pages * PAGE_BYTES, 0);
        page
    }
}
