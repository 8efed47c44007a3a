//go:build linux

package millrace

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"millrace.example/clients/go/millracepb"
)

func TestCustomDialerIsKeptAndItsFailureToSteerHarmsNoAppend(t *testing.T) {
	var dials atomic.Int64
	dialOnce := grpc.WithContextDialer(func(_ context.Context, address string) (net.Conn, error) {
		if dials.Add(1) > 1 {
			return nil, errors.New("no port is free")
		}
		return net.Dial("tcp", address)
	})
	server := &scriptedServer{workerHint: &millracepb.WorkerHint{Worker: 3, WorkersCount: 8}}
	endpoints := []string{"http://" + server.start(t)}
	client, err := New(Config{Endpoints: endpoints, RetryTime: -1, DialOptions: []grpc.DialOption{dialOnce}})
	must(t, err)
	defer client.Close()
	stream := client.Stream("a-basin-1", "a-stream")
	for deadline := time.Now().Add(time.Minute); dials.Load() < 2; {
		must(t, appendOneRecord["unary"](t.Context(), stream))
		if time.Now().After(deadline) {
			t.Fatal("the dialer got no second connection")
		}
	}
	for _, appendRecord := range appendOneRecord {
		must(t, appendRecord(t.Context(), stream))
	}
}

func TestPoolSteersOnceToEachWorkerUpToItsLimit(t *testing.T) {
	pool := (&scriptedServer{}).stream(t).route.client.nodes.all[0].pool
	for index := range uint32(128) {
		pool.steer(worker{index / 2, 64})
	}
	if last := pool.open[len(pool.open)-1]; last.worker.index != steeredConnectionsMax-1 {
		t.Errorf("%d connections are open, and the last is to %v", len(pool.open), last.worker)
	}
}

func TestInvalidWorkerHintIsIgnored(t *testing.T) {
	for _, hint := range []*millracepb.WorkerHint{{}, {Worker: 8, WorkersCount: 8}, {WorkersCount: 1 << 31}} {
		stream := (&scriptedServer{workerHint: hint}).stream(t)
		must(t, appendOneRecord["unary"](t.Context(), stream))
		if stream.known.Load().route.worker.Load() != nil {
			t.Errorf("the client follows %v", hint)
		}
	}
}
