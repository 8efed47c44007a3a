package millrace

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// From this many waiting entries at one node on, each goes to its own worker, so that several workers decode them.
const spreadEntriesMin = 128

// A multiplexer coalesces the concurrent appends to one node into calls of AppendMany.
//
// An entry joins the call in which others are waiting, because large messages save more than the right worker does.
// If there is none, or if the node has enough entries for several large messages, it uses the connection to its worker.
type multiplexer struct {
	// It also guards the calls and their entries.
	mutex sync.Mutex
	// The calls that accept entries. Each of a list is on another connection.
	open map[callSettings][]*sharedCall
	// The number of entries without an outcome.
	waitingCount atomic.Int64
}

func (m *multiplexer) isSpreading() bool { return m.waitingCount.Load() >= spreadEntriesMin }

// exchange makes one attempt of an entry, and releases it. The key is in the entry, so the settings must have none.
func (m *multiplexer) exchange(r *route, settings callSettings, e *entry, timeout time.Duration) (entryResult, *Error) {
	defer e.release()
	m.waitingCount.Add(1)
	defer m.waitingCount.Add(-1)
	if failure := m.submit(r, settings, e); failure != nil {
		return entryResult{}, failure
	}
	e.wait(timeout)
	if e.result.hasAck {
		taken := path{r, settings.node, e.call.attempt.conn}
		taken.recordLeader(e.result.leader)
		if e.bytesAhead == 0 || m.isSpreading() {
			taken.recordWorker(e.result.hint)
		}
	}
	return e.result, e.failure
}

// submit adds an entry to a call. It does not wait for the network.
func (m *multiplexer) submit(r *route, settings callSettings, e *entry) *Error {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	for {
		call, failure := m.choose(r, settings)
		if failure != nil {
			return failure
		}
		if call.accepts(e) {
			call.add(e)
			return nil
		}
		call.seal()
	}
}

// choose returns the call for the next entry of a route, and starts it if necessary. The caller holds the mutex.
func (m *multiplexer) choose(r *route, settings callSettings) (*sharedCall, *Error) {
	calls := m.open[settings]
	if index := slices.IndexFunc(calls, (*sharedCall).isBusy); index >= 0 && !m.isSpreading() {
		return calls[index], nil
	}
	conn, failure := r.connect(settings)
	if failure != nil {
		return nil, failure
	}
	for _, call := range calls {
		if call.attempt.conn == conn {
			settings.node.pool.release(conn)
			return call, nil
		}
	}
	call := startSharedCall(m, settings, r.client.route.beginOn(r.client.ctx, conn, settings))
	if m.open == nil {
		m.open = map[callSettings][]*sharedCall{}
	}
	m.open[settings] = append(calls, call)
	return call, nil
}

// remove stops offering entries to a call. The caller holds the mutex.
func (m *multiplexer) remove(call *sharedCall) {
	others := slices.DeleteFunc(m.open[call.settings], func(each *sharedCall) bool { return each == call })
	if len(others) == 0 {
		delete(m.open, call.settings)
	} else {
		m.open[call.settings] = others
	}
}
