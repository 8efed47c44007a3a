package millrace

import (
	"context"
	"net"
	"slices"
	"testing"

	"google.golang.org/grpc"

	"millrace.example/clients/go/millracepb"
)

// A memberServer reports the member ID of each call. It starts and expires the first session, and refuses the second.
type memberServer struct {
	millracepb.UnimplementedSubscriptionServiceServer
	ids   chan string
	calls int
}

func (s *memberServer) Subscribe(
	request *millracepb.SubscribeRequest, call millracepb.SubscriptionService_SubscribeServer,
) error {
	s.calls++
	s.ids <- request.MemberId
	if s.calls == 2 {
		return refusal(errMemberNotFound, true, false)
	}
	heartbeat := &millracepb.SubscribeResponse_Heartbeat{Heartbeat: &millracepb.Heartbeat{MemberId: "issued"}}
	call.Send(&millracepb.SubscribeResponse{Event: heartbeat})
	if s.calls == 1 {
		return refusal("session_expired", true, true)
	}
	<-call.Context().Done()
	return nil
}

func (s *memberServer) Commit(context.Context, *millracepb.CommitRequest) (*millracepb.CommitResponse, error) {
	return &millracepb.CommitResponse{}, nil
}

func TestMemberKeepsItsIDUntilTheServerRefusesIt(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	server, service := grpc.NewServer(), &memberServer{ids: make(chan string, 3)}
	millracepb.RegisterSubscriptionServiceServer(server, service)
	go server.Serve(listener)
	defer server.Stop()
	client, err := New(Config{Endpoints: []string{"http://" + listener.Addr().String()}})
	must(t, err)
	defer client.Close()

	_, err = client.Consume(t.Context(), "a-basin-1", "a-consumer", SubscribeOptions{})
	must(t, err)
	if ids := []string{<-service.ids, <-service.ids, <-service.ids}; !slices.Equal(ids, []string{"", "issued", ""}) {
		t.Errorf("got %q", ids)
	}
}
