package millrace

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"millrace.example/clients/go/millracepb"
)

// version is that of the module's tag. The build information lacks it if the module is replaced by a directory.
const version = "0.9.0"

const (
	defaultRetryTime   = 30 * time.Second
	defaultSilenceTime = time.Second
	silenceTimeMin     = 200 * time.Millisecond
	connectTimeout     = 5 * time.Second
	// The HTTP/2 windows. The first bounds the unread bytes of one session.
	sessionWindowBytes    = 4 << 20
	connectionWindowBytes = 64 << 20
	socketBufferBytes     = 256 << 10
	// A record that was written through the Kafka protocol can exceed gRPC's default of 4 MiB.
	messageBytesMax = 128 << 20
)

// Config has the settings of a [Client]. Only Endpoints is required.
type Config struct {
	// Endpoints are the URLs of nodes or of a load balancer, such as "https://millrace.example.com:8080". All must have
	// the same scheme. One is enough, because the client learns the other nodes once it uses a stream or subscribes.
	Endpoints []string
	// Token is an access token or a JWT.
	Token string
	// TokenSource replaces Token if it is set. It is called for each attempt, so it should cache its result. If
	// the server rejects a token, such as when it expires during a session, the client tries once more. An error of the
	// function is retried like a failed attempt, unless it matches [ErrSignedOut].
	//
	// The function gets the caller's context, so each caller can have its own token. Only appends with the same token
	// share a call.
	TokenSource func(context.Context) (string, error)
	// TLS applies to https endpoints. The default trusts the system's certificate authorities.
	TLS *tls.Config
	// DisableRouting sends all calls to Endpoints, and never to the addresses that nodes advertise.
	DisableRouting bool
	// RetryTime is the time for which a call or session is retried without progress. The default is 30 seconds. A
	// negative value disables retries.
	RetryTime time.Duration
	// SilenceTime is the time within which calls leave a node that has stopped responding, if another node responds.
	// Only an unnamed subscription stays, because it cannot resume. A connection that is in use is checked twice in
	// that time. The default is one second, and the minimum is 200 ms.
	SilenceTime time.Duration
	// Logger receives a warning while retries last longer than an election, and a debug record for each other retry.
	// The default is [slog.Default].
	Logger *slog.Logger
	// OnAttempt is called when an attempt has ended, for metrics and traces. It gets the context of the call, which may
	// have ended. Producers and subscriptions work in the background, so their contexts have no values of a caller.
	//
	// The function is called concurrently, before the call retries or returns. It must not block.
	OnAttempt func(context.Context, Attempt)
	// Traceparent returns the W3C trace context in the context of an append, or "" if there is none. The server's log
	// line for a slow append then has the trace ID. A value that cannot be sent is ignored.
	//
	// The function is called concurrently, for each attempt. It must not block. The batches of producers have no trace
	// context. Neither have the first small appends on a connection, until the server has announced that it accepts one.
	Traceparent func(context.Context) string
	// DialOptions are added to those of each connection, for example to install interceptors. Small appends share a
	// streaming call, which has neither the values nor the metadata of their contexts. OnAttempt sees each of them.
	DialOptions []grpc.DialOption
}

// A Client holds the connections to one server or cluster. It is safe for concurrent use.
type Client struct {
	config Config
	ctx    context.Context
	cancel context.CancelFunc
	nodes  *nodeSet
	// The route of the calls that concern no stream.
	route         *route
	streams       streamCache
	admission     *admission
	producers     producerSet
	features      featureGate
	isDiscovering atomic.Bool
}

// New returns a client. It connects when it is first used, so the only error is an invalid configuration.
func New(config Config) (*Client, error) {
	addresses, usesTLS, err := parseEndpoints(config.Endpoints)
	if err != nil {
		return nil, err
	}
	if config.TLS != nil && !usesTLS {
		return nil, localError(ErrInvalid, "Config.TLS needs endpoints that start with https://")
	}
	config.SilenceTime = cmp.Or(config.SilenceTime, defaultSilenceTime)
	if config.SilenceTime < silenceTimeMin {
		return nil, localError(ErrInvalid, "Config.SilenceTime must be at least %v", silenceTimeMin)
	}
	config.RetryTime = cmp.Or(config.RetryTime, defaultRetryTime)
	config.Logger = cmp.Or(config.Logger, slog.Default().With("component", "millrace"))
	security := insecure.NewCredentials()
	if usesTLS {
		security = credentials.NewTLS(config.TLS)
	}
	options := dialOptions(config)
	newPool := func(address string) *pool { return &pool{address: address, security: security, options: options} }
	client := &Client{config: config, admission: newAdmission(), streams: streamCache{groups: map[uint32]*route{}}}
	client.ctx, client.cancel = context.WithCancel(context.Background())
	client.nodes = &nodeSet{ctx: client.ctx, newPool: newPool, byAddress: map[string]*node{}}
	client.route = &route{client: client}
	for _, address := range addresses {
		endpoint := client.nodes.add(address, true)
		// This checks the options.
		conn, failure := endpoint.pool.acquire(worker{})
		if failure != nil {
			client.Close()
			return nil, failure
		}
		endpoint.pool.release(conn)
	}
	return client, nil
}

// Close waits until the records of all producers are durable, or until the retry time passes without progress. It then
// closes all connections, which ends the calls and sessions in progress. Close subscriptions first.
//
// It returns the errors of the producers that fail during the wait. To limit the wait, call [Producer.Close] first.
func (c *Client) Close() error {
	err := c.producers.close()
	c.cancel()
	c.nodes.close()
	return err
}

// Conn returns a connection for the generated clients in package millracepb. It adds the credentials, retries unary
// calls as far as that is safe, and returns their failures as [*Error].
func (c *Client) Conn() grpc.ClientConnInterface { return c.route }

// EnsureBasin creates a basin with the default configuration, unless the basin exists.
func (c *Client) EnsureBasin(ctx context.Context, basin string) error {
	return c.EnsureBasinWith(ctx, basin, nil)
}

// EnsureBasinWith creates a basin with config, unless the basin exists. An existing basin keeps its configuration.
//
// If the basin exists, the credentials need only one of the operations create-basin, get-basin-config and list-streams.
//
// It fails with [ErrAlreadyExists] if the basin has no cipher, or its new streams get a shorter retention, a smaller
// size limit or a weaker storage class than config names. That comparison needs get-basin-config.
func (c *Client) EnsureBasinWith(ctx context.Context, basin string, config *millracepb.BasinConfig) error {
	request := &millracepb.CreateBasinRequest{Basin: basin, Config: config}
	err := c.route.repeat(ctx, millracepb.BasinService_CreateBasin_FullMethodName, request,
		&millracepb.CreateBasinResponse{})
	if err == nil {
		return nil
	}
	getBasin := func() (*millracepb.BasinConfig, error) {
		request := &millracepb.GetBasinRequest{Basin: basin}
		response, err := millracepb.NewBasinServiceClient(c.route).GetBasin(ctx, request)
		return response.GetConfig(), err
	}
	getConfig := func() error {
		_, err := getBasin()
		return err
	}
	listStreams := func() error {
		request := &millracepb.ListStreamsRequest{Basin: basin, Limit: 1}
		_, err := millracepb.NewStreamServiceClient(c.route).ListStreams(ctx, request)
		return err
	}
	if err := ensure(err, getConfig, listStreams); err != nil {
		return err
	}
	requested := requestedGuarantees(config.GetDefaultStreamConfig(), config.GetStreamCipher())
	return requested.check("basin "+basin, func() (guarantees, error) {
		existing, err := getBasin()
		defaults := existing.GetDefaultStreamConfig()
		given := existingGuarantees(defaults, existing.GetStreamCipher())
		if err != nil || !requested.isInObjectStorage {
			return given, err
		}
		class, err := c.realClass(ctx, defaults.GetStorageClass())
		given.isInObjectStorage = isInObjectStorage(class)
		return given, err
	})
}

// realClass returns the class of a new stream that names the class named, which may be empty or lack buckets.
func (c *Client) realClass(ctx context.Context, named string) (string, error) {
	response, err := millracepb.NewLocationServiceClient(c.route).ListLocations(ctx, &millracepb.ListLocationsRequest{})
	if errors.Is(err, ErrPermissionDenied) {
		return named, nil
	}
	for _, location := range response.GetLocations() {
		if class := cmp.Or(named, location.DefaultStorageClass); slices.Contains(location.StorageClasses, class) {
			return class, nil
		}
	}
	return "native", err
}

// DeleteBasin starts deleting a basin with all its streams and consumers. Its name stays in use until that is complete.
//
// An attempt with an unknown outcome is not repeated, because it could delete a newer basin of this name.
func (c *Client) DeleteBasin(ctx context.Context, basin string) error {
	return c.route.changeOnce(ctx, millracepb.BasinService_DeleteBasin_FullMethodName,
		&millracepb.DeleteBasinRequest{Basin: basin}, &millracepb.DeleteBasinResponse{})
}

func parseEndpoints(endpoints []string) (addresses []string, usesTLS bool, err error) {
	if len(endpoints) == 0 {
		return nil, false, localError(ErrInvalid, "Config.Endpoints needs a URL, such as http://127.0.0.1:8080")
	}
	defaultPorts := map[string]string{"http": "80", "https": "443"}
	usesTLS = strings.HasPrefix(strings.ToLower(endpoints[0]), "https:")
	for _, endpoint := range endpoints {
		parsed, err := url.Parse(endpoint)
		if err != nil || defaultPorts[parsed.Scheme] == "" || parsed.Hostname() == "" || len(parsed.Path) > 1 {
			return nil, false, localError(ErrInvalid, "endpoint %q is not of the form http[s]://HOST:PORT", endpoint)
		}
		if usesTLS != (parsed.Scheme == "https") {
			return nil, false, localError(ErrInvalid, "the endpoints must all use http, or all use https")
		}
		port := cmp.Or(parsed.Port(), defaultPorts[parsed.Scheme])
		addresses = append(addresses, net.JoinHostPort(parsed.Hostname(), port))
	}
	return addresses, usesTLS, nil
}

func dialOptions(config Config) []grpc.DialOption {
	return slices.Concat([]grpc.DialOption{
		grpc.WithUserAgent("millrace-go/" + version),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: backoff.DefaultConfig, MinConnectTimeout: connectTimeout}),
		grpc.WithInitialWindowSize(sessionWindowBytes),
		grpc.WithInitialConnWindowSize(connectionWindowBytes),
		grpc.WithReadBufferSize(socketBufferBytes),
		grpc.WithWriteBufferSize(socketBufferBytes),
		grpc.WithDefaultCallOptions(grpc.ForceCodecV2(codec{}), grpc.MaxCallRecvMsgSize(messageBytesMax)),
	}, config.DialOptions)
}
