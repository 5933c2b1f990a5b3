//! RocksDB options for a small footprint: all column families of a member share one memory budget.

use std::path::Path;

use rocksdb::{BlockBasedOptions, Cache, DBCompressionType, Env, Options, SliceTransform, WriteBufferManager};

use super::keys;

/// Bits that a filter has for each key: one look in a hundred is in vain.
const FILTER_BITS: f64 = 10.0;
/// Part of a write buffer that its filter takes.
const MEMTABLE_FILTER_PART: f64 = 0.05;
/// Bytes of a table: a search opens one in each level, so they are few.
const TABLE_BYTES: u64 = 32 << 20;
/// Bytes of the first level below the newest tables. Each merge rewrites it, so it is not much larger than what comes in.
const LEVEL_BYTES: u64 = 32 << 20;
/// New tables that are merged at once. Each merge rewrites the first level, so that twice as many take half the time; each search
/// asks all of their filters.
const NEW_TABLES: i32 = 8;
/// How each level is compressed. What is new is merged again soon: compressing it each time took a fiftieth of the time of a write.
const COMPRESSION: [DBCompressionType; 3] = [DBCompressionType::None, DBCompressionType::None, DBCompressionType::Lz4];
/// Tables that stay open, with their index and filter: about one byte for a hundred that they hold.
const OPEN_FILES_MAX: i32 = 128;

/// Bytes of a table after which the disk is told to write them: all at once at its end would hold up the log.
const SYNCED_BYTES: u64 = 1 << 20;

/// Memory that all of a member's RocksDB may use together.
pub struct Budget {
    cache: Cache,
    buffers: WriteBufferManager,
    buffer_bytes: usize,
    env: Option<Env>,
}

impl Budget {
    /// Splits a number of bytes into thirds: the cache, the buffer that is written to, and the one before it, which is on its way to
    /// the disk. What fits into a buffer is sorted there; all else is read, merged and written again, more often the smaller they are.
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

    /// Bytes of the write buffers at the moment.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.buffers.get_usage()
    }

    /// Options of a database.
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
        options.set_bytes_per_sync(SYNCED_BYTES);
        options.set_max_open_files(OPEN_FILES_MAX);
        // By default they are sorted into 64 shards with room for two each: with some thirty tables a third one is in one of
        // them, and every search opens the three by turns.
        options.set_table_cache_num_shard_bits(0);
        options.set_keep_log_file_num(2);
        options.set_max_log_file_size(1 << 20);
        options.set_log_level(rocksdb::LogLevel::Warn);
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);
        self.column(&mut options);
        options
    }

    /// Options of a column family.
    #[must_use]
    pub fn column_options(&self) -> Options {
        let mut options = Options::default();
        self.column(&mut options);
        options
    }

    /// Options of the column family that holds versions of keys. Filters tell where no version of a key is: every write asks for
    /// the newest one, and most tables and buffers have none.
    #[must_use]
    pub fn versions_options(&self) -> Options {
        let mut options = Options::default();
        let mut table = self.table();
        table.set_bloom_filter(FILTER_BITS, false);
        table.set_whole_key_filtering(false);
        self.sized(&mut options, &table);
        options.set_prefix_extractor(SliceTransform::create("kontiki.key", keys::of_version, Some(keys::is_version)));
        options.set_memtable_prefix_bloom_ratio(MEMTABLE_FILTER_PART);
        options
    }

    fn column(&self, options: &mut Options) {
        self.sized(options, &self.table());
    }

    fn table(&self) -> BlockBasedOptions {
        let mut table = BlockBasedOptions::default();
        table.set_block_cache(&self.cache);
        table.set_block_size(8 * 1024);
        // Every write looks at them: finding them in the cache takes longer than reading them.
        table.set_cache_index_and_filter_blocks(false);
        table.set_format_version(5);
        table
    }

    fn sized(&self, options: &mut Options, table: &BlockBasedOptions) {
        options.set_block_based_table_factory(table);
        options.set_write_buffer_size(self.buffer_bytes);
        options.set_max_write_buffer_number(3);
        // The default arena block is an eighth of the buffer, for every column family.
        options.set_arena_block_size(64 * 1024);
        options.set_target_file_size_base(TABLE_BYTES);
        options.set_max_bytes_for_level_base(LEVEL_BYTES);
        options.set_level_zero_file_num_compaction_trigger(NEW_TABLES);
        options.set_compression_per_level(&COMPRESSION);
        // RocksDB's threads know no simulated time: what a snapshot's files are would depend on how far they have come.
        options.set_disable_auto_compactions(cfg!(feature = "simulation"));
    }
}

/// Bytes of the files in a directory; what vanishes meanwhile counts nothing.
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
    fn tables_that_are_read_stay_open() {
        const TABLES: u8 = 100;
        let folder = tempfile::tempdir().unwrap();
        let mut options = Budget::new(8 << 20).options();
        options.enable_statistics();
        options.set_disable_auto_compactions(true);
        let database = DB::open(&options, folder.path()).unwrap();
        let read_all = || {
            // None is in the tables, and all may have it.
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
