package millrace

import (
	"context"
	"errors"
	"testing"
	"time"
)

func TestSettingsKeepTheirOldNames(t *testing.T) {
	client, err := New(Config{Endpoints: []string{"http://127.0.0.1:1"}, RetryTimeout: -1, SilenceTimeout: time.Minute})
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	expect(t, client.config.RetryTime, -1)
	expect(t, client.config.SilenceTime, time.Minute)
}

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
