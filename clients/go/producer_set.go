package millrace

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
)

// A producerSet has the running producers of a client. The zero value is empty.
type producerSet struct {
	mutex    sync.Mutex
	running  map[*Producer]struct{}
	isClosed bool
}

// add returns false if the client is closing.
func (s *producerSet) add(p *Producer) bool {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.isClosed {
		return false
	}
	if s.running == nil {
		s.running = map[*Producer]struct{}{}
	}
	s.running[p] = struct{}{}
	return true
}

func (s *producerSet) remove(p *Producer) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	delete(s.running, p)
}

// close closes all producers, and returns their errors.
func (s *producerSet) close() error {
	s.mutex.Lock()
	s.isClosed = true
	producers := slices.Collect(maps.Keys(s.running))
	s.mutex.Unlock()
	for _, each := range producers {
		each.refuseRecords()
	}
	var failures []error
	for _, each := range producers {
		failures = append(failures, each.Close(context.Background()))
	}
	return errors.Join(failures...)
}
