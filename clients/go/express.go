package millrace

import (
	linked "container/list"
	"sync"
	"time"
)

const (
	expressSlotsCount = 16
	expressWaitMax    = time.Second
	expressHoldMax    = 100 * time.Millisecond
)

// expressSlots let new locates overtake a backlog, because stalled and healthy streams can be in one basin.
//
// The newest request gets the next slot. A locate competes for one only briefly, and keeps it only briefly, so a
// backlog leaves the slots free.
type expressSlots struct {
	mutex     sync.Mutex
	usedCount int
	// The channels of the waiting requests, oldest first.
	waiting linked.List
}

// An expressRequest must be withdrawn, unless its caller receives the grant.
type expressRequest struct {
	granted chan struct{}
	element *linked.Element
}

func (x *expressSlots) request() expressRequest {
	x.mutex.Lock()
	defer x.mutex.Unlock()
	request := expressRequest{granted: make(chan struct{}, 1)}
	if x.usedCount < expressSlotsCount {
		x.usedCount++
		request.granted <- struct{}{}
	} else {
		request.element = x.waiting.PushBack(request.granted)
	}
	return request
}

func (x *expressSlots) withdraw(request expressRequest) {
	x.mutex.Lock()
	isGranted := len(request.granted) > 0
	if !isGranted {
		x.waiting.Remove(request.element)
	}
	x.mutex.Unlock()
	if isGranted {
		x.release()
	}
}

func (x *expressSlots) release() {
	x.mutex.Lock()
	defer x.mutex.Unlock()
	if newest := x.waiting.Back(); newest != nil {
		x.waiting.Remove(newest).(chan struct{}) <- struct{}{}
	} else {
		x.usedCount--
	}
}
