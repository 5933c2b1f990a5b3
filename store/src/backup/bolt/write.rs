//! Writes a complete bbolt file from sorted buckets with sorted keys.

use std::io::{self, Seek, SeekFrom, Write};

use super::page::{self, Kind, Meta, PAGE_BYTES, PageBuilder};

/// ID of the freelist page, which follows the two meta pages.
const FREELIST_PAGE: u64 = 2;

/// Builds a bbolt file. The file is not a valid database until [`Writer::finish`] returns.
pub struct Writer<W> {
    pages: Pages<W>,
    buckets: Tree,
}

impl<W: Write + Seek> Writer<W> {
    /// Starts a database at offset 0 of `file`.
    pub fn new(mut file: W) -> io::Result<Self> {
        file.seek(SeekFrom::Start(FREELIST_PAGE * PAGE_BYTES as u64))?;
        let mut pages = Pages { file, next: FREELIST_PAGE };
        pages.put(page::encode_header(FREELIST_PAGE, Kind::Freelist, 0, 0))?;
        Ok(Self { pages, buckets: Tree::default() })
    }

    /// Writes a bucket. `fill` receives a function that appends a key-value pair. Bucket names and
    /// keys must be in ascending order.
    pub fn bucket<E: From<io::Error>>(
        &mut self,
        name: &[u8],
        fill: impl FnOnce(&mut dyn FnMut(&[u8], &[u8]) -> io::Result<()>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut tree = Tree::default();
        fill(&mut |key, value| tree.add(&mut self.pages, 0, 0, key, value))?;
        // The bucket header: root page ID and a sequence number, which etcd does not use.
        let bucket_header = [tree.finish(&mut self.pages)?.to_le_bytes(), [0; 8]].concat();
        Ok(self.buckets.add(&mut self.pages, 0, 1, name, &bucket_header)?)
    }

    /// Writes the meta pages and returns the file and its size in bytes. Does not sync the file.
    pub fn finish(mut self) -> io::Result<(W, u64)> {
        let root = self.buckets.finish(&mut self.pages)?;
        let Pages { mut file, next: pages } = self.pages;
        file.seek(SeekFrom::Start(0))?;
        for transaction in [2, 1] {
            let meta = Meta {
                page_bytes: PAGE_BYTES as u32,
                root,
                freelist: FREELIST_PAGE,
                pages,
                transaction,
            };
            file.write_all(&pad_to_page(meta.encode()))?;
        }
        file.flush()?;
        Ok((file, pages * PAGE_BYTES as u64))
    }
}

fn pad_to_page(mut page: Vec<u8>) -> Vec<u8> {
    page.resize(page.len().next_multiple_of(PAGE_BYTES), 0);
    page
}

/// Writes pages sequentially and assigns their IDs.
struct Pages<W> {
    file: W,
    next: u64,
}

impl<W: Write> Pages<W> {
    fn put(&mut self, page: Vec<u8>) -> io::Result<u64> {
        let id = self.next;
        let page = pad_to_page(page);
        self.file.write_all(&page)?;
        self.next += (page.len() / PAGE_BYTES) as u64;
        Ok(id)
    }
}

/// A tree under construction. Only the rightmost page of each level is in memory, ordered from leaf
/// to root.
struct Tree {
    levels: Vec<PageBuilder>,
}

impl Default for Tree {
    fn default() -> Self {
        Self { levels: vec![PageBuilder::new(Kind::Leaf)] }
    }
}

impl Tree {
    /// Appends an element to a level. A full page is written out and referenced from the parent
    /// level.
    fn add<W: Write>(
        &mut self,
        pages: &mut Pages<W>,
        level: usize,
        child_or_flags: u64,
        key: &[u8],
        value: &[u8],
    ) -> io::Result<()> {
        let Some(full) =
            self.levels.get_mut(level).and_then(|builder| builder.add(child_or_flags, key, value))
        else {
            return Ok(());
        };
        let id = pages.put(full.encode(pages.next))?;
        if level + 1 == self.levels.len() {
            self.levels.push(PageBuilder::new(Kind::Branch));
        }
        self.add(pages, level + 1, id, full.first_key(), &[])
    }

    /// Writes the remaining pages and returns the root page ID.
    fn finish<W: Write>(mut self, pages: &mut Pages<W>) -> io::Result<u64> {
        let mut level = 0;
        loop {
            let last = std::mem::replace(&mut self.levels[level], PageBuilder::new(Kind::Branch));
            let id = pages.put(last.encode(pages.next))?;
            level += 1;
            if level == self.levels.len() {
                return Ok(id);
            }
            self.add(pages, level, id, last.first_key(), &[])?;
        }
    }
}
