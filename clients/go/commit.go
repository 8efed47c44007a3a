package millrace

import (
	"cmp"
	"context"
	"errors"
	"time"

	"millrace.example/clients/go/millracepb"
)

const (
	commitInterval = time.Second
	// The time for which one request is retried. The commit then starts again, with the latest outcomes.
	commitRetryTimeout = time.Second
)

// Commit returns once the server has durably stored the positions of the acknowledged events, and knows of the failed
// ones.
//
// After an error, a later commit includes the same events. The exception is [ErrInvalid]: those events are from before
// a restore of the server, and are forgotten.
func (s *Subscription) Commit(ctx context.Context) error {
	retries := s.route.client.newRetrier(attemptTimeoutMin)
	var invalid error
	for {
		err := s.commitPending(ctx, &invalid)
		failure, ok := err.(*Error)
		if !ok {
			retries.recordProgress()
			return cmp.Or(err, invalid)
		}
		// A rejected token has been renewed once already.
		if !failure.Retryable || !retries.backOff(ctx, failure) {
			return finalError(ctx, failure, !failure.NoEffect)
		}
	}
}

// commitPending sends all pending outcomes, including those that follow a request with an unavailable group. Cursors
// that the server will never accept are forgotten, and that error is stored in invalid.
func (s *Subscription) commitPending(ctx context.Context, invalid *error) error {
	var batches []commitBatch
	s.update(func(m *member) { batches = m.startCommit() })
	var unavailable error
	for _, batch := range batches {
		switch err := s.commitBatch(ctx, batch); {
		case err == nil:
		case errors.Is(err, ErrInvalid):
			*invalid = err
		case errors.Is(err, errUnavailable):
			unavailable = err
			continue
		default:
			return err
		}
		s.update(func(m *member) { m.outcomes.forget(batch) })
	}
	return unavailable
}

func (s *Subscription) commitBatch(ctx context.Context, batch commitBatch) error {
	var request *millracepb.CommitRequest
	s.update(func(m *member) { request = m.commitRequest(batch, time.Now()) })
	err := s.send(ctx, request, commitRetryTimeout)
	if errors.Is(err, errMemberNotFound) && request.MemberId != "" {
		// The cursors are valid without the ID, which send has forgotten.
		return s.commitBatch(ctx, batch)
	}
	return err
}

// send makes one Commit call, and ends the session if the server no longer has it.
func (s *Subscription) send(ctx context.Context, request *millracepb.CommitRequest, retryTime time.Duration) error {
	request.Basin = s.request.Basin
	request.Consumer = s.request.GetConsumer()
	client := s.route.client
	retries := client.newRetrier(attemptTimeoutMin)
	retries.limit = min(retries.limit, retryTime)
	// The server has applied a commit that fails with this code.
	retries.finalCode = errSessionExpired
	method := millracepb.SubscriptionService_Commit_FullMethodName
	err := client.route.call(ctx, retries, method, request, &millracepb.CommitResponse{})
	switch {
	case errors.Is(err, errSessionExpired):
		s.update(func(m *member) {
			if m.id == request.MemberId && m.session.serverID == request.Report.GetSessionId() {
				m.endSession()
				s.cancelSession()
			}
		})
		return nil
	case errors.Is(err, errMemberNotFound):
		s.forgetMember(request.MemberId)
	}
	return err
}

// leave commits, reports that the member stops on purpose, and then ends the session.
func (s *Subscription) leave(ctx context.Context) error {
	s.update(func(m *member) {
		m.hasLeft = true
		m.endSession()
	})
	err := s.Commit(ctx)
	var request *millracepb.CommitRequest
	s.update(func(m *member) { request = m.reportRequest(time.Now()) })
	if request.MemberId != "" && s.ctx.Err() == nil {
		request.Leave = true
		if err := s.send(ctx, request, electionTime); err != nil {
			s.route.client.config.Logger.Warn("member could not leave; its unfinished events count as failed",
				"consumer", request.Consumer, "error", err.Error())
		}
	}
	s.forgetMember(request.MemberId)
	return err
}

func (s *Subscription) commitPeriodically() {
	for ticks := time.Tick(commitInterval); s.awaitTurn(ticks, s.isCommitDue); {
		if failure, ok := s.Commit(s.ctx).(*Error); ok && !failure.Retryable && failure.Code != ErrInvalid {
			s.end(failure)
		}
	}
}

// reportPeriodically shows the server that the member is alive, and opens the window. It is independent of the commits
// with cursors, which can wait for a long time. A lost report is not retried, because the next one replaces it.
func (s *Subscription) reportPeriodically() {
	for ticks := time.Tick(commitInterval); s.awaitTurn(ticks, s.isReportDue); {
		var request *millracepb.CommitRequest
		if s.update(func(m *member) { request = m.reportRequest(time.Now()) }); request.MemberId != "" {
			s.send(s.ctx, request, 0)
		}
	}
}

// awaitTurn returns false once the subscription has ended.
func (s *Subscription) awaitTurn(ticks <-chan time.Time, isDue signal) bool {
	select {
	case <-ticks:
	case <-isDue:
	case <-s.ctx.Done():
	}
	return s.ctx.Err() == nil
}
