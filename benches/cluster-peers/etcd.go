package main

import (
	"context"
	"fmt"
	"net/url"
	"os/exec"
	"strings"
	"sync/atomic"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
)

const etcdPort, etcdPeerPort = 12379, 13380

func etcdURL(port int) url.URL {
	return url.URL{Scheme: "http", Host: fmt.Sprintf("127.0.0.1:%d", port)}
}

// serveEtcd runs one node.
func serveEtcd(node int, dir string) error {
	config := embed.NewConfig()
	config.Name, config.Dir, config.LogLevel = fmt.Sprint("node-", node), dir, "error"
	config.ListenClientUrls = []url.URL{etcdURL(etcdPort + node)}
	config.AdvertiseClientUrls = config.ListenClientUrls
	config.ListenPeerUrls = []url.URL{etcdURL(etcdPeerPort + node)}
	config.AdvertisePeerUrls = config.ListenPeerUrls
	config.QuotaBackendBytes = 8 << 30
	var all []string
	for other := range nodesCount {
		address := etcdURL(etcdPeerPort + other)
		all = append(all, fmt.Sprintf("node-%d=%s", other, address.String()))
	}
	config.InitialCluster = strings.Join(all, ",")
	instance, err := embed.StartEtcd(config)
	if err != nil {
		return err
	}
	return <-instance.Err()
}

type etcd struct {
	nodes  []*exec.Cmd
	client *clientv3.Client
	last   atomic.Int64
}

func (e *etcd) processes() []*exec.Cmd { return e.nodes }

func (e *etcd) start(ctx context.Context, dir string) error {
	var endpoints []string
	var err error
	if e.nodes, err = spawnNodes(dir, "etcd-node"); err != nil {
		return err
	}
	for node := range nodesCount {
		address := etcdURL(etcdPort + node)
		endpoints = append(endpoints, address.String())
	}
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()})
	if err != nil {
		return err
	}
	e.client = client
	return retry(ctx, e.append)
}

// append writes each record under its own key, as a log stored in etcd would.
func (e *etcd) append(ctx context.Context) error {
	_, err := e.client.Put(ctx, fmt.Sprintf("s/%016x", e.last.Add(1)), string(make([]byte, recordBytes)))
	return err
}

func (e *etcd) appendMany(ctx context.Context) (int, error) { return manyAppends(ctx, e.append) }

func (e *etcd) leader(ctx context.Context) (int, error) {
	for node, endpoint := range e.client.Endpoints() {
		if status, err := e.client.Status(ctx, endpoint); err == nil && status.Leader == status.Header.MemberId {
			return node, nil
		}
	}
	return 0, fmt.Errorf("the cluster has no leader")
}
