package millrace

import (
	"context"
	"errors"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"millrace.example/clients/go/millracepb"
)

// heldClient returns a client whose calls of AppendMany start only once the channel is closed.
func heldClient(t *testing.T, server *scriptedServer) (*Client, chan struct{}) {
	release := make(chan struct{})
	hold := grpc.WithStreamInterceptor(func(
		ctx context.Context, description *grpc.StreamDesc, conn *grpc.ClientConn, method string, start grpc.Streamer,
		options ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		<-release
		return start(ctx, description, conn, method, options...)
	})
	client, err := New(Config{Endpoints: []string{"http://" + server.start(t)}, DialOptions: []grpc.DialOption{hold}})
	must(t, err)
	t.Cleanup(func() { client.Close() })
	return client, release
}

func submitAppend(t *testing.T, client *Client, stream string, bodyBytes int) (*sharedCall, *entry) {
	return submitAppendWith(t.Context(), t, client, stream, bodyBytes)
}

func submitAppendWith(
	ctx context.Context, t *testing.T, client *Client, stream string, bodyBytes int,
) (*sharedCall, *entry) {
	records := encodeRecord(nil, filledRecord(1, bodyBytes))
	e, failure := newEntry(ctx, entryAppendField, &millracepb.AppendRequest{Stream: stream}, records, "")
	expect(t, failure, nil)
	settings := client.route.settings(secrets{}, true)
	expect(t, settings.node.multiplexer.submit(client.route, settings, e), nil)
	return e.call, e
}

func TestQueuedEntriesShareMessagesAndCallsUpToTheirLimits(t *testing.T) {
	for _, row := range []struct{ entries, bodyBytes, messages, calls, connections int }{
		{entries: 1000, bodyBytes: 1, messages: 1, calls: 1, connections: 1},
		{entries: 1001, bodyBytes: 1, messages: 2, calls: 2, connections: 2},
		{entries: 18, bodyBytes: 60_000, messages: 6, calls: 2, connections: 1},
	} {
		server := &scriptedServer{}
		client, release := heldClient(t, server)
		entries := make([]*entry, row.entries)
		for index := range entries {
			_, entries[index] = submitAppend(t, client, "a", row.bodyBytes)
		}
		expect(t, len(client.nodes.all[0].pool.open), row.connections)
		close(release)
		for _, e := range entries {
			<-e.done
			expect(t, e.failure, nil)
		}
		expect(t, int(server.messages.Load()), row.messages)
		expect(t, int(server.sharedCalls.Load()), row.calls)
	}
}

func TestEntryThatIsAbandonedInTheQueueIsNeverSent(t *testing.T) {
	server := &scriptedServer{}
	client, release := heldClient(t, server)
	call, abandoned := submitAppend(t, client, "a", 1)
	_, other := submitAppend(t, client, "b", 1)
	call.abandon(abandoned, contextError(context.Canceled, false))
	close(release)
	<-other.done
	expect(t, abandoned.failure.NoEffect, true)
	expect(t, server.requests[0].Stream, "b")
}

func TestTimeoutCondemnsTheNodeOnlyWithoutOtherResults(t *testing.T) {
	for timeout, wantRetired := range map[time.Duration]bool{time.Hour: false, -time.Hour: true} {
		client := (&scriptedServer{}).stream(t).route.client
		call, stalled := submitAppend(t, client, "stalled", 1)
		_, other := submitAppend(t, client, "a", 1)
		<-other.done
		call.expire(stalled, timeout)
		expect(t, stalled.failure.NoEffect, false)
		expect(t, call.attempt.conn.isRetired.Load(), wantRetired)
	}
}

func TestIdleCallEnds(t *testing.T) {
	call, _ := submitAppend(t, (&scriptedServer{}).stream(t).route.client, "a", 1)
	select {
	case <-call.attempt.ctx.Done():
		expect(t, len(call.owner.open), 0)
	case <-time.After(time.Minute):
		t.Error("the call is still open")
	}
}

func TestCallsOfManyTokensEndSooner(t *testing.T) {
	client, release := heldClient(t, &scriptedServer{})
	defer close(release)
	call, _ := submitAppend(t, client, "a", 1)
	for tokensCount := 1; tokensCount <= keptSettingsMax+1; tokensCount++ {
		call.owner.mutex.Lock()
		isShort := call.idleTime() == shortCallIdleTime
		call.owner.mutex.Unlock()
		expect(t, isShort, tokensCount > keptSettingsMax)
		e, _ := newEntry(t.Context(), entryAppendField, &millracepb.AppendRequest{}, nil, "")
		settings := client.route.settings(secrets{token: strconv.Itoa(tokensCount)}, true)
		expect(t, call.owner.submit(client.route, settings, e), nil)
	}
}

func TestRequestThatWouldEndTheCallIsNotSent(t *testing.T) {
	server := &scriptedServer{}
	client := server.stream(t).route.client
	for _, stream := range []*Stream{
		client.Stream("a-basin-1", "\xff"),
		client.Stream("a-basin-1", strings.Repeat("a", 3<<20)),
		client.Stream("a-basin-1", "a").WithEncryptionKey("\xff"),
	} {
		_, err := stream.Append(t.Context(), Record{})
		expect(t, errors.Is(err, ErrInvalid), true)
	}
	expect(t, server.sharedCalls.Load(), 0)
}

func TestDecodedAcknowledgementAgreesWithTheGeneratedCode(t *testing.T) {
	at := func(seqNum uint64) *millracepb.Position {
		return &millracepb.Position{SeqNum: seqNum, Timestamp: 10 * seqNum}
	}
	hint := &millracepb.WorkerHint{Worker: 4, WorkersCount: 5}
	ack := &millracepb.AppendResponse{
		Start: at(1), End: at(2), Tail: at(3), Leader: "a:1", WorkerHint: hint, IsRepeat: true,
	}
	result := &millracepb.AppendManyResult{Id: 6, Outcome: &millracepb.AppendManyResult_Ack{Ack: ack}}
	data, err := proto.Marshal(&millracepb.AppendManyResponse{Results: []*millracepb.AppendManyResult{result}})
	var results decodedResults
	must(t, errors.Join(err, results.decode(data)))
	want := Ack{Position{1, 10}, Position{2, 20}, Position{3, 30}, true}
	expect(t, results, decodedResults{{id: 6, hasAck: true, ack: want, leader: "a:1", hint: worker{4, 5}}})
	expect(t, results.decode(data[:len(data)-1]) != nil, true)
}
