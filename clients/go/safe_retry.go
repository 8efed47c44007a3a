package millrace

import "context"

// CanRetry reports whether [Error.Retry] has records to send. That is so if an append has failed, or a producer has
// stopped, with an unknown outcome.
func (e *Error) CanRetry() bool { return e.retry != nil }

// Retry resolves an unknown outcome. It sends the records again as the same batches, so the stream stores them once,
// even if an earlier attempt arrives later. Without [Error.CanRetry], it returns e.
//
// For a producer, it sends all unacknowledged records in order, including those whose tickets report no effect. It
// returns the acknowledgement of the last batch. The producer stays stopped.
//
// If Retry fails, the outcome is still unknown, and the new error can be retried too. No retry can succeed once the
// stream is deleted or the client is closed, and one may fail once the server has forgotten the writer.
func (e *Error) Retry(ctx context.Context) (Ack, error) {
	if e.retry == nil {
		return Ack{}, e
	}
	ack, failure := e.retry.run(ctx)
	if failure != nil {
		failure.retry = e.retry
		return Ack{}, failure
	}
	return ack, nil
}

// A safeRetry holds the batches behind an unknown outcome. All errors about these batches share it.
type safeRetry struct {
	stream *Stream
	// A lock on the remaining fields, whose waiters can be cancelled.
	turn chan struct{}
	// The unacknowledged batches, in order. Their buffers are left to the garbage collector.
	batches []encodedAppend
	lastAck Ack
}

func newSafeRetry(stream *Stream, batches ...encodedAppend) *safeRetry {
	for _, each := range batches {
		each.records.retain()
	}
	return &safeRetry{stream: stream, turn: make(chan struct{}, 1), batches: batches}
}

func (r *safeRetry) run(ctx context.Context) (Ack, *Error) {
	select {
	case r.turn <- struct{}{}:
		defer func() { <-r.turn }()
	case <-ctx.Done():
		return Ack{}, r.stream.route.waitError(ctx, false, "the end of a concurrent retry at")
	}
	for len(r.batches) > 0 {
		pending := r.stream.newAppend(r.batches[0])
		pending.mayBeStored = true
		pending.isUnanswered = true
		ack, failure := pending.run(ctx)
		if failure != nil {
			return Ack{}, failure
		}
		r.lastAck = ack
		r.batches[0] = encodedAppend{}
		r.batches = r.batches[1:]
	}
	return r.lastAck, nil
}
