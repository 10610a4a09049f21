//! How RocksDB is tuned: its budgets, its block cache, and the options of each column family.

use kontiki_mvcc::Space;
use kontiki_mvcc::keys::without_stamp;
use rocksdb::{
    BlockBasedOptions, Cache, DBCompressionType, LruCacheOptions, Options, SliceTransform,
};

/// A block that is larger than its shard is never cached, and a block can hold a value of 1.5 MiB.
const MIN_CACHE_SHARD_BYTES: usize = 4 << 20;

/// The block cache of a small store. Its number of shards is chosen for this size.
const MIN_CACHE_BYTES: usize = 16 << 20;

/// The block cache has this fraction of the tables' size on disk. The kernel caches the files too.
const DATA_BYTES_PER_CACHE_BYTE: u64 = 4;

/// Memory and I/O budgets for RocksDB. The defaults suit a machine with 2 GiB and scale linearly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RocksOptions {
    /// Maximum size of the block cache that all column families share, including index and filter
    /// blocks.
    pub cache_bytes: usize,
    /// Size of one memtable of a large column family. The small column families get an eighth of
    /// this.
    pub write_buffer_bytes: usize,
    /// Total size of all memtables.
    pub all_write_buffers_bytes: usize,
    /// Number of flush and compaction threads. There must be enough that a long compaction of
    /// values does not delay the small column families.
    pub background_jobs: i32,
    /// Write rate limit for flushes and compactions, which leaves the remaining disk bandwidth to
    /// the WAL.
    pub background_bytes_per_second: i64,
}

impl Default for RocksOptions {
    fn default() -> Self {
        Self {
            cache_bytes: 256 << 20,
            // Small enough for the CPU cache: finding the insert position in the memtable is most
            // of the cost of a write.
            write_buffer_bytes: 8 << 20,
            all_write_buffers_bytes: 32 << 20,
            background_jobs: 4,
            background_bytes_per_second: 256 << 20,
        }
    }
}

impl RocksOptions {
    /// Returns the size of the block cache for tables of this total size.
    pub(super) fn cache_bytes_for(&self, table_bytes: u64) -> usize {
        let share = usize::try_from(table_bytes / DATA_BYTES_PER_CACHE_BYTE).unwrap_or(usize::MAX);
        share.max(MIN_CACHE_BYTES).min(self.cache_bytes)
    }
}

/// Returns the cache that all column families share, with the size for an empty store.
pub(super) fn block_cache(options: &RocksOptions) -> Cache {
    let bytes = options.cache_bytes_for(0);
    let shards = (bytes / MIN_CACHE_SHARD_BYTES).max(1);
    let mut options = LruCacheOptions::default();
    options.set_capacity(bytes);
    options.set_num_shard_bits(shards.ilog2().cast_signed());
    Cache::new_lru_cache_opts(&options)
}

pub(in crate::engine) fn cf_options(
    space: Option<Space>,
    options: &RocksOptions,
    cache: &Cache,
) -> Options {
    let mut cf = Options::default();
    let is_large = matches!(space, Some(Space::Kv | Space::Rev | Space::Meta));
    cf.set_write_buffer_size(if is_large {
        options.write_buffer_bytes
    } else {
        options.write_buffer_bytes / 8
    });
    cf.set_max_write_buffer_number(3);
    // Each compaction rewrites the level below, so compacting less often is cheaper. Bloom filters
    // keep point reads across many files cheap.
    cf.set_level_zero_file_num_compaction_trigger(8);
    // All column families are flushed together, so the others get as many files as `Kv`. Their
    // files are small, and their number is no reason to stall writes.
    let factor = if space == Some(Space::Kv) { 1 } else { 8 };
    cf.set_level_zero_slowdown_writes_trigger(30 * factor);
    cf.set_level_zero_stop_writes_trigger(48 * factor);
    cf.set_level_compaction_dynamic_level_bytes(true);
    cf.set_compression_per_level(&[
        DBCompressionType::None,
        DBCompressionType::None,
        DBCompressionType::Lz4,
    ]);
    cf.set_bottommost_compression_type(DBCompressionType::Zstd);
    // Compact ranges with many tombstones once, so that scans do not pay for them repeatedly. The
    // history column families are excluded: there, keys may be deleted all over the key range as
    // fast as they are written, and each new file would be compacted with all existing data.
    if !matches!(space, Some(Space::Kv | Space::Rev)) {
        cf.add_compact_on_deletion_collector_factory(4096, 2048, 0.5);
    }
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_block_size(if space == Some(Space::Meta) {
        4 << 10
    } else {
        16 << 10
    });
    // A record that does not fit into a block starts the next one. By default it joins the block
    // unless that is 90% full, and each read of a small neighbor then costs a whole large value.
    table.set_block_size_deviation(99);
    table.set_format_version(6);
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    if matches!(space, Some(Space::Meta | Space::Kv | Space::Sys)) {
        table.set_bloom_filter(10.0, false);
    }
    if space == Some(Space::Kv) {
        // A prefix extractor lets a read find the newest version of a key without knowing its
        // revision.
        let has_prefix = |key: &[u8]| without_stamp(key).is_some();
        cf.set_prefix_extractor(SliceTransform::create(
            "kontiki.versions",
            |key| without_stamp(key).unwrap_or(key),
            Some(has_prefix),
        ));
        table.set_whole_key_filtering(false);
    }
    // Every command looks up alarms, which normally do not exist. A memtable Bloom filter makes
    // these misses cheap.
    if matches!(space, Some(Space::Meta | Space::Sys)) {
        cf.set_memtable_whole_key_filtering(true);
        cf.set_memtable_prefix_bloom_ratio(0.05);
    }
    cf.set_block_based_table_factory(&table);
    cf
}

#[cfg(test)]
mod tests {
    use kontiki_mvcc::Batch;
    use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};

    use super::*;
    use crate::engine::rocks::RocksEngine;
    use crate::engine::{AppliedMark, Engine as _};

    const LARGE_BYTES: usize = 1_500_000;

    /// Flushes values of the given sizes, in key order. Returns how many bytes RocksDB then reads
    /// from its files to get the values at the indexes `reads`.
    fn bytes_read(cache_bytes: usize, sizes: &[usize], reads: &[usize]) -> u64 {
        let dir = tempfile::tempdir().unwrap();
        let options = RocksOptions {
            cache_bytes,
            ..RocksOptions::default()
        };
        let engine = RocksEngine::open(dir.path(), options).unwrap();
        let mut batch = Batch::default();
        for (index, size) in sizes.iter().enumerate() {
            batch.put(Space::Kv, index.to_be_bytes().to_vec(), vec![7; *size]);
        }
        engine.commit(batch, AppliedMark::default()).unwrap();
        engine.flush().unwrap();
        let view = engine.snapshot();
        set_perf_stats(PerfStatsLevel::EnableCount);
        let mut counters = PerfContext::default();
        counters.reset();
        for index in reads {
            let value = view.get(Space::Kv, &index.to_be_bytes()).unwrap();
            assert_eq!(value.unwrap().len(), sizes[*index]);
        }
        counters.metric(PerfMetric::BlockReadByte)
    }

    #[test]
    fn reading_a_small_value_does_not_read_its_large_neighbors() {
        let bytes = bytes_read(8 << 20, &[LARGE_BYTES, 500, 500, LARGE_BYTES], &[1, 2]);
        assert!((1..16 << 10).contains(&bytes), "{bytes} bytes were read");
    }

    #[test]
    fn cache_grows_with_the_tables_up_to_its_maximum() {
        let dir = tempfile::tempdir().unwrap();
        let options = RocksOptions {
            cache_bytes: 20 << 20,
            ..RocksOptions::default()
        };
        let engine = RocksEngine::open(dir.path(), options).unwrap();
        let capacity = || {
            engine
                .current()
                .property(Space::Kv, "rocksdb.block-cache-capacity")
        };
        assert_eq!(capacity(), MIN_CACHE_BYTES as u64);
        // The values must not compress.
        let mut random = 1_u64;
        let mut next = || {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            random.to_be_bytes()
        };
        let value: Vec<u8> = (0..1 << 17).flat_map(|_| next()).collect();
        for index in 0..90_u8 {
            let mut batch = Batch::default();
            batch.put(Space::Kv, vec![index], value.clone());
            engine.commit(batch, AppliedMark::default()).unwrap();
        }
        engine.flush().unwrap();
        engine
            .commit(Batch::default(), AppliedMark::default())
            .unwrap();
        assert_eq!(capacity(), 20 << 20);
    }

    #[test]
    fn small_cache_holds_a_large_value() {
        for cache_mib in [8, 12, 64] {
            let bytes = bytes_read(cache_mib << 20, &[LARGE_BYTES], &[0, 0, 0]);
            assert_eq!(bytes / LARGE_BYTES as u64, 1, "with {cache_mib} MiB");
        }
    }
}
