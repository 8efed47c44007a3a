package millrace

import (
	"context"
	"sync"
	"sync/atomic"

	"millrace.example/clients/go/millracepb"
)

// From this feature level on, every node knows idempotency keys, epochs and the attempt IDs of leases.
const keysFeatureLevel = 5

// A featureGate finds out whether the cluster has reached keysFeatureLevel. Version 0.8.0 does not enforce keys or
// epochs, so the client must not send them earlier. A level never falls, so only a success is remembered.
type featureGate struct {
	isOpen atomic.Bool

	mutex sync.Mutex
	// The Ping in progress, or nil. Concurrent callers share it.
	current *levelCheck
}

type levelCheck struct {
	// Closed once the other fields are set.
	done    chan struct{}
	failure *Error
	// True if the failure concerns only the context or the token of the caller that has sent the Ping.
	isPrivate bool
}

// requireKeysLevel is like [featureGate.require], with retries.
func (r *route) requireKeysLevel(ctx context.Context) *Error {
	retries := r.client.newRetrier(attemptTimeoutMin)
	for {
		failure := r.client.features.require(ctx, r, retries)
		if failure == nil {
			retries.recordProgress()
			return nil
		}
		if !retries.backOff(ctx, failure) {
			return finalError(ctx, failure, false)
		}
	}
}

// record opens the gate if a response to Ping permits that.
func (g *featureGate) record(response *millracepb.PingResponse) {
	if response.FeatureLevel >= keysFeatureLevel {
		g.isOpen.Store(true)
	}
}

// require returns nil if keys and epochs may be sent. It makes at most one attempt, whose failure has no effect.
func (g *featureGate) require(ctx context.Context, r *route, retries *retrier) *Error {
	if failure := g.refresh(ctx, r, retries); failure != nil || g.isOpen.Load() {
		return failure
	}
	return localError(ErrInvalid, "idempotency keys and epochs need feature level %d; "+
		"upgrade all nodes to version 0.9.0 or newer, and run `millrace cluster finalize`", keysFeatureLevel)
}

// refresh gets the level from a node, unless the gate is open. It makes at most one attempt.
func (g *featureGate) refresh(ctx context.Context, r *route, retries *retrier) *Error {
	for !g.isOpen.Load() {
		check, isNew := g.join()
		if isNew {
			g.run(ctx, r, retries, check)
		} else {
			select {
			case <-check.done:
			case <-ctx.Done():
				return r.waitError(ctx, true, "the response to Ping from")
			}
		}
		if check.failure == nil {
			return nil
		}
		if isNew || !check.isPrivate {
			return check.failure.afterAttempts(false)
		}
	}
	return nil
}

func (g *featureGate) join() (check *levelCheck, isNew bool) {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	if isNew = g.current == nil; isNew {
		g.current = &levelCheck{done: make(chan struct{})}
	}
	return g.current, isNew
}

func (g *featureGate) run(ctx context.Context, r *route, retries *retrier, check *levelCheck) {
	var response millracepb.PingResponse
	method := millracepb.RecordService_Ping_FullMethodName
	check.failure = r.callOnce(ctx, retries, method, &millracepb.PingRequest{}, &response, nil)
	if check.failure == nil {
		g.record(&response)
	} else {
		check.isPrivate = ctx.Err() != nil || !check.failure.Retryable || check.failure.Code == ErrTokenSource
	}
	g.mutex.Lock()
	defer g.mutex.Unlock()
	g.current = nil
	close(check.done)
}
