package millrace

import (
	"context"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// errTimeout cancels an attempt whose watchdog has expired.
var errTimeout = status.Error(codes.DeadlineExceeded, "the server did not respond in time")

// isAbandoned reports whether the client has given up an attempt without a response. Its node may still execute it.
func isAbandoned(cause error) bool { return cause == errTimeout || isSuspicion(cause) }

// An attempt is one call to one node. It must be closed.
type attempt struct {
	route *route
	// The caller's context.
	parent context.Context
	// The context of the call. It has the metadata, and ends when the watchdog expires.
	ctx      context.Context
	cancel   context.CancelCauseFunc
	node     *node
	conn     *connection
	watchdog *watchdog
}

// begin gets the credentials, and chooses the node and the connection. With mayLeave, the attempt ends when a monitor
// suspects its node.
func (r *route) begin(ctx context.Context, mayLeave bool) (*attempt, *Error) {
	pairs, failure := r.credentials(ctx)
	if failure != nil {
		return nil, failure
	}
	picked, isLeader := r.pick()
	if isLeader {
		pairs = append(pairs, "millrace-routed", "1")
	}
	preferred, _ := r.worker.Load().(worker)
	conn, failure := picked.pool.acquire(preferred)
	if failure != nil {
		return nil, failure
	}
	a := &attempt{route: r, parent: ctx, node: picked, conn: conn}
	a.ctx, a.cancel = context.WithCancelCause(metadata.AppendToOutgoingContext(ctx, pairs...))
	a.watchdog = &watchdog{conn: conn, onExpiry: func() { a.cancel(errTimeout) }}
	if mayLeave {
		conn.watchers.add(a)
	}
	return a, nil
}

// credentials returns the metadata with the token and the encryption key.
func (r *route) credentials(ctx context.Context) ([]string, *Error) {
	token := r.client.config.Token
	if source := r.client.config.TokenSource; source != nil {
		ctx, cancel := context.WithTimeout(ctx, attemptTimeoutMax)
		defer cancel()
		var err error
		if token, err = source(ctx); err != nil {
			message := "no token: " + err.Error()
			return nil, &Error{Code: errAuthn, Message: message, NoEffect: true, Retryable: true, cause: err}
		}
	}
	// gRPC would report this as an internal error, which is retried.
	if strings.ContainsFunc(token+r.encryptionKey, func(each rune) bool { return each < ' ' || each > '~' }) {
		return nil, localError(ErrInvalid, "the token or encryption key has a newline or is not printable ASCII")
	}
	var pairs []string
	if token != "" {
		pairs = append(pairs, "authorization", "Bearer "+token)
	}
	if r.encryptionKey != "" {
		pairs = append(pairs, "s2-encryption-key", r.encryptionKey)
	}
	return pairs, nil
}

// recordProgress records a response in a session, which may leave its node again if it had reached suspicionsMax.
func (a *attempt) recordProgress(retries *retrier) {
	if retries.failures.suspicions == suspicionsMax {
		a.conn.watchers.add(a)
	}
	retries.recordProgress()
}

// recordLeader records the leader that a response names, which is empty if the attempt's node is the leader.
func (a *attempt) recordLeader(address string) {
	// A configured endpoint is not recorded, because it may be a load balancer.
	if address == "" && !a.node.isConfigured {
		address = a.node.address
	}
	a.route.setLeader(address)
}

// canMoveToLeader reports whether a new attempt would go to the leader instead of this node.
func (a *attempt) canMoveToLeader() bool {
	picked, isLeader := a.route.pick()
	return isLeader && picked != a.node
}

// explain replaces the cancellation that the watchdog or the monitor caused with its reason.
func (a *attempt) explain(err error) error {
	if cause := context.Cause(a.ctx); status.Code(err) == codes.Canceled && isAbandoned(cause) {
		return cause
	}
	return err
}

// failed describes the failure of the attempt, and blames the node unless the caller's context has ended.
func (a *attempt) failed(err error, wasSent bool) *Error {
	if a.parent.Err() != nil {
		return contextError(a.parent.Err(), !wasSent)
	}
	failure := attemptError(a.explain(err), wasSent)
	failure.node = a.node.address
	a.route.client.nodes.fail(a.node, failure)
	// A bad certificate at an advertised address implies nothing about the other nodes.
	if a.conn.isUntrusted.Load() && a.node.isConfigured {
		failure.Retryable = false
	}
	return failure
}

func (a *attempt) close() {
	a.conn.watchers.remove(a)
	a.watchdog.stop()
	a.cancel(nil)
	a.node.pool.release(a.conn)
}
