package millrace

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"

	"millrace.example/clients/go/millracepb"
)

const (
	// Fewer bytes between two checks are those of the checks themselves, and of heartbeats.
	idleBytesMax = 1 << 10
	// About TCP's initial congestion window.
	carriedBytesMin = 16_000
	// A proxy can lose a Ping although its connection works.
	checkTimeMax = 30 * time.Second
)

// These cancel the attempts at a suspected node.
var (
	errSilent = status.Error(codes.DeadlineExceeded, "the node does not respond, but another one does")
	errCutOff = status.Error(codes.DeadlineExceeded, "the node has lost contact with its cluster")
)

func isSuspicion(cause error) bool { return cause == errSilent || cause == errCutOff }

// watchers are the attempts on one connection that end when its node is suspected.
type watchers struct {
	mutex sync.Mutex
	// It is nil until the connection has a monitor.
	attempts  map[*attempt]struct{}
	suspicion error
}

func (w *watchers) add(a *attempt) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	if w.attempts == nil {
		w.attempts = map[*attempt]struct{}{}
		client := a.route.client
		m := &monitor{nodes: client.nodes, node: a.node, conn: a.conn, silenceTime: client.config.SilenceTime}
		go m.run()
	}
	w.attempts[a] = struct{}{}
	if w.suspicion != nil {
		a.cancel(w.suspicion)
	}
}

func (w *watchers) remove(a *attempt) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	delete(w.attempts, a)
}

func (w *watchers) isAnyWaiting() bool {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	for a := range w.attempts {
		if a.watchdog.isWaiting() {
			return true
		}
	}
	return false
}

func (w *watchers) cancel(suspicion error) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.suspicion = suspicion
	for a := range w.attempts {
		a.cancel(suspicion)
	}
}

// A monitor is the failure detector of one connection. With it, calls leave a frozen or partitioned node before their
// timeouts.
//
// While the connection is in use, the monitor sends Ping on it. That call needs no disk, quorum or bucket, so a node
// that is only slow still responds. A node is suspected if it sends nothing, or reports that it has lost its cluster,
// while another node responds. That node is the witness. It shows that the fault is not in the client or its link.
//
// A suspicion closes no connection. Only the watchers end, and they are repeated.
type monitor struct {
	nodes       *nodeSet
	node        *node
	conn        *connection
	silenceTime time.Duration
	// The connection's counter at the previous check.
	sentBytes int64
	// The number of bytes that the link is known to carry within the silence time.
	carriedBytes int64
}

// run ends with the connection, or with a suspicion.
func (m *monitor) run() {
	for sleep(m.nodes.ctx, m.silenceTime/2) && m.conn.GetState() != connectivity.Shutdown {
		if witness, suspicion := m.check(); witness != nil {
			m.nodes.fail(m.node, attemptError(suspicion, false))
			m.nodes.prefer(witness)
			m.conn.watchers.cancel(suspicion)
			return
		}
	}
}

// check returns a witness and a reason, if the node is suspected.
func (m *monitor) check() (*node, error) {
	bytesAhead := m.conn.sentBytes.Load() - m.sentBytes
	m.sentBytes += bytesAhead
	isInUse := bytesAhead > idleBytesMax || m.conn.entries.Load() > 0 || m.conn.watchers.isAnyWaiting()
	if !isInUse || len(m.nodes.witnessCandidates(m.node)) == 0 {
		return nil, nil
	}
	ctx, cancel := context.WithTimeout(m.nodes.ctx, checkTimeMax)
	patience := m.patience(bytesAhead)
	cutOff := make(chan *node, 1)
	go func() {
		defer cancel()
		cutOff <- m.checkContact(ctx, bytesAhead)
	}()
	witness := m.awaitSilence(ctx, patience)
	cancel()
	if witness != nil {
		return witness, errSilent
	}
	return <-cutOff, errCutOff
}

// checkContact sends the Ping. It returns a witness if the node has lost contact with its cluster.
func (m *monitor) checkContact(ctx context.Context, bytesAhead int64) *node {
	isCutOff := func() bool {
		_, err := millracepb.NewRecordServiceClient(m.conn).Ping(ctx, &millracepb.PingRequest{})
		return err != nil && attemptError(err, true).Code == errUnavailable
	}
	startedAt := time.Now()
	wasCutOff := isCutOff()
	m.recordResponse(bytesAhead, time.Since(startedAt))
	if !wasCutOff {
		return nil
	}
	witness := m.nodes.findWitness(ctx, m.node, m.silenceTime)
	// During an election, the witness may only have been the first to know the new leader.
	if witness != nil && sleep(ctx, m.silenceTime/4) && isCutOff() {
		return witness
	}
	return nil
}

// awaitSilence returns a witness once the connection has received nothing for this time, or nil if the context ends.
// The second half starts only once the witness has responded, so a long round trip or a pause of the client extends
// the wait.
func (m *monitor) awaitSilence(ctx context.Context, patience time.Duration) *node {
	for ctx.Err() == nil {
		receivedBytes := m.conn.receivedBytes.Load()
		staysSilent := func() bool { return sleep(ctx, patience/2) && m.conn.receivedBytes.Load() == receivedBytes }
		if !staysSilent() {
			continue
		}
		if witness := m.nodes.findWitness(ctx, m.node, m.silenceTime); witness != nil && staysSilent() {
			return witness
		}
	}
	return nil
}

// patience returns the time that a Ping may take. On a slow link, it waits behind the bytes that were sent since the
// previous one.
func (m *monitor) patience(bytesAhead int64) time.Duration {
	percent := 100 * bytesAhead / max(m.carriedBytes, carriedBytesMin)
	return m.silenceTime / 100 * time.Duration(min(max(percent, 50), 1000))
}

func (m *monitor) recordResponse(bytesAhead int64, latency time.Duration) {
	if latency <= m.silenceTime/4 {
		m.carriedBytes = max(m.carriedBytes, bytesAhead)
	} else {
		m.carriedBytes = 0
	}
}
