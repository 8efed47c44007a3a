package millrace

import (
	"context"
	"errors"
	"testing"
)

func TestErrNoResponseMatchesEachFailureWithoutAResponse(t *testing.T) {
	for code, failure := range map[Code]*Error{
		ErrConnect:   attemptError(lostResponse, false),
		ErrTransport: attemptError(lostResponse, true),
		ErrTimeout:   attemptError(errTimeout, true),
		ErrAborted:   contextError(context.Canceled, true),
	} {
		expect(t, failure.Code, code)
		expect(t, errors.Is(failure, ErrNoResponse), true)
	}
	expect(t, errors.Is(localError(ErrInvalid, "rejected"), ErrNoResponse), false)
}
