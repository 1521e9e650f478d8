package raftcache

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	health "google.golang.org/grpc/health/grpc_health_v1"
)

const (
	// healthPeriod is how long a node may take to report its health: ten times the longest stall that it allows itself.
	healthPeriod = time.Second
	// A node serves 1,000 streams on a connection. The rest is a margin for those that it is still ending.
	streamsMax = 900
)

type node struct {
	address string
	options []grpc.DialOption
	healthy atomic.Bool
	mutex   sync.Mutex
	pools   map[callKind][]*connection // It is nil after close.
}

type connection struct {
	*grpc.ClientConn
	streams atomic.Int32
}

// reserve counts one more stream on a connection, which it opens if necessary. The caller subtracts the stream again.
// Only reads and writes share a connection, so that the other kinds neither wait behind them nor hold them up.
func (n *node) reserve(kind callKind) (*connection, *Error) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	if n.pools == nil {
		return nil, newError(ErrClosed, "the client is closed")
	}
	if kind == write {
		kind = read
	}
	for i := 0; ; i++ {
		if i == len(n.pools[kind]) {
			conn, err := grpc.Dial("passthrough:///"+n.address, n.options...)
			if err != nil {
				return nil, newError(ErrConfig, "%v", err)
			}
			n.pools[kind] = append(n.pools[kind], &connection{ClientConn: conn})
		}
		if conn := n.pools[kind][i]; conn.streams.Load() < streamsMax {
			conn.streams.Add(1)
			return conn, nil
		}
	}
}

func (n *node) close() {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	for _, pool := range n.pools {
		for _, conn := range pool {
			conn.Close()
		}
	}
	n.pools = nil
}

// monitor follows the node's health. It asks anew in each period, because a hung node leaves an old stream open.
func (n *node) monitor(ctx context.Context, conn *connection) {
	for ctx.Err() == nil {
		period, cancel := context.WithCancel(ctx)
		timer := time.AfterFunc(healthPeriod, cancel)
		answered := false
		stream, err := health.NewHealthClient(conn).Watch(period, &health.HealthCheckRequest{}, grpc.WaitForReady(true))
		for err == nil {
			var response *health.HealthCheckResponse
			if response, err = stream.Recv(); err == nil {
				answered = true
				n.healthy.Store(response.Status == health.HealthCheckResponse_SERVING)
			}
		}
		if !answered || period.Err() == nil {
			n.healthy.Store(false)
		}
		<-period.Done()
		timer.Stop()
	}
}
