package millrace

import (
	"context"
	"math"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"millrace.example/clients/go/millracepb"
)

const (
	// The server sends a heartbeat every 2 seconds.
	subscriptionSilenceMax = 10 * time.Second
	// The window counts records. If they are large, a member stops reading its session at this size of its queue.
	memberQueueBytesMax = 64 << 20
)

// SubscribeOptions are the settings of a [Subscription]. The zero value is valid.
type SubscribeOptions struct {
	// MemberName lets operators recognize this member of a consumer, for example by its host name.
	MemberName string
	// CommitTimeout is the time after which a consumer's event fails unless it is acknowledged. [Client.Run] extends it
	// while a handler runs. It is rounded up to seconds. The default is five minutes.
	CommitTimeout time.Duration
	// BatchRecordsMax is the maximum number of records in an event of a consumer. With 1, each record is committed on
	// its own, which suits long jobs. By default, there is no such limit.
	BatchRecordsMax int
	// IncludeCommands adds command records, such as fences and trims, to the events.
	IncludeCommands bool
	// AcceptGaps makes an unnamed subscription deliver an event with Trimmed for the records that were removed before
	// their delivery. By default, it ends with [ErrRecordsRemoved]. A named consumer always continues.
	AcceptGaps bool
	// EncryptionKey, in base64, decrypts all streams.
	EncryptionKey string
}

// A Subscription delivers the records of all streams under a prefix. Each stream arrives in order, and streams take
// turns. It is safe for concurrent use, and must be closed.
type Subscription struct {
	route   *route
	request *millracepb.SubscribeRequest
	// True if removed records end the subscription.
	failsOnGap bool
	// The cause of the context is the error that ended the subscription.
	ctx     context.Context
	end     context.CancelCauseFunc
	started chan struct{}
	// update raises these while their conditions hold.
	canStart, canReceive, isReportDue, isCommitDue signal

	// Only the goroutine that receives uses these fields.
	hasStarted bool
	retries    *retrier

	// Changes of the remaining fields go through update.
	mutex  sync.Mutex
	member *member
	// It ends the call of the latest session that has started.
	cancelSession context.CancelFunc
}

// Subscribe follows the streams under a prefix from now on. It delivers every record that is appended after it returns.
//
// It cannot resume, so it ends with [ErrSubscriptionLost] when its connection fails. The context
// applies only to this call.
func (c *Client) Subscribe(ctx context.Context, basin, prefix string, options SubscribeOptions) (*Subscription, error) {
	source := &millracepb.SubscribeRequest_Prefix{Prefix: prefix}
	return c.newSubscription(&millracepb.SubscribeRequest{Basin: basin, Source: source}, options).open(ctx)
}

// Consume joins a named consumer as one of its members, among which the server divides the streams. Delivery starts
// at the committed positions, and is at least once. Most programs should use [Client.Run] instead.
//
// After a failure it resumes from those positions, so events can repeat. The context applies only to this call.
func (c *Client) Consume(ctx context.Context, basin, consumer string, options SubscribeOptions) (*Subscription, error) {
	if options.BatchRecordsMax < 0 {
		return nil, localError(ErrInvalid, "BatchRecordsMax must not be negative")
	}
	source := &millracepb.SubscribeRequest_Consumer{Consumer: consumer}
	return c.newSubscription(&millracepb.SubscribeRequest{Basin: basin, Source: source}, options).open(ctx)
}

// Next waits for the next event. If the context ends first, the subscription stays usable. Any other error is final.
//
// The server sends a member only about two seconds of work in advance. It counts the previous event as done when Next
// is called, so do not move events into an unbounded queue.
func (s *Subscription) Next(ctx context.Context) (Event, error) {
	for s.ctx.Err() == nil {
		if ctx.Err() != nil {
			return Event{}, s.route.waitError(ctx, true, awaitedEvents)
		}
		var event Event
		var ok bool
		s.update(func(m *member) { event, ok = m.next() })
		if gap := event.Trimmed; gap != nil && s.failsOnGap {
			s.end(localError(ErrRecordsRemoved, "records %d to %d of stream %q were trimmed, have expired or are lost%s",
				gap.Start, gap.End-1, event.Stream, acceptGapsHint))
		} else if ok {
			return event, nil
		}
		select {
		case <-s.canStart:
		case <-s.ctx.Done():
		case <-ctx.Done():
		}
	}
	return Event{}, s.err()
}

// Ack marks an event, and all earlier events of its stream, as processed. The subscription commits that within about a
// second. Ack does nothing in an unnamed subscription, or if the event or an earlier one of its stream has failed.
func (s *Subscription) Ack(event Event) {
	s.update(func(m *member) { m.ack(event) })
}

// Fail reports that an event could not be processed. Its stream is delivered again from the committed position, after
// a growing delay or that of a [*RetryLater]. The other streams continue. Operators see the text of the cause.
//
// Fail does nothing in an unnamed subscription, or if the event is acknowledged already.
func (s *Subscription) Fail(event Event, cause error) {
	s.update(func(m *member) { m.fail(event, cause) })
}

// Close commits the acknowledged events, and ends the subscription. The other members continue after those events at
// once, and the remaining events do not count as failed.
func (s *Subscription) Close(ctx context.Context) error {
	defer s.end(nil)
	return s.leave(ctx)
}

func (c *Client) newSubscription(request *millracepb.SubscribeRequest, options SubscribeOptions) *Subscription {
	request.MemberName = options.MemberName
	request.CommitTimeoutSecs = uint32(min(math.Ceil(max(options.CommitTimeout, 0).Seconds()), math.MaxUint32))
	request.IncludeCommands = options.IncludeCommands
	if request.GetConsumer() != "" {
		request.BatchRecordsMax = uint32(min(options.BatchRecordsMax, math.MaxInt32))
	}
	s := &Subscription{
		route: &route{client: c, encryptionKey: options.EncryptionKey}, request: request, started: make(chan struct{}),
		canStart: newSignal(), canReceive: newSignal(), isReportDue: newSignal(), isCommitDue: newSignal(),
		retries: c.newRetrier(subscriptionSilenceMax),
		member:  newMember(int(max(request.Concurrency, 1))), cancelSession: func() {},
	}
	s.failsOnGap = !s.isNamed() && !options.AcceptGaps
	s.ctx, s.end = context.WithCancelCause(c.ctx)
	s.canReceive.set(true)
	return s
}

// open starts the subscription, and waits for its first session.
func (s *Subscription) open(ctx context.Context) (*Subscription, error) {
	s.start()
	select {
	case <-s.started:
		return s, nil
	case <-s.ctx.Done():
		return nil, s.err()
	case <-ctx.Done():
		s.end(nil)
		return nil, s.route.waitError(ctx, true, "the start of a subscription at")
	}
}

func (s *Subscription) start() {
	go s.receive()
	if s.isNamed() {
		go s.commitPeriodically()
		go s.reportPeriodically()
	}
}

func (s *Subscription) isNamed() bool { return s.request.GetConsumer() != "" }

// update runs a function with the lock, and then wakes the goroutines that have work.
func (s *Subscription) update(change func(*member)) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	change(s.member)
	s.canStart.set(s.member.canStart())
	s.canReceive.set(!s.member.hasLeft && s.hasRoom())
	s.isReportDue.set(s.member.isReportDue())
	s.isCommitDue.set(s.member.isCommitDue)
}

// hasRoom needs the lock. An unnamed subscription has no window, so it relies on the backpressure of the transport.
func (s *Subscription) hasRoom() bool {
	return s.member.queuedBytes == 0 || s.isNamed() && s.member.queuedBytes < memberQueueBytesMax
}

func (s *Subscription) err() error {
	if failure, ok := context.Cause(s.ctx).(*Error); ok {
		return failure
	}
	return localError(ErrClosed, "the subscription is closed")
}

// receive runs one session after another, until the subscription ends.
func (s *Subscription) receive() {
	for s.canReceive.wait(s.ctx) {
		var memberID string
		s.update(func(m *member) { memberID = m.id })
		failure := s.runSession(memberID)
		s.update((*member).endSession)
		if s.hasStarted && !s.isNamed() {
			// A new session would silently skip records, even with a new token.
			if failure.Retryable {
				failure.Code = ErrSubscriptionLost
				failure.Retryable = false
			}
			s.end(failure.afterAttempts(false))
			return
		}
		if failure.Code == errMemberNotFound && memberID != "" {
			// The token is now that of another principal, or the consumer has been created again.
			s.forgetMember(memberID)
			continue
		}
		if !s.retries.backOff(s.ctx, failure) {
			s.end(failure.afterAttempts(false))
			return
		}
	}
}

func (s *Subscription) runSession(memberID string) *Error {
	ctx, cancel := context.WithCancel(s.ctx)
	defer cancel()
	a, failure := s.route.begin(ctx, s.retries.mayLeave())
	if failure != nil {
		return failure
	}
	defer a.close()
	a.describe(millracepb.SubscriptionService_Subscribe_FullMethodName, s.request)
	a.watchdog.start(s.retries.attemptTimeout(), download)
	request := proto.CloneOf(s.request)
	request.MemberId = memberID
	call, err := millracepb.NewSubscriptionServiceClient(a.conn).Subscribe(a.ctx, request)
	for isFirst := true; err == nil; isFirst = false {
		var response *millracepb.SubscribeResponse
		if response, err = call.Recv(); err != nil {
			break
		}
		a.watchdog.stop()
		a.recordProgress(s.retries)
		if isFirst {
			if !s.isNamed() && !a.stay() {
				return a.failed(context.Cause(a.ctx), false)
			}
			s.startSession(response.GetHeartbeat(), cancel)
		}
		if event, ok := newEvent(response); ok {
			s.update(func(m *member) { m.receive(event, time.Now()) })
			s.canReceive.wait(ctx)
		}
		a.watchdog.start(subscriptionSilenceMax, download)
	}
	if ctx.Err() != nil && s.ctx.Err() == nil {
		return &Error{Code: errSessionExpired, Message: "the session has ended", NoEffect: true, Retryable: true}
	}
	return a.failed(err, false)
}

func (s *Subscription) startSession(heartbeat *millracepb.Heartbeat, cancel context.CancelFunc) {
	s.update(func(m *member) {
		if m.hasLeft {
			cancel()
			return
		}
		m.startSession(heartbeat.GetMemberId(), heartbeat.GetSessionId())
		s.cancelSession = cancel
	})
	s.route.client.startDiscovery()
	if !s.hasStarted {
		s.hasStarted = true
		close(s.started)
	}
}

// forgetMember ends the session of a member ID, unless a new ID has replaced it. The next session is a new member.
func (s *Subscription) forgetMember(id string) {
	s.update(func(m *member) {
		if m.id == id {
			m.id = ""
			m.endSession()
			s.cancelSession()
		}
	})
}

// A signal wakes one goroutine while a condition holds. Receiving from it lowers it until the next update.
type signal chan struct{}

func newSignal() signal { return make(signal, 1) }

func (s signal) set(isRaised bool) {
	if isRaised {
		select {
		case s <- struct{}{}:
		default:
		}
		return
	}
	select {
	case <-s:
	default:
	}
}

// wait returns false if the context ends first.
func (s signal) wait(ctx context.Context) bool {
	select {
	case <-s:
		return true
	case <-ctx.Done():
		return false
	}
}
