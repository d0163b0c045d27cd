//! [`Store`] on RocksDB.
//!
//! One write-ahead log orders the writes of all families, so a synced write makes the earlier ones durable
//! too. Values of 4 KiB and more in the bulk families go to blob files: compaction moves their addresses, not
//! them. RocksDB's write group lets concurrent synced writes share one `fsync`.

use crate::disk;
use crate::error::StoreError;
use crate::file_dir::FileDir;
use crate::schema::FORMAT_VERSION_PLAIN;
use crate::schema::{FORMAT_KEY, FORMAT_VERSION, FORMAT_VERSION_MIN, PLAIN_VALUES_KEY, RELEASE_KEY};
use crate::store::FileOp;
use crate::store::{Batch, Durability, Family, KeyValue, Op, Store};
use crate::{files, salvage, wal};
use parking_lot::Mutex;
use rocksdb::{
    BlockBasedOptions, BottommostLevelCompaction, Cache, ColumnFamily, ColumnFamilyDescriptor, CompactOptions, DB,
    DBCompactionStyle, DBCompressionType, DBRecoveryMode, ErrorKind, FlushOptions, LogLevel, Options, ReadOptions,
    WriteBatch, WriteOptions, properties,
};
use starling_protocol::files::FileBytes;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

const MIB: usize = 1 << 20;
/// Values from this length on go to blob files.
const BLOB_LEN_BYTES_MIN: u64 = 4 << 10;
/// Rollouts from this length on go to blob files: nearly all. Compressing them again with every compaction took an
/// eighth of the time in which they came.
const ROLLOUT_BLOB_LEN_BYTES_MIN: u64 = 512;
/// Blob file length: small enough that collecting garbage in one needs little spare disk.
const BLOB_FILE_BYTES: u64 = 64 << 20;

/// New tables of one family from which on RocksDB slows down the writes of all families, votes and log entries too. Each
/// flush leaves one, the weights of a step are hundreds of flushes, and while garbage is collected the tables wait to be
/// merged. Its default of 20 is meant for tables with values; these have addresses or short rows.
const L0_FILES_SLOW: i32 = 1000;
/// Threads of RocksDB: one flushes, one collects garbage for minutes, and one merges new tables meanwhile.
const BACKGROUND_THREADS: i32 = 3;
/// Share of the blob files, oldest first, from which a compaction moves the values that it meets, whether or not a file
/// has garbage: 0.5 wrote half of all weights a second time. Garbage is collected by [`Store::reclaim`] alone.
const BLOB_GC_AGE_CUTOFF: &str = "0.0";
/// Bytes of a batch's row beside key and value: its kind, its family, two lengths.
const ROW_OVERHEAD_BYTES: usize = 16;
/// Share of a write buffer for its filter of keys: 80 KiB of 4 MiB, 12 bits for each of 50,000 index rows.
const MEMTABLE_BLOOM_SHARE: f64 = 0.02;
/// How long a measured size is good for: listing the directory of a large store takes a millisecond.
const MEASURED_FOR: Duration = Duration::from_secs(1);

/// Limits of a store's memory and disk space. The defaults fit several nodes on one laptop: about `cache_bytes +
/// write_buffers_bytes` plus a few MiB, and the disk space of `wal_bytes_max` beside the data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RocksOptions {
    /// Block cache with index and filter blocks, for all families together. Default 16 MiB; raise it when a
    /// node lists many rollouts.
    pub cache_bytes: usize,
    /// Write buffer of one family. Default 4 MiB; larger ones mean fewer, larger files.
    pub write_buffer_bytes: usize,
    /// Write buffers of all families together. Default 24 MiB; one batch may exceed it by its own length.
    pub write_buffers_bytes: usize,
    /// Longest write-ahead log, which is read again after a crash. Default 64 MiB, about a second.
    pub wal_bytes_max: u64,
    /// Most open files. Default 128, each also costs some KiB of memory.
    pub open_files_max: i32,
    /// Free disk space below which bulk data is refused; below a quarter of it every put is, so that the log
    /// itself never meets a full disk, from which RocksDB may only recover by a restart. Deletes always pass.
    /// Default 128 MiB: a quarter of it exceeds the write buffers, which must still become files.
    pub disk_reserve_bytes: u64,
    /// Most bytes that the store may take up on disk, logs included; bulk data beyond is refused. Votes, log and
    /// consumed set go on. Default: no limit but the disk. The size is measured once a second, so the writes of one
    /// second may exceed the limit.
    pub quota_bytes: Option<u64>,
    /// Without a quota: whether the store grows beyond 256 MiB only while a tenth of the disk stays free, as on a machine
    /// that is lent to others. Default false.
    pub leaves_a_tenth: bool,
}

impl Default for RocksOptions {
    fn default() -> Self {
        Self {
            cache_bytes: 16 * MIB,
            write_buffer_bytes: 4 * MIB,
            write_buffers_bytes: 24 * MIB,
            wal_bytes_max: 64 << 20,
            open_files_max: 128,
            disk_reserve_bytes: 128 << 20,
            quota_bytes: None,
            leaves_a_tenth: false,
        }
    }
}

impl RocksOptions {
    /// Options with write buffers and cache in `memory_bytes` together, shared out as the defaults are: two fifths for
    /// the cache, and a tenth for the write buffer of one family.
    #[must_use]
    pub fn within(memory_bytes: usize) -> Self {
        let tenth = memory_bytes / 10;
        Self { cache_bytes: 4 * tenth, write_buffer_bytes: tenth, write_buffers_bytes: 6 * tenth, ..Self::default() }
    }
}

/// A store in a directory. One handle and one process at a time may have it open for writing.
pub struct RocksStore {
    db: DB,
    files: FileDir,
    cache: Cache,
    path: PathBuf,
    read_only: bool,
    disk_reserve_bytes: u64,
    quota_bytes: Option<u64>,
    /// The part of the disk that stays free if there is no quota.
    spared_bytes: Option<u64>,
    used: Mutex<Used>,
}

/// The store's size at the last measurement, and the bytes put since.
#[derive(Debug, Default)]
struct Used {
    bytes: u64,
    measured: Option<Instant>,
}

impl fmt::Debug for RocksStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RocksStore").field("path", &self.path).field("read_only", &self.read_only).finish()
    }
}

impl RocksStore {
    /// Opens the store in `path`, which is created if it is not there, and replays its log without a torn last write.
    ///
    /// # Errors
    /// [`StoreError::Locked`], [`StoreError::Format`], [`StoreError::UnknownFamily`], [`StoreError::DamagedLog`],
    /// [`StoreError::Damaged`] or [`StoreError::Io`]; the store is as it was, but for a torn write.
    pub fn open(path: impl AsRef<Path>, options: &RocksOptions) -> Result<Self, StoreError> {
        let path = path.as_ref();
        std::fs::create_dir_all(path).map_err(StoreError::io("create the directory of the store", path))?;
        if check_families(path)?
            && let Some(torn) = torn_write(path)?
        {
            // A running node's last write looks torn while it is under way, and may be complete by now.
            check_closed(path)?;
            if torn_write(path)?.as_ref() == Some(&torn) {
                tracing::warn!(log = %torn.log.display(), bytes = torn.lost_bytes, "a torn last write is dropped");
                torn.cut_off()?;
            }
        }
        Self::open_with(path, options, &db_options(options))
    }

    /// Opens a store whose logs may be shorter than RocksDB remembers them.
    pub(crate) fn open_logs_as_they_are(path: &Path) -> Result<Self, StoreError> {
        let options = RocksOptions::default();
        let mut db_options = db_options(&options);
        db_options.set_track_and_verify_wals_in_manifest(false);
        Self::open_with(path, &options, &db_options)
    }

    fn open_with(path: &Path, options: &RocksOptions, db_options: &Options) -> Result<Self, StoreError> {
        let path = path.to_path_buf();
        let cache = Cache::new_lru_cache(options.cache_bytes);
        let db = DB::open_cf_descriptors(db_options, &path, descriptors(options, &cache))
            .map_err(|e| open_error(&path, e))?;
        let store = Self {
            db,
            files: FileDir::of_store(&path),
            cache,
            // Some virtual file systems report no size.
            spared_bytes: disk::total_bytes(&path).ok().filter(|_| options.leaves_a_tenth).map(|total| total / 10),
            path,
            read_only: false,
            disk_reserve_bytes: options.disk_reserve_bytes,
            quota_bytes: options.quota_bytes,
            used: Mutex::default(),
        };
        store.check_or_write_format()?;
        store.files.prepare()?;
        tracing::debug!(path = %store.path.display(), "store opened");
        Ok(store)
    }

    /// Opens an existing store to look at it, without a lock and without changing a byte: for the store of a
    /// node that is dead. Of a live node it shows the moment of opening, and may fail later when that node
    /// removes a file.
    ///
    /// # Errors
    /// [`StoreError::Missing`] when there is no store; else as [`RocksStore::open`].
    pub fn open_read_only(path: impl AsRef<Path>) -> Result<Self, StoreError> {
        let path = path.as_ref().to_path_buf();
        if !check_families(&path)? {
            return Err(StoreError::Missing { path });
        }
        let options = RocksOptions::default();
        let mut db_options = db_options(&options);
        db_options.create_if_missing(false);
        db_options.create_missing_column_families(false);
        if torn_write(&path)?.is_some() {
            db_options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
        }
        let cache = Cache::new_lru_cache(options.cache_bytes);
        let db = DB::open_cf_descriptors_read_only(&db_options, &path, descriptors(&options, &cache), false)
            .map_err(|e| open_error(&path, e))?;
        let store = Self {
            db,
            files: FileDir::of_store(&path),
            cache,
            path,
            read_only: true,
            disk_reserve_bytes: 0,
            quota_bytes: None,
            spared_bytes: None,
            used: Mutex::default(),
        };
        store.check_or_write_format()?;
        Ok(store)
    }

    /// The store's directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    fn check_or_write_format(&self) -> Result<(), StoreError> {
        let release = self.get(Family::Meta, RELEASE_KEY)?.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        let format = |got| StoreError::Format { path: self.path.clone(), expected: FORMAT_VERSION, got, release };
        match self.get(Family::Meta, FORMAT_KEY)? {
            Some(bytes) => {
                let got = <[u8; 4]>::try_from(bytes.as_slice()).map(u32::from_be_bytes).unwrap_or(0);
                match got {
                    FORMAT_VERSION => Ok(()),
                    // From the first write on, an older program would misread this store.
                    FORMAT_VERSION_MIN..FORMAT_VERSION if self.read_only => Ok(()),
                    FORMAT_VERSION_MIN..FORMAT_VERSION => self.write_format(got <= FORMAT_VERSION_PLAIN),
                    _ => Err(format(got)),
                }
            }
            None => {
                // The version is the first thing written, so without it there is nothing else.
                for family in Family::ALL {
                    if !self.scan(family, &[], None, 1)?.is_empty() {
                        return Err(format(0));
                    }
                }
                if self.read_only {
                    return Ok(());
                }
                self.write_format(false)
            }
        }
    }

    fn write_format(&self, has_plain_values: bool) -> Result<(), StoreError> {
        let mut batch = Batch::new();
        if has_plain_values {
            batch.put(Family::Meta, PLAIN_VALUES_KEY, []);
        }
        batch.put(Family::Meta, FORMAT_KEY, FORMAT_VERSION.to_be_bytes());
        batch.put(Family::Meta, RELEASE_KEY, env!("CARGO_PKG_VERSION"));
        self.write(batch, Durability::Synced)
    }

    fn family(&self, family: Family) -> &ColumnFamily {
        #[expect(clippy::expect_used, reason = "open creates every family and nothing drops one")]
        self.db.cf_handle(family.name()).expect("all families are open")
    }

    fn read_error(&self, operation: &'static str, family: Family, key: &[u8], e: rocksdb::Error) -> StoreError {
        if e.kind() == ErrorKind::Corruption {
            return StoreError::corrupt(family, key, e.into_string());
        }
        StoreError::Database { operation, path: self.path.clone(), source: e }
    }

    fn disk_full(&self) -> StoreError {
        let free_bytes = disk::free_bytes(&self.path).unwrap_or(0);
        StoreError::DiskFull { path: self.path.clone(), free_bytes, reserve_bytes: self.disk_reserve_bytes }
    }

    /// Bytes that fit below the quota and the disk's reserve, if each is written so many `times`.
    fn room_bytes(&self, times: u64) -> Result<u64, StoreError> {
        let free_bytes = disk::free_bytes(&self.path).map_err(|source| StoreError::Io {
            operation: "ask for the free space of",
            path: self.path.clone(),
            source,
        })?;
        let disk = free_bytes.saturating_sub(self.disk_reserve_bytes) / times;
        let quota = match self.quota(free_bytes)? {
            Some(quota_bytes) => quota_bytes.saturating_sub(self.used_bytes()?),
            None => u64::MAX,
        };
        Ok(disk.min(quota))
    }

    /// The most that the store may take up while the disk has `free_bytes`.
    fn quota(&self, free_bytes: u64) -> Result<Option<u64>, StoreError> {
        let (None, Some(spared_bytes)) = (self.quota_bytes, self.spared_bytes) else { return Ok(self.quota_bytes) };
        Ok(Some(disk::quota_sparing(spared_bytes, self.used_bytes()?, free_bytes)))
    }

    fn write_error(&self, operation: &'static str, e: rocksdb::Error) -> StoreError {
        if is_no_space(&e) {
            return self.disk_full();
        }
        if e.to_string().contains("Writer has previous error") {
            return StoreError::NeedsReopen { path: self.path.clone(), source: e };
        }
        StoreError::Database { operation, path: self.path.clone(), source: e }
    }

    /// Refuses a write that would use up the reserve. A `statvfs` costs a microsecond, a sync a thousand.
    fn check_disk(&self, put_bytes: u64, puts_bulk: bool) -> Result<(), StoreError> {
        if put_bytes == 0 {
            return Ok(());
        }
        let free_bytes = disk::free_bytes(&self.path).map_err(|source| StoreError::Io {
            operation: "ask for the free space of",
            path: self.path.clone(),
            source,
        })?;
        let reserve_bytes = if puts_bulk { self.disk_reserve_bytes } else { self.disk_reserve_bytes / 4 };
        // Each put is written twice: once in the log, once in a file.
        if free_bytes.saturating_sub(2 * put_bytes) < reserve_bytes {
            return Err(StoreError::DiskFull { path: self.path.clone(), free_bytes, reserve_bytes });
        }
        if puts_bulk && let Some(quota_bytes) = self.quota(free_bytes)? {
            let used_bytes = self.used_bytes()?;
            if used_bytes + put_bytes > quota_bytes {
                return Err(StoreError::QuotaReached { path: self.path.clone(), used_bytes, quota_bytes });
            }
            self.used.lock().bytes += put_bytes;
        }
        Ok(())
    }

    fn write_with(&self, batch: Batch, write_options: &WriteOptions) -> Result<(), StoreError> {
        let put_bytes = batch.put_bytes();
        self.check_disk(put_bytes, batch.puts_bulk())?;
        // Room for the whole batch is reserved: growing copies it.
        let room = usize::try_from(put_bytes).unwrap_or(0) + batch.ops().len() * ROW_OVERHEAD_BYTES;
        let mut rocks_batch = WriteBatch::with_capacity_bytes(room);
        for op in batch.ops() {
            match op {
                Op::Put(family, key, value) => rocks_batch.put_cf(self.family(*family), key, value),
                Op::Delete(family, key) => rocks_batch.delete_cf(self.family(*family), key),
                Op::DeleteRange(family, from, to) => rocks_batch.delete_range_cf(self.family(*family), from, to),
            }
        }
        drop(batch);
        self.db.write_opt(rocks_batch, write_options).map_err(|e| self.write_error("write", e))
    }

    /// The share of a family's blob files, oldest first, whose values fit into half of the free disk space. A compaction
    /// deletes the files only once it has copied all of them.
    fn movable_share(&self, family: Family) -> f64 {
        let read = |name: &str| self.db.property_int_value_cf(self.family(family), name).ok().flatten().unwrap_or(0);
        let live = read("rocksdb.live-blob-file-size").saturating_sub(read("rocksdb.live-blob-file-garbage-size"));
        share_that_fits(live, read("rocksdb.num-blob-files"), disk::free_bytes(&self.path).unwrap_or(u64::MAX) / 2)
    }

    /// Drops the deleted keys of a family, and copies the values of this share of its blob files, oldest first.
    fn compact(&self, family: Family, share: f64) -> Result<(), StoreError> {
        let cf = self.family(family);
        let set = |cutoff: &str| self.db.set_options_cf(cf, &[("blob_garbage_collection_age_cutoff", cutoff)]);
        set(&share.to_string()).map_err(|e| self.write_error("reclaim", e))?;
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        self.db.compact_range_cf_opt(cf, None::<&[u8]>, None::<&[u8]>, &options);
        set(BLOB_GC_AGE_CUTOFF).map_err(|e| self.write_error("reclaim", e))
    }

    /// The store's size on disk, at most [`MEASURED_FOR`] old.
    fn used_bytes(&self) -> Result<u64, StoreError> {
        let mut used = self.used.lock();
        if used.measured.is_none_or(|at| at.elapsed() > MEASURED_FOR) {
            *used = Used { bytes: self.size_bytes()?, measured: Some(Instant::now()) };
        }
        Ok(used.bytes)
    }
}

/// The share of `files` blob files, with `live_bytes` in all, that can be copied into `room_bytes`: at least one file.
fn share_that_fits(live_bytes: u64, files: u64, room_bytes: u64) -> f64 {
    if live_bytes <= room_bytes {
        return 1.0;
    }
    let count = |files: u64| f64::from(u32::try_from(files.max(1)).unwrap_or(u32::MAX));
    // RocksDB rounds the number of files down.
    ((count(room_bytes / BLOB_FILE_BYTES) + 0.5) / count(files)).min(1.0)
}

/// Whether there is a store at `path`, all of whose families are known.
fn check_families(path: &Path) -> Result<bool, StoreError> {
    if !path.join("CURRENT").exists() {
        return Ok(false);
    }
    let names = DB::list_cf(&Options::default(), path).map_err(|e| open_error(path, e))?;
    let known = |name: &str| name == "default" || Family::ALL.iter().any(|f| f.name() == name);
    match names.into_iter().find(|name| !known(name)) {
        Some(name) => Err(StoreError::UnknownFamily { path: path.to_path_buf(), name }),
        None => Ok(true),
    }
}

/// The torn last write of the store at `path`, if it has one. Any other damage of its logs is an error.
fn torn_write(path: &Path) -> Result<Option<wal::Damage>, StoreError> {
    let reason = match wal::find_damage(path)? {
        _ if salvage::is_unfinished(path) => "its salvage was interrupted".to_owned(),
        Some(damage) if damage.writes_behind > 0 => damage.to_string(),
        torn => return Ok(torn),
    };
    Err(StoreError::DamagedLog { path: path.to_path_buf(), reason })
}

/// Fails if the existing store at `path` is open for writing. RocksDB takes its lock before it refuses to create one anew.
pub(crate) fn check_closed(path: &Path) -> Result<(), StoreError> {
    let mut options = db_options(&RocksOptions::default());
    options.set_error_if_exists(true);
    match DB::open(&options, path).map_err(|e| open_error(path, e)) {
        Ok(_) | Err(StoreError::Damaged { .. }) => Ok(()),
        Err(other) => Err(other),
    }
}

fn open_error(path: &Path, e: rocksdb::Error) -> StoreError {
    let path = path.to_path_buf();
    let text = e.to_string();
    // RocksDB has no error code for a store that is locked.
    let locked = text.contains("lock file") || text.contains("lock hold by current process");
    if locked {
        StoreError::Locked { path }
    } else if is_no_space(&e) {
        StoreError::DiskFull { free_bytes: disk::free_bytes(&path).unwrap_or(0), path, reserve_bytes: 0 }
    } else if text.contains("Missing WAL") || text.contains("Size mismatch: WAL") {
        StoreError::DamagedLog { path, reason: text }
    } else if matches!(e.kind(), ErrorKind::Corruption | ErrorKind::InvalidArgument | ErrorKind::NotFound) {
        StoreError::Damaged { path, source: e }
    } else {
        StoreError::Database { operation: "open", path, source: e }
    }
}

fn is_no_space(e: &rocksdb::Error) -> bool {
    e.to_string().contains("No space left on device")
}

fn db_options(options: &RocksOptions) -> Options {
    let mut o = Options::default();
    o.create_if_missing(true);
    o.create_missing_column_families(true);
    o.set_max_background_jobs(BACKGROUND_THREADS);
    o.set_max_open_files(options.open_files_max);
    o.set_db_write_buffer_size(options.write_buffers_bytes);
    o.set_max_total_wal_size(options.wal_bytes_max);
    // A log that vanished or shrank is an error at open, not a silent loss of acknowledged rollouts (I4).
    o.set_track_and_verify_wals_in_manifest(true);
    // A torn write was dropped before. RocksDB's default would pass over any other damage without an error, and the writes
    // behind it may have a vote (I1).
    o.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    o.set_bytes_per_sync(MIB as u64);
    o.set_keep_log_file_num(2);
    o.set_max_log_file_size(MIB);
    o.set_log_level(LogLevel::Warn);
    o.set_stats_dump_period_sec(0);
    o.set_stats_persist_period_sec(0);
    o.set_skip_stats_update_on_db_open(true);
    o
}

fn descriptors(options: &RocksOptions, cache: &Cache) -> Vec<ColumnFamilyDescriptor> {
    let mut all: Vec<_> =
        Family::ALL.iter().map(|f| ColumnFamilyDescriptor::new(f.name(), family_options(*f, options, cache))).collect();
    let mut unused = Options::default();
    unused.set_write_buffer_size(64 << 10);
    all.push(ColumnFamilyDescriptor::new("default", unused));
    all
}

fn family_options(family: Family, options: &RocksOptions, cache: &Cache) -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    let mut o = Options::default();
    // Most reads of these keys ask whether a value is here, and most answers are no: filters give them, in files and in
    // memory.
    if matches!(family, Family::Blobs | Family::BlobIndex | Family::Rollouts | Family::RolloutsByJob | Family::Consumed)
    {
        table.set_bloom_filter(10.0, false);
        o.set_memtable_whole_key_filtering(true);
        o.set_memtable_prefix_bloom_ratio(MEMTABLE_BLOOM_SHARE);
    }
    o.set_block_based_table_factory(&table);
    o.set_write_buffer_size(options.write_buffer_bytes);
    o.set_max_write_buffer_number(3);
    o.set_target_file_size_base(16 * MIB as u64);
    o.set_max_bytes_for_level_base(64 * MIB as u64);
    o.set_level_zero_slowdown_writes_trigger(L0_FILES_SLOW);
    o.set_level_zero_stop_writes_trigger(2 * L0_FILES_SLOW);
    o.set_compression_type(match family {
        Family::Rollouts => DBCompressionType::Zstd,
        _ => DBCompressionType::Lz4,
    });
    if family.is_bulk() {
        o.set_enable_blob_files(true);
        o.set_min_blob_size(match family {
            Family::Rollouts => ROLLOUT_BLOB_LEN_BYTES_MIN,
            _ => BLOB_LEN_BYTES_MIN,
        });
        o.set_blob_file_size(BLOB_FILE_BYTES);
        o.set_enable_blob_gc(true);
        o.set_blob_gc_age_cutoff(BLOB_GC_AGE_CUTOFF.parse().unwrap_or(0.0));
        // Weights do not compress; token ids and log-probabilities do.
        o.set_blob_compression_type(match family {
            Family::Rollouts => DBCompressionType::Zstd,
            _ => DBCompressionType::None,
        });
    } else {
        // Rows of steps and logs come in ascending order. By levels, each flush would leave a table of a few KiB that
        // is moved and never merged: 35 more an hour, each with its open file.
        o.set_compaction_style(DBCompactionStyle::Universal);
    }
    o
}

impl Store for RocksStore {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        self.db.get_cf(self.family(family), key).map_err(|e| self.read_error("get", family, key, e))
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<(), StoreError> {
        if self.read_only {
            return Err(StoreError::ReadOnly { path: self.path.clone() });
        }
        if batch.is_empty() {
            return match durability {
                Durability::Synced => self.db.flush_wal(true).map_err(|e| self.write_error("sync", e)),
                Durability::Buffered => Ok(()),
            };
        }
        let mut write_options = WriteOptions::default();
        write_options.set_sync(durability == Durability::Synced);
        self.write_with(batch, &write_options)
    }

    fn change_file(&self, op: FileOp<'_>) -> Result<(), StoreError> {
        if self.read_only {
            return Err(StoreError::ReadOnly { path: self.path.clone() });
        }
        let changed = match op {
            FileOp::Expect(len_bytes) => self.check_room(len_bytes),
            FileOp::Write { name, offset, bytes } => {
                self.check_disk(bytes.len() as u64, true)?;
                self.files.write(name, offset, bytes)
            }
            FileOp::Rename { from, to } => self.files.rename(from, to),
            FileOp::Remove(name) => self.files.remove(name).inspect(|()| self.used.lock().measured = None),
        };
        changed.map_err(|error| match error {
            StoreError::Io { source, .. } if source.kind() == std::io::ErrorKind::StorageFull => self.disk_full(),
            other => other,
        })
    }

    fn check_room(&self, needed_bytes: u64) -> Result<(), StoreError> {
        let room_bytes = self.room_bytes(1)?;
        let no_room = || StoreError::NoRoom { path: self.path.clone(), needed_bytes, room_bytes };
        if needed_bytes <= room_bytes { Ok(()) } else { Err(no_room()) }
    }

    fn read_file(&self, name: &str, offset: u64, len: usize) -> Result<Option<Vec<u8>>, StoreError> {
        self.files.read(name, offset, len)
    }

    fn map_file(&self, name: &str) -> Result<Option<Arc<dyn FileBytes>>, StoreError> {
        self.files.map(name)
    }

    fn list_files(&self) -> Result<Vec<(String, u64)>, StoreError> {
        self.files.list()
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, limit: usize) -> Result<Vec<KeyValue>, StoreError> {
        let mut pairs = Vec::new();
        if limit == 0 || to.is_some_and(|to| to <= from) {
            return Ok(pairs);
        }
        let mut read_options = ReadOptions::default();
        if let Some(to) = to {
            read_options.set_iterate_upper_bound(to);
        }
        let mut iter = self.db.raw_iterator_cf_opt(self.family(family), read_options);
        iter.seek(from);
        while let Some((key, value)) = iter.item() {
            pairs.push((key.to_vec(), value.to_vec()));
            if pairs.len() == limit {
                return Ok(pairs);
            }
            iter.next();
        }
        let reached = pairs.last().map_or(from, |(key, _)| key);
        iter.status().map_err(|e| self.read_error("scan", family, reached, e))?;
        Ok(pairs)
    }

    fn last_key_before(&self, family: Family, end: &[u8]) -> Result<Option<KeyValue>, StoreError> {
        let mut read_options = ReadOptions::default();
        read_options.set_iterate_upper_bound(end);
        let mut iter = self.db.raw_iterator_cf_opt(self.family(family), read_options);
        iter.seek_to_last();
        let pair = iter.item().map(|(key, value)| (key.to_vec(), value.to_vec()));
        iter.status().map_err(|e| self.read_error("find the last key", family, end, e))?;
        Ok(pair)
    }

    fn size_bytes(&self) -> Result<u64, StoreError> {
        let failed = |source| StoreError::Io { operation: "measure", path: self.path.clone(), source };
        Ok(disk::dir_bytes(&self.path).map_err(failed)? + files::size_bytes(self)?)
    }

    fn family_bytes(&self) -> Vec<(Family, u64)> {
        let of = |family: Family| {
            let cf = self.family(family);
            let read = |property: &str| self.db.property_int_value_cf(cf, property).ok().flatten().unwrap_or(0);
            let files = if family == Family::Blobs { files::size_bytes(self).unwrap_or(0) } else { 0 };
            (family, read("rocksdb.total-sst-files-size") + read("rocksdb.total-blob-file-size") + files)
        };
        Family::ALL.into_iter().map(of).collect()
    }

    fn memory_bytes(&self) -> u64 {
        let of = |family: &Family| {
            let cf = self.family(*family);
            let read = |property| self.db.property_int_value_cf(cf, property).ok().flatten().unwrap_or(0);
            read(properties::SIZE_ALL_MEM_TABLES) + read(properties::ESTIMATE_TABLE_READERS_MEM)
        };
        self.cache.get_usage() as u64 + Family::ALL.iter().map(of).sum::<u64>()
    }

    fn headroom_bytes(&self) -> Result<Option<u64>, StoreError> {
        // A put needs its length twice, in the log and in a table.
        self.room_bytes(2).map(Some)
    }

    fn reclaim(&self) -> Result<(), StoreError> {
        if self.read_only {
            return Err(StoreError::ReadOnly { path: self.path.clone() });
        }
        // Deleted values in the log's write buffers are no files yet, and would bring the log with them.
        self.flush()?;
        for family in Family::ALL.into_iter().filter(|f| f.is_bulk()) {
            // Files whose values are all deleted go without a copy, which makes room for the others.
            if self.movable_share(family) < 1.0 {
                self.compact(family, 0.0)?;
            }
            self.compact(family, self.movable_share(family))?;
        }
        self.used.lock().measured = None;
        Ok(())
    }

    fn flush(&self) -> Result<(), StoreError> {
        if self.read_only {
            return Err(StoreError::ReadOnly { path: self.path.clone() });
        }
        self.db.flush_wal(true).map_err(|e| self.write_error("sync", e))?;
        let families: Vec<&ColumnFamily> = Family::ALL.iter().map(|f| self.family(*f)).collect();
        let mut flush_options = FlushOptions::default();
        flush_options.set_wait(true);
        self.db.flush_cfs_opt(&families, &flush_options).map_err(|e| self.write_error("flush", e))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reclaim_copies_no_more_than_the_disk_has_room_for() {
        let files_of =
            |room_files: u64| share_that_fits(100 * BLOB_FILE_BYTES, 100, room_files * BLOB_FILE_BYTES) * 100.0;
        assert_eq!([0, 7, 100].map(|room| files_of(room).floor().to_string()), ["1", "7", "100"]);
        let folder = tempfile::tempdir().unwrap();
        let store = RocksStore::open(folder.path(), &RocksOptions::default()).unwrap();
        for name in ["live-blob-file-size", "live-blob-file-garbage-size", "num-blob-files"] {
            let value = store.db.property_int_value_cf(store.family(Family::Blobs), &format!("rocksdb.{name}"));
            assert_eq!(value.unwrap(), Some(0), "{name}");
        }
    }

    #[test]
    fn tables_that_wait_to_be_merged_slow_down_no_write() {
        let folder = tempfile::tempdir().unwrap();
        let store = RocksStore::open(folder.path(), &RocksOptions::default()).unwrap();
        for family in Family::ALL {
            let cf = store.family(family);
            // As if the threads were busy with garbage.
            store.db.set_options_cf(cf, &[("level0_file_num_compaction_trigger", "1000")]).unwrap();
            for n in 0..30_u8 {
                let mut batch = Batch::new();
                batch.put(family, vec![n], vec![n; 8]);
                store.write(batch, Durability::Buffered).unwrap();
                store.db.flush_cf(cf).unwrap();
            }
            let tables = store.db.property_int_value_cf(cf, "rocksdb.num-files-at-level0").unwrap();
            assert_eq!(tables, Some(30), "{family:?}");
            let rate = store.db.property_int_value("rocksdb.actual-delayed-write-rate").unwrap();
            assert_eq!(rate, Some(0), "{family:?}: writes are slowed down to this many bytes a second");
        }
    }
}
