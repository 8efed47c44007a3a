// The client of hot_path/floor.c, a minimal replicated log. All streams of a set share that one log.

package main

import (
	"context"
	"encoding/binary"
	"errors"
	"log"
	"net"
	"sync"
)

// The most appends in flight. Further ones wait before they are sent.
const floorAppendsMax = 1 << 16

type floorSet struct {
	connection net.Conn
	// It keeps the records on the connection in the order of unacknowledged.
	sending sync.Mutex
	// Each channel is closed when its record is durable.
	unacknowledged chan chan struct{}
}

func openFloor(context.Context, options) (stream, error) {
	return nil, errors.New("the floor runs only the workloads of a set")
}

func openFloorSet(_ context.Context, settings options) (streamSet, error) {
	connection, err := net.Dial("tcp", settings.addresses[0])
	if err != nil {
		return nil, err
	}
	opened := &floorSet{connection: connection, unacknowledged: make(chan chan struct{}, floorAppendsMax)}
	go func() { log.Fatalf("the connection to the floor has ended: %v", opened.receiveAcknowledgements()) }()
	return opened, nil
}

func (f *floorSet) append(_ context.Context, _ int, record []byte) error {
	durable := make(chan struct{})
	f.sending.Lock()
	f.unacknowledged <- durable
	_, err := f.connection.Write(record)
	f.sending.Unlock()
	if err == nil {
		<-durable
	}
	return err
}

func (f *floorSet) consume(context.Context, func([]byte)) error {
	return errors.New("the floor cannot be read")
}

// receiveAcknowledgements returns only an error.
func (f *floorSet) receiveAcknowledgements() error {
	var acknowledgedCount, durableBytes uint64
	for {
		if err := binary.Read(f.connection, binary.NativeEndian, &durableBytes); err != nil {
			return err
		}
		for ; acknowledgedCount < durableBytes/recordBytes; acknowledgedCount++ {
			close(<-f.unacknowledged)
		}
	}
}
