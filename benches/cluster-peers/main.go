// Command cluster-peers compares three-node clusters of Millrace, NATS JetStream (syncing every message) and etcd on
// this machine, in alternating runs. Run it with `benches/scripts/competitors --cluster`.
//
// Each system is driven by its own Go client. A record is 1 KiB, and is acknowledged once two of the three nodes have
// it on disk.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"time"
)

const (
	nodesCount  = 3
	recordBytes = 1024
	// Number of appends in flight in the throughput test.
	inFlightCount = 64
)

// A contender is a cluster under test. Its append method writes one record and waits for the acknowledgement. Its
// client fails over to another node when a node is lost.
type contender interface {
	start(ctx context.Context, dir string) error
	append(ctx context.Context) error
	// appendMany keeps inFlightCount records in flight until ctx ends, and returns the number acknowledged.
	appendMany(ctx context.Context) (int, error)
	// leader returns the node whose failure has the greatest impact.
	leader(ctx context.Context) (int, error)
	processes() []*exec.Cmd
}

// results holds the measurements of one contender in one run.
type results struct {
	p50, p99, gap time.Duration
	perSecond     float64
	// Millrace only: appends per second with `millrace bench`, which uses less CPU than the Go client.
	benchPerSecond float64
}

func main() {
	if len(os.Args) > 3 {
		if serve, ok := map[string]func(int, string) error{"nats-node": serveNats, "etcd-node": serveEtcd}[os.Args[1]]; ok {
			node, err := strconv.Atoi(os.Args[2])
			if err != nil {
				log.Fatal(err)
			}
			log.Fatal(serve(node, os.Args[3]))
		}
	}
	binary := flag.String("millrace", "target/release/millrace", "path of the Millrace binary")
	dir := flag.String("dir", ".", "directory on the disk to measure")
	runs := flag.Int("turns", 3, "number of runs of each system")
	seconds := flag.Int("seconds", 3, "duration of each measurement, in seconds")
	flag.Parse()
	names := []string{"Millrace", "NATS JetStream R3", "etcd"}
	samples := map[string][]results{}
	for run := range *runs {
		for _, name := range names {
			fmt.Fprintf(os.Stderr, "run %d of %d: %s\n", run+1, *runs, name)
			got, err := measure(name, *binary, *dir, time.Duration(*seconds)*time.Second)
			if err != nil {
				log.Printf("%s: %v. Skipping this run", name, err)
				continue
			}
			samples[name] = append(samples[name], got)
		}
	}
	fmt.Printf("| three nodes | single append, p50 | p99 | %d in flight | longest gap, kill -9 |\n|---|---|---|---|---|\n", inFlightCount)
	median := func(name string, metric func(results) float64) float64 {
		var all []float64
		for _, sample := range samples[name] {
			all = append(all, metric(sample))
		}
		if len(all) == 0 {
			return math.NaN()
		}
		slices.Sort(all)
		return all[len(all)/2]
	}
	for _, name := range names {
		medianOf := func(metric func(results) float64) float64 { return median(name, metric) }
		fmt.Printf("| %s | %.2f ms | %.2f ms | %.0f/s | %.2f s |\n", name,
			medianOf(func(f results) float64 { return f.p50.Seconds() * 1000 }), medianOf(func(f results) float64 { return f.p99.Seconds() * 1000 }),
			medianOf(func(f results) float64 { return f.perSecond }), medianOf(func(f results) float64 { return f.gap.Seconds() }))
	}
	fmt.Printf("\n`millrace bench` instead of the Go client, %d in flight: %.0f/s\n", inFlightCount,
		median(names[0], func(f results) float64 { return f.benchPerSecond }))
}

func measure(name, binary, dir string, duration time.Duration) (got results, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	data, err := os.MkdirTemp(dir, "cluster-peers-")
	if err != nil {
		return got, err
	}
	var cluster contender
	switch name {
	case "Millrace":
		cluster = &millrace{binary: binary}
	case "etcd":
		cluster = &etcd{}
	default:
		cluster = &jetStream{}
	}
	defer func() {
		for _, process := range cluster.processes() {
			_ = process.Process.Kill()
			_ = process.Wait()
		}
		_ = os.RemoveAll(data)
	}()
	if err := cluster.start(ctx, data); err != nil {
		return got, err
	}
	latencies, err := appendFor(ctx, cluster, duration)
	if err != nil {
		return got, err
	}
	got.p50, got.p99 = latencies[len(latencies)/2], latencies[len(latencies)*99/100]
	throughputCtx, stop := context.WithTimeout(ctx, duration)
	defer stop()
	startedAt := time.Now()
	count, err := cluster.appendMany(throughputCtx)
	if err != nil {
		return got, err
	}
	got.perSecond = float64(count) / time.Since(startedAt).Seconds()
	if millraceCluster, ok := cluster.(*millrace); ok {
		if got.benchPerSecond, err = millraceCluster.bench(ctx, data, duration); err != nil {
			return got, err
		}
	}
	got.gap, err = gap(ctx, cluster)
	return got, err
}

// appendFor appends sequentially for the given duration and returns the latencies in ascending order.
func appendFor(ctx context.Context, cluster contender, duration time.Duration) (latencies []time.Duration, err error) {
	for startedAt := time.Now(); time.Since(startedAt) < duration; {
		sentAt := time.Now()
		if err := cluster.append(ctx); err != nil {
			return nil, err
		}
		latencies = append(latencies, time.Since(sentAt))
	}
	slices.Sort(latencies)
	return latencies, nil
}

// gap kills the leader and returns the longest time without an acknowledgement. The client retries failed appends.
func gap(ctx context.Context, cluster contender) (longest time.Duration, err error) {
	leader, err := cluster.leader(ctx)
	if err != nil {
		return 0, err
	}
	time.AfterFunc(time.Second, func() { _ = cluster.processes()[leader].Process.Kill() })
	last := time.Now()
	for startedAt := last; time.Since(startedAt) < 15*time.Second; {
		attemptCtx, cancel := context.WithTimeout(ctx, time.Second)
		err := cluster.append(attemptCtx)
		cancel()
		if err != nil {
			time.Sleep(5 * time.Millisecond)
			continue
		}
		longest, last = max(longest, time.Since(last)), time.Now()
	}
	return max(longest, time.Since(last)), ctx.Err()
}

// manyAppends calls appendOne from many goroutines, which is how clients without sessions get concurrency.
func manyAppends(ctx context.Context, appendOne func(context.Context) error) (int, error) {
	var (
		all    sync.WaitGroup
		lock   sync.Mutex
		count  int
		failed error
	)
	for range inFlightCount {
		all.Go(func() {
			for ctx.Err() == nil {
				err := appendOne(ctx)
				lock.Lock()
				if err == nil {
					count++
				} else if ctx.Err() == nil {
					failed = errors.Join(failed, err)
				}
				lock.Unlock()
				if err != nil {
					return
				}
			}
		})
	}
	all.Wait()
	return count, failed
}

// spawn starts a node and redirects its output to a log file next to its data.
func spawn(dir, name string, arguments ...string) (*exec.Cmd, error) {
	out, err := os.Create(filepath.Join(dir, name+".log"))
	if err != nil {
		return nil, err
	}
	defer out.Close()
	process := exec.Command(arguments[0], arguments[1:]...)
	process.Stdout, process.Stderr = out, out
	return process, process.Start()
}

// spawnNodes runs this program once for each node of an embedded server.
func spawnNodes(dir, kind string) (nodes []*exec.Cmd, err error) {
	for node := range nodesCount {
		process, err := spawn(dir, fmt.Sprint("node-", node), "/proc/self/exe", kind, fmt.Sprint(node), filepath.Join(dir, fmt.Sprint(node)))
		if err != nil {
			return nodes, err
		}
		nodes = append(nodes, process)
	}
	return nodes, nil
}

// retry calls operation until it succeeds. Each attempt has a timeout, because a node that is starting may never
// respond.
func retry(ctx context.Context, operation func(context.Context) error) error {
	for {
		attemptCtx, cancel := context.WithTimeout(ctx, 2*time.Second)
		err := operation(attemptCtx)
		cancel()
		if err == nil {
			return nil
		}
		select {
		case <-ctx.Done():
			return err
		case <-time.After(50 * time.Millisecond):
		}
	}
}
