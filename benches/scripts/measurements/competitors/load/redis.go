// Redis Streams: go-redis with a connection for each writer, and a pipeline for each batch. Redis syncs once for all
// commands of an iteration of its event loop.
//
// A set has a key for each stream. Redis cannot read by prefix, so each request of its consumer names all keys.

package main

import (
	"context"
	"fmt"
	"slices"

	"github.com/redis/go-redis/v9"
)

const redisReadRecords = 1000

func connectRedis(settings options) *redis.Client {
	// Without retries or timeouts, a slow append is measured instead of sent twice.
	return redis.NewClient(&redis.Options{
		Addr: settings.addresses[0], PoolSize: writersMax, MaxRetries: -1, ReadTimeout: -1, WriteTimeout: -1,
	})
}

type redisStream struct {
	client *redis.Client
	key    string
}

func openRedis(_ context.Context, settings options) (stream, error) {
	return &redisStream{connectRedis(settings), settings.stream}, nil
}

func (r *redisStream) append(ctx context.Context, records [][]byte) error {
	pipeline := r.client.Pipeline()
	for _, record := range records {
		pipeline.Do(ctx, "XADD", r.key, "*", "body", record)
	}
	_, err := pipeline.Exec(ctx)
	return err
}

func (r *redisStream) read(ctx context.Context, receive func([]byte) bool) error {
	for start := "-"; ; {
		messages, err := r.client.XRangeN(ctx, r.key, start, "+", redisReadRecords).Result()
		if err != nil || len(messages) == 0 {
			return err
		}
		for _, message := range messages {
			if body, _ := message.Values["body"].(string); !receive([]byte(body)) {
				return nil
			}
		}
		start = "(" + messages[len(messages)-1].ID
	}
}

func (r *redisStream) follow(ctx context.Context, receive func([]byte)) error {
	return (&redisSet{r.client, []string{r.key}}).consume(ctx, receive)
}

type redisSet struct {
	client *redis.Client
	keys   []string
}

func openRedisSet(_ context.Context, settings options) (streamSet, error) {
	opened := &redisSet{client: connectRedis(settings)}
	for index := range streamsCount {
		opened.keys = append(opened.keys, fmt.Sprintf("%s:%d", settings.stream, index))
	}
	return opened, nil
}

func (r *redisSet) append(ctx context.Context, index int, record []byte) error {
	return r.client.Do(ctx, "XADD", r.keys[index], "*", "body", record).Err()
}

func (r *redisSet) consume(ctx context.Context, receive func([]byte)) error {
	// XREAD takes all keys, and then the last received ID of each.
	arguments := slices.Concat(r.keys, slices.Repeat([]string{"0"}, len(r.keys)))
	lastIDs := map[string]*string{}
	for index, key := range r.keys {
		lastIDs[key] = &arguments[len(r.keys)+index]
	}
	for {
		streams, err := r.client.XRead(ctx, &redis.XReadArgs{Streams: arguments}).Result()
		if err != nil {
			return err
		}
		for _, each := range streams {
			for _, message := range each.Messages {
				body, _ := message.Values["body"].(string)
				receive([]byte(body))
				*lastIDs[each.Stream] = message.ID
			}
		}
	}
}
