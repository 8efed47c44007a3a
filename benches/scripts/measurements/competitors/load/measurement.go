// The parts that the workloads share: records, the schedule of an open loop, latencies and CPU time.

package main

import (
	"cmp"
	"crypto/rand"
	"log"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

const recordBytes = 1024

// Records are consecutive slices of random data, so that no system can compress them.
var (
	pool       = make([]byte, 16<<20)
	poolOffset atomic.Int64
)

func nextRecord() []byte {
	start := poolOffset.Add(recordBytes) % int64(len(pool))
	return pool[start : start+recordBytes]
}

// fillPool is called only for a workload, because the proxy needs no records.
func fillPool() { rand.Read(pool) }

func batch(count int) [][]byte {
	records := make([][]byte, count)
	for index := range records {
		records[index] = nextRecord()
	}
	return records
}

// warmup returns the time for which a workload runs before a measurement of this duration.
func warmup(duration time.Duration) time.Duration { return duration / 4 }

// A schedule is an open loop: each operation starts when it is due, even if earlier ones have not ended.
type schedule struct {
	start    time.Time
	interval time.Duration
	// The number of all operations, and of those in the warm-up.
	count, warmupCount int
}

func newSchedule(perSecond int, duration time.Duration) schedule {
	plan := newScheduleWithoutWarmup(perSecond, duration)
	plan.warmupCount = int(warmup(duration) / plan.interval)
	plan.count += plan.warmupCount
	return plan
}

func newScheduleWithoutWarmup(perSecond int, duration time.Duration) schedule {
	interval := time.Second / time.Duration(perSecond)
	return schedule{start: time.Now(), interval: interval, count: max(1, int(duration/interval))}
}

func (s schedule) dueAt(number int) time.Time { return s.start.Add(time.Duration(number) * s.interval) }

func (s schedule) isMeasured(number int) bool { return number >= s.warmupCount }

// run returns when all operations have ended, with the first error.
func (s schedule) run(operation func(number int) error) error {
	errs := make([]error, s.count)
	var running sync.WaitGroup
	for number := range s.count {
		sleepUntil(s.dueAt(number))
		running.Go(func() { errs[number] = operation(number) })
	}
	running.Wait()
	return cmp.Or(errs...)
}

// sleepUntil avoids Go's own timers, which can be a millisecond late.
func sleepUntil(end time.Time) {
	for wait := time.Until(end); wait > 0; wait = time.Until(end) {
		pause := syscall.NsecToTimespec(wait.Nanoseconds())
		_ = syscall.Nanosleep(&pause, nil)
	}
}

// latencies collects measurements from any number of goroutines.
type latencies struct {
	lock   sync.Mutex
	values []time.Duration
}

func (l *latencies) add(latency time.Duration) {
	l.lock.Lock()
	defer l.lock.Unlock()
	l.values = append(l.values, latency)
}

// percentiles needs at least one measurement.
func (l *latencies) percentiles() results {
	l.lock.Lock()
	defer l.lock.Unlock()
	slices.Sort(l.values)
	ms := func(percentile int) float64 { return l.values[len(l.values)*percentile/100].Seconds() * 1000 }
	return results{"p50_ms": ms(50), "p99_ms": ms(99)}
}

// cpuTime returns the user and system time of these processes so far. The ID 0 means this process.
func cpuTime(processIDs []string) (total time.Duration) {
	for _, text := range processIDs {
		id, err := strconv.Atoi(text)
		if err != nil {
			log.Fatal(err)
		}
		// This is the result of clock_getcpuclockid(3). The times in /proc have a resolution of only 10 ms.
		clock := int32(^id<<3 | 2)
		var used unix.Timespec
		if err := unix.ClockGettime(clock, &used); err != nil {
			log.Fatalf("cannot read the CPU time of process %d: %v", id, err)
		}
		total += time.Duration(used.Nano())
	}
	return total
}
