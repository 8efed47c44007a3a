package millrace

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"runtime"
	"testing"
	"time"

	"google.golang.org/grpc"

	"millrace.example/clients/go/millracepb"
)

// A consumerServer lets a test play the server's part of a member's sessions.
type consumerServer struct {
	millracepb.UnimplementedSubscriptionServiceServer
	millracepb.UnimplementedConsumerServiceServer
	// The member ID with which each session was requested.
	sessions chan string
	events   chan *millracepb.SubscribeResponse
	// An error ends the session.
	errors  chan error
	commits chan *millracepb.CommitRequest
	// The error of all commits with cursors.
	commitError error
}

func startConsumerServer(t *testing.T, commitError error) (*consumerServer, *Client) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	service := &consumerServer{
		sessions: make(chan string, 100), events: make(chan *millracepb.SubscribeResponse), errors: make(chan error),
		commits: make(chan *millracepb.CommitRequest, 1000), commitError: commitError,
	}
	server := grpc.NewServer()
	millracepb.RegisterSubscriptionServiceServer(server, service)
	millracepb.RegisterConsumerServiceServer(server, service)
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	client, err := New(Config{
		Endpoints: []string{"http://" + listener.Addr().String()}, Logger: slog.New(slog.DiscardHandler),
	})
	must(t, err)
	t.Cleanup(func() { client.Close() })
	return service, client
}

func (s *consumerServer) Subscribe(
	request *millracepb.SubscribeRequest, call millracepb.SubscriptionService_SubscribeServer,
) error {
	s.sessions <- request.MemberId
	heartbeat := &millracepb.Heartbeat{MemberId: "issued", SessionId: uint64(time.Now().UnixNano())}
	call.Send(&millracepb.SubscribeResponse{Event: &millracepb.SubscribeResponse_Heartbeat{Heartbeat: heartbeat}})
	for {
		select {
		case event := <-s.events:
			call.Send(event)
		case err := <-s.errors:
			return err
		case <-call.Context().Done():
			return nil
		}
	}
}

func (s *consumerServer) Commit(
	_ context.Context, request *millracepb.CommitRequest,
) (*millracepb.CommitResponse, error) {
	s.commits <- request
	if len(request.Cursors) > 0 {
		return &millracepb.CommitResponse{}, s.commitError
	}
	return &millracepb.CommitResponse{}, nil
}

// sendRecord sends a stream's first record.
func (s *consumerServer) sendRecord(stream string) {
	batch := &millracepb.ReadResponse{Records: []*millracepb.SequencedRecord{{}}}
	s.events <- &millracepb.SubscribeResponse{
		Stream: stream, StreamId: uint64(stream[0]), Cursor: []byte(stream), EndSeqNum: 1,
		Event:    &millracepb.SubscribeResponse_Batch{Batch: batch},
		Delivery: &millracepb.Delivery{Attempt: 1, Weight: 1, ReportAfter: 1, AtPosition: true},
	}
}

func (s *consumerServer) awaitCommit(isAwaited func(*millracepb.CommitRequest) bool) *millracepb.CommitRequest {
	for {
		if request := <-s.commits; isAwaited(request) {
			return request
		}
	}
}

func hasCursors(request *millracepb.CommitRequest) bool  { return len(request.Cursors) > 0 }
func hasFailures(request *millracepb.CommitRequest) bool { return len(request.Failures) > 0 }

func startRun(ctx context.Context, client *Client, options RunOptions, handler Handler) <-chan error {
	result := make(chan error, 1)
	go func() { result <- client.Run(ctx, "a-basin-1", "a-consumer", handler, options) }()
	return result
}

func TestRunFinishesItsHandlerAndCommitsBeforeItLeaves(t *testing.T) {
	server, client := startConsumerServer(t, nil)
	ctx, stop := context.WithCancel(t.Context())
	result := startRun(ctx, client, RunOptions{}, func(ctx context.Context, _ Batch) error {
		stop()
		return ctx.Err()
	})
	server.sendRecord("a")
	must(t, <-result)
	first := server.awaitCommit(func(each *millracepb.CommitRequest) bool { return hasCursors(each) || each.Leave })
	expect(t, first.Cursors, [][]byte{[]byte("a")})
	expect(t, server.awaitCommit((*millracepb.CommitRequest).GetLeave).MemberId, "issued")
}

func TestHandlerThatPanicsOrEndsItsGoroutineFailsItsEvent(t *testing.T) {
	for reason, end := range map[string]func(){
		"panic: scripted": func() { panic("scripted") }, "the handler has ended its goroutine": runtime.Goexit,
	} {
		server, client := startConsumerServer(t, nil)
		startRun(t.Context(), client, RunOptions{}, func(context.Context, Batch) error {
			end()
			return nil
		})
		server.sendRecord("a")
		expect(t, server.awaitCommit(hasFailures).Failures[0].Reason, reason)
	}
}

func TestMemberLeavesWhileAllItsHandlersIgnoreTheirCancellation(t *testing.T) {
	server, client := startConsumerServer(t, nil)
	causes := make(chan error)
	startRun(t.Context(), client, RunOptions{JobTimeMax: 1}, func(ctx context.Context, _ Batch) error {
		<-ctx.Done()
		causes <- context.Cause(ctx)
		return nil
	})
	<-server.sessions
	server.sendRecord("a")
	expect(t, server.awaitCommit(hasFailures).Failures[0].Reason, errJobTimeMax.Error())
	server.awaitCommit((*millracepb.CommitRequest).GetLeave)
	time.Sleep(2 * supervisionInterval)
	expect(t, len(server.sessions), 0)
	expect(t, <-causes, errJobTimeMax)
	expect(t, <-server.sessions, "")
}

func TestErrorThatNoRetryCanCureCancelsTheHandlersAndEndsRun(t *testing.T) {
	server, client := startConsumerServer(t, nil)
	result := startRun(t.Context(), client, RunOptions{}, func(ctx context.Context, _ Batch) error {
		server.errors <- refusal(ErrConsumerNotFound, true, false)
		<-ctx.Done()
		return ctx.Err()
	})
	server.sendRecord("a")
	expect(t, errors.Is(<-result, ErrConsumerNotFound), true)
}

func TestCommitOfAnExpiredSessionSucceedsAndReconnects(t *testing.T) {
	server, client := startConsumerServer(t, refusal(errSessionExpired, false, true))
	subscription, err := client.Consume(t.Context(), "a-basin-1", "a-consumer", SubscribeOptions{})
	must(t, err)
	server.sendRecord("a")
	event, err := subscription.Next(t.Context())
	must(t, err)
	subscription.Ack(event)
	must(t, subscription.Commit(t.Context()))
	expect(t, []string{<-server.sessions, <-server.sessions}, []string{"", "issued"})
}

func (s *consumerServer) GetConsumer(
	context.Context, *millracepb.GetConsumerRequest,
) (*millracepb.GetConsumerResponse, error) {
	return &millracepb.GetConsumerResponse{Consumer: &millracepb.Consumer{Revision: 7}}, nil
}

func (s *consumerServer) SeekConsumer(
	_ context.Context, request *millracepb.SeekConsumerRequest,
) (*millracepb.SeekConsumerResponse, error) {
	if request.GetRevision() != 7 {
		return nil, refusal(ErrSeekConflict, true, false)
	}
	return &millracepb.SeekConsumerResponse{}, nil
}

func TestSeekReadsTheRevisionUnlessItHasOne(t *testing.T) {
	_, client := startConsumerServer(t, nil)
	request := &millracepb.SeekConsumerRequest{}
	_, err := client.SeekConsumer(t.Context(), request)
	must(t, err)
	expect(t, request.Revision, nil)
	request.Revision = new(uint64)
	_, err = client.SeekConsumer(t.Context(), request)
	expect(t, errors.Is(err, ErrSeekConflict), true)
}
