package millrace

import (
	"context"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"

	"millrace.example/clients/go/millracepb"
)

// A route sends the calls for one stream, the appends to one Raft group, or the calls that concern no stream. It
// implements [grpc.ClientConnInterface].
type route struct {
	client        *Client
	encryptionKey string
	leader        atomic.Pointer[string]
	// The worker that ran the stream's shard at the last hint.
	worker atomic.Value
	// The node of the latest call, which a timeout names.
	latestNode atomic.Pointer[node]
}

func (r *route) setLeader(address string) {
	// The client's own route serves all streams.
	if address == "" || r.client.config.DisableRouting || r == r.client.route {
		return
	}
	if known := r.leader.Load(); known == nil || *known != address {
		r.leader.Store(proto.String(address))
	}
}

func (r *route) pick() (picked *node, isLeader bool) {
	if leader := r.leader.Load(); leader != nil {
		return r.client.nodes.pick(*leader)
	}
	return r.client.nodes.pick("")
}

// Invoke makes a unary call, and retries it as far as that is safe.
func (r *route) Invoke(ctx context.Context, method string, request, response any, options ...grpc.CallOption) error {
	retries := r.client.newRetrier(baseTimeout(method, request))
	return r.call(ctx, retries, method, request, response, options...)
}

// repeat makes a call that is not idempotent, but whose caller handles the error that a second execution causes.
func (r *route) repeat(ctx context.Context, method string, request, response any) error {
	retries := r.client.newRetrier(baseTimeout(method, request))
	return r.callAs(ctx, descriptorpb.MethodOptions_IDEMPOTENT, retries, method, request, response)
}

// call is like Invoke, with other limits for the attempts.
func (r *route) call(
	ctx context.Context, retries *retrier, method string, request, response any, options ...grpc.CallOption,
) error {
	return r.callAs(ctx, idempotencyLevel(method, request), retries, method, request, response, options...)
}

// callAs is like call, with another idempotency level than that of the method.
func (r *route) callAs(
	ctx context.Context, level descriptorpb.MethodOptions_IdempotencyLevel, retries *retrier, method string,
	request, response any, options ...grpc.CallOption,
) error {
	isRepeatable := level != descriptorpb.MethodOptions_IDEMPOTENCY_UNKNOWN
	mayHaveEffect := false
	for {
		failure := r.callOnce(ctx, retries, method, request, response, options)
		if failure == nil {
			retries.recordProgress()
			return nil
		}
		mayHaveEffect = mayHaveEffect || !failure.NoEffect && level != descriptorpb.MethodOptions_NO_SIDE_EFFECTS
		if mayHaveEffect && !isRepeatable || !retries.backOff(ctx, failure) {
			return finalError(ctx, failure, mayHaveEffect)
		}
	}
}

func (r *route) callOnce(
	ctx context.Context, retries *retrier, method string, request, response any, options []grpc.CallOption,
) *Error {
	a, failure := r.begin(ctx, retries.mayLeave())
	if failure != nil {
		return failure
	}
	defer a.close()
	return a.invoke(retries.attemptTimeout(), method, request, response, options...)
}

// NewStream starts a streaming call, without retries and without a timeout.
func (r *route) NewStream(
	ctx context.Context, description *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	a, failure := r.begin(ctx, false)
	if failure != nil {
		return nil, failure
	}
	finish := sync.OnceFunc(a.close)
	options = append(slices.Clip(options), grpc.OnFinish(func(error) { finish() }))
	session, err := a.conn.NewStream(a.ctx, description, method, options...)
	if err != nil {
		finish()
		return nil, a.blame(err, false)
	}
	return session, nil
}

// baseTimeout returns the time that the first attempt of a unary call may take.
func baseTimeout(method string, request any) time.Duration {
	// The server rejects or shortens a longer wait.
	const waitSecsMax = 60
	switch request := request.(type) {
	case *millracepb.ReadRequest:
		return readSilenceMax + time.Duration(min(request.GetWaitSecs(), waitSecsMax))*time.Second
	case *millracepb.AcquireLeaseRequest:
		return attemptTimeoutMax + time.Duration(min(request.GetWaitMs(), 1000*waitSecsMax))*time.Millisecond
	}
	if idempotencyLevel(method, request) == descriptorpb.MethodOptions_IDEMPOTENCY_UNKNOWN {
		return attemptTimeoutMax
	}
	return attemptTimeoutMin
}

func unaryTransfer(request any) transfer {
	switch request := request.(type) {
	case *encodedAppend:
		return transfer{bytes: len(request.records.data)}
	case *millracepb.AppendRequest:
		return transfer{bytes: proto.Size(request)}
	case *millracepb.ReadRequest:
		return download
	}
	return transfer{}
}

// finalError returns the error of a call that is not retried again. It matches the context's error if that has ended.
func finalError(ctx context.Context, last *Error, mayHaveEffect bool) *Error {
	result := last.afterAttempts(mayHaveEffect)
	if last.Retryable && ctx.Err() != nil {
		result.cause = ctx.Err()
		if result.cause == context.DeadlineExceeded && !last.isClientTimeout() && last.node != "" {
			result.nameWait(awaitedRetry, last.node)
		}
	}
	return result
}

// idempotencyLevel returns the level that the API's definition declares for a method path.
func idempotencyLevel(method string, request any) descriptorpb.MethodOptions_IdempotencyLevel {
	if request, ok := request.(*millracepb.AppendRequest); ok && request.Writer != nil {
		return descriptorpb.MethodOptions_IDEMPOTENT
	}
	if request, ok := request.(*millracepb.AcquireLeaseRequest); ok && request.AttemptId != "" {
		return descriptorpb.MethodOptions_IDEMPOTENT
	}
	name := protoreflect.FullName(strings.ReplaceAll(strings.TrimPrefix(method, "/"), "/", "."))
	descriptor, err := protoregistry.GlobalFiles.FindDescriptorByName(name)
	if err != nil {
		return descriptorpb.MethodOptions_IDEMPOTENCY_UNKNOWN
	}
	options, _ := descriptor.Options().(*descriptorpb.MethodOptions)
	return options.GetIdempotencyLevel()
}
