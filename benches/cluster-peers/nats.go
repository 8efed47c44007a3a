package main

import (
	"context"
	"fmt"
	"net/url"
	"os/exec"
	"time"

	"github.com/nats-io/nats-server/v2/server"
	"github.com/nats-io/nats.go"
	natsstream "github.com/nats-io/nats.go/jetstream"
)

const natsPort, natsRoutePort = 14222, 16222

// serveNats runs one node.
func serveNats(node int, dir string) error {
	options := &server.Options{
		ServerName: fmt.Sprint("node-", node), Host: "127.0.0.1", Port: natsPort + node, JetStream: true, StoreDir: dir, SyncAlways: true, NoSigs: true,
		Cluster: server.ClusterOpts{Name: "peers", Host: "127.0.0.1", Port: natsRoutePort + node},
	}
	for other := range nodesCount {
		options.Routes = append(options.Routes, &url.URL{Scheme: "nats", Host: fmt.Sprintf("127.0.0.1:%d", natsRoutePort+other)})
	}
	instance, err := server.NewServer(options)
	if err != nil {
		return err
	}
	instance.ConfigureLogger()
	instance.Start()
	instance.WaitForShutdown()
	return nil
}

type jetStream struct {
	nodes  []*exec.Cmd
	client natsstream.JetStream
}

func (j *jetStream) processes() []*exec.Cmd { return j.nodes }

func (j *jetStream) start(ctx context.Context, dir string) error {
	var err error
	if j.nodes, err = spawnNodes(dir, "nats-node"); err != nil {
		return err
	}
	servers := fmt.Sprintf("nats://127.0.0.1:%d,nats://127.0.0.1:%d,nats://127.0.0.1:%d", natsPort, natsPort+1, natsPort+2)
	return retry(ctx, func(ctx context.Context) error {
		connection, err := nats.Connect(servers, nats.MaxReconnects(-1), nats.ReconnectWait(20*time.Millisecond))
		if err != nil {
			return err
		}
		if j.client, err = natsstream.New(connection); err != nil {
			return err
		}
		_, err = j.client.CreateOrUpdateStream(ctx, natsstream.StreamConfig{Name: "s", Subjects: []string{"s"}, Replicas: nodesCount})
		if err != nil {
			connection.Close()
		}
		return err
	})
}

func (j *jetStream) append(ctx context.Context) error {
	_, err := j.client.Publish(ctx, "s", make([]byte, recordBytes))
	return err
}

func (j *jetStream) appendMany(ctx context.Context) (int, error) { return manyAppends(ctx, j.append) }

func (j *jetStream) leader(ctx context.Context) (int, error) {
	stream, err := j.client.Stream(ctx, "s")
	if err != nil {
		return 0, err
	}
	info, err := stream.Info(ctx)
	if err != nil {
		return 0, err
	}
	var node int
	_, err = fmt.Sscanf(info.Cluster.Leader, "node-%d", &node)
	return node, err
}
