//! The target for etcd snapshots. The input is a bbolt file from its root page on; the target adds
//! a valid meta page.

use std::{fs, net::SocketAddr};

use anyhow::Result;
use kontiki_proto::mvccpb::KeyValue;
use kontiki_store::{
    Options,
    backup::{self, RestoreOptions},
};
use prost::Message;

use crate::Seeds;

/// The smallest page size, so that few mutations hit padding.
const PAGE_BYTES: usize = 1024;
/// The size of a page header, and of an element.
const HEADER_BYTES: usize = 16;
const ROOT: u64 = 2;
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;

pub fn run(input: &[u8]) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("snapshot");
    let pages = ROOT + input.len().div_ceil(PAGE_BYTES) as u64;
    fs::write(&file, [meta(pages), meta(pages), input.to_vec()].map(padded).concat())?;
    backup::status(&file, true)?;
    // A restore only records the address.
    let peer = SocketAddr::from(([192, 0, 2, 1], 2380));
    let mut options = Options::new("fuzz", directory.path().join("store"), peer, peer);
    options.initial_cluster = vec![("fuzz".to_owned(), format!("https://{peer}"))];
    backup::restore(
        &file,
        RestoreOptions { skip_hash_check: true, bump_revision: Some(1) },
        &options,
    )?;
    Ok(())
}

pub fn seeds() -> Seeds {
    let revision = |revision: i64| [&revision.to_be_bytes()[..], b"_", &[0; 8]].concat();
    let put = KeyValue {
        key: "k".into(),
        create_revision: 2,
        mod_revision: 2,
        version: 1,
        value: "v".into(),
        lease: 1,
    };
    let tombstone = KeyValue { key: "k".into(), ..KeyValue::default() };
    let keys = [
        (revision(2), put.encode_to_vec()),
        ([revision(3), vec![b't']].concat(), tombstone.encode_to_vec()),
    ];
    let inline = |name: &str, key: &str, value: &[u8]| {
        (Vec::from(name), [vec![0; 16], leaf(0, &[(key.into(), value.into())])].concat())
    };
    let buckets = [
        inline("auth", "authRevision", &1_u64.to_be_bytes()),
        inline("authRoles", "r", b"\x0a\x01r\x12\x05\x08\x02\x12\x01k"),
        inline("authUsers", "u", b"\x0a\x01u\x1a\x01r"),
        (Vec::from("key"), [ROOT + 1, 0].map(u64::to_le_bytes).concat()),
        inline("lease", "1", b"\x08\x01\x10\x3c"),
        inline("members", "1", br#"{"id":1,"peerURLs":[]}"#),
        inline("meta", "scheduledCompactRev", &revision(2)),
    ];
    let key = revision(2);
    let element = [HEADER_BYTES as u32, key.len() as u32].map(u32::to_le_bytes).concat();
    let branch =
        [header(ROOT + 1, BRANCH, 1), element, (ROOT + 2).to_le_bytes().to_vec(), key].concat();
    Ok(vec![[padded(leaf(ROOT, &buckets)), padded(branch), leaf(ROOT + 2, &keys)].concat()])
}

fn padded(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.resize(bytes.len().next_multiple_of(PAGE_BYTES), 0);
    bytes
}

fn header(id: u64, kind: u16, elements: u16) -> Vec<u8> {
    [id.to_le_bytes().to_vec(), [kind, elements, 0, 0].map(u16::to_le_bytes).concat()].concat()
}

fn meta(pages: u64) -> Vec<u8> {
    let magic = 0xED0C_DAED_u32;
    let version = 2;
    let mut fields = [magic, version, PAGE_BYTES as u32, 0].map(u32::to_le_bytes).concat();
    fields.extend([ROOT, 0, 0, pages, 1].map(u64::to_le_bytes).concat());
    let fnv = fields.iter().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    });
    [header(0, META, 0), fields, fnv.to_le_bytes().to_vec()].concat()
}

/// The entries of the root page are buckets.
fn leaf(id: u64, entries: &[(Vec<u8>, Vec<u8>)]) -> Vec<u8> {
    let mut page = header(id, LEAF, entries.len() as u16);
    let mut data = Vec::<u8>::new();
    for (index, (key, value)) in entries.iter().enumerate() {
        let offset = (entries.len() - index) * HEADER_BYTES + data.len();
        page.extend(
            [usize::from(id == ROOT), offset, key.len(), value.len()]
                .map(|field| (field as u32).to_le_bytes())
                .concat(),
        );
        data.extend(key.iter().chain(value));
    }
    [page, data].concat()
}
