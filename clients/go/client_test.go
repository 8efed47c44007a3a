package millrace

import (
	"context"
	"errors"
	"math"
	"net"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"millrace.example/clients/go/millracepb"
)

// A scriptedServer fails appends with the errors in its script, and acknowledges all others. It covers the errors that
// are hard to cause in a real server.
type scriptedServer struct {
	millracepb.UnimplementedRecordServiceServer
	millracepb.UnimplementedSubscriptionServiceServer
	clusterID, leader string
	workerHint        *millracepb.WorkerHint
	options           []grpc.ServerOption
	leases            scriptedLeases
	featureLevel      atomic.Uint32
	locates, pings    atomic.Uint64
	// These count only AppendMany.
	sharedCalls, messages atomic.Int64
	// Each append takes a value from it, unless it is nil.
	gate chan struct{}
	// Unless it is nil, a session sends a value to it at its first batch, and never responds.
	frozenSessions chan struct{}
	// If it is set, a call of AppendMany announces timeouts. Otherwise the call is like one of version 0.8.0.
	announcesTimeouts atomic.Bool

	mutex     sync.Mutex
	script    []error
	requests  []*millracepb.AppendRequest
	committed []string
	// The timeout of each append in AppendMany.
	timeoutsMs []uint32
	// The trace context of each append in AppendMany.
	traceparents []string
}

func refusal(code Code, noEffect, isRetryable bool) error {
	detail := &millracepb.ErrorDetail{Code: string(code), NoEffect: noEffect, Retryable: isRetryable}
	result, _ := status.New(codes.Unknown, "scripted").WithDetails(detail)
	return result.Err()
}

var (
	lostResponse    = status.Error(codes.Unavailable, "connection reset")
	forgottenWriter = refusal(errWriterForgotten, true, false)
)

func (s *scriptedServer) Ping(context.Context, *millracepb.PingRequest) (*millracepb.PingResponse, error) {
	s.pings.Add(1)
	return &millracepb.PingResponse{ClusterId: s.clusterID, FeatureLevel: s.featureLevel.Load()}, nil
}

// Locate returns a higher tail each time.
func (s *scriptedServer) Locate(context.Context, *millracepb.LocateRequest) (*millracepb.LocateResponse, error) {
	tail := &millracepb.Position{SeqNum: s.locates.Add(1)}
	return &millracepb.LocateResponse{StreamId: 1, Tail: tail, Leader: s.leader, ClusterId: s.clusterID}, nil
}

func (s *scriptedServer) Append(
	_ context.Context, request *millracepb.AppendRequest,
) (*millracepb.AppendResponse, error) {
	if s.gate != nil {
		<-s.gate
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.requests = append(s.requests, request); len(s.requests) <= len(s.script) {
		return &millracepb.AppendResponse{}, s.script[len(s.requests)-1]
	}
	return &millracepb.AppendResponse{WorkerHint: s.workerHint}, nil
}

func (s *scriptedServer) AppendSession(call millracepb.RecordService_AppendSessionServer) error {
	for {
		request, err := call.Recv()
		if err != nil {
			return nil
		}
		if s.frozenSessions != nil {
			s.frozenSessions <- struct{}{}
			<-call.Context().Done()
			return nil
		}
		response, err := s.Append(call.Context(), request)
		if err != nil {
			return err
		}
		call.Send(response)
	}
}

// AppendMany never responds to an append to the stream "stalled". A scripted error without a detail ends the call.
func (s *scriptedServer) AppendMany(call millracepb.RecordService_AppendManyServer) error {
	s.sharedCalls.Add(1)
	acceptsTimeouts := s.announcesTimeouts.Load()
	if acceptsTimeouts {
		call.SendHeader(metadata.Pairs(entryTimeoutsHeader, "1"))
	}
	for {
		request, err := call.Recv()
		if err != nil {
			return nil
		}
		s.messages.Add(1)
		var response millracepb.AppendManyResponse
		for _, each := range request.Entries {
			result, err := s.runEntry(call.Context(), each, acceptsTimeouts)
			if err != nil {
				return err
			}
			if each.GetAppend().GetStream() != "stalled" {
				response.Results = append(response.Results, result)
			}
		}
		call.Send(&response)
	}
}

func (s *scriptedServer) runEntry(
	ctx context.Context, e *millracepb.AppendManyEntry, acceptsTimeouts bool,
) (*millracepb.AppendManyResult, error) {
	result := &millracepb.AppendManyResult{Id: e.Id}
	if request := e.GetLocate(); request != nil {
		location, err := s.Locate(ctx, request)
		result.Outcome = &millracepb.AppendManyResult_Location{Location: location}
		return result, err
	}
	if (e.TimeoutMs > 0 || e.Traceparent != "") && !acceptsTimeouts {
		detail := &millracepb.ErrorDetail{Code: "invalid", NoEffect: true}
		failure := &millracepb.EntryError{Status: uint32(codes.InvalidArgument), Detail: detail}
		result.Outcome = &millracepb.AppendManyResult_Error{Error: failure}
		return result, nil
	}
	s.mutex.Lock()
	s.timeoutsMs = append(s.timeoutsMs, e.TimeoutMs)
	s.traceparents = append(s.traceparents, e.Traceparent)
	s.mutex.Unlock()
	ack, err := s.Append(ctx, e.GetAppend())
	if detail := attemptError(err, true).Detail; detail != nil {
		failure := &millracepb.EntryError{Status: uint32(status.Code(err)), Detail: detail}
		result.Outcome = &millracepb.AppendManyResult_Error{Error: failure}
		return result, nil
	}
	result.Outcome = &millracepb.AppendManyResult_Ack{Ack: ack}
	return result, err
}

// Commit rejects the request if it has the cursor "stale" or "unavailable".
func (s *scriptedServer) Commit(
	_ context.Context, request *millracepb.CommitRequest,
) (*millracepb.CommitResponse, error) {
	var cursors []string
	for _, cursor := range request.Cursors {
		cursors = append(cursors, string(cursor))
	}
	if slices.Contains(cursors, "stale") {
		return nil, refusal(ErrInvalid, true, false)
	}
	if slices.Contains(cursors, "unavailable") {
		return nil, refusal(errUnavailable, false, true)
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.committed = append(s.committed, cursors...)
	return &millracepb.CommitResponse{}, nil
}

func (s *scriptedServer) start(t *testing.T) (address string) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	server := grpc.NewServer(s.options...)
	millracepb.RegisterRecordServiceServer(server, s)
	millracepb.RegisterSubscriptionServiceServer(server, s)
	millracepb.RegisterLeaseServiceServer(server, &s.leases)
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	return listener.Addr().String()
}

func (s *scriptedServer) stream(t *testing.T) *Stream {
	client, err := New(Config{Endpoints: []string{"http://" + s.start(t)}})
	must(t, err)
	t.Cleanup(func() { client.Close() })
	return client.Stream("a-basin-1", "a-stream")
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

var appendOneRecord = map[string]func(context.Context, *Stream) error{
	"unary": func(ctx context.Context, stream *Stream) error {
		_, err := stream.Append(ctx, Record{})
		return err
	},
	"producer": func(ctx context.Context, stream *Stream) error {
		producer, err := stream.NewProducer(ctx, ProducerOptions{})
		if err == nil {
			_, err = producer.Send(ctx, Record{})
			err = errors.Join(err, producer.Close(ctx))
		}
		return err
	},
}

func TestOutcomeCoversAllAttempts(t *testing.T) {
	denied, busy := refusal(ErrPermissionDenied, true, false), refusal("hot_server", true, true)
	fenced := refusal(ErrFencingTokenMismatch, true, false)
	for name, row := range map[string]struct {
		script []error
		want   error
	}{
		"refused twice":                    {[]error{busy, denied}, ErrNoEffect},
		"refused after a lost response":    {[]error{lostResponse, denied}, ErrOutcomeUnknown},
		"fenced after a lost response":     {[]error{lostResponse, fenced}, ErrNoEffect},
		"old epoch after a lost response":  {[]error{lostResponse, refusal(ErrEpochMismatch, true, false)}, ErrNoEffect},
		"forgotten after a lost response":  {[]error{lostResponse, forgottenWriter}, ErrOutcomeUnknown},
		"forgotten after a server's retry": {[]error{refusal(errWriterForgotten, false, false)}, ErrOutcomeUnknown},
		"forgotten at the first attempt":   {[]error{forgottenWriter}, nil},
		"acknowledged after lost response": {[]error{lostResponse}, nil},
	} {
		for kind, appendRecord := range appendOneRecord {
			t.Run(name+"/"+kind, func(t *testing.T) {
				server := &scriptedServer{script: row.script}
				if err := appendRecord(t.Context(), server.stream(t)); !errors.Is(err, row.want) {
					t.Errorf("got %v, want %v", err, row.want)
				}
			})
		}
	}
}

func TestKnownTailRisesOnlyWhileNoAttemptCanBeStored(t *testing.T) {
	for kind, appendRecord := range appendOneRecord {
		server := &scriptedServer{script: []error{forgottenWriter, lostResponse}}
		must(t, appendRecord(t.Context(), server.stream(t)))
		first, second, third := server.requests[0].Writer, server.requests[1].Writer, server.requests[2].Writer
		if second.KnownTail <= first.KnownTail || !proto.Equal(second, third) {
			t.Errorf("%s sent %v, %v, %v", kind, first, second, third)
		}
	}
}

func TestProducerRefreshesAnOldTailBeforeItSends(t *testing.T) {
	server := &scriptedServer{}
	producer, err := server.stream(t).NewProducer(t.Context(), ProducerOptions{})
	must(t, err)
	for range 2 {
		_, err = producer.Send(t.Context(), Record{})
		must(t, errors.Join(err, producer.Flush(t.Context())))
		producer.mutex.Lock()
		producer.tailSeenAt = producer.tailSeenAt.Add(-2 * tailAgeMax)
		producer.mutex.Unlock()
	}
	if first, second := server.requests[0].Writer, server.requests[1].Writer; second.KnownTail <= first.KnownTail {
		t.Errorf("sent %v, then %v", first, second)
	}
}

func TestSendWaitsWhileTheBufferIsFull(t *testing.T) {
	server := &scriptedServer{gate: make(chan struct{})}
	producer, err := server.stream(t).NewProducer(t.Context(), ProducerOptions{BufferBytes: 10})
	must(t, err)
	_, err = producer.Send(t.Context(), Record{})
	must(t, err)
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err = producer.Send(ended, Record{}); !errors.Is(err, context.Canceled) || !errors.Is(err, ErrNoEffect) {
		t.Errorf("got %v", err)
	}
	close(server.gate)
	_, err = producer.Send(t.Context(), Record{})
	must(t, errors.Join(err, producer.Close(t.Context())))
}

func TestProducerChangesItsWriterBeforeBatchNumbersOverflow(t *testing.T) {
	server := &scriptedServer{}
	producer, err := server.stream(t).NewProducer(t.Context(), ProducerOptions{})
	must(t, err)
	producer.writer.nextBatchNum = math.MaxUint32 - 1
	for range 2 {
		_, err = producer.Send(t.Context(), Record{})
		must(t, errors.Join(err, producer.Flush(t.Context())))
	}
	if old, next := server.requests[0].Writer, server.requests[1].Writer; next.Id == old.Id || next.BatchNum != 0 {
		t.Errorf("sent %v, then %v", old, next)
	}
}

func TestOnlyAnAddressOfTheSameClusterIsUsed(t *testing.T) {
	for clusterID, wantRouted := range map[string]bool{"ours": true, "another": false} {
		leader := (&scriptedServer{clusterID: clusterID}).start(t)
		stream := (&scriptedServer{clusterID: "ours", leader: leader}).stream(t)
		_, err := stream.Append(t.Context(), Record{})
		must(t, err)
		nodes := stream.route.client.nodes
		nodes.probe(nodes.byAddress[leader])
		nodes.fail(nodes.all[0], attemptError(lostResponse, true))
		picked, isLeader := stream.known.Load().route.pick()
		if isLeader != wantRouted || (picked.address == leader) != wantRouted {
			t.Errorf("with cluster %q, picked %s", clusterID, picked.address)
		}
	}
}

func TestCommitHasTheFurthestCursorsAndForgetsThoseFromBeforeARestore(t *testing.T) {
	server := &scriptedServer{}
	s := unstarted(server.stream(t).route.client)
	for order, step := range []struct {
		value        string
		session, end uint64
	}{{"stale", 0, 500}, {"first", 1, 100}, {"with a marker", 1, 100}, {"redelivered", 1, 10}, {"empty", 1, 0}} {
		event := eventWith(1, step.value, step.session)
		event.delivery.order = uint64(order)
		event.delivery.end = step.end
		s.Ack(event)
	}
	if err := s.Commit(t.Context()); !errors.Is(err, ErrInvalid) {
		t.Errorf("got %v", err)
	}
	must(t, s.Commit(t.Context()))
	server.mutex.Lock()
	defer server.mutex.Unlock()
	if slices.Sort(server.committed); !slices.Equal(server.committed, []string{"empty", "with a marker"}) {
		t.Errorf("committed %q", server.committed)
	}
}

func TestTokenWithANewlineIsInvalid(t *testing.T) {
	client, err := New(Config{Endpoints: []string{"http://" + (&scriptedServer{}).start(t)}, Token: "secret\n"})
	must(t, err)
	defer client.Close()
	if _, err := client.Stream("a-basin-1", "a-stream").Append(t.Context(), Record{}); !errors.Is(err, ErrInvalid) {
		t.Errorf("got %v", err)
	}
}

func TestPoolOpensAnotherConnectionWhenOneIsFullOrRetired(t *testing.T) {
	pool := (&scriptedServer{}).stream(t).route.client.nodes.all[0].pool
	first, _ := pool.acquire(worker{})
	first.calls.Add(callsMax - 1)
	second, _ := pool.acquire(worker{})
	pool.retire()
	third, _ := pool.acquire(worker{})
	if second == first || third == second || len(pool.open) != 3 {
		t.Errorf("%d connections are open", len(pool.open))
	}
	if pool.release(second); slices.Contains(pool.open, second) {
		t.Error("a retired connection stays open after its last call")
	}
}

func TestFailureOfTheTokenSourceIsRetried(t *testing.T) {
	stream := (&scriptedServer{}).stream(t)
	var calls atomic.Int64
	stream.route.client.config.TokenSource = func(context.Context) (string, error) {
		if calls.Add(1) <= 3 {
			return "", errors.New("the provider is down")
		}
		return "token", nil
	}
	_, err := stream.Append(t.Context(), Record{})
	must(t, err)
}

func TestCodecAgreesWithTheGeneratedCode(t *testing.T) {
	record := Record{SeqNum: 7, Timestamp: 1 << 40, Body: make([]byte, 300)}
	record.Headers = []Header{{[]byte("a"), []byte("b")}}
	headers := []*millracepb.Header{{Name: []byte("a"), Value: []byte("b")}}

	var request millracepb.AppendRequest
	must(t, proto.Unmarshal(encodeRecord(nil, record), &request))
	want := &millracepb.AppendRecord{Timestamp: &record.Timestamp, Headers: headers, Body: record.Body}
	if !proto.Equal(request.Records[0], want) {
		t.Errorf("encoded %v", request.Records[0])
	}

	stored := &millracepb.SequencedRecord{SeqNum: 7, Timestamp: record.Timestamp, Headers: headers, Body: record.Body}
	data, err := proto.Marshal(&millracepb.ReadResponse{Records: []*millracepb.SequencedRecord{stored}, Leader: "a:1"})
	var response decodedRead
	must(t, errors.Join(err, response.decode(data)))
	if !reflect.DeepEqual(response, decodedRead{records: []Record{record}, leader: "a:1"}) {
		t.Errorf("decoded %v", response)
	}
	if response.decode(data[:len(data)-1]) == nil {
		t.Error("decoded a truncated message")
	}
}
