// The workloads that write or read one stream. All systems run the same code with the same records.

package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	writersCount = 64
	// etcd accepts at most this many writes in a transaction.
	bulkBatchRecords = 128
	bulkBatchesCount = 16
	// Bulk writes end early at 256 MiB, because Redis keeps every record in memory.
	bulkRecordsMax = 256 << 10
	// Between two appends of an interleaved stream, each of its neighbours gets a batch. That is 256 MiB in all.
	interleavedRecords    = 1000
	neighboursCount       = 16
	neighbourBatchRecords = 16
	// The failover workload abandons an append after this time, and sends another.
	failoverTimeout = 250 * time.Millisecond
)

// sequential measures the median latency of one append at a time.
func sequential(ctx context.Context, target stream, settings options) (results, error) {
	var measured latencies
	from := time.Now().Add(warmup(settings.duration))
	for len(measured.values) == 0 || time.Since(from) < settings.duration {
		sentAt := time.Now()
		if err := target.append(ctx, batch(1)); err != nil {
			return nil, err
		}
		if sentAt.After(from) {
			measured.add(time.Since(sentAt))
		}
	}
	return measured.percentiles(), nil
}

// scheduled returns a workload that measures the latency of an open loop, from the time at which each append was due.
func scheduled(perSecond int) func(context.Context, stream, options) (results, error) {
	return func(ctx context.Context, target stream, settings options) (results, error) {
		plan := newSchedule(perSecond, settings.duration)
		var measured latencies
		cpuBefore := cpuTime(settings.watched)
		err := plan.run(func(number int) error {
			err := target.append(ctx, batch(1))
			if plan.isMeasured(number) {
				measured.add(time.Since(plan.dueAt(number)))
			}
			return err
		})
		found := measured.percentiles()
		found["cpu_percent"] = 100 * (cpuTime(settings.watched) - cpuBefore).Seconds() / time.Since(plan.start).Seconds()
		return found, err
	}
}

// writers measures the throughput of many writers that each wait for the acknowledgement of one record.
func writers(ctx context.Context, target stream, settings options) (results, error) {
	const unlimited = 1 << 62
	if _, _, err := saturate(ctx, target, writersCount, 1, warmup(settings.duration), unlimited); err != nil {
		return nil, err
	}
	records, elapsed, err := saturate(ctx, target, writersCount, 1, settings.duration, unlimited)
	return results{"appends_per_second": float64(records) / elapsed.Seconds()}, err
}

// bulk measures the throughput of writing batches to a new stream, and then of reading them.
func bulk(ctx context.Context, target stream, settings options) (results, error) {
	// The longer limit gives a slow writer enough records to read.
	limit := 3 * settings.duration
	records, elapsed, err := saturate(ctx, target, bulkBatchesCount, bulkBatchRecords, limit, bulkRecordsMax)
	if err != nil {
		return nil, err
	}
	mib := float64(records) * recordBytes / (1 << 20)
	readMib, err := readAll(ctx, target, records)
	return results{"write_mib": mib / elapsed.Seconds(), "read_mib": readMib}, err
}

// interleave appends single records to a new stream while other streams are written. It measures nothing.
func interleave(ctx context.Context, target stream, settings options) (results, error) {
	streams := []stream{target}
	for index := range neighboursCount {
		own := settings
		own.stream = fmt.Sprintf("%s-%d", settings.stream, index)
		neighbour, err := open(ctx, own)
		if err != nil {
			return nil, err
		}
		streams = append(streams, neighbour)
	}
	errs := make([]error, len(streams))
	for round := 0; round < interleavedRecords && errors.Join(errs...) == nil; round++ {
		var running sync.WaitGroup
		for index, each := range streams {
			records := batch(neighbourBatchRecords)
			if index == 0 {
				records = records[:1]
			}
			running.Go(func() { errs[index] = each.append(ctx, records) })
		}
		running.Wait()
	}
	return nil, errors.Join(errs...)
}

// catchUp measures the throughput and the duration of reading the stream that interleave has written.
func catchUp(ctx context.Context, target stream, _ options) (results, error) {
	start := time.Now()
	mib, err := readAll(ctx, target, interleavedRecords)
	return results{"interleaved_mib": mib, "interleaved_ms": time.Since(start).Seconds() * 1000}, err
}

// readAll reads the first records of a stream, and returns the throughput in MiB/s.
func readAll(ctx context.Context, target stream, records int64) (float64, error) {
	left, readAt := records, time.Now()
	err := target.read(ctx, func(record []byte) bool {
		if len(record) == recordBytes {
			left--
		}
		return left > 0
	})
	if err == nil && left > 0 {
		err = fmt.Errorf("%d of %d records are missing", left, records)
	}
	return float64(records) * recordBytes / (1 << 20) / time.Since(readAt).Seconds(), err
}

// failover kills the leader during sequential appends, and measures the longest time without an acknowledgement.
func failover(ctx context.Context, target stream, settings options) (results, error) {
	const killAfter, stopAfter = 100, 300
	if settings.victim <= 0 {
		return nil, errors.New("the failover workload needs -kill")
	}
	var longest time.Duration
	for acknowledged, last := 0, time.Now(); acknowledged < stopAfter; {
		attemptCtx, cancel := context.WithTimeout(ctx, failoverTimeout)
		err := target.append(attemptCtx, batch(1))
		cancel()
		if err != nil {
			time.Sleep(5 * time.Millisecond)
			continue
		}
		longest, last = max(longest, time.Since(last)), time.Now()
		if acknowledged++; acknowledged == killAfter {
			if err := syscall.Kill(settings.victim, syscall.SIGKILL); err != nil {
				return nil, err
			}
			longest = 0
		}
	}
	return results{"pause_seconds": longest.Seconds()}, nil
}

// saturate keeps batches in flight until the duration or the number of records is reached. It returns the number of
// acknowledged records, and the time until the last acknowledgement.
func saturate(
	ctx context.Context, target stream, inFlight, batchRecords int, duration time.Duration, recordsMax int64,
) (int64, time.Duration, error) {
	var running sync.WaitGroup
	var records atomic.Int64
	errs, start := make([]error, inFlight), time.Now()
	for index := range inFlight {
		running.Go(func() {
			for errs[index] == nil && time.Since(start) < duration && records.Load() < recordsMax {
				records.Add(int64(batchRecords))
				errs[index] = target.append(ctx, batch(batchRecords))
			}
		})
	}
	running.Wait()
	return records.Load(), time.Since(start), errors.Join(errs...)
}
