package millrace

import (
	"context"
	"hash/crc32"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// errQueueExpired ends an append that has spent its retry time waiting for admission.
var errQueueExpired = status.Error(codes.DeadlineExceeded, "the appends ahead of this one have made no progress")

const (
	// The most entries in flight for one Raft group.
	groupEntriesMax = 1024
	// Each group has this many slots for itself, so that stalled groups cannot stop it. It then uses the shared slots.
	reservedSlotsCount = 16
	sharedSlotsCount   = 4096
	// The Raft group of a locate is not known yet, so its basin counts as its group. Basins are hashed to this many
	// groups, which follow those of the streams. They share slots only with each other.
	locateGroupsCount      = 256
	firstLocateGroup       = 1 << 32
	sharedLocateSlotsCount = 1024
	// The server may complete entries in any order if they were sent within this time.
	reorderingTime = time.Second
)

// admission is the backpressure for coalesced appends. Entries beyond its limits wait in order, and their timeouts do
// not run. Otherwise a large burst would time out as a whole, and its repeats would keep the server overloaded.
//
// A waiting entry needs no timer, because each entry ahead of it has a timeout.
type admission struct {
	shared, sharedByLocates semaphore
	express                 expressSlots

	// It also guards failingSince of each group.
	mutex  sync.Mutex
	groups map[uint64]*groupLimit
	// When the last successful entry was admitted, and when it got its result.
	lastAdmittedAt, lastResultAt time.Time
}

// A semaphore has one value for each slot that is in use.
type semaphore chan struct{}

type groupLimit struct {
	entries, reserved semaphore
	// The time of the first retryable failure since the last final result, if any.
	failingSince time.Time
}

func newAdmission() *admission {
	return &admission{
		shared:          make(semaphore, sharedSlotsCount),
		sharedByLocates: make(semaphore, sharedLocateSlotsCount),
		groups:          map[uint64]*groupLimit{},
	}
}

// A permit lets one entry be in flight. It must be released.
type permit struct {
	owner *admission
	group *groupLimit
	// The group's limit on entries. It is nil for a locate.
	entries semaphore
	// The reserved or the shared slots. It is nil with an express slot.
	slots semaphore
	// Frees an express slot before the entry has its result.
	expressTimer *time.Timer
	admittedAt   time.Time
}

// admit waits for room. It fails if the entries of the group have only failed for the retry time.
func (a *admission) admit(ctx context.Context, group uint64, retryTime time.Duration) (permit, *Error) {
	queuedAt := time.Now()
	p := permit{owner: a, group: a.limitOf(group)}
	if p.entries = acquireEither(ctx, p.group.entries, nil); p.entries == nil {
		return permit{}, contextError(ctx.Err(), true)
	}
	if p.slots = acquireEither(ctx, p.group.reserved, a.shared); p.slots == nil {
		<-p.entries
		return permit{}, contextError(ctx.Err(), true)
	}
	return p.start(queuedAt, retryTime)
}

// admitLocate is like admit, for a locate in this basin. Only a first attempt may use an express slot.
func (a *admission) admitLocate(
	ctx context.Context, basin string, isFirst bool, retryTime time.Duration,
) (permit, *Error) {
	queuedAt := time.Now()
	group := firstLocateGroup + uint64(crc32.ChecksumIEEE([]byte(basin))%locateGroupsCount)
	p := permit{owner: a, group: a.limitOf(group)}
	if isFirst {
		p.acquireForNewLocate(ctx)
	}
	if p.slots == nil && p.expressTimer == nil {
		if p.slots = acquireEither(ctx, p.group.reserved, a.sharedByLocates); p.slots == nil {
			return permit{}, contextError(ctx.Err(), true)
		}
	}
	return p.start(queuedAt, retryTime)
}

// acquireForNewLocate waits for any slot, for at most expressWaitMax or until the context ends.
func (p *permit) acquireForNewLocate(ctx context.Context) {
	for _, slots := range []semaphore{p.group.reserved, p.owner.sharedByLocates} {
		if slots.tryAcquire() {
			p.slots = slots
			return
		}
	}
	express := &p.owner.express
	request := express.request()
	select {
	case <-request.granted:
		p.expressTimer = time.AfterFunc(expressHoldMax, express.release)
		return
	case p.group.reserved <- struct{}{}:
		p.slots = p.group.reserved
	case p.owner.sharedByLocates <- struct{}{}:
		p.slots = p.owner.sharedByLocates
	case <-time.After(expressWaitMax):
	case <-ctx.Done():
	}
	express.withdraw(request)
}

// start completes an admission, unless the entry has expired in the queue.
func (p permit) start(queuedAt time.Time, retryTime time.Duration) (permit, *Error) {
	p.admittedAt = time.Now()
	if p.admittedAt.Sub(queuedAt) > max(retryTime, attemptTimeoutMin) && p.hasGroupFailedFor(retryTime) {
		p.freeSlots()
		return permit{}, attemptError(errQueueExpired, false)
	}
	return p, nil
}

func (a *admission) limitOf(group uint64) *groupLimit {
	a.mutex.Lock()
	defer a.mutex.Unlock()
	limit := a.groups[group]
	if limit == nil {
		limit = &groupLimit{entries: make(semaphore, groupEntriesMax), reserved: make(semaphore, reservedSlotsCount)}
		a.groups[group] = limit
	}
	return limit
}

// acquireEither waits for a slot, and returns the semaphore that had one. It returns nil if the context ends first.
func acquireEither(ctx context.Context, preferred, other semaphore) semaphore {
	if preferred.tryAcquire() {
		return preferred
	}
	select {
	case preferred <- struct{}{}:
		return preferred
	case other <- struct{}{}:
		return other
	case <-ctx.Done():
		return nil
	}
}

func (s semaphore) tryAcquire() bool {
	select {
	case s <- struct{}{}:
		return true
	default:
		return false
	}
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
	p.record(failure)
	p.freeSlots()
}

// record ignores a cancellation, which shows nothing about the server.
func (p permit) record(failure *Error) {
	now := time.Now()
	p.owner.mutex.Lock()
	defer p.owner.mutex.Unlock()
	if failure == nil {
		p.owner.lastAdmittedAt = p.admittedAt
		p.owner.lastResultAt = now
	}
	switch {
	case failure == nil || !failure.Retryable && failure.Detail != nil:
		p.group.failingSince = time.Time{}
	case failure.Retryable && p.group.failingSince.IsZero():
		p.group.failingSince = now
	}
}

func (p permit) hasGroupFailedFor(duration time.Duration) bool {
	p.owner.mutex.Lock()
	defer p.owner.mutex.Unlock()
	return !p.group.failingSince.IsZero() && time.Since(p.group.failingSince) >= duration
}

func (p permit) freeSlots() {
	if p.slots != nil {
		<-p.slots
	} else if p.expressTimer.Stop() {
		p.owner.express.release()
	}
	if p.entries != nil {
		<-p.entries
	}
}
