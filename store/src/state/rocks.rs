//! RocksDB options for a small footprint: all column families of a member share one memory budget.

use std::path::Path;

use rocksdb::{
    BlockBasedOptions, Cache, DBCompressionType, Env, Options, SliceTransform, WriteBufferManager,
};

use super::keys;

/// Bloom filter bits per key, for a false positive rate of about 1%.
const FILTER_BITS: f64 = 10.0;
/// Size of the memtable Bloom filter, as a fraction of the write buffer.
const MEMTABLE_FILTER_RATIO: f64 = 0.05;
/// Target SST file size. A lookup opens one file per level, so the number of files is kept small.
const TABLE_BYTES: u64 = 32 << 20;
/// Size of the base level below L0. Every L0 compaction rewrites the base level, so it is kept
/// close to the size of the compaction's input.
const LEVEL_BYTES: u64 = 32 << 20;
/// Number of L0 files that triggers a compaction. A higher value rewrites the base level
/// proportionally less often, but every lookup checks the filters of all L0 files.
const L0_COMPACTION_TRIGGER: i32 = 8;
/// Compression per level, except for key versions. The upper levels are rewritten soon.
const COMPRESSION: [DBCompressionType; 3] =
    [DBCompressionType::None, DBCompressionType::None, DBCompressionType::Lz4];
/// Maximum number of open SST files. Each keeps its index and filter in memory, about 1% of its
/// size.
const OPEN_FILES_MAX: i32 = 128;

/// Incremental sync interval for SST files. Syncing a whole file at once would delay the Raft log's
/// writes.
const BYTES_PER_SYNC: u64 = 1 << 20;

/// The memory budget shared by all of a member's RocksDB databases.
pub struct Budget {
    cache: Cache,
    buffers: WriteBufferManager,
    buffer_bytes: usize,
    env: Option<Env>,
}

impl Budget {
    /// Splits `bytes` into thirds: the block cache, the active memtable and the memtable being
    /// flushed. Smaller memtables sort less data in memory and cause more compaction work.
    #[must_use]
    pub fn new(bytes: usize) -> Self {
        let cache = Cache::new_lru_cache(bytes / 3);
        let buffers = WriteBufferManager::new_write_buffer_manager(bytes / 3 * 2, false);
        let env = Env::new().ok().map(|mut env| {
            env.set_background_threads(1);
            env.set_high_priority_background_threads(1);
            env
        });
        Self { cache, buffers, buffer_bytes: bytes / 3, env }
    }

    /// Current memory use of the write buffers, in bytes.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.buffers.get_usage()
    }

    /// Database options within this budget.
    #[must_use]
    pub fn options(&self) -> Options {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_write_buffer_manager(&self.buffers);
        if let Some(env) = &self.env {
            options.set_env(env);
        }
        options.set_max_background_jobs(2);
        options.set_bytes_per_sync(BYTES_PER_SYNC);
        options.set_max_open_files(OPEN_FILES_MAX);
        // Use one table cache shard. The default of 64 shards holds two files per shard; with about
        // 30 files, some shard gets three, and every lookup then evicts and reopens files.
        options.set_table_cache_num_shard_bits(0);
        options.set_keep_log_file_num(2);
        options.set_max_log_file_size(1 << 20);
        options.set_log_level(rocksdb::LogLevel::Warn);
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);
        self.configure_column(&mut options);
        options
    }

    /// Default column family options within this budget.
    #[must_use]
    pub fn column_options(&self) -> Options {
        let mut options = Options::default();
        self.configure_column(&mut options);
        options
    }

    /// Options of the column family of key versions. Adds prefix Bloom filters: every write looks
    /// up the key's latest version, and most SST files and memtables do not contain the key.
    #[must_use]
    pub fn versions_options(&self) -> Options {
        let mut options = Options::default();
        let mut table = self.table();
        table.set_bloom_filter(FILTER_BITS, false);
        table.set_whole_key_filtering(false);
        self.configure_sizes(&mut options, &table);
        // Levels are sized in stored bytes, and API objects compress well. An uncompressed base
        // level would hold few of them, and be merged into the next far more often. With one
        // compression for all levels, a file can move down unchanged.
        options.set_compression_per_level(&[DBCompressionType::Lz4]);
        options.set_prefix_extractor(SliceTransform::create(
            "kontiki.key",
            keys::key_prefix,
            Some(keys::is_version),
        ));
        options.set_memtable_prefix_bloom_ratio(MEMTABLE_FILTER_RATIO);
        options
    }

    fn configure_column(&self, options: &mut Options) {
        self.configure_sizes(options, &self.table());
    }

    fn table(&self) -> BlockBasedOptions {
        let mut table = BlockBasedOptions::default();
        table.set_block_cache(&self.cache);
        table.set_block_size(8 * 1024);
        // Keep index and filter blocks outside the block cache: every write uses them, and the
        // cache lookup costs more than the access itself.
        table.set_cache_index_and_filter_blocks(false);
        table.set_format_version(5);
        table
    }

    fn configure_sizes(&self, options: &mut Options, table: &BlockBasedOptions) {
        options.set_block_based_table_factory(table);
        options.set_write_buffer_size(self.buffer_bytes);
        options.set_max_write_buffer_number(3);
        // The default arena block is an eighth of the buffer, for every column family.
        options.set_arena_block_size(64 * 1024);
        options.set_target_file_size_base(TABLE_BYTES);
        options.set_max_bytes_for_level_base(LEVEL_BYTES);
        options.set_level_zero_file_num_compaction_trigger(L0_COMPACTION_TRIGGER);
        options.set_compression_per_level(&COMPRESSION);
        // RocksDB's background threads ignore simulated time, and would make a snapshot's files
        // nondeterministic.
        options.set_disable_auto_compactions(cfg!(feature = "simulation"));
    }
}

/// Total size of the files in a directory, ignoring any that are deleted concurrently.
#[must_use]
pub fn directory_bytes(path: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(path) else {
        return 0;
    };
    entries.filter_map(|entry| entry.ok()?.metadata().ok()).map(|metadata| metadata.len()).sum()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use rocksdb::{DB, statistics::Ticker};

    use super::*;

    #[test]
    fn sst_files_are_not_reopened_by_repeated_reads() {
        const TABLES: u8 = 100;
        let directory = tempfile::tempdir().unwrap();
        let mut options = Budget::new(8 << 20).options();
        options.enable_statistics();
        options.set_disable_auto_compactions(true);
        let database = DB::open(&options, directory.path()).unwrap();
        let read_all = || {
            // Each key is absent, but within the key range of one SST file.
            assert!((0..TABLES).all(|table| database.get([table, 1]).unwrap().is_none()));
            options.get_ticker_count(Ticker::NoFileOpens)
        };
        for table in 0..TABLES {
            database.put([table, 0], b"first").unwrap();
            database.put([table, 2], b"last").unwrap();
            database.flush().unwrap();
        }
        assert_eq!(read_all(), read_all());
    }
}
