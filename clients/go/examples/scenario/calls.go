package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"strconv"
	"strings"
	"sync"

	millrace "millrace.example/clients/go"
)

// The key of a caller's token in its context.
type tokenKey struct{}

// The key of a call's ID in its context.
type callKey struct{}

// A call is an append or a producer that a command has started.
type call struct {
	id     string
	ctx    context.Context
	cancel context.CancelFunc
	// It is held while the call or its retry runs.
	mutex   sync.Mutex
	failure *millrace.Error
}

// A dispatcher runs the commands of the mode `calls`.
type dispatcher struct {
	client  *millrace.Client
	handles map[[4]string]*millrace.Stream
	calls   map[string]*call
	running sync.WaitGroup
}

// runCalls starts a concurrent call for each command in the input.
func runCalls(ctx context.Context, client *millrace.Client) error {
	d := &dispatcher{client: client, handles: map[[4]string]*millrace.Stream{}, calls: map[string]*call{}}
	for lines := inputLines(); lines.Scan(); {
		for command := range strings.SplitSeq(lines.Text(), ";") {
			if words := strings.Fields(command); len(words) > 0 {
				d.dispatch(ctx, words[0], words[1], words[2:])
			}
		}
	}
	d.running.Wait()
	return nil
}

func (d *dispatcher) dispatch(ctx context.Context, verb, id string, arguments []string) {
	switch verb {
	case "append":
		d.startAppend(ctx, id, arguments)
	case "produce":
		d.start(ctx, id, func(ctx context.Context) (uint64, error) {
			return produceAll(ctx, d.client.Stream(*basin, arguments[0]), strings.Split(arguments[1], ","))
		})
	case "cancel":
		d.calls[id].cancel()
	case "retry":
		d.running.Go(d.calls[id].retry)
	default:
		log.Fatalf("unknown command %s", verb)
	}
}

func (d *dispatcher) startAppend(ctx context.Context, id string, arguments []string) {
	options := map[string]string{}
	for _, option := range arguments[2:] {
		name, value, _ := strings.Cut(option, "=")
		options[name] = value
	}
	handle := d.client.Stream(cmp.Or(options["basin"], *basin), arguments[0]).WithEncryptionKey(options["key"])
	if key := [4]string{options["basin"], arguments[0], options["key"], options["token"]}; options["handle"] != "new" {
		if d.handles[key] == nil {
			d.handles[key] = handle
		}
		handle = d.handles[key]
	}
	var conditions millrace.Conditions
	if seqNum, err := strconv.ParseUint(options["match"], 10, 64); err == nil {
		conditions.MatchSeqNum = &seqNum
	}
	if token, ok := options["token"]; ok {
		ctx = context.WithValue(ctx, tokenKey{}, token)
	}
	d.start(ctx, id, func(ctx context.Context) (uint64, error) {
		ack, err := handle.AppendIf(ctx, conditions, millrace.Record{Body: []byte(arguments[1])})
		return ack.Start.SeqNum, err
	})
}

func (d *dispatcher) start(ctx context.Context, id string, action func(context.Context) (uint64, error)) {
	ctx = context.WithValue(ctx, callKey{}, id)
	c := &call{id: id, ctx: ctx}
	ctx, c.cancel = context.WithCancel(ctx)
	d.calls[id] = c
	c.mutex.Lock()
	d.running.Go(func() {
		defer c.mutex.Unlock()
		c.report(action(ctx))
	})
}

func (c *call) retry() {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.failure == nil || !c.failure.CanRetry() {
		fmt.Println("failed", c.id, "no_effect no_retry")
		return
	}
	ack, err := c.failure.Retry(c.ctx)
	c.report(ack.End.SeqNum-1, err)
}

func (c *call) report(seqNum uint64, err error) {
	switch {
	case !errors.As(err, &c.failure):
		fmt.Println("ack", c.id, seqNum)
	case errors.Is(err, context.Canceled):
		fmt.Println("cancelled", c.id)
	default:
		fmt.Println("failed", c.id, outcome(c.failure), string(c.failure.Code))
	}
}

// produceAll returns the sequence number of the last record.
func produceAll(ctx context.Context, handle *millrace.Stream, bodies []string) (uint64, error) {
	producer, err := handle.NewProducer(ctx, millrace.ProducerOptions{})
	if err != nil {
		return 0, err
	}
	var last millrace.Ticket
	for _, body := range bodies {
		if last, err = producer.Send(ctx, millrace.Record{Body: []byte(body)}); err != nil {
			break
		}
	}
	if err := errors.Join(producer.Close(ctx), err); err != nil {
		return 0, err
	}
	return last.Wait(ctx)
}
