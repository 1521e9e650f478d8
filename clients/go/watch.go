package raftcache

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	pb "raftcache/v1"
)

// progressMs is the interval of a node's progress marks. A stream that lacks them runs into the attempt's timeout.
const progressMs = 1000

// Event is one change of one key. Its Entry is nil unless the key was written.
type Event = pb.WatchEvent

// Watcher yields each change of a range once, and resumes at another node when its node fails. It reads only during
// Next, so a slow reader slows the node's sending. One goroutine at a time may use it, and any may call Close.
type Watcher struct {
	client *Client
	ctx    context.Context
	cancel context.CancelFunc
	create *pb.WatchCreate // Its position is that after the pending events.

	started   bool // WatchFrom has returned.
	node      *node
	stream    grpc.ClientStream // It is nil after a failure.
	streamCtx context.Context
	endStream context.CancelFunc

	event    *Event
	pending  []*Event
	position string
	err      error
}

// Watch returns a watcher that has started, so it sees every later write. It runs until ctx ends or it is closed.
func (c *Client) Watch(ctx context.Context, keys Range) (*Watcher, error) {
	return c.WatchFrom(ctx, keys, "")
}

// WatchFrom is like Watch, but begins after the Position of an earlier watcher of the same range.
func (c *Client) WatchFrom(ctx context.Context, keys Range, position string) (*Watcher, error) {
	create := &pb.WatchCreate{Position: position, ProgressMs: progressMs, Namespace: c.config.namespace}
	if keys.Lo != "" && keys == Key(keys.Lo) {
		create.Key = []byte(keys.Lo) // The node then watches only the key's shard.
	} else if keys == Prefix(keys.Lo) {
		create.Prefix = []byte(keys.Lo)
	} else {
		create.Lo, create.Hi = []byte(keys.Lo), []byte(keys.Hi)
	}
	w := &Watcher{client: c, create: create, position: position}
	w.ctx, w.cancel = context.WithCancel(ctx)
	if err := c.retry(w.ctx, waitingRead, nil, w.attempt); err != nil {
		w.Close()
		return nil, err
	}
	w.started = true
	return w, nil
}

// Next waits for the next event. It returns false when the watcher has ended, and Err then says why.
func (w *Watcher) Next() bool {
	for len(w.pending) == 0 && w.err == nil {
		w.position = w.create.Position
		w.err = w.client.retry(w.ctx, waitingRead, w.node, w.attempt)
	}
	if w.err != nil {
		w.Close()
		return false
	}
	w.event, w.pending = w.pending[0], w.pending[1:]
	return true
}

// Event returns the event that Next has found.
func (w *Watcher) Event() *Event { return w.event }

// Err returns why Next has returned false. It matches context.Canceled after Close, and ErrUnavailable after an outage
// that is longer than a call is retried. After ErrCompacted, events are missing: start a new watcher, and scan the range.
func (w *Watcher) Err() error { return w.err }

// Position returns a token for WatchFrom. Events arrive in groups, so a watcher that resumes from it may repeat the
// latest events, unless Next has returned false.
func (w *Watcher) Position() string {
	if len(w.pending) == 0 {
		return w.create.Position
	}
	return w.position
}

// Close ends the watcher. Next still yields the rest of the current group of events.
func (w *Watcher) Close() { w.cancel() }

// attempt receives one complete response. The stream outlives the attempt, unless that fails.
func (w *Watcher) attempt(ctx context.Context, n *node) *Error {
	wasOpen := w.stream != nil
	if !wasOpen {
		headers, _ := metadata.FromOutgoingContext(ctx)
		w.streamCtx, w.endStream = context.WithCancel(metadata.NewOutgoingContext(w.ctx, headers))
		w.node = n
	}
	result := make(chan *Error)
	go func() { result <- w.receive() }()
	var failure *Error
	select {
	case failure = <-result:
		if failure == nil {
			return nil
		}
		w.endStream()
	case <-ctx.Done():
		w.endStream()
		failure = <-result
	}
	if wasOpen && failure != nil && failure.Reason == ErrUnauthenticated {
		failure.retryable = true // The stream's secret may be older than the client's.
	}
	w.stream = nil
	return failure
}

// receive opens a stream if there is none, and reads up to the next position. A failure drops the fragments before it.
func (w *Watcher) receive() *Error {
	if w.stream == nil {
		conn, failure := w.node.reserve(waitingRead)
		if failure != nil {
			return failure
		}
		stream, err := conn.NewStream(w.streamCtx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, service+"Watch")
		if err != nil {
			conn.streams.Add(-1)
			return errorFromStatus(err, nil)
		}
		go func() { <-stream.Context().Done(); conn.streams.Add(-1) }()
		w.stream = stream
		_ = stream.SendMsg(&pb.WatchRequest{Action: &pb.WatchRequest_Create{Create: w.create}}) // RecvMsg reports its failure.
	}
	var events []*Event
	for {
		var response pb.WatchResponse
		if err := w.stream.RecvMsg(&response); err != nil {
			return errorFromStatus(err, w.stream.Trailer())
		}
		if response.Error != nil {
			return errorFromDetail(response.Error)
		}
		if response.Created && w.started {
			continue // A success would reset the attempt's timeout, and a slow revision would never arrive.
		}
		if events = append(events, response.Events...); !response.Fragment {
			w.pending, w.create.Position = events, response.Position
			return nil
		}
	}
}
