// Command load runs one workload against one system, and prints each result on a line. It also contains a delaying
// proxy. ../run.py runs it.
//
//	load -client NAME -addresses HOST:PORT,... -stream NAME -workload NAME [-duration 1s] [-kill PID] [-watch PID,...]
//		[-streams 10000] [-rate 100] [-deadline 100ms] [-pause]
//	load proxy DELAY LISTEN=TARGET...
//	load round-trip PROXY TARGET
package main

import (
	"context"
	"flag"
	"fmt"
	"io"
	"log"
	"maps"
	"os"
	"runtime/debug"
	"slices"
	"strings"
	"time"
)

// A stream is an ordered log in one system. Its methods are safe for concurrent use.
type stream interface {
	// append writes a batch, and returns when the system has acknowledged all of it as durable.
	append(ctx context.Context, records [][]byte) error
	// read reads from the start, and calls receive with each record until it returns false.
	read(ctx context.Context, receive func(record []byte) bool) error
	// follow calls receive with each record from the start, and waits for more at the tail. It returns only an error.
	follow(ctx context.Context, receive func(record []byte)) error
}

// A streamSet is many ordered logs, in the form that the system's manual advises. It is safe for concurrent use.
type streamSet interface {
	// append writes a record to the stream with this index, and returns when the record is durable.
	append(ctx context.Context, index int, record []byte) error
	// consume is like stream.follow for all streams. It commits its progress if the system has named consumers.
	consume(ctx context.Context, receive func(record []byte)) error
}

type options struct {
	// The addresses of all nodes. The first is the leader of the stream.
	addresses []string
	client    client
	// The name of the stream, or of the set of streams.
	stream   string
	duration time.Duration
	// The process that the failover workload kills, or 0.
	victim int
	// The IDs of the processes whose CPU time a workload reports.
	watched []string
	// The appends per second of the open loops that have no fixed rate.
	rate int
	// The time after which the flood workload gives up on an append, or 0. The late-* workloads only report a miss.
	deadline time.Duration
	// Whether awaitStart waits.
	pauses bool
}

// awaitStart lets the caller act between the preparation of a workload and its measurement. With -pause, it prints
// "ready", and waits until the standard input ends.
func (o options) awaitStart() {
	if o.pauses {
		fmt.Println("ready")
		_, _ = io.Copy(io.Discard, os.Stdin)
	}
}

// A client has functions that open a new connection, and create the streams that do not exist.
type client struct {
	open    func(context.Context, options) (stream, error)
	openSet func(context.Context, options) (streamSet, error)
}

var clients = map[string]client{
	"grpc":             {openGrpc, openGrpcSet},
	"grpc-new-handles": {openGrpc, openGrpcSetWithNewHandles},
	"grpc-keys":        {openGrpc, openGrpcSetWithKeys},
	"s2":               {openS2, openS2Set},
	"kafka":            {openKafka, openKafkaSet},
	"kafka-partitions": {openKafka, openKafkaPartitions},
	"redis":            {openRedis, openRedisSet},
	"nats":             {openNats, openNatsSet},
	"etcd":             {openEtcd, openEtcdSet},
	"floor":            {openFloor, openFloorSet},
}

// results has the measured values by name.
type results map[string]float64

type workload func(context.Context, options) (results, error)

var workloads = map[string]workload{
	"sequential":       onStream(sequential),
	"scheduled-200":    onStream(scheduled(200)),
	"scheduled-1000":   onStream(scheduled(1000)),
	"writers":          onStream(writers),
	"bulk":             onStream(bulk),
	"failover":         onStream(failover),
	"interleave":       onStream(interleave),
	"catch-up":         onStream(catchUp),
	"fan-out":          onStream(fanOut),
	"populate":         onSet(populate),
	"small-appends":    onSet(smallAppends),
	"spread":           onSet(spread(spreadWritersCount)),
	"spread-4096":      onSet(spread(writersMax)),
	"spread-scheduled": onSet(spreadScheduled),
	"flood":            onSet(flood),
	"bystander":        onSet(bystander),
	"late-appends":     onSet(lateAppends),
	"late-deliveries":  onSet(lateDeliveries),
	"idle":             idle,
	"first-appends":    firstAppends,
	"consumer":         onSet(consumer(1000)),
	"consumer-200":     onSet(consumer(200)),
}

func main() {
	log.SetFlags(0)
	switch {
	case len(os.Args) > 3 && os.Args[1] == "proxy":
		log.Fatal(serveProxy(os.Args[2], os.Args[3:]))
	case len(os.Args) == 4 && os.Args[1] == "round-trip":
		report(roundTrip(os.Args[2], os.Args[3]))
	default:
		report(measure())
	}
}

func report(measured results, err error) {
	if err != nil {
		log.Fatal(err)
	}
	for name, value := range measured {
		fmt.Println(name, value)
	}
}

func measure() (results, error) {
	var settings options
	clientName := flag.String("client", "", fmt.Sprint("one of ", slices.Sorted(maps.Keys(clients))))
	workloadName := flag.String("workload", "", fmt.Sprint("one of ", slices.Sorted(maps.Keys(workloads))))
	addresses := flag.String("addresses", "", "addresses of the nodes, with the leader first")
	watched := flag.String("watch", "0", "IDs of the processes whose CPU time is reported; 0 is this one")
	flag.StringVar(&settings.stream, "stream", "", "name of the stream, or of the set of streams")
	flag.DurationVar(&settings.duration, "duration", time.Second, "duration of the measurement")
	flag.IntVar(&settings.victim, "kill", 0, "process ID of the leader, for the failover workload")
	flag.IntVar(&streamsCount, "streams", streamsCount, "number of streams in a set")
	flag.IntVar(&settings.rate, "rate", 100, "appends per second of spread-scheduled, flood, bystander and late-*")
	flag.DurationVar(&settings.deadline, "deadline", 0, "deadline of each append of flood and late-*")
	flag.BoolVar(&settings.pauses, "pause", false, "print `ready` before measuring, and wait for the end of the input")
	flag.Parse()
	settings.addresses = strings.Split(*addresses, ",")
	settings.watched = strings.Split(*watched, ",")
	settings.client = clients[*clientName]
	run := workloads[*workloadName]
	if settings.client.open == nil || run == nil {
		return nil, fmt.Errorf("unknown client %q or workload %q", *clientName, *workloadName)
	}
	// Some clients ignore cancellation while a request is in flight, so the limit ends the process.
	limit := 6*settings.duration + 4*time.Minute
	time.AfterFunc(limit, func() { log.Fatalf("the workload did not end within %v", limit) })
	// Garbage collection in the client takes CPU time from the servers.
	debug.SetGCPercent(300)
	fillPool()
	return run(context.Background(), settings)
}

func onStream(run func(context.Context, stream, options) (results, error)) workload {
	return func(ctx context.Context, settings options) (results, error) {
		target, err := open(ctx, settings)
		if err != nil {
			return nil, err
		}
		return run(ctx, target, settings)
	}
}

// onSet runs a workload once every stream of the set has accepted a record.
func onSet(run func(context.Context, streamSet, options) (results, error)) workload {
	return func(ctx context.Context, settings options) (results, error) {
		target, err := settings.client.openSet(ctx, settings)
		if err != nil {
			return nil, err
		}
		if err := appendToEach(ctx, target); err != nil {
			return nil, err
		}
		return run(ctx, target, settings)
	}
}

// open returns a stream once it has accepted its first record.
func open(ctx context.Context, settings options) (stream, error) {
	target, err := settings.client.open(ctx, settings)
	if err != nil {
		return nil, err
	}
	return target, retry(ctx, func(ctx context.Context) error { return target.append(ctx, batch(1)) })
}

// retry calls operation until it succeeds, for up to 30 s. Each attempt has a timeout, because a node that is starting
// may never respond.
func retry(ctx context.Context, operation func(context.Context) error) error {
	for deadline := time.Now().Add(30 * time.Second); ; time.Sleep(50 * time.Millisecond) {
		attemptCtx, cancel := context.WithTimeout(ctx, 2*time.Second)
		err := operation(attemptCtx)
		cancel()
		if err == nil || time.Now().After(deadline) {
			return err
		}
	}
}
