//! Reads an untrusted bbolt file.

use std::fs::File;
use std::os::unix::fs::FileExt;

use super::Error;
use super::page::{self, Entry, HEADER_BYTES, Meta, Node};
use crate::limits::PEER_MESSAGE_BYTES_MAX;

/// Supported page sizes. bbolt uses the page size of the machine that created the file.
const PAGE_BYTES: [u32; 7] = [1 << 10, 1 << 11, 1 << 12, 1 << 13, 1 << 14, 1 << 15, 1 << 16];
/// Maximum tree depth. Eight levels would already hold more than any disk.
const LEVELS_MAX: usize = 16;
/// Maximum number of buckets; etcd has ten.
const BUCKETS_MAX: usize = 100;
/// Maximum size of a page with its overflow pages. Larger contents could not be sent to another
/// member.
const NODE_BYTES_MAX: u64 = PEER_MESSAGE_BYTES_MAX as u64;

/// An open bbolt file with a valid meta page.
pub struct Reader {
    file: File,
    meta: Meta,
}

/// A bucket's name and root.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bucket {
    /// The bucket's key in the root bucket.
    pub name: Vec<u8>,
    root: Root,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Root {
    /// The ID of the root page.
    Page(u64),
    /// An inline bucket, whose single page is stored in the bucket's value.
    Inline(Vec<u8>),
}

impl Reader {
    /// Opens a file using its newest valid meta page.
    pub fn open(file: File) -> Result<Self, Error> {
        // The second meta page's offset is the page size, which is unknown if the first meta page
        // is corrupt, so try every size.
        let offsets = [0].into_iter().chain(PAGE_BYTES);
        let metas = offsets.filter_map(|offset| {
            let mut page = [0; HEADER_BYTES + 64];
            file.read_exact_at(&mut page, offset.into()).ok()?;
            Meta::decode(&page).filter(|meta| {
                PAGE_BYTES.contains(&meta.page_bytes) && (offset == 0 || offset == meta.page_bytes)
            })
        });
        let meta = metas.max_by_key(|meta| meta.transaction).ok_or(Error::NotBbolt)?;
        let length = file.metadata()?.len();
        match meta.pages.checked_mul(meta.page_bytes.into()) {
            Some(bytes) if bytes <= length => Ok(Self { file, meta }),
            _ => Err(Error::Corrupt {
                page: 0,
                reason: "the file is shorter than its meta page declares",
            }),
        }
    }

    /// Total size of the pages in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.meta.pages * u64::from(self.meta.page_bytes)
    }

    /// All buckets, sorted by name.
    pub fn buckets(&self) -> Result<Vec<Bucket>, Error> {
        let mut buckets = Vec::new();
        let root = self.meta.root;
        let corrupt = |reason| Error::Corrupt { page: root, reason };
        self.walk(&Root::Page(root), |entry| {
            let page = page::u64_at(entry.value, 0)
                .filter(|_| entry.is_bucket && buckets.len() < BUCKETS_MAX);
            let page = page.ok_or_else(|| corrupt("invalid bucket"))?;
            let inline_page = || entry.value.get(16..).unwrap_or_default().to_vec();
            let root = if page == 0 { Root::Inline(inline_page()) } else { Root::Page(page) };
            buckets.push(Bucket { name: entry.key.to_vec(), root });
            Ok::<_, Error>(())
        })?;
        Ok(buckets)
    }

    /// Invokes `visit` for each key-value pair of a bucket, in key order.
    pub fn for_each_pair<E: From<Error>>(
        &self,
        bucket: &Bucket,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        self.walk(&bucket.root, |entry| {
            if entry.is_bucket {
                return Err(Error::Corrupt { page: 0, reason: "unexpected nested bucket" }.into());
            }
            visit(entry.key, entry.value)
        })
    }

    fn walk<E: From<Error>>(
        &self,
        root: &Root,
        visit: impl FnMut(Entry<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut walk =
            Walk { reader: self, pages_left: self.meta.pages, previous_key: vec![], visit };
        match root {
            Root::Page(id) => walk.visit_page(*id, 1),
            Root::Inline(page) if walk.visit_node(0, page)?.is_empty() => Ok(()),
            Root::Inline(_) => Err(Error::Corrupt {
                page: self.meta.root,
                reason: "an inline bucket references other pages",
            }
            .into()),
        }
    }

    /// Reads a page and its overflow pages.
    fn read_page(&self, id: u64) -> Result<Vec<u8>, Error> {
        let corrupt = |reason| Error::Corrupt { page: id, reason };
        let page_bytes = u64::from(self.meta.page_bytes);
        let is_in_file =
            |pages: u64| id > 1 && id.checked_add(pages).is_some_and(|end| end <= self.meta.pages);
        if !is_in_file(1) {
            return Err(corrupt("it is outside the file"));
        }
        let mut header = [0; HEADER_BYTES];
        self.file.read_exact_at(&mut header, id * page_bytes)?;
        let pages = 1 + u64::from(page::overflow_count(&header).unwrap_or_default());
        if page::u64_at(&header, 0) != Some(id)
            || !is_in_file(pages)
            || pages * page_bytes > NODE_BYTES_MAX
        {
            return Err(corrupt("its header is invalid"));
        }
        let mut page = vec![0; usize::try_from(pages * page_bytes).unwrap_or_default()];
        self.file.read_exact_at(&mut page, id * page_bytes)?;
        Ok(page)
    }
}

/// The state of a tree traversal.
struct Walk<'a, C> {
    reader: &'a Reader,
    /// Remaining page budget, which bounds the traversal if references form a cycle.
    pages_left: u64,
    /// The previous key, for checking the order.
    previous_key: Vec<u8>,
    visit: C,
}

impl<C> Walk<'_, C> {
    /// Traverses a subtree. Only child IDs, not page contents, are kept during recursion.
    fn visit_page<E: From<Error>>(&mut self, id: u64, level: usize) -> Result<(), E>
    where
        C: FnMut(Entry<'_>) -> Result<(), E>,
    {
        let page = self.reader.read_page(id)?;
        let pages = page.len() as u64 / u64::from(self.reader.meta.page_bytes);
        let corrupt = |reason| Error::Corrupt { page: id, reason };
        self.pages_left = self
            .pages_left
            .checked_sub(pages)
            .ok_or_else(|| corrupt("page references form a cycle"))?;
        let children = self.visit_node(id, &page)?;
        drop(page);
        if level == LEVELS_MAX && !children.is_empty() {
            return Err(corrupt("the tree is too deep").into());
        }
        children.into_iter().try_for_each(|child| self.visit_page(child, level + 1))
    }

    /// Invokes the callback for each entry of a leaf, or returns the children of a branch.
    fn visit_node<E: From<Error>>(&mut self, id: u64, page: &[u8]) -> Result<Vec<u64>, E>
    where
        C: FnMut(Entry<'_>) -> Result<(), E>,
    {
        let corrupt = |reason| Error::Corrupt { page: id, reason };
        let entries = match page::decode(id, page)? {
            Node::Branch(children) => return Ok(children),
            Node::Leaf(entries) => entries,
        };
        for entry in entries {
            if entry.key <= self.previous_key.as_slice() {
                return Err(corrupt("its keys are not in order").into());
            }
            self.previous_key.clear();
            self.previous_key.extend_from_slice(entry.key);
            (self.visit)(entry)?;
        }
        Ok(vec![])
    }
}
