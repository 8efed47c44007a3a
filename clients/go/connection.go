package millrace

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
)

const (
	// The number of concurrent calls that RFC 9113 advises every server and proxy to allow.
	callsMax = 100
	// A connection runs on one worker of its node. With this many waiting entries, new calls use another connection.
	backlogEntriesMin = 1000
	// Larger writes are split, so that their progress is counted before they end.
	writeBytesMax = 64 << 10
)

// A connection is one HTTP/2 connection. gRPC cannot be made to leave a silent one, so each has its own ClientConn.
type connection struct {
	*grpc.ClientConn
	// The worker that the source port selects, or the zero value for a connection that all streams share.
	worker                   worker
	sentBytes, receivedBytes atomic.Int64
	calls                    atomic.Int64
	watchers                 watchers
	// The number of entries of shared calls that wait for their results.
	entries atomic.Int64
	// The time of the last result of an entry. The mutex of the node's multiplexer guards it.
	resultAt time.Time
	// True if the TLS handshake has failed for a reason that a retry does not change.
	isUntrusted atomic.Bool
	// True if that reason is the server's certificate.
	hasBadCertificate atomic.Bool
	// True if the connection gets no new calls, and closes after its last one.
	isRetired atomic.Bool
	// True if its last call of AppendMany has announced that entries may have timeouts.
	acceptsTimeouts atomic.Bool
}

// A pool holds the connections to one node. It opens another whenever all have callsMax calls or a backlog.
type pool struct {
	address  string
	security credentials.TransportCredentials
	options  []grpc.DialOption

	mutex    sync.Mutex
	open     []*connection
	isClosed bool
}

// acquire returns a connection for one call, which must release it. It does not wait for the network.
func (p *pool) acquire(preferred worker) (*connection, *Error) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if p.isClosed {
		return nil, localError(ErrClosed, "the client is closed")
	}
	for _, to := range []worker{preferred, {}} {
		for _, conn := range p.open {
			if conn.canServe(to) {
				conn.calls.Add(1)
				return conn, nil
			}
		}
	}
	conn, failure := p.add(worker{})
	if failure == nil {
		conn.calls.Add(1)
	}
	return conn, failure
}

// add creates a connection. The application's options take precedence over these. The caller holds the mutex.
func (p *pool) add(to worker, options ...grpc.DialOption) (*connection, *Error) {
	conn := &connection{worker: to}
	options = append(options, grpc.WithTransportCredentials(countingCredentials{p.security, conn}))
	clientConn, err := grpc.NewClient("passthrough:///"+p.address, append(options, p.options...)...)
	if err != nil {
		return nil, localError(ErrInvalid, "endpoint %s: %v", p.address, err)
	}
	conn.ClientConn = clientConn
	p.open = append(p.open, conn)
	return conn, nil
}

func (p *pool) release(conn *connection) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	conn.calls.Add(-1)
	p.closeRetired()
}

// retire makes later calls use new connections. Calls in progress continue.
func (p *pool) retire() {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	for _, conn := range p.open {
		conn.isRetired.Store(true)
	}
	p.closeRetired()
}

// closeRetired closes the retired connections that have no calls. The caller holds the mutex.
func (p *pool) closeRetired() {
	p.open = slices.DeleteFunc(p.open, func(conn *connection) bool {
		isFinished := conn.isRetired.Load() && conn.calls.Load() == 0
		if isFinished {
			// Closing a silent connection takes seconds.
			go conn.Close()
		}
		return isFinished
	})
}

// close ends the calls in progress, and refuses new ones.
func (p *pool) close() {
	p.mutex.Lock()
	open := p.open
	p.open = nil
	p.isClosed = true
	p.mutex.Unlock()
	for _, conn := range open {
		conn.Close()
	}
}

// countingCredentials give a connection a countingSocket. A custom dialer would disable gRPC's support for HTTPS_PROXY.
type countingCredentials struct {
	credentials.TransportCredentials
	conn *connection
}

func (c countingCredentials) ClientHandshake(
	ctx context.Context, authority string, socket net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	limitUnsentBytes(socket)
	secured, info, err := c.TransportCredentials.ClientHandshake(ctx, authority, countingSocket{socket, c.conn})
	hasBadCertificate := errors.As(err, new(*tls.CertificateVerificationError))
	c.conn.hasBadCertificate.Store(hasBadCertificate)
	c.conn.isUntrusted.Store(hasBadCertificate || errors.As(err, new(tls.RecordHeaderError)))
	return secured, info, err
}

func (c countingCredentials) Clone() credentials.TransportCredentials {
	return countingCredentials{c.TransportCredentials.Clone(), c.conn}
}

// A countingSocket counts its bytes, so that a watchdog can distinguish a slow link from a silent server.
type countingSocket struct {
	net.Conn
	owner *connection
}

func (s countingSocket) Read(buffer []byte) (int, error) {
	count, err := s.Conn.Read(buffer)
	s.owner.receivedBytes.Add(int64(count))
	return count, err
}

func (s countingSocket) Write(data []byte) (int, error) {
	written := 0
	for chunk := range slices.Chunk(data, writeBytesMax) {
		count, err := s.Conn.Write(chunk)
		written += count
		s.owner.sentBytes.Add(int64(count))
		if err != nil {
			return written, err
		}
	}
	return written, nil
}
