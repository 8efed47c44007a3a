package millrace

import (
	"context"
	"crypto/rand"
	"time"

	"millrace.example/clients/go/millracepb"
)

// One request waits at most this long for a lease, so that its timeout can reveal a frozen node behind a proxy.
const leaseRequestWaitMax = 5 * time.Second

// An acquisition makes the requests of one call of [Stream.AcquireLease].
//
// They have one attempt ID, so a repeat gets the lease that a request without a response has acquired. Below
// keysFeatureLevel they have none, and the repeat waits until that lease has expired.
type acquisition struct {
	stream    *Stream
	options   LeaseOptions
	attemptID string
	startedAt time.Time
	retries   *retrier
	// True once a node has reported the cluster's feature level.
	knowsLevel bool

	// The time at which the latest request was sent. The lease that it returns lasts from a later time.
	sentAt   time.Time
	response millracepb.AcquireLeaseResponse
}

func newAcquisition(stream *Stream, options LeaseOptions) *acquisition {
	options.Wait = max(options.Wait, 0)
	retries := stream.route.client.newRetrier(attemptTimeoutMin)
	return &acquisition{stream: stream, options: options, attemptID: rand.Text(), startedAt: time.Now(), retries: retries}
}

// run returns nil once the response has the lease, or an error with the outcome of all attempts.
func (q *acquisition) run(ctx context.Context) *Error {
	mayHaveEffect := false
	for {
		failure := q.attempt(ctx)
		if failure == nil {
			q.retries.recordProgress()
			return nil
		}
		mayHaveEffect = mayHaveEffect || !failure.NoEffect
		if failure.Code == ErrLeaseHeld {
			q.retries.recordProgress()
			if q.remainingWait() == 0 {
				return failure.afterAttempts(mayHaveEffect)
			}
		} else if !q.retries.backOff(ctx, failure) {
			return finalError(ctx, failure, mayHaveEffect)
		}
	}
}

func (q *acquisition) attempt(ctx context.Context) *Error {
	route := q.stream.route
	features := &route.client.features
	if !q.knowsLevel {
		if failure := features.refresh(ctx, route, q.retries); failure != nil {
			return failure
		}
		q.knowsLevel = true
	}
	a, failure := route.begin(ctx, q.retries.mayLeave())
	if failure != nil {
		return failure
	}
	defer a.close()
	wait := min(q.remainingWait(), leaseRequestWaitMax)
	request := &millracepb.AcquireLeaseRequest{
		Basin: q.stream.basin, Stream: q.stream.name, Holder: q.options.Holder,
		DurationMs: uint64(max(q.options.Duration.Milliseconds(), 0)),
		// It is rounded up, so that the last request outlasts the wait.
		WaitMs: uint64((wait + time.Millisecond - 1) / time.Millisecond),
	}
	if features.isOpen.Load() {
		request.AttemptId = q.attemptID
	}
	q.sentAt = time.Now()
	return a.invoke(wait+q.retries.attemptTimeout(), millracepb.LeaseService_AcquireLease_FullMethodName, request,
		&q.response)
}

func (q *acquisition) remainingWait() time.Duration {
	return max(q.options.Wait-time.Since(q.startedAt), 0)
}
