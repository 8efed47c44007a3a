package millrace

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/descriptorpb"

	"millrace.example/clients/go/millracepb"
)

// errTimeout cancels an attempt whose watchdog has expired.
var errTimeout = status.Error(codes.DeadlineExceeded, "the server did not respond in time")

// isAbandoned reports whether the client has given up an attempt without a response. Its node may still execute it.
func isAbandoned(cause error) bool { return cause == errTimeout || isSuspicion(cause) }

// secrets are the credentials of one attempt.
type secrets struct {
	token, encryptionKey string
}

// check rejects what gRPC would report as an internal error, which is retried.
func (s secrets) check() *Error {
	if strings.ContainsFunc(s.token, isInvalidInMetadata) || strings.ContainsFunc(s.encryptionKey, isInvalidInMetadata) {
		return localError(ErrInvalid, "the token or encryption key has a newline or is not printable ASCII")
	}
	return nil
}

func isInvalidInMetadata(each rune) bool { return each < ' ' || each > '~' }

// callSettings are fixed for a whole call, so only entries that agree on them can share one.
type callSettings struct {
	secrets
	node *node
	// True if the node was chosen because it is the leader.
	isLeader bool
	// True if the call ends when a monitor suspects its node.
	mayLeave bool
}

// A path is the node and the connection that a route has chosen for one request.
type path struct {
	route *route
	node  *node
	conn  *connection
}

// An attempt is one call to one node. It must be closed.
type attempt struct {
	path
	// The caller's context.
	parent context.Context
	// The context of the call. It has the metadata, and ends when the watchdog expires.
	ctx      context.Context
	cancel   context.CancelCauseFunc
	watchdog *watchdog
	// It is empty for a shared call, whose entries have their own.
	operation string
	// It is nil once the attempt has been reported.
	observation *observation
}

// begin gets the credentials, and chooses the node and the connection. With mayLeave, the attempt ends when a monitor
// suspects its node.
func (r *route) begin(ctx context.Context, mayLeave bool) (*attempt, *Error) {
	current, failure := r.secrets(ctx)
	if failure != nil {
		return nil, failure
	}
	return r.beginWith(ctx, current, mayLeave)
}

// beginWith is like begin, for a caller that has the credentials.
func (r *route) beginWith(ctx context.Context, current secrets, mayLeave bool) (*attempt, *Error) {
	settings := r.settings(current, mayLeave)
	conn, failure := r.connect(settings)
	if failure != nil {
		return nil, failure
	}
	return r.beginOn(ctx, conn, settings), nil
}

// settings chooses the node.
func (r *route) settings(current secrets, mayLeave bool) callSettings {
	picked, isLeader := r.pick()
	return callSettings{secrets: current, node: picked, isLeader: isLeader, mayLeave: mayLeave}
}

// connect returns a connection, which the caller must release or pass to beginOn.
func (r *route) connect(settings callSettings) (*connection, *Error) {
	if failure := settings.check(); failure != nil {
		return nil, failure
	}
	preferred, _ := r.worker.Load().(worker)
	return settings.node.pool.acquire(preferred)
}

func (r *route) beginOn(ctx context.Context, conn *connection, settings callSettings) *attempt {
	var pairs []string
	if settings.token != "" {
		pairs = append(pairs, "authorization", "Bearer "+settings.token)
	}
	if settings.encryptionKey != "" {
		pairs = append(pairs, "s2-encryption-key", settings.encryptionKey)
	}
	if settings.isLeader {
		pairs = append(pairs, "millrace-routed", "1")
	}
	r.latestNode.Store(settings.node)
	a := &attempt{path: path{r, settings.node, conn}, parent: ctx}
	a.ctx, a.cancel = context.WithCancelCause(metadata.AppendToOutgoingContext(ctx, pairs...))
	a.watchdog = &watchdog{conn: conn, onExpiry: func() { a.cancel(errTimeout) }}
	if settings.mayLeave {
		conn.watchers.add(a)
	}
	return a
}

// secrets returns the caller's token and the route's encryption key.
func (r *route) secrets(ctx context.Context) (secrets, *Error) {
	token := r.client.config.Token
	if source := r.client.config.TokenSource; source != nil {
		ctx, cancel := context.WithTimeout(ctx, attemptTimeoutMax)
		defer cancel()
		var err error
		if token, err = source(ctx); err != nil {
			message := "no token: " + err.Error()
			if errors.Is(err, ErrSignedOut) {
				return secrets{}, &Error{Code: ErrSignedOut, Message: message, NoEffect: true, cause: err}
			}
			return secrets{}, &Error{Code: ErrTokenSource, Message: message, NoEffect: true, Retryable: true, cause: err}
		}
	}
	return secrets{token, r.encryptionKey}, nil
}

// invoke makes the attempt a unary call.
func (a *attempt) invoke(
	timeout time.Duration, method string, request, response any, options ...grpc.CallOption,
) *Error {
	a.describe(method, request)
	a.watchdog.start(timeout, unaryTransfer(request))
	var sentTo peer.Peer
	options = append(slices.Clip(options), grpc.Peer(&sentTo))
	if err := a.conn.Invoke(a.ctx, method, request, response, options...); err != nil {
		return a.failed(err, sentTo.Addr != nil)
	}
	a.report(nil)
	switch response := response.(type) {
	case *millracepb.LocateResponse:
		a.route.setLeader(response.Leader)
	case *millracepb.AppendResponse:
		a.recordLeader(response.Leader)
		a.recordWorker(hintedWorker(response.WorkerHint))
	case interface{ GetLeader() string }:
		a.recordLeader(response.GetLeader())
	}
	return nil
}

// describe names the attempt's operation, and starts to observe it. A Ping is not the application's request.
func (a *attempt) describe(method string, request any) {
	a.operation = method[strings.LastIndexByte(method, '/')+1:]
	client := a.route.client
	if client.config.OnAttempt == nil || method == millracepb.RecordService_Ping_FullMethodName {
		return
	}
	if encoded, ok := request.(*encodedAppend); ok {
		request = encoded.rest
	}
	var basin, stream string
	if named, ok := request.(streamRequest); ok && named.GetStream() != "" {
		basin = named.GetBasin()
		stream = named.GetStream()
	}
	isReadOnly := a.operation == "Subscribe" ||
		idempotencyLevel(method, request) == descriptorpb.MethodOptions_NO_SIDE_EFFECTS
	a.observation = client.observe(a.parent, a.operation, basin, stream, isReadOnly)
}

// A streamRequest is a message that can name a stream.
type streamRequest interface {
	GetBasin() string
	GetStream() string
}

// report passes the first result of the attempt to the hook.
func (a *attempt) report(failure *Error) {
	if a.observation != nil {
		a.observation.end(a.node.address, failure)
		a.observation = nil
	}
}

// recordProgress records a response in a session, which may leave its node again if it had reached suspicionsMax.
func (a *attempt) recordProgress(retries *retrier) {
	a.report(nil)
	if retries.failures.suspicions == suspicionsMax {
		a.conn.watchers.add(a)
	}
	retries.recordProgress()
}

// stay keeps the attempt at its node, even if a monitor suspects that. It returns false if the attempt has ended.
func (a *attempt) stay() bool {
	a.conn.watchers.remove(a)
	return a.ctx.Err() == nil
}

// recordLeader records the leader that a response names, which is empty if the path's node is the leader.
func (p path) recordLeader(address string) {
	// A configured endpoint is not recorded, because it may be a load balancer.
	if address == "" && !p.node.isConfigured {
		address = p.node.address
	}
	p.route.setLeader(address)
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

// failed describes and reports the failure of the attempt.
func (a *attempt) failed(err error, wasSent bool) *Error {
	// Blaming the node can change the state of the connection.
	awaited := awaitedFor(a.operation, a.conn)
	failure := a.blame(err, wasSent)
	if failure.isClientTimeout() {
		failure.nameWait(awaited, a.node.address)
	}
	a.report(failure)
	return failure
}

// blame describes the failure of the call, and blames the node unless the caller's context has ended.
func (a *attempt) blame(err error, wasSent bool) *Error {
	if a.parent.Err() != nil {
		return contextError(a.parent.Err(), !wasSent)
	}
	failure := attemptError(a.explain(err), wasSent)
	failure.node = a.node.address
	if failure.Code == ErrConnect && a.conn.hasBadCertificate.Load() {
		failure.Code = ErrCertificate
	}
	a.route.client.nodes.fail(a.node, failure)
	// A bad certificate at an advertised address implies nothing about the other nodes.
	if a.conn.isUntrusted.Load() && a.node.isConfigured {
		failure.Retryable = false
	}
	return failure
}

func (a *attempt) close() {
	if a.observation != nil {
		a.report(contextError(context.Canceled, false))
	}
	a.conn.watchers.remove(a)
	a.watchdog.stop()
	a.cancel(nil)
	a.node.pool.release(a.conn)
}
