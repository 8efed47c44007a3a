package millrace

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"millrace.example/clients/go/millracepb"
)

// unstarted returns a subscription that has no session, and commits only on request.
func unstarted(client *Client) *Subscription {
	return client.newSubscription(&millracepb.SubscribeRequest{}, SubscribeOptions{})
}

func eventWith(streamID uint64, cursor string, session uint64) Event {
	return Event{StreamID: streamID, delivery: delivery{cursor: []byte(cursor), session: session, chain: &chain{}}}
}

func TestCommitContinuesAfterAnUnavailableGroup(t *testing.T) {
	server := &scriptedServer{}
	client, err := New(Config{Endpoints: []string{"http://" + server.start(t)}, RetryTime: time.Millisecond})
	must(t, err)
	defer client.Close()
	s := unstarted(client)
	for id := range uint64(3 * commitCursorsMax) {
		value := "healthy"
		if id < commitCursorsMax {
			value = "unavailable"
		}
		s.Ack(eventWith(id, value, 0))
	}
	if err := s.Commit(t.Context()); !errors.Is(err, errUnavailable) {
		t.Errorf("got %v", err)
	}
	server.mutex.Lock()
	defer server.mutex.Unlock()
	if len(server.committed) != 2*commitCursorsMax || len(s.member.outcomes[0]) != commitCursorsMax {
		t.Errorf("committed %d cursors, and kept %d", len(server.committed), len(s.member.outcomes[0]))
	}
}

func TestCommitThatIsRetriedIncludesLaterAcknowledgements(t *testing.T) {
	server := &scriptedServer{}
	s := unstarted(server.stream(t).route.client)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	s.Ack(eventWith(1, "unavailable", 0))
	// The token source runs before each attempt.
	s.route.client.config.TokenSource = func(context.Context) (string, error) {
		s.Ack(eventWith(2, "later", 1))
		server.mutex.Lock()
		defer server.mutex.Unlock()
		if slices.Contains(server.committed, "later") {
			cancel()
		}
		return "", nil
	}
	if err := s.Commit(ctx); !errors.Is(err, context.Canceled) {
		t.Errorf("got %v", err)
	}
}
