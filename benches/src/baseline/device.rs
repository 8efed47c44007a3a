//! Disk baselines: synced writes, and sequential and random reads, using direct I/O if the file system supports it.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use rustix::fd::OwnedFd;
use rustix::fs::{Mode, OFlags};

use crate::stats::Latencies;

/// The latency and throughput of synced writes.
#[derive(Debug)]
pub(crate) struct SyncedWrites {
    pub(crate) latencies: Latencies,
    pub(crate) p50_us: f64,
    pub(crate) per_second: f64,
}

/// An unnamed scratch file. It is written in full once, so that measured writes need no block allocation.
#[derive(Debug)]
pub(crate) struct Device {
    file: OwnedFd,
    file_bytes: u64,
}

impl Device {
    pub(crate) fn prepare(dir: &Path, file_bytes: u64) -> io::Result<Self> {
        assert!(file_bytes.is_multiple_of(CHUNK_BYTES as u64), "the file size is a multiple of the chunk size");
        let file = open_unnamed(dir)?;
        let mut chunk = AlignedBuffer::new(CHUNK_BYTES);
        for at in (0..file_bytes).step_by(CHUNK_BYTES) {
            write_all(&file, chunk.bytes_mut(), at)?;
        }
        rustix::fs::fsync(&file)?;
        Ok(Self { file, file_bytes })
    }

    /// Measures `depth` threads that each repeatedly write `write_bytes` to their own region of the file and sync.
    pub(crate) fn synced_writes(
        &self,
        write_bytes: usize,
        depth: usize,
        duration: Duration,
    ) -> io::Result<SyncedWrites> {
        let begin = Instant::now();
        let deadline = begin + duration;
        let results = on_threads(depth, |index| {
            let mut buffer = AlignedBuffer::new(write_bytes);
            let part_bytes = (self.file_bytes / depth as u64).max(write_bytes as u64);
            let writes_in_part = part_bytes / write_bytes as u64;
            // Regions overlap if the file is too small for `depth` threads, which does not affect the device.
            let part =
                (index as u64 * writes_in_part * write_bytes as u64) % (self.file_bytes - write_bytes as u64 + 1);
            let part = part - part % write_bytes as u64;
            let mut latencies = Latencies::new();
            let mut count = 0u64;
            while Instant::now() < deadline || count == 0 {
                let started = Instant::now();
                let at = part + count % writes_in_part * write_bytes as u64;
                write_all(&self.file, buffer.bytes_mut(), at.min(self.file_bytes - write_bytes as u64))?;
                rustix::fs::fdatasync(&self.file)?;
                latencies.record(started.elapsed());
                count += 1;
            }
            Ok(latencies)
        })?;
        let seconds = begin.elapsed().as_secs_f64();
        let mut all = Latencies::new();
        results.iter().for_each(|latencies| all.merge(latencies));
        let summary = all.summary().expect("every thread writes at least once");
        Ok(SyncedWrites { latencies: all, p50_us: summary.p50_us, per_second: summary.count as f64 / seconds })
    }

    /// Returns a closure that performs one synced write per call, like a server with no overhead. The writes start in
    /// the given quarter of the file.
    pub(crate) fn synced_writer(&self, write_bytes: usize, quarter: u64) -> impl FnMut() -> io::Result<()> + Send {
        let mut buffer = AlignedBuffer::new(write_bytes);
        let mut at = quarter * self.file_bytes / 4;
        move || {
            write_all(&self.file, buffer.bytes_mut(), at)?;
            at = (at + write_bytes as u64) % self.file_bytes;
            rustix::fs::fdatasync(&self.file).map_err(io::Error::from)
        }
    }

    /// Measures the MiB/s of repeated sequential reads of the file, with a few chunks in flight.
    pub(crate) fn sequential_read(&self, duration: Duration) -> io::Result<f64> {
        let begin = Instant::now();
        let deadline = begin + duration;
        let next_chunk = AtomicU64::new(0);
        let chunks = self.file_bytes / CHUNK_BYTES as u64;
        let results = on_threads(READ_AHEAD, |_| {
            let mut buffer = AlignedBuffer::new(CHUNK_BYTES);
            let mut bytes = 0u64;
            while Instant::now() < deadline || bytes == 0 {
                let chunk = next_chunk.fetch_add(1, Ordering::Relaxed) % chunks;
                bytes += rustix::io::pread(&self.file, buffer.bytes_mut(), chunk * CHUNK_BYTES as u64)? as u64;
            }
            Ok(bytes)
        })?;
        Ok(results.iter().sum::<u64>() as f64 / begin.elapsed().as_secs_f64() / f64::from(1 << 20))
    }

    /// Measures the reads per second of `depth` threads that read the blocks for `bytes` at scattered offsets.
    pub(crate) fn random_reads(&self, bytes: usize, depth: usize, duration: Duration) -> io::Result<f64> {
        let begin = Instant::now();
        let read_bytes = bytes.max(1).next_multiple_of(ALIGN_BYTES);
        let reads_count = AtomicU64::new(0);
        let places_count = self.file_bytes / read_bytes as u64;
        on_threads(depth, |_| {
            let mut buffer = AlignedBuffer::new(read_bytes);
            loop {
                // A prime step visits every place before it repeats one.
                let place = reads_count.fetch_add(1, Ordering::Relaxed) * 7919 % places_count;
                rustix::io::pread(&self.file, buffer.bytes_mut(), place * read_bytes as u64)?;
                if begin.elapsed() >= duration {
                    return Ok(());
                }
            }
        })?;
        Ok(reads_count.into_inner() as f64 / begin.elapsed().as_secs_f64())
    }
}

fn on_threads<T: Send>(count: usize, work: impl Fn(usize) -> io::Result<T> + Sync) -> io::Result<Vec<T>> {
    thread::scope(|scope| {
        let work = &work;
        let start = |index| thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, move || work(index));
        let handles = (0..count).map(start).collect::<io::Result<Vec<_>>>()?;
        handles.into_iter().map(|handle| handle.join().expect("a baseline thread does not panic")).collect()
    })
}

/// Opens a file with `O_TMPFILE` and `O_DIRECT` if they are supported. Otherwise creates a file and unlinks it
/// immediately.
fn open_unnamed(dir: &Path) -> io::Result<OwnedFd> {
    let mode = Mode::RUSR | Mode::WUSR;
    for flags in [OFlags::TMPFILE | OFlags::DIRECT, OFlags::TMPFILE] {
        if let Ok(file) = rustix::fs::open(dir, OFlags::RDWR | OFlags::CLOEXEC | flags, mode) {
            return Ok(file);
        }
    }
    let path = dir.join(format!(".millrace-baseline-{}", std::process::id()));
    let file = rustix::fs::open(&path, OFlags::RDWR | OFlags::CLOEXEC | OFlags::CREATE | OFlags::EXCL, mode)?;
    rustix::fs::unlink(&path)?;
    Ok(file)
}

fn write_all(file: &OwnedFd, mut bytes: &[u8], mut at: u64) -> io::Result<()> {
    while !bytes.is_empty() {
        let written = rustix::io::pwrite(file, bytes, at)?;
        bytes = &bytes[written..];
        at += written as u64;
    }
    Ok(())
}

/// A buffer that is aligned for `O_DIRECT`.
struct AlignedBuffer {
    memory: Vec<u8>,
    start: usize,
    len: usize,
}

impl AlignedBuffer {
    fn new(len: usize) -> Self {
        // Avoid zeros, because some devices skip writing them.
        let memory = vec![0xa5; len + ALIGN_BYTES];
        let start = memory.as_ptr().align_offset(ALIGN_BYTES);
        Self { memory, start, len }
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..][..self.len]
    }
}

const CHUNK_BYTES: usize = 1 << 20;
const ALIGN_BYTES: usize = 4096;
/// Number of concurrent reads, enough to keep the device busy.
const READ_AHEAD: usize = 4;
const STACK_BYTES: usize = 256 << 10;
