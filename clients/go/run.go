package millrace

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"runtime/debug"
	"time"

	"millrace.example/clients/go/millracepb"
)

const (
	defaultJobTimeMax = time.Hour
	concurrencyMax    = 1000
	// The interval at which Run checks the time limits.
	supervisionInterval = 250 * time.Millisecond
	// After this many failures, a batch that only reports missed records no longer holds up its stream.
	missedFailuresMax = 3
)

// A Batch is the next records of one stream, for a [Handler].
type Batch struct {
	// Stream is the name of the stream.
	Stream string
	// StreamID changes if the stream is deleted and created again. Its sequence numbers then start at 0.
	StreamID uint64
	// Records has at least one record, unless Missed is set. After a failure, the batch's records return one at a time.
	Records []Record
	// Missed is the number of records that were trimmed or expired before the consumer got them. Such a batch has no
	// records. The stream then continues, at the latest after that batch has failed three times.
	Missed uint64
	// Attempt is 1, plus the earlier deliveries of the first record, whatever has ended them. A new leader starts at 1.
	Attempt int
	// Failures is how often this record has failed by itself. If that is not 0, it is the only record. A [*RetryLater],
	// the failure of a larger batch and the crashes of other jobs do not count. A new leader starts at 0.
	Failures int
	// RetryCause is the reason why the previous attempt has failed, or empty.
	RetryCause RetryCause
}

// A Handler processes one batch. If it returns nil, the batch is committed.
//
// If it returns an error or panics, the stream is delivered again from that batch, after a growing delay or that of a
// [*RetryLater]. Operators see the error's text. No record is ever skipped: to give up on one, store it elsewhere once
// [Batch.Failures] is high, and return nil.
type Handler func(ctx context.Context, batch Batch) error

// RunOptions are the settings of [Client.Run]. The zero value is valid.
type RunOptions struct {
	SubscribeOptions
	// Concurrency is the number of streams that are handled at the same time, at most 1,000. The default is 1.
	Concurrency int
	// JobTimeMax is the time after which a handler's context is cancelled and its batch fails. The default is one hour.
	// A handler that ignores this still counts towards Concurrency, and its stream keeps failing until it returns.
	JobTimeMax time.Duration
}

// Run joins a named consumer as one of its members, and calls the handler for each batch. Handlers run concurrently for
// different streams, and in order for each stream. Delivery is at least once. Trimmed records and unreadable streams
// are logged as warnings. The handler gets the number of the trimmed ones in [Batch.Missed].
//
// Run outlasts an outage of any length. When the context ends, it lets the running handlers finish, commits, leaves
// the consumer, and returns the error of that commit, if any. The handlers' contexts do not end with this one. Run
// also returns after an error that no retry can cure, such as [ErrConsumerNotFound], and then cancels the handlers.
func (c *Client) Run(ctx context.Context, basin, consumer string, handler Handler, options RunOptions) error {
	if options.Concurrency < 0 || options.Concurrency > concurrencyMax || options.JobTimeMax < 0 {
		return localError(ErrInvalid, "RunOptions.Concurrency must be 0 to 1,000, and JobTimeMax must not be negative")
	}
	if options.BatchRecordsMax < 0 {
		return localError(ErrInvalid, "BatchRecordsMax must not be negative")
	}
	source := &millracepb.SubscribeRequest_Consumer{Consumer: consumer}
	request := &millracepb.SubscribeRequest{Basin: basin, Source: source, Concurrency: uint32(options.Concurrency)}
	s := c.newSubscription(request, options.SubscribeOptions)
	s.retries.limit = math.MaxInt64
	s.start()
	r := &runner{
		subscription: s, handler: handler, ctx: context.WithoutCancel(ctx), hasJobEnded: newSignal(),
		jobTimeMax: cmp.Or(options.JobTimeMax, defaultJobTimeMax),
		logger:     c.config.Logger.With("basin", basin, "consumer", consumer),
	}
	ticks := time.Tick(supervisionInterval)
	r.dispatch(ctx, ticks)
	s.update((*member).stop)
	r.awaitJobs(ticks)
	if s.ctx.Err() != nil {
		return s.err()
	}
	return s.Close(r.ctx)
}

// A runner calls a handler for the events of a subscription.
type runner struct {
	subscription *Subscription
	handler      Handler
	// It has the values of the caller's context, and never ends.
	ctx         context.Context
	jobTimeMax  time.Duration
	logger      *slog.Logger
	hasJobEnded signal
}

// dispatch starts jobs until the context or the subscription ends.
func (r *runner) dispatch(ctx context.Context, ticks <-chan time.Time) {
	s := r.subscription
	for ctx.Err() == nil && s.ctx.Err() == nil {
		r.startJobs()
		select {
		case <-s.canStart:
		case <-ticks:
			r.cancelJobs()
			r.releaseStreams()
			r.leaveWhileStuck(ctx)
		case <-ctx.Done():
		case <-s.ctx.Done():
		}
	}
}

// awaitJobs waits for all handlers, except those that ignore their cancellation.
func (r *runner) awaitJobs(ticks <-chan time.Time) {
	for {
		r.cancelJobs()
		var isIdle bool
		r.subscription.update(func(m *member) { isIdle = m.stuckJobsCount(time.Now()) == len(m.jobs) })
		if isIdle {
			return
		}
		select {
		case <-r.hasJobEnded:
		case <-ticks:
		}
	}
}

func (r *runner) startJobs() {
	r.subscription.update(func(m *member) {
		now := time.Now()
		if m.isOverloaded(now) {
			r.restartSession(m, "handler has become slow; returning the queued events")
		}
		for started := m.startJob(now); started != nil; started = m.startJob(now) {
			ctx, cancel := context.WithCancelCause(r.ctx)
			started.cancel = cancel
			go r.runJob(ctx, started)
		}
	})
}

// releaseStreams finds long jobs, returns the waiting streams of a busy member, and bounds those that it remembers.
func (r *runner) releaseStreams() {
	r.subscription.update(func(m *member) {
		m.tick(time.Now())
		if m.hasTooManyFailedStreams() {
			r.restartSession(m, "too many streams have failed or were returned; restarting the session")
		}
	})
}

// restartSession replaces the session, which shrinks the window. The caller holds the subscription's lock.
func (r *runner) restartSession(m *member, message string) {
	m.endSession()
	cancelSession := r.subscription.cancelSession
	go func() {
		defer cancelSession()
		r.logger.Info(message)
		// This keeps the next session from repeating work. After an error, the outcomes stay pending.
		r.subscription.commitPending(r.subscription.ctx, new(error))
	}()
}

// cancelJobs cancels the handlers that have exceeded their time, or all of them if the subscription has ended.
func (r *runner) cancelJobs() {
	timeMax := r.jobTimeMax
	cause := errJobTimeMax
	if r.subscription.ctx.Err() != nil {
		timeMax = 0
		cause = r.subscription.err()
	}
	var abandoned []*job
	r.subscription.update(func(m *member) { abandoned = m.abandonJobs(time.Now(), timeMax) })
	for _, each := range abandoned {
		r.logger.Warn("handler is cancelled", "stream", each.event.Stream, "error", cause.Error())
		each.cancel(cause)
	}
}

// leaveWhileStuck gives the member's streams to the others while it cannot start any handler.
func (r *runner) leaveWhileStuck(ctx context.Context) {
	var mustLeave bool
	r.subscription.update(func(m *member) {
		isStuck := m.stuckJobsCount(time.Now()) == m.concurrency
		mustLeave = isStuck && !m.hasLeft
		m.hasLeft = isStuck
	})
	if mustLeave {
		r.logger.Warn("all handlers ignore their cancellation; leaving the consumer until one returns")
		// After an error, the outcomes stay pending for the periodic commit.
		r.subscription.leave(ctx)
	}
}

func (r *runner) runJob(ctx context.Context, started *job) {
	// This remains if the handler calls runtime.Goexit.
	err := errors.New("the handler has ended its goroutine")
	defer func() {
		event := started.event
		if value := recover(); value != nil {
			err = fmt.Errorf("panic: %v", value)
			r.logger.Error("handler has panicked",
				"stream", event.Stream, "attempt", event.Attempt, "error", err.Error(), "stack", string(debug.Stack()))
		} else if err != nil {
			r.logger.Warn("handler has failed", "stream", event.Stream, "attempt", event.Attempt, "error", err.Error())
		}
		started.cancel(nil)
		r.subscription.update(func(m *member) { m.endJob(started, err) })
		r.hasJobEnded.set(true)
	}()
	err = r.handle(ctx, started.event)
}

func (r *runner) handle(ctx context.Context, event Event) error {
	switch {
	case event.Err != nil:
		r.logger.Warn("stream cannot be read; retrying", "stream", event.Stream, "error", event.Err.Error())
	case event.Trimmed != nil:
		r.logger.Warn("records were trimmed before they were delivered",
			"stream", event.Stream, "start_seq_num", event.Trimmed.Start, "end_seq_num", event.Trimmed.End)
	}
	if batch, ok := handlerBatchOf(event); ok {
		return r.handler(ctx, batch)
	}
	return nil
}

// handlerBatchOf returns the argument of the handler, or false if the event is committed without it.
func handlerBatchOf(event Event) (Batch, bool) {
	batch := Batch{
		Stream: event.Stream, StreamID: event.StreamID, Records: event.Records,
		Attempt: event.Attempt, Failures: event.Failures, RetryCause: event.RetryCause,
	}
	if event.Trimmed != nil {
		batch.Missed = event.Trimmed.End - event.Trimmed.Start
		return batch, batch.Failures < missedFailuresMax
	}
	return batch, len(event.Records) > 0
}
