// Package raftcache is the Go client for raftcache. When a node fails, the client retries its calls on another node, and
// a retried write is applied at most once. For an introduction, see docs/how-to/applications/other-languages.md.
package raftcache

import (
	"context"
	"math"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/keepalive"

	pb "raftcache/v1"
)

// Client is a connection to a cluster. It is safe for concurrent use, so create one and share it in your application.
//
// After a temporary failure, a call is retried until its context is done. The retries stop after two minutes at the
// latest, or after 30 seconds if the context has no deadline. At most 256 requests are in flight, and the time that
// others wait for their turn counts toward their deadline.
//
// The client opens one connection to each address for reads and writes, one for health checks and renewals, and one for
// every 900 watchers and pending locks. It leaves a node that hangs within 2 seconds. If only the connection for reads
// and writes fails silently, as can happen behind a load balancer, the client notices after 20 seconds.
type Client struct {
	config        *config
	headers       []string // They are sent with each call, as pairs of name and value.
	authorization atomic.Pointer[string]
	nodes         []*node
	turn          atomic.Uint64
	inFlight      chan struct{} // It has an element for each attempt that counts towards inFlightMax.

	ctx        context.Context // Close cancels it.
	cancel     context.CancelFunc
	mutex      sync.Mutex // It keeps goroutines from being added after Close.
	goroutines sync.WaitGroup
}

// Connect connects and authenticates to a cluster. The URL has the form
//
//	raftcache://[USER:PASSWORD@]HOST[:PORT],...[/NAMESPACE][?PARAMETER=VALUE&...]
//
// List several nodes, so that the client can fail over. Environment variables are not read.
//
// Connect returns ErrConfig if the URL is invalid, and ErrUnavailable as soon as it has failed to reach every node.
// The context applies only to this call, and does not limit the lifetime of the client.
func Connect(ctx context.Context, url string) (*Client, error) {
	config, err := parseURL(url)
	if err != nil {
		return nil, err
	}
	authorization, err := config.authorization()
	if err != nil {
		return nil, err
	}
	c := &Client{config: config, headers: []string{"raftcache-reply-bytes-max", strconv.Itoa(1 << 30)}}
	c.inFlight = make(chan struct{}, inFlightMax)
	c.authorization.Store(&authorization)
	c.turn.Store(uint64(time.Now().UnixMicro())) // Clients begin at different nodes.
	c.ctx, c.cancel = context.WithCancel(context.Background())
	if err = c.dial(); err == nil {
		err = c.identifyCluster(ctx)
	}
	if err != nil {
		c.Close()
		return nil, err
	}
	return c, nil
}

// Close aborts all calls and watchers, and closes the connections. It always returns nil. Close does not release leases
// and locks: they are no longer renewed, and expire after their TTL.
func (c *Client) Close() error {
	c.mutex.Lock()
	c.cancel()
	c.mutex.Unlock()
	for _, n := range c.nodes {
		n.close()
	}
	c.goroutines.Wait()
	return nil
}

// dial adds the nodes. All of grpc-go 1.x supports Dial and WithInsecure, and Debian 12 lacks their successors.
func (c *Client) dial() error {
	security := grpc.WithInsecure()
	if c.config.tls {
		loaded, err := c.config.loadTLS()
		if err != nil {
			return err
		}
		security = grpc.WithTransportCredentials(reloadingTLS{loaded, c.config})
	}
	// gRPC's default backoff would leave a restarted node unused for up to two minutes.
	reconnect := backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: time.Second}
	options := []grpc.DialOption{
		security, grpc.WithNoProxy(),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: 5 * time.Second}),
		// On a slow network, a ping waits behind the data that was sent before it.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 10 * time.Second}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)),
	}
	for _, address := range c.config.addresses {
		n := &node{address: address, options: options, pools: map[callKind][]*connection{}}
		conn, failure := n.reserve(control)
		if failure != nil {
			return failure
		}
		c.nodes = append(c.nodes, n)
		c.spawn(func() { n.monitor(c.ctx, conn) })
	}
	return nil
}

// identifyCluster learns the cluster's id, so that another cluster that takes over an address refuses our calls.
func (c *Client) identifyCluster(ctx context.Context) error {
	var response pb.ShardMapResponse
	var problems []string
	unreachable := map[*node]bool{}
	err := c.retry(ctx, read, nil, func(ctx context.Context, n *node) *Error {
		failure := n.invoke(ctx, read, "ShardMap", &pb.ShardMapRequest{}, &response)
		if failure != nil && failure.noReply && ctx.Err() == nil && !unreachable[n] {
			unreachable[n] = true
			if problems = append(problems, failure.Message); len(problems) == len(c.nodes) {
				return newError(ErrUnavailable, "no node is reachable; check the ports and TLS settings: %s", strings.Join(problems, "; "))
			}
		}
		return failure
	})
	c.headers = append(c.headers, "raftcache-cluster", strconv.FormatUint(response.Cluster, 10))
	return err
}

// spawn runs task in a goroutine that Close waits for. It returns false if the client is closed.
func (c *Client) spawn(task func()) bool {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.ctx.Err() != nil {
		return false
	}
	c.goroutines.Add(1)
	go func() {
		defer c.goroutines.Done()
		task()
	}()
	return true
}

// pick returns the healthy nodes in turn, or all nodes if none is healthy. It avoids the node that has just failed.
func (c *Client) pick(failed *node) *node {
	var healthy []*node
	for _, n := range c.nodes {
		if n != failed && n.healthy.Load() {
			healthy = append(healthy, n)
		}
	}
	if len(healthy) == 0 {
		if failed != nil && failed.healthy.Load() {
			return failed
		}
		healthy = c.nodes
	}
	return healthy[c.turn.Add(1)%uint64(len(healthy))]
}
