// The workloads in which many writers append to a set of streams.

package main

import (
	"cmp"
	"context"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"
)

// The number of streams in a set. Only -streams changes it.
var streamsCount = 10_000

const (
	spreadWritersCount = 256
	// The number of writers in the workload with a deep backlog.
	writersMax = 4096
	// The number of records that populate leaves in each stream.
	populatedRecords = 10
	// The number of records that smallAppends adds to each stream.
	smallRecords = 50
)

// spread measures writers that each append a record to a random stream, and wait for its acknowledgement.
func spread(writersCount int) func(context.Context, streamSet, options) (results, error) {
	return func(ctx context.Context, target streamSet, settings options) (results, error) {
		writeFor := func(duration time.Duration, measured *latencies) error {
			end := time.Now().Add(duration)
			return inParallel(writersCount, func() error {
				for {
					err := timedAppend(ctx, target, rand.N(streamsCount), measured)
					if err != nil || time.Now().After(end) {
						return err
					}
				}
			})
		}
		if err := writeFor(warmup(settings.duration), &latencies{}); err != nil {
			return nil, err
		}
		return measureAppends(settings, func(measured *latencies) error { return writeFor(settings.duration, measured) })
	}
}

// spreadScheduled measures an open loop of appends to random streams, from the time at which each append was due.
func spreadScheduled(ctx context.Context, target streamSet, settings options) (results, error) {
	writeFor := func(duration time.Duration, measured *latencies) error {
		plan := newScheduleWithoutWarmup(settings.rate, duration)
		return plan.run(func(number int) error {
			err := target.append(ctx, rand.N(streamsCount), nextRecord())
			measured.add(time.Since(plan.dueAt(number)))
			return err
		})
	}
	if err := writeFor(warmup(settings.duration), &latencies{}); err != nil {
		return nil, err
	}
	return measureAppends(settings, func(measured *latencies) error { return writeFor(settings.duration, measured) })
}

// idle measures the CPU time of servers that have no client.
func idle(_ context.Context, settings options) (results, error) {
	settings.awaitStart()
	before := cpuTime(settings.watched)
	time.Sleep(settings.duration)
	used := cpuTime(settings.watched) - before
	return results{"cpu_us_per_second": float64(used.Microseconds()) / settings.duration.Seconds()}, nil
}

// firstAppends measures the first append of a new client to each stream.
func firstAppends(ctx context.Context, settings options) (results, error) {
	target, err := settings.client.openSet(ctx, settings)
	if err != nil {
		return nil, err
	}
	return measureAppends(settings, func(measured *latencies) error {
		return forEach(streamsCount, func(index int) error { return timedAppend(ctx, target, index, measured) })
	})
}

// smallAppends makes a fixed number of appends whose records take almost no memory.
func smallAppends(ctx context.Context, target streamSet, settings options) (results, error) {
	settings.awaitStart()
	count := smallRecords * streamsCount
	err := forEach(count, func(number int) error { return target.append(ctx, number%streamsCount, []byte("x")) })
	return results{"appends": float64(count)}, err
}

func timedAppend(ctx context.Context, target streamSet, index int, measured *latencies) error {
	sentAt := time.Now()
	err := target.append(ctx, index, nextRecord())
	measured.add(time.Since(sentAt))
	return err
}

// measureAppends returns the rate and the latency of the appends that write makes, and the CPU time for each.
func measureAppends(settings options, write func(*latencies) error) (results, error) {
	settings.awaitStart()
	var measured latencies
	self := []string{"0"}
	serverBefore, clientBefore := cpuTime(settings.watched), cpuTime(self)
	start := time.Now()
	if err := write(&measured); err != nil {
		return nil, err
	}
	elapsed := time.Since(start)
	server, client := cpuTime(settings.watched)-serverBefore, cpuTime(self)-clientBefore
	count := float64(len(measured.values))
	found := measured.percentiles()
	found["appends"] = count
	found["appends_per_second"] = count / elapsed.Seconds()
	found["cpu_us"] = float64(server.Microseconds()) / count
	found["client_cpu_us"] = float64(client.Microseconds()) / count
	return found, nil
}

// populate gives every system the same records, so that their memory can be compared. It measures nothing.
func populate(ctx context.Context, target streamSet, _ options) (results, error) {
	// Each stream already has one record.
	for range populatedRecords - 1 {
		if err := appendToEach(ctx, target); err != nil {
			return nil, err
		}
	}
	return nil, nil
}

func appendToEach(ctx context.Context, target streamSet) error {
	return forEach(streamsCount, func(index int) error { return target.append(ctx, index, nextRecord()) })
}

// forEach runs the operation for each index below count, in as many goroutines as there are writers.
func forEach(count int, operation func(index int) error) error {
	var next atomic.Int64
	return inParallel(spreadWritersCount, func() error {
		for {
			index := int(next.Add(1)) - 1
			if index >= count {
				return nil
			}
			if err := operation(index); err != nil {
				return err
			}
		}
	})
}

// inParallel runs the operation in count goroutines, and returns the first error.
func inParallel(count int, operation func() error) error {
	var running sync.WaitGroup
	errs := make([]error, count)
	for index := range errs {
		running.Go(func() { errs[index] = operation() })
	}
	running.Wait()
	return cmp.Or(errs...)
}
