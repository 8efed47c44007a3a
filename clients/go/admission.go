package millrace

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// errQueueExpired ends an append that has spent its retry time waiting for admission.
var errQueueExpired = status.Error(codes.DeadlineExceeded, "the appends ahead of this one have made no progress")

const (
	// The most entries in flight, for a client and for one Raft group. A stalled group leaves room for the others.
	clientEntriesMax = 4096
	groupEntriesMax  = 1024
	// All locates count as one group, because their groups are not known yet. No stream has this group.
	locateGroup = 1 << 32
	// The server may complete entries in any order if they were sent within this time.
	reorderingTime = time.Second
)

// admission is the backpressure for coalesced appends. Entries beyond its limits wait in order, and their timeouts do
// not run. Otherwise a large burst would time out as a whole, and its repeats would keep the server overloaded.
type admission struct {
	total *entryLimit

	mutex  sync.Mutex
	groups map[uint64]*entryLimit
	// When the last successful entry was admitted, and when it got its result.
	lastAdmittedAt, lastResultAt time.Time
}

func newAdmission() *admission {
	return &admission{total: newEntryLimit(clientEntriesMax), groups: map[uint64]*entryLimit{}}
}

// A permit lets one entry be in flight. It must be released.
type permit struct {
	owner      *admission
	group      *entryLimit
	admittedAt time.Time
}

// admit waits for room. It fails if the entries ahead have only failed for the retry time.
func (a *admission) admit(ctx context.Context, group uint64, retryTime time.Duration) (permit, *Error) {
	queuedAt := time.Now()
	limit := a.limitOf(group)
	if failure := limit.acquire(ctx, queuedAt, retryTime); failure != nil {
		return permit{}, failure
	}
	if failure := a.total.acquire(ctx, queuedAt, retryTime); failure != nil {
		limit.release()
		return permit{}, failure
	}
	return permit{a, limit, time.Now()}, nil
}

func (a *admission) limitOf(group uint64) *entryLimit {
	a.mutex.Lock()
	defer a.mutex.Unlock()
	if a.groups[group] == nil {
		a.groups[group] = newEntryLimit(groupEntriesMax)
	}
	return a.groups[group]
}

// isBacklogMoving reports whether the server is still completing the entries ahead of this one.
func (p permit) isBacklogMoving() bool {
	p.owner.mutex.Lock()
	defer p.owner.mutex.Unlock()
	isAhead := p.owner.lastAdmittedAt.Sub(p.admittedAt) < reorderingTime
	return isAhead && time.Since(p.owner.lastResultAt) < attemptTimeoutMin/2
}

// release takes the failure of the entry, or nil.
func (p permit) release(failure *Error) {
	if failure == nil {
		p.owner.mutex.Lock()
		p.owner.lastAdmittedAt = p.admittedAt
		p.owner.lastResultAt = time.Now()
		p.owner.mutex.Unlock()
	}
	for _, limit := range []*entryLimit{p.owner.total, p.group} {
		limit.record(failure)
		limit.release()
	}
}

// An entryLimit is a semaphore. Its waiters need no timers, because each holder has a timeout.
type entryLimit struct {
	slots chan struct{}

	mutex sync.Mutex
	// The time of the first retryable failure since the last final result, if any.
	failingSince time.Time
}

func newEntryLimit(count int) *entryLimit { return &entryLimit{slots: make(chan struct{}, count)} }

func (l *entryLimit) acquire(ctx context.Context, queuedAt time.Time, retryTime time.Duration) *Error {
	select {
	case l.slots <- struct{}{}:
	case <-ctx.Done():
		return contextError(ctx.Err(), true)
	}
	if patience := max(retryTime, attemptTimeoutMin); time.Since(queuedAt) > patience && l.hasFailedFor(retryTime) {
		l.release()
		return attemptError(errQueueExpired, false)
	}
	return nil
}

func (l *entryLimit) release() { <-l.slots }

func (l *entryLimit) hasFailedFor(duration time.Duration) bool {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return !l.failingSince.IsZero() && time.Since(l.failingSince) >= duration
}

// record ignores a cancellation, which shows nothing about the server.
func (l *entryLimit) record(failure *Error) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	switch {
	case failure == nil || !failure.Retryable && failure.Detail != nil:
		l.failingSince = time.Time{}
	case failure.Retryable && l.failingSince.IsZero():
		l.failingSince = time.Now()
	}
}
