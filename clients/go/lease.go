package millrace

import (
	"context"
	"errors"
	"math"
	"time"

	"millrace.example/clients/go/millracepb"
)

// LeaseOptions are the settings of a [Lease].
type LeaseOptions struct {
	// Holder is a name for this process, 1 to 64 bytes.
	Holder string
	// Duration is the time for which the lease lasts without renewal, from a second to an hour.
	Duration time.Duration
	// Wait is the time to wait if another process holds the lease. A standby can use any long time.
	Wait time.Duration
}

// A Lease makes one process the only writer of a stream. It is renewed in the background until it is released or lost.
//
// Append with [Lease.Conditions]. The server then rejects the appends of a former holder, whatever its clock shows.
type Lease struct {
	stream     *Stream
	token      string
	generation uint64
	duration   time.Duration
	ctx        context.Context
	end        context.CancelCauseFunc
}

// AcquireLease acquires the stream's lease, or fails with [ErrLeaseHeld]. The context applies only to this call.
//
// The wait continues at another node if one fails or freezes. After [ErrOutcomeUnknown], the lease may stay held
// without a holder until it expires.
func (s *Stream) AcquireLease(ctx context.Context, options LeaseOptions) (*Lease, error) {
	acquisition := newAcquisition(s, options)
	// This also teaches the client the nodes at which it can continue after a failure. The next call reports a
	// permanent error itself, or creates the missing stream.
	if _, err := s.locate(ctx, millracepb.Intent_INTENT_UNSPECIFIED); err != nil && err.Retryable {
		return nil, err
	}
	if failure := acquisition.run(ctx); failure != nil {
		return nil, failure
	}
	granted := &acquisition.response
	lease := &Lease{stream: s, token: granted.Token, generation: granted.Lease.GetGeneration(), duration: options.Duration}
	renewedAt := acquisition.sentAt
	// After a long wait, the time at which the server granted the lease is unknown.
	if time.Since(renewedAt) > lease.duration/3 {
		renewedAt = time.Now()
		if err := lease.renew(ctx, renewedAt.Add(lease.duration)); err != nil {
			return nil, err.(*Error).afterAttempts(true)
		}
	}
	lease.ctx, lease.end = context.WithCancelCause(s.route.client.ctx)
	go lease.keep(renewedAt)
	return lease, nil
}

// Generation returns a number that grows with each grant of the stream's lease. As the [Conditions.Epoch] of appends to
// other streams, it makes each of them reject a former holder once this one has appended there.
func (l *Lease) Generation() uint64 { return l.generation }

// Token returns the lease's fencing token.
func (l *Lease) Token() string { return l.token }

// Conditions returns the conditions under which an append succeeds only until another process acquires the lease.
func (l *Lease) Conditions() Conditions {
	token := l.token
	return Conditions{FencingToken: &token}
}

// Context returns a context that ends when the lease is released, or is not renewed in time. In the second case, its
// [context.Cause] matches [ErrLeaseLost].
func (l *Lease) Context() context.Context { return l.ctx }

// Release ends the lease, so that another process can acquire it at once. It fails with [ErrLeaseLost] if the lease had
// ended before.
func (l *Lease) Release(ctx context.Context) error {
	l.end(nil)
	request := &millracepb.ReleaseLeaseRequest{Basin: l.stream.basin, Stream: l.stream.name, Token: l.token}
	method := millracepb.LeaseService_ReleaseLease_FullMethodName
	err := l.stream.route.repeat(ctx, method, request, &millracepb.ReleaseLeaseResponse{})
	if errors.Is(err, ErrLeaseLost) && errors.Is(err, ErrOutcomeUnknown) {
		// An attempt whose response was lost may have released it.
		return nil
	}
	return err
}

// keep renews the lease. Its times count from when a request was sent, so the lease ends here before it does on the
// server.
func (l *Lease) keep(renewedAt time.Time) {
	for {
		select {
		case <-time.After(time.Until(renewedAt.Add(l.duration / 3))):
		case <-l.ctx.Done():
			return
		}
		deadline := renewedAt.Add(l.duration)
		renewedAt = time.Now()
		if err := l.renew(l.ctx, deadline); err != nil {
			l.end(&Error{Code: ErrLeaseLost, Message: "cannot renew the lease: " + err.Error(), NoEffect: true})
			return
		}
	}
}

// renew retries until the deadline, whatever the client's RetryTime is.
func (l *Lease) renew(ctx context.Context, deadline time.Time) error {
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	route := l.stream.route
	// A frozen node must leave time for attempts on other nodes.
	retries := route.client.newRetrier(min(l.duration/6, attemptTimeoutMax))
	retries.limit = math.MaxInt64
	request := &millracepb.RenewLeaseRequest{Basin: l.stream.basin, Stream: l.stream.name, Token: l.token}
	method := millracepb.LeaseService_RenewLease_FullMethodName
	return route.call(ctx, retries, method, request, &millracepb.RenewLeaseResponse{})
}
