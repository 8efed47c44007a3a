// Millrace through the S2 API, with S2's Go SDK. The writers of one stream share an append session. A set has real
// streams, and a request for each append.

package main

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/s2-streamstore/s2-sdk-go/s2"
)

const basin = "competitors"

type s2Stream struct {
	// The same stream through each node. After an error, the next node is used, as behind a load balancer.
	nodes   []*s2.StreamClient
	lock    sync.Mutex
	current int
	session *s2.AppendSession
}

// connectS2 returns the basin through each node.
func connectS2(ctx context.Context, settings options) ([]*s2.BasinClient, error) {
	var nodes []*s2.BasinClient
	var client *s2.Client
	for _, address := range settings.addresses {
		url := "http://" + address
		var err error
		client, err = s2.New("any", &s2.ClientOptions{
			Endpoints:   &s2.Endpoints{Account: url, Basin: url},
			RetryConfig: &s2.RetryConfig{MaxAttempts: new(1)},
		})
		if err != nil {
			return nil, err
		}
		nodes = append(nodes, client.Basin(basin))
	}
	return nodes, retry(ctx, func(ctx context.Context) error {
		_, err := client.Basins.Ensure(ctx, s2.EnsureBasinArgs{Basin: basin})
		return err
	})
}

func ensureS2(ctx context.Context, node *s2.BasinClient, name s2.StreamName) error {
	return retry(ctx, func(ctx context.Context) error {
		_, err := node.Streams.Ensure(ctx, s2.EnsureStreamArgs{Stream: name})
		return err
	})
}

func openS2(ctx context.Context, settings options) (stream, error) {
	nodes, err := connectS2(ctx, settings)
	if err != nil {
		return nil, err
	}
	opened := &s2Stream{}
	for _, node := range nodes {
		opened.nodes = append(opened.nodes, node.Stream(s2.StreamName(settings.stream)))
	}
	return opened, ensureS2(ctx, nodes[0], s2.StreamName(settings.stream))
}

func (s *s2Stream) append(ctx context.Context, records [][]byte) error {
	input := &s2.AppendInput{Records: make([]s2.AppendRecord, len(records))}
	for index, record := range records {
		input.Records[index].Body = record
	}
	session, err := s.openSession()
	if err != nil {
		return err
	}
	if err = submit(ctx, session, input); err != nil {
		s.abandon(session)
	}
	return err
}

func submit(ctx context.Context, session *s2.AppendSession, input *s2.AppendInput) error {
	ticket, err := session.Submit(ctx, input)
	if err != nil {
		return err
	}
	_, err = ticket.Ack(ctx)
	return err
}

func (s *s2Stream) openSession() (_ *s2.AppendSession, err error) {
	s.lock.Lock()
	defer s.lock.Unlock()
	if s.session == nil {
		s.session, err = s.nodes[s.current].AppendSession(context.Background(), nil)
	}
	return s.session, err
}

func (s *s2Stream) abandon(session *s2.AppendSession) {
	s.lock.Lock()
	defer s.lock.Unlock()
	if s.session == session {
		s.session, s.current = nil, (s.current+1)%len(s.nodes)
		// Close waits for the appends in flight.
		go session.Close()
	}
}

func (s *s2Stream) read(ctx context.Context, receive func([]byte) bool) error {
	session, err := s.nodes[0].ReadSession(ctx, &s2.ReadOptions{Start: s2.ReadFromSeqNum(0)})
	if err != nil {
		return err
	}
	defer session.Close()
	for session.Next() {
		if !receive(session.Record().Body) {
			return nil
		}
	}
	return session.Err()
}

func (s *s2Stream) follow(ctx context.Context, receive func([]byte)) error {
	return s.read(ctx, forever(receive))
}

// The SDK does not know the leaders, so the streams take turns among the nodes, as behind a load balancer.
type s2Set []*s2.StreamClient

func openS2Set(ctx context.Context, settings options) (streamSet, error) {
	nodes, err := connectS2(ctx, settings)
	if err != nil {
		return nil, err
	}
	opened := make(s2Set, streamsCount)
	return opened, forEach(streamsCount, func(index int) error {
		node := nodes[index%len(nodes)]
		name := s2.StreamName(fmt.Sprintf("%s/%d", settings.stream, index))
		opened[index] = node.Stream(name)
		return ensureS2(ctx, node, name)
	})
}

func (s s2Set) append(ctx context.Context, index int, record []byte) error {
	_, err := s[index].Append(ctx, &s2.AppendInput{Records: []s2.AppendRecord{{Body: record}}})
	return err
}

func (s2Set) consume(context.Context, func([]byte)) error {
	return errors.New("S2's SDK reads one stream in each session")
}
