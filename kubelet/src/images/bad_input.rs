//! Tests that a small archive cannot demand unbounded time or memory.

use std::{io, path::Path};

use super::{compression, layer, tree};

#[test]
fn xz_dictionary_size_is_limited() {
    let read = |dictionary_and_checksum: &str| {
        let parts = [
            "fd377a585a0000016922de3602002101",
            dictionary_and_checksum,
            "01000078000000008316dc8c00011501a96334609042990d010000000001595a",
        ];
        compression::decompress(io::Cursor::new(hex::decode(parts.concat()).unwrap()))
            .and_then(io::read_to_string)
    };
    assert_eq!(read("00000000372797d6").unwrap(), "x", "4 KiB");
    assert!(read("240000005e1fc7f9").is_err(), "1 GiB");
}

#[test]
fn holes_of_an_ignored_sparse_entry_are_not_read() {
    let unpack = |size: u64| {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::GNUSparse);
        header.set_size(0);
        let gnu = header.as_gnu_mut().unwrap();
        gnu.name[0] = b'.';
        gnu.sparse[0].set_offset(size);
        gnu.sparse[0].set_length(0);
        gnu.set_real_size(size);
        header.set_cksum();
        layer::unpack(&header.as_bytes()[..], tempfile::tempdir().unwrap().path())
    };
    unpack(0).unwrap();
    assert!(unpack(1 << 60).unwrap_err().to_string().contains("unexpected sparse contents"));
}

#[test]
fn path_resolution_stops_at_the_kernel_limit() {
    let resolve = |depth| tree::resolve_with(Path::new(&"a/".repeat(depth)), |_| None);
    assert!(resolve(2000).is_ok() && resolve(3000).is_err());
}
