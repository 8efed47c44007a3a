package millrace

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
)

func TestKeysAndEpochsAreSentOnlyFromTheirFeatureLevelOn(t *testing.T) {
	for name, call := range map[string]func(context.Context, *Stream) error{
		"key": func(ctx context.Context, stream *Stream) error {
			_, err := stream.AppendOnce(ctx, "key", Record{})
			return err
		},
		"epoch": func(ctx context.Context, stream *Stream) error {
			_, err := stream.AppendIf(ctx, Conditions{Epoch: 1}, Record{})
			return err
		},
		"producer": func(ctx context.Context, stream *Stream) error {
			_, err := stream.NewProducer(ctx, ProducerOptions{Conditions: Conditions{Epoch: 1}})
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			server := &scriptedServer{}
			stream := server.stream(t)
			server.featureLevel.Store(keysFeatureLevel - 1)
			err := call(t.Context(), stream)
			expect(t, errors.Is(err, ErrInvalid) && errors.Is(err, ErrNoEffect), true)
			expect(t, strings.Contains(err.Error(), "millrace cluster finalize"), true)
			expect(t, server.locates.Load(), 0)

			server.featureLevel.Store(keysFeatureLevel)
			must(t, errors.Join(call(t.Context(), stream), call(t.Context(), stream)))
			expect(t, server.pings.Load(), 2)
		})
	}
}

func TestConcurrentFirstKeysShareOneCheck(t *testing.T) {
	server := &scriptedServer{}
	server.featureLevel.Store(keysFeatureLevel)
	stream := server.stream(t)
	var running sync.WaitGroup
	for range 50 {
		running.Go(func() {
			if _, err := stream.AppendOnce(t.Context(), "key", Record{}); err != nil {
				t.Error(err)
			}
		})
	}
	running.Wait()
	expect(t, server.pings.Load(), 1)
}

func TestCheckThatItsCallerHasCancelledFailsNoOtherCaller(t *testing.T) {
	server := &scriptedServer{}
	server.featureLevel.Store(keysFeatureLevel)
	stream := server.stream(t)
	gate := &stream.route.client.features
	check, _ := gate.join()
	result := make(chan error)
	go func() {
		_, err := stream.AppendOnce(t.Context(), "key", Record{})
		result <- err
	}()
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	gate.run(ended, stream.route, stream.route.client.newRetrier(attemptTimeoutMin), check)
	must(t, <-result)
}

func TestKeyedAppendKeepsAForgottenWriter(t *testing.T) {
	server := &scriptedServer{script: []error{lostResponse, forgottenWriter}}
	server.featureLevel.Store(keysFeatureLevel)
	_, err := server.stream(t).AppendOnceIf(t.Context(), "key", Conditions{Epoch: 7}, Record{})
	failure, isFailure := errors.AsType[*Error](err)
	if !isFailure || !errors.Is(err, ErrOutcomeUnknown) {
		t.Fatalf("got %v, want an unknown outcome", err)
	}
	expect(t, len(server.requests), 2)
	_, err = failure.Retry(t.Context())
	must(t, err)

	first, last := server.requests[0], server.requests[2]
	expect(t, last.Writer.GetId(), first.Writer.GetId())
	expect(t, last.Writer.GetKnownTail(), first.Writer.GetKnownTail())
	expect(t, last.IdempotencyKey, "key")
	expect(t, last.Epoch, 7)
}

func TestKeyMustBeValidUTF8(t *testing.T) {
	_, err := (&scriptedServer{}).stream(t).AppendOnce(t.Context(), "\xff", Record{})
	expect(t, errors.Is(err, ErrInvalid) && strings.Contains(err.Error(), "UTF-8"), true)
}
