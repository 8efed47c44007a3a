// The workloads of `measure overload`: a client that sends more than the servers can take, and one that sends little.

package main

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// The most appends that a flood has in flight, which bounds its memory. It skips those that are due at this bound.
	// The Go client sends fewer than half of them at once, so a higher bound would not add to the servers' load.
	floodWritersMax = 16_384
	// A flood wakes up this often, and starts the appends that are due. A sleep for each would cost too much CPU time.
	floodTick = time.Millisecond
)

// A countedSet is a streamSet that can count the records in all its streams.
type countedSet interface {
	streamSet
	countRecords(ctx context.Context) (int64, error)
}

// bystander measures an open loop of appends to a new set, and their delivery to a consumer with its own connections.
func bystander(ctx context.Context, target streamSet, settings options) (results, error) {
	var all audience
	all.add(ctx, target.consume, streamsCount)
	all.awaitTail()
	settings.awaitStart()
	deliveries, err := all.measure(settings.rate, settings.duration, func(record []byte) error {
		return target.append(ctx, rand.N(streamsCount), record)
	})
	if err != nil {
		return nil, err
	}
	found := all.acknowledged.percentiles()
	for name, value := range deliveries {
		found["delivery_"+name] = value
	}
	return found, nil
}

// flood measures an open loop of appends to random streams, at a rate that the servers cannot sustain.
func flood(ctx context.Context, target streamSet, settings options) (results, error) {
	counted, isCounted := target.(countedSet)
	if !isCounted {
		return nil, errors.New("the flood workload needs the client grpc")
	}
	storedBefore, err := counted.countRecords(ctx)
	if err != nil {
		return nil, err
	}
	settings.awaitStart()
	writers := floodWriters{target: target, deadline: settings.deadline, idle: make(chan struct{})}
	writers.offer(ctx, settings.rate, warmup(settings.duration))
	found := writers.measure(ctx, settings)
	writers.stop()
	storedAfter, err := countFinalRecords(ctx, counted)
	stored := storedAfter - storedBefore
	found["unwanted_percent"] = 100 * float64(stored-writers.acknowledged.Load()) / float64(max(1, stored))
	return found, err
}

// countFinalRecords waits until the servers have stored or dropped the appends for which nobody waits.
func countFinalRecords(ctx context.Context, target countedSet) (int64, error) {
	for previous := int64(-1); ; {
		count, err := target.countRecords(ctx)
		if err != nil || count == previous {
			return count, err
		}
		previous = count
	}
}

// floodWriters is a pool of goroutines that grows on demand. A new goroutine for each append would grow a new stack.
type floodWriters struct {
	target   streamSet
	deadline time.Duration
	// Each value makes an idle writer start an append.
	idle         chan struct{}
	writersCount int
	running      sync.WaitGroup
	// The numbers of appends so far. An acknowledgement is timely unless it arrives after the deadline.
	offered, acknowledged, timely, failed atomic.Int64
}

// measure offers appends for the duration of the measurement, and returns the rates within that time.
func (w *floodWriters) measure(ctx context.Context, settings options) results {
	counters := map[string]*atomic.Int64{"offered": &w.offered, "timely": &w.timely, "failed": &w.failed}
	before := map[string]int64{}
	for name, counter := range counters {
		before[name] = counter.Load()
	}
	self := []string{"0"}
	cpuBefore, start := cpuTime(self), time.Now()
	w.offer(ctx, settings.rate, settings.duration)
	seconds := time.Since(start).Seconds()
	found := results{"client_cpu_percent": 100 * (cpuTime(self) - cpuBefore).Seconds() / seconds}
	for name, counter := range counters {
		found[name+"_per_second"] = float64(counter.Load()-before[name]) / seconds
	}
	return found
}

// offer starts appends at this rate. It ends on time even if it is behind, and does not wait for their results.
func (w *floodWriters) offer(ctx context.Context, perSecond int, duration time.Duration) {
	start := time.Now()
	for number := 0; time.Since(start) < duration; time.Sleep(floodTick) {
		for dueCount := int(time.Since(start).Seconds() * float64(perSecond)); number < dueCount; number++ {
			w.startAppend(ctx)
		}
	}
}

func (w *floodWriters) startAppend(ctx context.Context) {
	select {
	case w.idle <- struct{}{}:
	default:
		if w.writersCount < floodWritersMax {
			w.writersCount++
			w.running.Go(func() { w.write(ctx) })
		}
	}
}

func (w *floodWriters) write(ctx context.Context) {
	w.append(ctx)
	for range w.idle {
		w.append(ctx)
	}
}

func (w *floodWriters) append(ctx context.Context) {
	w.offered.Add(1)
	sentAt := time.Now()
	if w.deadline > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, w.deadline)
		defer cancel()
	}
	if w.target.append(ctx, rand.N(streamsCount), nextRecord()) != nil {
		w.failed.Add(1)
		return
	}
	w.acknowledged.Add(1)
	if w.deadline == 0 || time.Since(sentAt) <= w.deadline {
		w.timely.Add(1)
	}
}

// stop waits for the results of the appends in flight.
func (w *floodWriters) stop() {
	close(w.idle)
	w.running.Wait()
}
