package raftcache

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	pb "raftcache/v1"
)

// cleanupWait is how long a cancelled call waits for its lease to be revoked. The attempts then go on in the background.
const cleanupWait = time.Second

// Lease is a timer in the cluster that the client renews in the background until the lease is released or lost. Keys that
// are written with WithLease are deleted when the lease ends. A Lease is safe for concurrent use.
//
// The client considers the lease lost when 90% of the TTL has passed since it sent the last successful renewal, so you
// learn of the loss before the lease expires in the cluster.
type Lease struct {
	ID uint64

	client    *Client
	ttl       time.Duration
	renewedAt atomic.Pointer[time.Time]
	ctx       context.Context
	cancel    context.CancelFunc
}

// Lease creates a lease for keys in the same hash slot as key. The lease expires if it is not renewed for ttl, for which
// 15 seconds is long enough to survive a failover. The context applies only to this call, and not to the renewals.
func (c *Client) Lease(ctx context.Context, key string, ttl time.Duration) (*Lease, error) {
	request := &pb.GrantLeaseRequest{Key: []byte(key), TtlMs: uint64(ttl.Milliseconds()), Namespace: c.config.namespace}
	var response pb.GrantLeaseResponse
	sentAt := time.Now()
	if err := c.call(ctx, write, "GrantLease", request, &response); err != nil {
		return nil, err
	}
	return c.keepAlive(ctx, response.Lease, ttl, sentAt)
}

// Context returns a context that is canceled when the lease is released or lost. If renewals fail, the context is
// canceled before the lease expires in the cluster.
func (l *Lease) Context() context.Context {
	if !time.Now().Before(l.trustedUntil()) {
		l.cancel() // After a pause of the process, the timers may not have fired yet.
	}
	return l.ctx
}

// Release ends the lease, deletes its keys and releases its lock, if any. If Release fails, the lease expires after its
// TTL.
//
// You can pass a context that is already done. Once the context is done, Release waits for up to one more second, and
// then returns an error while the release continues in the background.
func (l *Lease) Release(ctx context.Context) error {
	l.cancel()
	done := make(chan error, 1)
	if !l.client.spawn(func() { done <- l.client.revoke(l.ID) }) {
		return newError(ErrClosed, "the client is closed")
	}
	if err, ok := awaitCleanup(ctx, done); ok {
		return err
	}
	return &Error{Reason: ErrUnavailable, Message: "the lease is still being released", cause: ctx.Err()}
}

// awaitCleanup receives from done. It gives up, and returns false, when ctx has been over for cleanupWait.
func awaitCleanup[T any](ctx context.Context, done <-chan T) (result T, ok bool) {
	select {
	case result = <-done:
	case <-ctx.Done():
		select {
		case result = <-done:
		case <-time.After(cleanupWait):
			return result, false
		}
	}
	return result, true
}

func (c *Client) revoke(id uint64) error {
	return c.call(c.ctx, control, "RevokeLease", &pb.RevokeLeaseRequest{Lease: id}, &pb.RevokeLeaseResponse{})
}

// keepAlive starts the renewals of a lease whose grant was sent at sentAt.
func (c *Client) keepAlive(ctx context.Context, id uint64, ttl time.Duration, sentAt time.Time) (*Lease, error) {
	l := &Lease{ID: id, client: c, ttl: ttl.Truncate(time.Millisecond)}
	l.renewedAt.Store(&sentAt)
	if l.untilRenewal() <= 0 { // The grant was slow, so little of its TTL can be relied on.
		if err := l.renew(ctx); err != nil {
			return nil, err
		}
	}
	l.ctx, l.cancel = context.WithCancel(c.ctx)
	c.spawn(func() {
		defer l.cancel()
		for c.sleep(l.ctx, l.untilRenewal()) {
			trusted, cancel := context.WithDeadline(l.ctx, l.trustedUntil())
			err := l.renew(trusted)
			cancel()
			if l.Context().Err() != nil || err != nil && !errors.Is(err, context.DeadlineExceeded) {
				return
			}
		}
	})
	return l, nil
}

func (l *Lease) renew(ctx context.Context) error {
	return l.client.retry(ctx, control, nil, func(ctx context.Context, n *node) *Error {
		ctx, cancel := context.WithTimeout(ctx, l.ttl/3) // A hung node must leave time to try another.
		defer cancel()
		sentAt := time.Now()
		failure := n.invoke(ctx, control, "KeepAlive", &pb.KeepAliveRequest{Lease: l.ID}, &pb.KeepAliveResponse{})
		if failure == nil {
			l.renewedAt.Store(&sentAt)
		}
		return failure
	})
}

func (l *Lease) untilRenewal() time.Duration { return time.Until(l.renewedAt.Load().Add(l.ttl / 3)) }
func (l *Lease) trustedUntil() time.Time     { return l.renewedAt.Load().Add(l.ttl / 10 * 9) }

// Lock is a distributed lock that you hold. Run the protected work under the lock's Context, which is canceled if the
// lock is lost, and call Release when you are done.
type Lock struct {
	*Lease
	// Token is the fencing token, a number that is higher than the token of every previous holder.
	Token uint64

	name []byte
}

// Guard returns a condition that contains the lock's fencing token. A write with this condition fails with ErrFenced if
// a later holder of the lock has already used its own guard in the same hash slot. A write can have only one guard.
func (l *Lock) Guard() Condition {
	return Condition{func(r *pb.PutRequest) { r.Guard = &pb.Guard{Lock: l.name, Token: l.Token} }}
}

// Lock acquires the distributed lock with the given name. It waits until the lock is free, even through an outage of the
// cluster. The client then renews the lock in the background, and the lock expires if it is not renewed for ttl. Locks
// are not reentrant.
//
// The context limits only the wait. If it is done first, Lock takes up to one more second to leave the lock's queue, and
// returns ErrNotAcquired.
func (c *Client) Lock(ctx context.Context, name string, ttl time.Duration) (*Lock, error) {
	var err error
	acquired := make(chan *Lock) // It is closed when err is set and no claim is left.
	started := c.spawn(func() {
		defer close(acquired)
		for ctx.Err() == nil {
			err = c.claim(ctx, []byte(name), ttl, acquired)
			if !errors.Is(err, ErrLeaseExpired) && !errors.Is(err, context.DeadlineExceeded) {
				return
			}
			c.sleep(ctx, backoffMax)
		}
	})
	if !started {
		return nil, newError(ErrClosed, "the client is closed")
	}
	lock, definite := awaitCleanup(ctx, acquired)
	if lock != nil {
		return lock, nil
	}
	if ctx.Err() == nil {
		return nil, err
	}
	return nil, &Error{Reason: ErrNotAcquired, Message: ctx.Err().Error(), Definite: definite, cause: ctx.Err()}
}

// claim joins the lock's queue once. It either sends the lock to acquired, or frees its claim.
func (c *Client) claim(ctx context.Context, name []byte, ttl time.Duration, acquired chan<- *Lock) error {
	request := &pb.LockRequest{Name: name, TtlMs: uint64(ttl.Milliseconds()), Namespace: c.config.namespace}
	var response pb.LockResponse
	sentAt := time.Now()
	// The caller cannot cancel this call, because only its response tells which claim to free.
	if err := c.call(c.ctx, write, "Lock", request, &response); err != nil {
		return err
	}
	if response.Lease == 0 {
		return ErrLeaseExpired // The queue is full, so Lock must try again.
	}
	lease, err := c.keepAlive(ctx, response.Lease, ttl, sentAt)
	if err == nil {
		lock := &Lock{Lease: lease, Token: response.Token, name: name}
		if err = lock.wait(ctx); err == nil {
			select {
			case acquired <- lock:
				return nil
			case <-ctx.Done():
			}
		}
		lease.cancel()
	}
	_ = c.revoke(response.Lease) // If this fails, the claim expires.
	return err
}

// wait polls until the claim holds the lock. It returns ErrLeaseExpired if the claim is lost.
func (l *Lock) wait(ctx context.Context) error {
	request := &pb.ObserveLockRequest{Name: l.name, Lease: l.ID, WaitMs: 1000, Namespace: l.client.config.namespace}
	for l.Context().Err() == nil {
		if l.Token != 0 {
			return ctx.Err()
		}
		var response pb.ObserveLockResponse
		if err := l.client.call(ctx, waitingRead, "ObserveLock", request, &response); err != nil {
			return err
		}
		if l.Token = response.Token; response.Lease == 0 {
			break
		}
	}
	return ErrLeaseExpired
}
