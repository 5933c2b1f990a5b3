//! An open state machine database: its column families and the parts of it that are cached in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use kontiki_proto::etcdserverpb as pb;
use kontiki_proto::kontiki::store::v1 as wire_pb;
use parking_lot::Mutex;
use prost::Message;
use rocksdb::{BoundColumnFamily, ColumnFamilyDescriptor, DBWithThreadMode, ErrorKind, IteratorMode, MultiThreaded, properties};

use super::lookups::Lookups;
use super::rocks::Budget;
use crate::auth::Auth;
use crate::directory::DirectoryGuard;
use crate::log_version::{LogVersion, TooOld, Versions};
use crate::mvcc::counts::Counts;
use crate::raft::types::{LogId, StoredMembership};
use crate::raft::wire;

/// Versions of keys.
pub const KEYS: &str = "keys";
/// Keys by revision.
pub const REVISIONS: &str = "revisions";
/// Leases and the keys attached to them.
pub const LEASES: &str = "leases";
/// Everything else.
pub const META: &str = "meta";

/// Keys in `meta`.
pub const APPLIED: &[u8] = b"applied";
/// The last revision.
pub const REVISION: &[u8] = b"revision";
/// The compacted revision.
pub const COMPACTED: &[u8] = b"compacted";
/// Up to where this member has cleaned up.
pub const CLEANED: &[u8] = b"cleaned";
/// Not empty: a snapshot was restored, and where its revisions go on is not decided yet.
pub const RESTORED: &[u8] = b"restored";
/// The last membership.
pub const MEMBERSHIP: &[u8] = b"membership";
/// The alarms that are raised.
pub const ALARMS: &[u8] = b"alarms";
/// Users, roles and permissions.
pub const AUTH: &[u8] = b"auth";
/// Which API all members serve.
pub const CLUSTER_VERSION: &[u8] = b"cluster-version";
/// The version of the log; not there while it is the first.
pub const LOG_VERSION: &[u8] = b"log-version";
/// Bytes of all versions of all keys, and how many keys there are. What earlier builds noted as `bytes` was too little.
pub const SIZE: &[u8] = b"size";
/// Prefix of members that are gone for ever.
pub const REMOVED: &[u8] = b"removed/";
/// Prefix of what members say about themselves.
pub const ATTRIBUTES: &[u8] = b"attributes/";

/// Why the state cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// RocksDB refused.
    #[error("the state machine's database failed")]
    Rocks(#[from] rocksdb::Error),
    /// Something stored cannot be what was written.
    #[error("the state machine's {0} is damaged")]
    Damaged(&'static str),
    /// A file could not be touched.
    #[error("cannot access the state machine's files")]
    Io(#[from] std::io::Error),
    /// Newer members have written it.
    #[error(transparent)]
    TooOld(#[from] TooOld),
}

impl StateError {
    /// Whether what is stored is no longer what was written: nothing that this member says can be trusted then.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Rocks(error) => error.kind() == ErrorKind::Corruption,
            Self::Damaged(_) => true,
            Self::Io(_) | Self::TooOld(_) => false,
        }
    }
}

/// A lease.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lease {
    /// Granted seconds.
    pub ttl: i64,
    /// Seconds that were left when last noted; zero is all of them.
    pub remaining: i64,
    /// The entry that granted it; zero where that was not noted, by an earlier build or an etcd.
    pub granted: u64,
    /// Keys that go with it.
    pub keys: BTreeSet<Bytes>,
}

impl Lease {
    /// What is stored of it beside its keys.
    #[must_use]
    pub fn record(&self) -> Vec<u8> {
        [self.ttl.to_be_bytes(), self.remaining.to_be_bytes(), self.granted.to_be_bytes()].concat()
    }

    /// Whether what names the entry of a grant means this lease, and not an earlier one with its identifier.
    #[must_use]
    pub fn is_meant(&self, granted: u64) -> bool {
        // What earlier builds stored says nothing of it, on some members perhaps: all must decide the same.
        granted == 0 || self.granted == 0 || granted == self.granted
    }

    /// Takes over what is stored. Earlier builds left out the end.
    fn read(&mut self, record: &[u8]) -> Option<()> {
        let number = |place: usize| record.get(8 * place..)?.first_chunk::<8>().copied();
        self.ttl = i64::from_be_bytes(number(0)?);
        self.remaining = number(1).map_or(0, i64::from_be_bytes);
        self.granted = number(2).map_or(0, u64::from_be_bytes);
        Some(())
    }
}

/// What is kept in memory of a database.
#[derive(Clone, Debug, Default)]
pub struct Memory {
    /// The last revision.
    pub revision: i64,
    /// The revision before which history is gone.
    pub compacted: i64,
    /// Whether the store was restored, and where its revisions go on is not decided yet.
    pub is_restored: bool,
    /// The last applied entry.
    pub applied: Option<LogId>,
    /// The last applied membership.
    pub membership: StoredMembership,
    /// Leases by identifier.
    pub leases: BTreeMap<i64, Lease>,
    /// What members say about themselves.
    pub attributes: BTreeMap<u64, wire_pb::Attributes>,
    /// Alarms: kind and member.
    pub alarms: BTreeSet<(i32, u64)>,
    /// Users, roles and permissions.
    pub auth: Arc<Auth>,
    /// Members that are gone for ever.
    pub removed: BTreeSet<u64>,
    /// Which API all members serve.
    pub cluster_version: wire_pb::ClusterVersion,
    /// The version of the log as of the last applied entry, and how far this member can follow it.
    pub versions: Versions,
    /// What was looked for lately.
    pub lookups: Lookups,
}

impl Memory {
    /// Whether an alarm of a kind is raised by any member.
    #[must_use]
    pub fn alarmed(&self, kind: pb::AlarmType) -> bool {
        self.alarms.iter().any(|(raised, _)| *raised == kind as i32)
    }
}

/// An open database.
pub struct Database {
    /// RocksDB.
    pub db: DBWithThreadMode<MultiThreaded>,
    path: PathBuf,
    /// Set once another one has its place. Dropped after RocksDB, which still writes when it is closed.
    replaced: OnceLock<DirectoryGuard>,
    /// As it is in `meta`; held while that is written.
    size: Mutex<Size>,
    /// The bytes of it, for each put that asks whether there is room.
    bytes: AtomicI64,
    /// How many keys there are where, as far as somebody has asked.
    pub(super) counts: Mutex<Counts>,
    /// Whether history before the compacted revision may be there in part: somebody began to remove it and did not end.
    pub torn: AtomicBool,
}

/// How much there is of keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// Bytes of all versions of all keys.
    pub bytes: i64,
    /// Keys that are there at the last revision.
    pub keys: i64,
}

impl Database {
    /// Opens or creates it.
    pub fn open(path: &Path, budget: &Budget) -> Result<Self, StateError> {
        let mut options = budget.options();
        // All families are flushed together, so that the applied position never runs ahead of them.
        options.set_atomic_flush(true);
        options.set_max_total_wal_size(1 << 20);
        let others = [REVISIONS, LEASES, META].map(|name| ColumnFamilyDescriptor::new(name, budget.column_options()));
        let families = [ColumnFamilyDescriptor::new(KEYS, budget.versions_options())].into_iter().chain(others);
        let db = DBWithThreadMode::open_cf_descriptors(&options, path, families)?;
        let database = Self {
            db,
            path: path.to_owned(),
            replaced: OnceLock::new(),
            size: Mutex::default(),
            bytes: AtomicI64::new(0),
            counts: Mutex::new(Counts::new(0)),
            torn: AtomicBool::new(false),
        };
        *database.counts.lock() = Counts::new(database.number(REVISION)?);
        let is_clean = database.number(CLEANED)? >= database.number(COMPACTED)?;
        database.torn.store(!is_clean, Ordering::Relaxed);
        let size = database.load_size()?;
        *database.size.lock() = size;
        database.bytes.store(size.bytes, Ordering::Relaxed);
        Ok(database)
    }

    fn load_size(&self) -> Result<Size, StateError> {
        let Some(stored) = self.db.get_cf(&self.family(META)?, SIZE)? else {
            return super::view::measure(self);
        };
        let number = |at: usize| stored.get(at..).and_then(|rest| rest.first_chunk()).copied().map(i64::from_be_bytes);
        let size = number(0).zip(number(8)).map(|(bytes, keys)| Size { bytes, keys });
        size.ok_or(StateError::Damaged("size"))
    }

    /// A number in `meta`; zero if there is none.
    pub fn number(&self, key: &[u8]) -> Result<i64, StateError> {
        let Some(stored) = self.db.get_cf(&self.family(META)?, key)? else {
            return Ok(0);
        };
        let number = stored.first_chunk::<8>().ok_or(StateError::Damaged("number"))?;
        Ok(i64::from_be_bytes(*number))
    }

    fn message<M: Message + Default>(&self, key: &[u8]) -> Result<Option<M>, StateError> {
        let stored = self.db.get_cf(&self.family(META)?, key)?;
        let message = stored.map(|stored| M::decode(stored.as_slice())).transpose();
        message.map_err(|_| StateError::Damaged("cluster metadata"))
    }

    /// A column family.
    pub fn family(&self, name: &'static str) -> Result<Arc<BoundColumnFamily<'_>>, StateError> {
        self.db.cf_handle(name).ok_or(StateError::Damaged(name))
    }

    /// Reads what is kept in memory.
    pub fn load(&self) -> Result<Memory, StateError> {
        // First: what a newer build has stored may look like damage.
        let stored = self.message::<wire_pb::RaiseLogVersion>(LOG_VERSION)?.unwrap_or_default();
        let versions = Versions::new(LogVersion::of(stored.version), LogVersion::NEWEST)?;
        let applied: Option<wire_pb::LogId> = self.message(APPLIED)?;
        let membership: Option<wire_pb::StoredMembership> = self.message(MEMBERSHIP)?;
        let alarms: pb::AlarmResponse = self.message(ALARMS)?.unwrap_or_default();
        let auth = self.db.get_cf(&self.family(META)?, AUTH)?;
        let auth = auth.map(|stored| Auth::decode(&stored)).transpose().map_err(|_| StateError::Damaged("users"))?;
        let compacted = self.number(COMPACTED)?;
        Ok(Memory {
            // Like a new etcd, an empty store is at revision 1.
            revision: self.number(REVISION)?.max(1),
            compacted,
            is_restored: self.db.get_cf(&self.family(META)?, RESTORED)?.is_some_and(|stored| !stored.is_empty()),
            applied: applied.as_ref().map(wire::to_log_id),
            membership: membership
                .as_ref()
                .map(wire::to_stored_membership)
                .transpose()
                .map_err(|_| StateError::Damaged("membership"))?
                .unwrap_or_default(),
            leases: self.load_leases()?,
            attributes: self.load_attributes()?,
            alarms: alarms.alarms.iter().map(|alarm| (alarm.alarm, alarm.member_id)).collect(),
            auth: Arc::new(auth.unwrap_or_default()),
            removed: self.load_removed()?,
            cluster_version: self.message(CLUSTER_VERSION)?.unwrap_or_default(),
            versions,
            lookups: Lookups::default(),
        })
    }

    fn load_leases(&self) -> Result<BTreeMap<i64, Lease>, StateError> {
        let mut leases: BTreeMap<i64, Lease> = BTreeMap::new();
        for item in self.db.iterator_cf(&self.family(LEASES)?, IteratorMode::Start) {
            let (stored, value) = item?;
            let Some((id, key)) = stored.split_first_chunk::<8>() else {
                return Err(StateError::Damaged("list of leases"));
            };
            let lease = leases.entry(i64::from_be_bytes(*id)).or_default();
            if key.is_empty() {
                lease.read(&value).ok_or(StateError::Damaged("list of leases"))?;
            } else {
                lease.keys.insert(Bytes::copy_from_slice(key));
            }
        }
        Ok(leases)
    }

    fn load_attributes(&self) -> Result<BTreeMap<u64, wire_pb::Attributes>, StateError> {
        let mut attributes = BTreeMap::new();
        let mode = IteratorMode::From(ATTRIBUTES, rocksdb::Direction::Forward);
        for item in self.db.iterator_cf(&self.family(META)?, mode) {
            let (key, value) = item?;
            if !key.starts_with(ATTRIBUTES) {
                break;
            }
            let member = wire_pb::Attributes::decode(&*value).map_err(|_| StateError::Damaged("member attributes"))?;
            attributes.insert(member.member_id, member);
        }
        Ok(attributes)
    }

    fn load_removed(&self) -> Result<BTreeSet<u64>, StateError> {
        let mut removed = BTreeSet::new();
        let mode = IteratorMode::From(REMOVED, rocksdb::Direction::Forward);
        for item in self.db.iterator_cf(&self.family(META)?, mode) {
            let (key, _) = item?;
            let Some(id) = key.strip_prefix(REMOVED) else { break };
            let id = id.first_chunk::<8>().ok_or(StateError::Damaged("removed members"))?;
            removed.insert(u64::from_be_bytes(*id));
        }
        Ok(removed)
    }

    /// Writes a batch by which there is more, or less, of keys.
    pub fn write_counted(&self, mut batch: rocksdb::WriteBatch, growth: Size) -> Result<(), StateError> {
        if growth == Size::default() {
            return self.write(batch);
        }
        // Held while writing, so that the stored sum is always the last one.
        let mut size = self.size.lock();
        size.bytes += growth.bytes;
        size.keys += growth.keys;
        self.bytes.store(size.bytes, Ordering::Relaxed);
        batch.put_cf(&self.family(META)?, SIZE, [size.bytes.to_be_bytes(), size.keys.to_be_bytes()].concat());
        self.write(batch)
    }

    /// Bytes of all versions of all keys that are still there.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        u64::try_from(self.bytes.load(Ordering::Relaxed)).unwrap_or(0)
    }

    /// Keys that are there at the last revision.
    #[must_use]
    pub fn keys(&self) -> i64 {
        self.size.lock().keys
    }

    /// Bytes of what is known of the cluster: members, users, alarms.
    #[must_use]
    pub fn description_bytes(&self) -> u64 {
        let Ok(meta) = self.family(META) else { return 0 };
        let items = self.db.iterator_cf(&meta, IteratorMode::Start).map_while(Result::ok);
        items.map(|(key, value)| (key.len() + value.len()) as u64).sum()
    }

    /// Writes a batch without the write-ahead log: what a crash takes is applied again from the log.
    pub fn write(&self, batch: rocksdb::WriteBatch) -> Result<(), StateError> {
        let mut options = rocksdb::WriteOptions::default();
        options.disable_wal(true);
        let write = || self.db.write_opt(batch, &options);
        // The disk does not take what waits for it: whoever writes now waits too, and other tasks move away.
        let written = if self.is_stalled() { crate::blocking::here(write) } else { write() };
        Ok(written?)
    }

    fn is_stalled(&self) -> bool {
        let is_set = |name| self.db.property_int_value(name).is_ok_and(|value| value.is_some_and(|value| value > 0));
        is_set(properties::IS_WRITE_STOPPED) || is_set(properties::ACTUAL_DELAYED_WRITE_RATE)
    }

    /// Writes all families to disk, in one step, and waits for it.
    pub fn flush(&self) -> Result<(), StateError> {
        let families = [KEYS, REVISIONS, LEASES, META];
        let families = families.into_iter().map(|name| self.family(name)).collect::<Result<Vec<_>, _>>()?;
        let mut options = rocksdb::FlushOptions::default();
        options.set_wait(true);
        self.db.flush_cfs_opt(&families.iter().collect::<Vec<_>>(), &options)?;
        Ok(())
    }

    /// Reads all of it, so that the checksum of every block is compared. Blocks for long.
    pub fn verify(&self) -> Result<(), StateError> {
        for name in [KEYS, REVISIONS, LEASES, META] {
            let mut options = rocksdb::ReadOptions::default();
            options.set_total_order_seek(true);
            options.fill_cache(false);
            let mut rows = self.db.raw_iterator_cf_opt(&self.family(name)?, options);
            rows.seek_to_first();
            while rows.valid() {
                rows.next();
            }
            rows.status()?;
        }
        Ok(())
    }

    /// Makes a copy of the files, mostly by links.
    pub fn checkpoint(&self, path: &Path) -> Result<(), StateError> {
        Ok(rocksdb::checkpoint::Checkpoint::new(&self.db)?.create_checkpoint(path)?)
    }

    /// Another one has its place: its files go once nobody reads them any more.
    pub fn replaced(&self) {
        self.replaced.get_or_init(|| DirectoryGuard::new(self.path.clone()));
    }

    /// Bytes on disk.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        super::rocks::directory_bytes(&self.path)
    }
}
