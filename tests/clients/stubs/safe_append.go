// The example SafeAppend.java with plain stubs of grpc-go. It has no module, and is built inside the Go client.
package main

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"

	"millrace.example/clients/go/millracepb"
)

var (
	configPath = flag.String("config", "", "the file of the service configuration")
	deadline   = flag.Duration("deadline", 0, "if it is set, the time after which a call is abandoned and repeated")
)

func main() {
	flag.Parse()
	records := millracepb.NewRecordServiceClient(connect(strings.Split(flag.Arg(0), ",")))
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		key, body, _ := strings.Cut(lines.Text(), " ")
		request := &millracepb.AppendRequest{Basin: flag.Arg(1), Stream: flag.Arg(2), IdempotencyKey: key}
		request.Records = []*millracepb.AppendRecord{{Body: []byte(body)}}
		ack, err := appendOnce(records, request)
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(ack.Start.GetSeqNum())
	}
}

func connect(addresses []string) *grpc.ClientConn {
	config, err := os.ReadFile(*configPath)
	if err != nil {
		log.Fatal(err)
	}
	var state resolver.State
	for _, address := range addresses {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: address})
	}
	nodes := manual.NewBuilderWithScheme("nodes")
	nodes.InitialState(state)
	pings := keepalive.ClientParameters{Time: 10 * time.Second, Timeout: time.Second, PermitWithoutStream: true}
	conn, err := grpc.NewClient("nodes:///millrace",
		grpc.WithResolvers(nodes),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultServiceConfig(string(config)),
		grpc.WithKeepaliveParams(pings))
	if err != nil {
		log.Fatal(err)
	}
	return conn
}

func appendOnce(
	records millracepb.RecordServiceClient, request *millracepb.AppendRequest,
) (*millracepb.AppendResponse, error) {
	if *deadline == 0 {
		return records.AppendOnce(context.Background(), request)
	}
	for {
		ctx, cancel := context.WithTimeout(context.Background(), *deadline)
		ack, err := records.AppendOnce(ctx, request)
		cancel()
		if status.Code(err) != codes.DeadlineExceeded {
			return ack, err
		}
	}
}
