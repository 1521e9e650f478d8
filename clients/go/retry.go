package raftcache

import (
	"context"
	cryptorand "crypto/rand"
	"encoding/base64"
	"fmt"
	"math/rand"
	"strconv"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
)

const (
	service = "/raftcache.v1.KvService/"

	defaultTimeout = 30 * time.Second
	// Nodes keep an idempotency key for five minutes. The rest of that time is a margin for delayed attempts.
	timeoutMax = 2 * time.Minute
	// This bounds control calls and waiting reads, and doubles whenever it is reached. An election takes up to two seconds.
	firstAttemptTimeout = 3 * time.Second
	firstBackoff        = 20 * time.Millisecond
	backoffMax          = 640 * time.Millisecond
	// Further reads and writes wait in the client, so that a burst does not overload the nodes.
	inFlightMax = 256
)

// callKind says what a repeated attempt could do, and selects the connection. Only read and write count towards inFlightMax.
type callKind int

const (
	read        callKind = iota
	waitingRead          // It waits for an event or a lock.
	control              // It renews or revokes a lease. It needs no idempotency key, and so works even if the nodes' table of keys is full.
	write
)

func (c *Client) call(ctx context.Context, kind callKind, method string, request, response any) error {
	return c.retry(ctx, kind, nil, func(ctx context.Context, n *node) *Error {
		return n.invoke(ctx, kind, method, request, response)
	})
}

func (n *node) invoke(ctx context.Context, kind callKind, method string, request, response any) *Error {
	conn, failure := n.reserve(kind)
	if failure != nil {
		return failure
	}
	defer conn.streams.Add(-1)
	var trailer metadata.MD
	var receiver peer.Peer
	err := conn.Invoke(ctx, service+method, request, response, grpc.Trailer(&trailer), grpc.Peer(&receiver))
	if err == nil {
		return nil
	}
	failure = errorFromStatus(err, trailer)
	failure.Definite = failure.Definite || failure.noReply && receiver.Addr == nil // It was never sent.
	return failure
}

// retry repeats attempt until it succeeds, fails for good, or time is up. It begins at node n, unless that is nil.
func (c *Client) retry(ctx context.Context, kind callKind, n *node, attempt func(context.Context, *node) *Error) error {
	timeout := defaultTimeout
	if _, ok := ctx.Deadline(); ok {
		timeout = timeoutMax
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	// The monotonic clock stops while a machine is suspended, so the wall clock must bound the retries too.
	began := time.Now().Round(0)
	headers := metadata.Pairs(c.headers...)
	if kind == write {
		var key [16]byte
		if _, err := cryptorand.Read(key[:]); err != nil {
			return newError("INTERNAL", "cannot generate a random idempotency key: %v", err)
		}
		headers.Set("idempotency-key", base64.RawURLEncoding.EncodeToString(key[:]))
	}
	last, definite := newError(ErrUnavailable, "nothing was sent"), true
	attemptTimeout, backoff := firstAttemptTimeout, firstBackoff
	if kind == read || kind == write {
		attemptTimeout = timeoutMax // A large value may take long, so only the node's health ends the attempt early.
	}
	for count := 1; ; count++ {
		release := c.waitForTurn(ctx, kind)
		if ctx.Err() != nil || c.ctx.Err() != nil || time.Since(began) >= timeoutMax {
			release()
			break
		}
		if n == nil || count > 1 {
			n = c.pick(n)
		}
		authorization := *c.authorization.Load()
		if authorization != "" {
			headers.Set("authorization", authorization)
		}
		attemptCtx, stop := c.attemptContext(metadata.NewOutgoingContext(ctx, headers.Copy()), n, attemptTimeout)
		failure := attempt(attemptCtx, n)
		if attemptCtx.Err() == context.DeadlineExceeded {
			attemptTimeout *= 2
		}
		stop()
		release()
		if failure == nil {
			return nil
		}
		if definite = definite && (failure.Definite || kind == read || kind == waitingRead); !definite {
			headers.Set("grpc-previous-rpc-attempts", strconv.Itoa(count))
		}
		last, failure.Definite = failure, definite
		if !failure.retryable && !(failure.Reason == ErrUnauthenticated && c.reloadSecret(authorization)) {
			return failure
		}
		failure.Message = n.address + ": " + failure.Message
		c.sleep(ctx, backoff/2+time.Duration(rand.Int63n(int64(backoff/2))))
		if backoff < backoffMax {
			backoff *= 2
		}
	}
	if last.cause = ctx.Err(); c.ctx.Err() != nil {
		last.Reason, last.Message = ErrClosed, "the client is closed"
	} else if last.cause != nil {
		if last.cause == context.Canceled {
			last.Reason = "CANCELLED"
		}
		last.Message = fmt.Sprintf("%v; last attempt: %s", last.cause, last.Message)
	}
	return last
}

// waitForTurn waits until an attempt may be sent, or ctx ends.
func (c *Client) waitForTurn(ctx context.Context, kind callKind) (release func()) {
	if kind == read || kind == write {
		select {
		case c.inFlight <- struct{}{}:
			return func() { <-c.inFlight }
		case <-ctx.Done():
		}
	}
	return func() {}
}

// attemptContext returns a context that ends after timeout, or once n is unhealthy while another node is healthy.
func (c *Client) attemptContext(ctx context.Context, n *node, timeout time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	timer := time.AfterFunc(healthPeriod/10, func() {
		for c.sleep(ctx, healthPeriod/10) {
			for _, other := range c.nodes {
				if other.healthy.Load() && !n.healthy.Load() {
					cancel()
				}
			}
		}
	})
	return ctx, func() { timer.Stop(); cancel() }
}

// sleep returns true after the delay, or false as soon as ctx ends or the client is closed.
func (c *Client) sleep(ctx context.Context, delay time.Duration) bool {
	timer := time.NewTimer(delay)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	case <-c.ctx.Done():
	}
	return ctx.Err() == nil && c.ctx.Err() == nil
}
