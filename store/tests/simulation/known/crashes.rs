//! Power failures of a single-member cluster during a write and during a flush.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use kontiki_proto::etcdserverpb as pb;
use kontiki_store::kv::Kv;

use super::steps::open_state;
use crate::cluster::Cluster;

/// How long a sync takes.
const SYNC_MS: u64 = 8;
/// The flush's MANIFEST update is truncated at each multiple of 1/`PARTS` of its length.
const PARTS: u64 = 8;

/// Cuts the power at each millisecond from a request until after its response. Every write that a
/// client could have observed must survive.
pub fn single_member_keeps_acknowledged_writes_after_power_loss(root: &Path) -> Result<()> {
    let (mut cluster, [member]) = Cluster::start_with_leader(root, |_| {})?;
    let mut lost = 0;
    let mut acknowledged_count = 0;
    for elapsed_ms in 1..SYNC_MS + 4 {
        *cluster.members[member].disk.stall_ms.lock() = SYNC_MS;
        let before = cluster.running_handle(member)?.revision();
        let write = cluster.start_put(member, "key")?;
        cluster.advance(elapsed_ms);
        let is_acknowledged = write.take().transpose()?.is_some();
        let acknowledged =
            cluster.running_handle(member)?.revision().max(before + i64::from(is_acknowledged));
        cluster.stop(member)?;
        cluster.restart(member, |_| {})?;
        let (after, _) = cluster.contents(member)?;
        ensure!(
            after >= acknowledged,
            "revision {acknowledged} was visible {elapsed_ms} ms after a write, but only revision \
             {after} survived"
        );
        lost += u32::from(after == before);
        acknowledged_count += u32::from(is_acknowledged);
    }
    ensure!(
        lost > 0 && acknowledged_count > 0,
        "expected power cuts both before and after the sync: {lost} lost, {acknowledged_count} \
         acknowledged"
    );
    Ok(())
}

/// Defragmentation flushes data that was only durable in the log. The new SST files take effect
/// once RocksDB's MANIFEST lists them; the crash keeps none, part or all of that update.
pub fn crash_during_defragmentation_applies_entries_exactly_once(root: &Path) -> Result<()> {
    let mut revisions = BTreeSet::new();
    for part in 0..=PARTS {
        let (mut cluster, [member]) =
            Cluster::start_with_leader(&root.join(part.to_string()), |_| {})?;
        let defragment = |cluster: &mut Cluster| -> Result<u64> {
            cluster.call(member, |handle| async move { handle.defragment().await })??;
            Ok(std::fs::metadata(manifest_path(&cluster.members[member].data_dir())?)?.len())
        };
        cluster.write(member, "key", 3)?;
        let start = defragment(&mut cluster)?;
        cluster.write(member, "key", 3)?;
        cluster.call(member, |handle| async move {
            handle.compact(pb::CompactionRequest { revision: 6, physical: false }).await
        })??;
        let before = cluster.contents(member)?;
        let end = defragment(&mut cluster)?;

        cluster.stop(member)?;
        let data_dir = cluster.members[member].data_dir();
        std::fs::File::options()
            .write(true)
            .open(manifest_path(&data_dir)?)?
            .set_len(start + (end - start) * part / PARTS)?;
        revisions.insert(open_state(&data_dir)?.current_revision());
        cluster.restart(member, |_| {})?;
        let after = cluster.contents(member)?;
        ensure!(
            after == before,
            "revision and hash changed from {before:?} to {after:?} with {part}/{PARTS} of the \
             update"
        );
    }
    ensure!(
        revisions == BTreeSet::from([4, 7]),
        "expected states from before and after the flush, found revisions {revisions:?}"
    );
    Ok(())
}

fn manifest_path(data_dir: &Path) -> Result<PathBuf> {
    let resolve_current = |directory: PathBuf| -> Result<PathBuf> {
        let name =
            std::fs::read_to_string(directory.join("CURRENT")).context("nothing is named")?;
        Ok(directory.join(name.trim()))
    };
    resolve_current(resolve_current(data_dir.join("state"))?)
}
