// etcd: the official client, with a key for each record and a transaction for each batch. A stream is a prefix of
// keys, and so is a set. Readers at the tail watch that prefix.

package main

import (
	"context"
	"fmt"
	"sync/atomic"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const etcdReadRecords = 1000

type etcdStream struct {
	client *clientv3.Client
	// The keys of a stream are numbered consecutively from 1. A later run continues after them.
	prefix string
	last   atomic.Int64
}

func openEtcd(ctx context.Context, settings options) (stream, error) {
	return connectEtcd(ctx, settings)
}

func connectEtcd(ctx context.Context, settings options) (*etcdStream, error) {
	// The client balances over its endpoints, which adds a hop unless the leader is the only one.
	endpoints := settings.addresses[:1]
	if settings.victim != 0 {
		endpoints = settings.addresses
	}
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()})
	if err != nil {
		return nil, err
	}
	opened := &etcdStream{client: client, prefix: settings.stream + "/"}
	return opened, retry(ctx, func(ctx context.Context) error {
		response, err := client.Get(ctx, opened.prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
		if err == nil {
			opened.last.Store(response.Count)
		}
		return err
	})
}

func (e *etcdStream) key(number int64) string { return fmt.Sprintf("%s%016x", e.prefix, number) }

func (e *etcdStream) append(ctx context.Context, records [][]byte) error {
	puts := make([]clientv3.Op, len(records))
	for index, record := range records {
		puts[index] = clientv3.OpPut(e.key(e.last.Add(1)), string(record))
	}
	operation := puts[0]
	if len(puts) > 1 {
		operation = clientv3.OpTxn(nil, puts, nil)
	}
	_, err := e.client.Do(ctx, operation)
	return err
}

// read requests closed ranges, because etcd counts all keys of a range even if the request has a limit.
func (e *etcdStream) read(ctx context.Context, receive func([]byte) bool) error {
	for start := int64(1); start <= e.last.Load(); start += etcdReadRecords {
		response, err := e.client.Get(ctx, e.key(start), clientv3.WithRange(e.key(start+etcdReadRecords)))
		if err != nil {
			return err
		}
		for _, pair := range response.Kvs {
			if !receive(pair.Value) {
				return nil
			}
		}
	}
	return nil
}

func (e *etcdStream) follow(ctx context.Context, receive func([]byte)) error {
	stored, err := e.client.Get(ctx, e.prefix, clientv3.WithPrefix())
	if err != nil {
		return err
	}
	changes := e.client.Watch(ctx, e.prefix, clientv3.WithPrefix(), clientv3.WithRev(stored.Header.Revision+1))
	for _, pair := range stored.Kvs {
		receive(pair.Value)
	}
	for response := range changes {
		if err := response.Err(); err != nil {
			return err
		}
		for _, event := range response.Events {
			receive(event.Kv.Value)
		}
	}
	return nil
}

type etcdSet struct {
	settings options
	all      *etcdStream
}

func openEtcdSet(ctx context.Context, settings options) (streamSet, error) {
	all, err := connectEtcd(ctx, settings)
	return &etcdSet{settings, all}, err
}

func (e *etcdSet) append(ctx context.Context, index int, record []byte) error {
	key := fmt.Sprintf("%s%d/%016x", e.all.prefix, index, e.all.last.Add(1))
	_, err := e.all.client.Put(ctx, key, string(record))
	return err
}

func (e *etcdSet) consume(ctx context.Context, receive func([]byte)) error {
	reader, err := connectEtcd(ctx, e.settings)
	if err != nil {
		return err
	}
	return reader.follow(ctx, receive)
}
