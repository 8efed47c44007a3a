package millrace

import (
	"net/http"
	"net/url"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	"millrace.example/clients/go/millracepb"
)

const (
	// The number of workers of one node to which a client opens connections. Other streams use the shared ones.
	steeredConnectionsMax = 16
	// No server has more workers. This bounds the search for a port.
	workersMax = 1024
)

// A worker is the thread of a node that runs a stream's shard. A connection to it saves two thread switches for each
// append. The source port selects the worker. The zero value stands for any worker.
type worker struct {
	index, workersCount uint32
}

func hintedWorker(hint *millracepb.WorkerHint) worker {
	return worker{hint.GetWorker(), hint.GetWorkersCount()}
}

func (w worker) isSelectedBy(sourcePort int) bool {
	return sourcePort%2 == 1 && uint32(sourcePort/2)%w.workersCount == w.index
}

// recordWorker records the worker that an acknowledgement names, and starts to connect to it. It returns true if a new
// attempt would use that connection instead of the present one.
func (p path) recordWorker(hinted worker) bool {
	if hinted.index >= hinted.workersCount || hinted.workersCount > workersMax || !p.isDirect() {
		return false
	}
	p.route.worker.Store(hinted)
	// If the connection was meant for that worker already, NAT has changed its port or the server has refused it.
	return hinted != p.conn.worker && p.node.pool.steer(hinted)
}

// isDirect reports whether another connection would lead to the same node, which a load balancer does not promise.
func (p path) isDirect() bool {
	// The client's own route serves all streams.
	if p.route.client.config.DisableRouting || p.route == p.route.client.route {
		return false
	}
	picked, isLeader := p.route.pick()
	return isLeader && picked == p.node || p.route.client.nodes.isSingleServer()
}

// steer opens a connection to a worker in the background, and reports whether it can be used already.
func (p *pool) steer(to worker) bool {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	count := 0
	for _, conn := range p.open {
		if conn.isRetired.Load() || conn.worker == (worker{}) {
			continue
		}
		if conn.worker == to {
			// The server closes idle connections.
			conn.Connect()
			return conn.canServe(to)
		}
		count++
	}
	dialer := steeringDialer(to)
	if p.isClosed || count == steeredConnectionsMax || dialer == nil || hasProxy(p.address) {
		return false
	}
	if conn, failure := p.add(to, grpc.WithContextDialer(dialer)); failure == nil {
		conn.Connect()
	}
	return false
}

// canServe reports whether a call for this worker may use the connection. No call waits for a steered connection, so
// one that cannot be opened does no harm. The caller holds the pool's mutex.
func (c *connection) canServe(to worker) bool {
	hasRoom := !c.isRetired.Load() && c.calls.Load() < callsMax && c.entries.Load() < backlogEntriesMin
	return hasRoom && c.worker == to && (to == worker{} || c.GetState() == connectivity.Ready)
}

// hasProxy reports whether gRPC connects through HTTPS_PROXY, which a custom dialer would bypass.
func hasProxy(address string) bool {
	proxy, err := http.ProxyFromEnvironment(&http.Request{URL: &url.URL{Scheme: "https", Host: address}})
	return proxy != nil || err != nil
}
