package raftcache

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	pb "raftcache/v1"
)

// progressMs is the interval of a node's progress marks. A stream that lacks them runs into the attempt's timeout.
const progressMs = 1000

// Event is a change to one key. Its Entry is the new entry, or nil if the key was removed.
type Event = pb.WatchEvent

// Watcher reports each change to a range of keys exactly once. If its node fails, it resumes on another node. It receives
// events only while Next is running, so the node pauses if you read slowly. Only one goroutine at a time may use a
// Watcher, but any goroutine may call Close.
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

// Watch starts watching a range of keys. The watcher reports every write that is sent after Watch has returned, and runs
// until ctx is done or you call Close.
func (c *Client) Watch(ctx context.Context, keys Range) (*Watcher, error) {
	return c.WatchFrom(ctx, keys, "")
}

// WatchFrom is like Watch, but resumes from the Position of an earlier watcher of the same range.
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

// Next waits for the next event. It returns false when the watcher has stopped, and Err then returns the cause.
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

// Event returns the event that the most recent call to Next received.
func (w *Watcher) Event() *Event { return w.event }

// Err returns the error that caused Next to return false. The error matches context.Canceled after Close, and
// ErrUnavailable if an outage lasted longer than the client retries a call. ErrCompacted means that the watcher fell so
// far behind that it missed events. In that case, start a new watcher and then scan the range again.
func (w *Watcher) Err() error { return w.err }

// Position returns a token from which WatchFrom can resume. Events arrive in groups, and the position advances only at
// the end of a group, so the new watcher may repeat the latest events. After Next has returned false, the position is exact.
func (w *Watcher) Position() string {
	if len(w.pending) == 0 {
		return w.create.Position
	}
	return w.position
}

// Close stops the watcher. Next still returns the events that have already been received.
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
