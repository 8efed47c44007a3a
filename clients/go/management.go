package millrace

import (
	"context"
	"errors"

	"google.golang.org/protobuf/types/descriptorpb"

	"millrace.example/clients/go/millracepb"
)

// changeOnce makes a call that names its object without a condition, so that a repeat could hit a newer object. It is
// repeated only after an attempt without effect.
//
// At a frozen node, such a call ends with an unknown outcome. A Ping therefore first finds a node that responds.
func (r *route) changeOnce(ctx context.Context, method string, request, response any) error {
	_, err := millracepb.NewRecordServiceClient(r).Ping(ctx, &millracepb.PingRequest{})
	if failure, ok := err.(*Error); ok && failure.Retryable {
		return failure
	}
	retries := r.client.newRetrier(attemptTimeoutMax)
	return r.callAs(ctx, descriptorpb.MethodOptions_IDEMPOTENCY_UNKNOWN, retries, method, request, response)
}

// ensure returns the result of an Ensure method, given that of its creation. If that is forbidden, the first permitted
// lookup must find the resource.
func ensure(created error, lookups ...func() error) error {
	if errors.Is(created, ErrAlreadyExists) {
		return nil
	}
	if !errors.Is(created, ErrPermissionDenied) {
		return created
	}
	for _, lookup := range lookups {
		failure, hasFailed := lookup().(*Error)
		if !hasFailed {
			return nil
		}
		switch failure.Code {
		case ErrPermissionDenied:
		case ErrBasinNotFound, ErrStreamNotFound, ErrConsumerNotFound:
			return created
		default:
			return failure.afterAttempts(errors.Is(created, ErrOutcomeUnknown))
		}
	}
	return created
}
