package millrace

import (
	"sync"
	"sync/atomic"
	"time"
)

const (
	watchdogSteps = 4
	// Fewer bytes in a step are heartbeats and acknowledgements.
	stepBytesMin = 4 << 10
	// This covers the bytes that are still in buffers along the link.
	timeAfterProgress = 10 * time.Second
	// Later progress does not extend a timeout.
	transferTimeMax       = 5 * time.Minute
	batchResponseBytesMax = 2 << 20
)

// A transfer is the message that must cross the link before a response is complete. The zero value is a small one.
type transfer struct {
	bytes      int
	isDownload bool
}

// download is a response with records.
var download = transfer{bytes: batchResponseBytesMax, isDownload: true}

// A watchdog limits the wait for a response, and counts the progress of large messages.
//
// A frozen node and a slow link both delay the response, but on a slow link the connection keeps carrying bytes. The
// timeout is extended while it does. The bytes may belong to other calls, so they count only until the awaited message
// would have passed with a fair share of the connection. Otherwise a busy proxy could hide a frozen node behind it.
type watchdog struct {
	conn     *connection
	onExpiry func()
	// If it is set, the watchdog does not expire while it returns true.
	isExtended func() bool

	mutex     sync.Mutex
	timer     *time.Timer
	isRunning bool
	transfer  transfer
	countdown countdown
	// The connection's counter at the start of the current step.
	counted       int64
	stepStartedAt time.Time
}

// start begins the wait for a response, and replaces an earlier wait.
func (w *watchdog) start(limit time.Duration, awaited transfer) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.isRunning = true
	w.transfer = awaited
	w.countdown = newCountdown(limit)
	w.counted = w.counter().Load()
	w.startStep()
}

func (w *watchdog) stop() {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	if w.isRunning {
		w.isRunning = false
		w.timer.Stop()
	}
}

func (w *watchdog) isWaiting() bool {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	return w.isRunning
}

func (w *watchdog) startStep() {
	w.stepStartedAt = time.Now()
	if w.timer == nil {
		w.timer = time.AfterFunc(w.countdown.stepTime, w.endStep)
	} else {
		w.timer.Reset(w.countdown.stepTime)
	}
}

func (w *watchdog) endStep() {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	// The timer may have fired just before start or stop was called.
	if !w.isRunning || time.Since(w.stepStartedAt) < w.countdown.stepTime {
		return
	}
	counted := w.counter().Load()
	w.countdown.step(counted-w.counted, int64(w.transfer.bytes)*(w.conn.calls.Load()+1))
	w.counted = counted
	if w.countdown.remaining > 0 || w.isExtended != nil && w.isExtended() {
		w.startStep()
	} else {
		w.onExpiry()
	}
}

func (w *watchdog) counter() *atomic.Int64 {
	if w.transfer.isDownload {
		return &w.conn.receivedBytes
	}
	return &w.conn.sentBytes
}

// A countdown is the arithmetic of a watchdog, without a clock. A pause of the whole process uses only one step.
type countdown struct {
	stepTime, elapsed, remaining time.Duration
	carriedBytes                 int64
}

func newCountdown(limit time.Duration) countdown {
	stepTime := limit / watchdogSteps
	return countdown{stepTime: stepTime, remaining: stepTime * watchdogSteps}
}

// step ends a step in which the connection has carried this many bytes. It carries at most expectedBytes until the
// message has passed.
func (c *countdown) step(bytes, expectedBytes int64) {
	// In the first step, even a frozen node accepts bytes into its buffers.
	isProgress := c.elapsed > 0 && bytes >= stepBytesMin && c.carriedBytes < expectedBytes
	c.carriedBytes += bytes
	c.elapsed += c.stepTime
	c.remaining -= c.stepTime
	if isProgress && c.elapsed < transferTimeMax {
		c.remaining = max(c.remaining, timeAfterProgress)
	}
}
