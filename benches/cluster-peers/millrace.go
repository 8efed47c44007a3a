package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/s2-streamstore/s2-sdk-go/s2"
)

type millrace struct {
	binary string
	nodes  []*exec.Cmd
	// Clients for the same streams through each node, and the index of the current node. After an error the client
	// switches to the next node, as it would behind a load balancer.
	streams [nodesCount][]*s2.StreamClient
	current int
	next    int
}

const streamsCount = 12

func (m *millrace) processes() []*exec.Cmd { return m.nodes }

func (m *millrace) start(ctx context.Context, dir string) error {
	peers := []string{"cluster", "init"}
	for node := range nodesCount {
		listen, peer := fmt.Sprintf("127.0.0.%d:18080", node+1), fmt.Sprintf("127.0.0.%d:17070", node+1)
		process, err := spawn(dir, fmt.Sprint("node-", node), m.binary, "serve", "--listen", listen, "--peer-listen", peer,
			"--data", filepath.Join(dir, fmt.Sprint(node)), "--log-bytes-max", "4GiB")
		if err != nil {
			return err
		}
		m.nodes, peers = append(m.nodes, process), append(peers, peer)
	}
	err := retry(ctx, func(ctx context.Context) error {
		output, err := exec.CommandContext(ctx, m.binary, peers...).CombinedOutput()
		if err != nil {
			return fmt.Errorf("%w: %s", err, output)
		}
		return nil
	})
	if err != nil {
		return err
	}
	var clients [nodesCount]*s2.Client
	for node := range nodesCount {
		target := fmt.Sprintf("http://127.0.0.%d:18080", node+1)
		clients[node] = s2.New("any", &s2.ClientOptions{
			BaseURL: target, MakeBasinBaseURL: func(string) string { return target }, RetryConfig: &s2.RetryConfig{MaxAttempts: 1},
		})
	}
	client, basin := clients[0], clients[0].Basin("cluster-peers")
	ensure := func(operation func(context.Context) error) error {
		return retry(ctx, func(ctx context.Context) error {
			if err := operation(ctx); err != nil && !strings.Contains(err.Error(), "exist") {
				return err
			}
			return nil
		})
	}
	if err := ensure(func(ctx context.Context) error {
		_, err := client.Basins.Create(ctx, s2.CreateBasinArgs{Basin: "cluster-peers"})
		return err
	}); err != nil {
		return err
	}
	for number := range streamsCount {
		name := s2.StreamName(fmt.Sprint("s", number))
		if err := ensure(func(ctx context.Context) error {
			_, err := basin.Streams.Create(ctx, s2.CreateStreamArgs{Stream: name})
			return err
		}); err != nil {
			return err
		}
		for node, client := range clients {
			m.streams[node] = append(m.streams[node], client.Basin("cluster-peers").Stream(name))
		}
	}
	// Warm up for a few seconds, so that leadership of the streams moves to the node that receives the appends.
	for startedAt := time.Now(); time.Since(startedAt) < 5*time.Second; {
		if err := m.append(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (m *millrace) leader(context.Context) (int, error) { return m.current, nil }

func input() *s2.AppendInput {
	return &s2.AppendInput{Records: []s2.AppendRecord{{Body: make([]byte, recordBytes)}}}
}

func (m *millrace) append(ctx context.Context) error {
	m.next++
	_, err := m.streams[m.current][m.next%streamsCount].Append(ctx, input())
	if err != nil {
		m.current = (m.current + 1) % nodesCount
	}
	return err
}

func (m *millrace) appendMany(ctx context.Context) (int, error) {
	session, err := m.streams[m.current][0].AppendSession(context.WithoutCancel(ctx), nil)
	if err != nil {
		return 0, err
	}
	defer session.Close()
	tickets, count := make(chan *s2.BatchSubmitTicket, inFlightCount), 0
	failed := make(chan error, 1)
	go func() {
		defer close(tickets)
		for ctx.Err() == nil {
			future, err := session.Submit(input())
			if err != nil {
				failed <- err
				return
			}
			ticket, err := future.Wait(context.WithoutCancel(ctx))
			if err != nil {
				failed <- err
				return
			}
			tickets <- ticket
		}
	}()
	for ticket := range tickets {
		if _, err := ticket.Ack(context.WithoutCancel(ctx)); err != nil {
			return count, err
		}
		count++
	}
	select {
	case err := <-failed:
		return count, err
	default:
		return count, nil
	}
}

// bench measures single-session throughput on the same nodes with `millrace bench`, with the same number of records in
// flight. That client leaves more CPU for the nodes.
func (m *millrace) bench(ctx context.Context, dir string, duration time.Duration) (float64, error) {
	out := filepath.Join(dir, "bench.json")
	output, err := exec.CommandContext(ctx, m.binary, "bench", "--endpoint", fmt.Sprintf("http://127.0.0.%d:18080", m.current+1), "--scenario", "session-single",
		"--duration", duration.String(), "--repeat", "1", "--no-baselines", "--json", out).CombinedOutput()
	if err != nil {
		return 0, fmt.Errorf("%w: %s", err, output)
	}
	text, err := os.ReadFile(out)
	if err != nil {
		return 0, err
	}
	var report struct {
		Rows []struct {
			Value struct{ Median float64 }
		}
	}
	if err := json.Unmarshal(text, &report); err != nil {
		return 0, err
	}
	return report.Rows[0].Value.Median, nil
}
