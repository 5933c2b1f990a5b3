//! Tests that files round-trip and that the reader terminates on corrupt files.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;

use proptest::prelude::*;

use super::page::{self, Kind, Meta, PAGE_BYTES};
use super::*;

type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;
type Buckets = BTreeMap<Vec<u8>, Pairs>;

fn encode(buckets: &Buckets) -> Vec<u8> {
    let mut writer = Writer::new(std::io::Cursor::new(vec![])).unwrap();
    for (name, pairs) in buckets {
        writer
            .bucket(name, |put| pairs.iter().try_for_each(|(key, value)| put(key, value)))
            .unwrap();
    }
    let (file, bytes) = writer.finish().unwrap();
    assert_eq!(file.get_ref().len() as u64, bytes);
    file.into_inner()
}

fn file(bytes: &[u8]) -> File {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).unwrap();
    file
}

fn read(bytes: &[u8]) -> Result<Buckets, Error> {
    let reader = Reader::open(file(bytes))?;
    let mut buckets = Buckets::new();
    for bucket in reader.buckets()? {
        let mut pairs = Pairs::new();
        reader.for_each_pair(&bucket, |key, value| {
            assert!(
                pairs.insert(key.to_vec(), value.to_vec()).is_none(),
                "each key is returned once"
            );
            Ok::<_, Error>(())
        })?;
        buckets.insert(bucket.name, pairs);
    }
    Ok(buckets)
}

/// Three buckets: a three-level tree, values larger than a page, and an empty bucket.
fn sample() -> Buckets {
    let many =
        (0..40_000_u32).map(|number| (number.to_be_bytes().to_vec(), b"value".to_vec())).collect();
    let long = (1..9_u8)
        .map(|number| (vec![number; 300], vec![number; 3000 * usize::from(number)]))
        .collect();
    Buckets::from([
        (b"empty".to_vec(), Pairs::new()),
        (b"long".to_vec(), long),
        (b"many".to_vec(), many),
    ])
}

#[test]
fn buckets_round_trip() {
    let sample = sample();
    assert_eq!(read(&encode(&sample)).unwrap(), sample);
    assert_eq!(read(&encode(&Buckets::new())).unwrap(), Buckets::new());
}

/// bbolt cannot delete from a branch with a single child.
#[test]
fn every_branch_has_at_least_two_children() {
    let file = encode(&sample());
    let is_branch = |page: &&[u8]| {
        page::decode(0, page).is_ok_and(|node| matches!(node, page::Node::Branch(_)))
    };
    let branches: Vec<_> = file.chunks(PAGE_BYTES).filter(is_branch).collect();
    assert!(branches.len() > 2, "the sample has more than one level of branch pages");
    assert!(branches.iter().all(|page| u16::from_le_bytes([page[10], page[11]]) > 1));
}

#[test]
fn leaf_pages_are_filled_to_capacity() {
    let pairs: Pairs =
        (0..300_u32).map(|number| (number.to_be_bytes().to_vec(), vec![1; 1300])).collect();
    let file = encode(&Buckets::from([(b"thirds".to_vec(), pairs)]));
    let is_full_leaf = |page: &&[u8]| {
        matches!(
            page::decode(0, page),
            Ok(page::Node::Leaf(entries)) if entries.len() == 3,
        )
    };
    assert_eq!(file.chunks(PAGE_BYTES).filter(is_full_leaf).count(), 100);
}

#[test]
fn inline_bucket_is_read() {
    let mut inline_page = page::PageBuilder::new(Kind::Leaf);
    assert!(inline_page.add(0, b"key", b"value").is_none());
    let bucket_header = [&[0; 16], inline_page.encode(0).as_slice()].concat();
    let mut buckets = page::PageBuilder::new(Kind::Leaf);
    assert!(buckets.add(1, b"bucket", &bucket_header).is_none());
    let root = buckets.encode(2);
    let pages = 2 + (root.len() / PAGE_BYTES) as u64;
    let mut file = Vec::new();
    for transaction in [0, 1] {
        file.extend_from_slice(
            &Meta { page_bytes: PAGE_BYTES as u32, root: 2, freelist: 2, pages, transaction }
                .encode(),
        );
        file.resize(file.len().next_multiple_of(PAGE_BYTES), 0);
    }
    file.extend_from_slice(&root);
    let pairs = Pairs::from([(b"key".to_vec(), b"value".to_vec())]);
    assert_eq!(read(&file).unwrap(), Buckets::from([(b"bucket".to_vec(), pairs)]));
}

#[test]
fn one_valid_meta_page_is_enough() {
    let sample = sample();
    let mut file = encode(&sample);
    file[20] ^= 1;
    assert_eq!(read(&file).unwrap(), sample);
    file[PAGE_BYTES + 20] ^= 1;
    assert!(matches!(read(&file), Err(Error::NotBbolt)));
    assert!(matches!(read(b"something else"), Err(Error::NotBbolt)));
}

#[test]
fn truncated_file_is_rejected() {
    let file = encode(&sample());
    for pages in [2, 3, file.len() / PAGE_BYTES - 1] {
        assert!(matches!(read(&file[..pages * PAGE_BYTES]), Err(Error::Corrupt { .. })));
    }
}

#[test]
fn page_cycle_is_rejected() {
    let mut branch = page::PageBuilder::new(Kind::Branch);
    assert!(branch.add(2, b"a", b"").is_none() && branch.add(2, b"b", b"").is_none());
    let mut file =
        Meta { page_bytes: PAGE_BYTES as u32, root: 2, freelist: 2, pages: 1000, transaction: 0 }
            .encode();
    file.resize(2 * PAGE_BYTES, 0);
    file.extend_from_slice(&branch.encode(2));
    file.resize(1000 * PAGE_BYTES, 0);
    assert!(matches!(read(&file), Err(Error::Corrupt { .. })));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// For any page contents, the reader terminates and returns no more data than the file holds.
    #[test]
    fn reader_is_bounded_on_corrupt_pages(
        mutations in proptest::collection::vec((2_usize..12, 0_usize..200, any::<u8>()), 1..12),
        copies in proptest::collection::vec((2_usize..12, 2_usize..12), 0..3),
    ) {
        let many = (0..1000_u32).map(|number| (number.to_be_bytes().to_vec(), b"value".to_vec())).collect();
        let mut mangled = encode(&Buckets::from([(b"many".to_vec(), many)]));
        prop_assert!(mangled.len() >= 12 * PAGE_BYTES);
        for (from, to) in copies {
            mangled.copy_within(from * PAGE_BYTES..(from + 1) * PAGE_BYTES, to * PAGE_BYTES);
            // Fix up the page ID, so that the copy passes the header check.
            mangled[to * PAGE_BYTES] = u8::try_from(to).unwrap();
        }
        for (page, offset, byte) in mutations {
            mangled[page * PAGE_BYTES + offset] = byte;
        }
        if let Ok(buckets) = read(&mangled) {
            for pairs in buckets.values() {
                prop_assert!(
                    pairs.iter()
                        .map(|(key, value)| key.len() + value.len())
                        .sum::<usize>() <= mangled.len()
                );
            }
        }
    }
}
