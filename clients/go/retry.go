package millrace

import (
	"cmp"
	"context"
	"log/slog"
	"math/rand/v2"
	"time"
)

const (
	// An attempt that can be repeated is abandoned after this time without progress, because its node may be frozen.
	attemptTimeoutMin = 3 * time.Second
	// The time that an attempt may take if it cannot be repeated.
	attemptTimeoutMax = 30 * time.Second
	delayMin          = 10 * time.Millisecond
	// Most failures end with an election, so the delay stays short for as long as one can take.
	electionTime     = 2 * time.Second
	electionDelayMax = 100 * time.Millisecond
	delayMax         = time.Second
	warningInterval  = 10 * time.Second
	// Later attempts get their whole timeout, so that false suspicions cannot prevent progress.
	suspicionsMax = 2
)

// A retrier decides on the retries of one call or session, and logs them.
type retrier struct {
	config *Config
	// The time for which failures are retried without progress.
	limit time.Duration
	// The time that the first attempt may take.
	baseTimeout time.Duration
	// A code that is not retried, even if the server marks it as retryable.
	finalCode Code
	// True if an attempt continues when a monitor suspects its node, because no caller waits for it.
	staysAtSuspects bool

	delay    time.Duration
	failedAt time.Time
	failures failures
}

// failures describes the attempts since the last progress.
type failures struct {
	since, warnedAt time.Time
	timeouts        int
	suspicions      int
	hasRenewedToken bool
}

func (c *Client) newRetrier(baseTimeout time.Duration) *retrier {
	return &retrier{config: &c.config, limit: c.config.RetryTime, baseTimeout: baseTimeout}
}

// attemptTimeout doubles after each timeout, so that a slow server can still respond.
func (r *retrier) attemptTimeout() time.Duration {
	return min(r.baseTimeout<<min(r.failures.timeouts, 8), max(r.baseTimeout, attemptTimeoutMax))
}

// mayLeave reports whether an attempt should end when its node is suspected.
func (r *retrier) mayLeave() bool {
	return !r.staysAtSuspects && r.config.RetryTime > 0 && r.failures.suspicions < suspicionsMax
}

// recordProgress records a successful response, which restarts the time for retries.
func (r *retrier) recordProgress() {
	if !r.failures.warnedAt.IsZero() {
		r.config.Logger.Info("request has recovered", "failing_secs", int(time.Since(r.failures.since).Seconds()))
	}
	r.failures = failures{}
}

// backOff waits before the next attempt. It returns false if there must be none.
func (r *retrier) backOff(ctx context.Context, failure *Error) bool {
	if ctx.Err() != nil || !r.maySucceed(failure) {
		return false
	}
	if isSuspicion(failure.cause) {
		// It may be false, so it never ends the retries.
		r.failures.suspicions++
		r.failures.since = cmp.Or(r.failures.since, time.Now())
		r.log(ctx, failure)
		return true
	}
	if failure.cause == errTimeout {
		r.failures.timeouts++
	}
	delay, ok := r.nextDelay(time.Duration(failure.Detail.GetRetryAfterMs()) * time.Millisecond)
	if !ok {
		return false
	}
	r.log(ctx, failure)
	return sleep(ctx, delay)
}

// sleep returns false if the context ends first.
func sleep(ctx context.Context, delay time.Duration) bool {
	select {
	case <-time.After(delay):
		return true
	case <-ctx.Done():
		return false
	}
}

// maySucceed permits one retry after a rejected token, because the server ends a session when its token expires.
func (r *retrier) maySucceed(failure *Error) bool {
	if failure.Retryable {
		return r.finalCode == "" || failure.Code != r.finalCode
	}
	if failure.Code != errAuthn || r.config.TokenSource == nil || r.failures.hasRenewedToken {
		return false
	}
	r.failures.hasRenewedToken = true
	return true
}

// nextDelay records a failure, and returns false if the time for retries has passed. It prefers the requested delay.
func (r *retrier) nextDelay(requested time.Duration) (time.Duration, bool) {
	now := time.Now()
	if r.failures.since.IsZero() {
		r.failures.since = now
		// Sessions that open and then fail at once must not be retried at the shortest delay.
		if now.Sub(r.failedAt) > delayMax {
			r.delay = 0
		}
	}
	r.failedAt = now
	failingFor := now.Sub(r.failures.since)
	r.delay = min(max(2*r.delay, delayMin), delayMax)
	if failingFor < electionTime {
		r.delay = min(r.delay, electionDelayMax)
	}
	delay := requested
	if delay == 0 {
		delay = r.delay/2 + rand.N(r.delay/2)
	}
	return min(delay, r.limit-failingFor), failingFor < r.limit
}

// log warns of a failure that outlasts an election, because the application would otherwise seem to hang.
func (r *retrier) log(ctx context.Context, failure *Error) {
	failingFor := time.Since(r.failures.since)
	isLong := isAbandoned(failure.cause) || failingFor >= electionTime
	level := slog.LevelDebug
	message := "attempt failed; retrying"
	if isLong && time.Since(r.failures.warnedAt) >= warningInterval {
		r.failures.warnedAt = time.Now()
		level = slog.LevelWarn
		message = "request is failing; retrying"
	}
	r.config.Logger.Log(ctx, level, message,
		"node", failure.node, "error", failure.Error(), "failing_secs", int(failingFor.Seconds()))
}
