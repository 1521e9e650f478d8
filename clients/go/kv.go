package raftcache

import (
	"context"
	"time"

	pb "raftcache/v1"
)

// Entry is a stored key with its value, version, revisions and remaining TTL.
type Entry = pb.KeyEntry

// Get reads a key linearizably. It fails with ErrNotFound if the key is absent.
func (c *Client) Get(ctx context.Context, key string) (*Entry, error) {
	var response pb.GetResponse
	err := c.call(ctx, read, "Get", &pb.GetRequest{Key: []byte(key), Namespace: c.config.namespace}, &response)
	if err == nil && response.Entry == nil {
		err = newError(ErrNotFound, "there is no such key")
	}
	return response.Entry, err
}

// Put writes a key, and returns the revision of the write. It fails with ErrConditionFailed if a condition does not hold.
func (c *Client) Put(ctx context.Context, key string, value []byte, options ...PutOption) (revision uint64, err error) {
	request := OpPut(key, value, options...).GetPut()
	request.Namespace = c.config.namespace
	var response pb.PutResponse
	if err = c.call(ctx, write, "Put", request, &response); err == nil && !response.Succeeded {
		return 0, newError(ErrConditionFailed, "a condition does not hold")
	}
	return response.Header.GetRevision(), err
}

// Delete removes a key, and reports whether it existed. It fails with ErrConditionFailed if a condition does not hold.
func (c *Client) Delete(ctx context.Context, key string, conditions ...Condition) (deleted bool, err error) {
	all := collect(conditions)
	request := &pb.DeleteRequest{Key: []byte(key), Conditions: all.Conditions, Guard: all.Guard, Namespace: c.config.namespace}
	var response pb.DeleteResponse
	if err = c.call(ctx, write, "Delete", request, &response); err == nil && !response.Succeeded {
		err = newError(ErrConditionFailed, "a condition does not hold")
	}
	return response.Deleted, err
}

// Increment adds delta to the decimal number at key, and returns the sum. An absent key counts as 0.
func (c *Client) Increment(ctx context.Context, key string, delta int64) (int64, error) {
	request := &pb.IncrementRequest{Key: []byte(key), Delta: &delta, Namespace: c.config.namespace}
	var response pb.IncrementResponse
	err := c.call(ctx, write, "Increment", request, &response)
	return response.Value, err
}

// Txn runs Then if all conditions hold, and otherwise Else. Its keys must share a slot: give them a common {tag}.
type Txn struct {
	If         []Condition
	Then, Else []Op
}

// Txn runs a transaction atomically. The response says which branch ran, and has a result for each of its operations.
func (c *Client) Txn(ctx context.Context, txn Txn) (*pb.TransactionResponse, error) {
	all := collect(txn.If)
	request := &pb.TransactionRequest{
		Conditions: all.Conditions, Guard: all.Guard, Then: txn.Then, Otherwise: txn.Else, Namespace: c.config.namespace,
	}
	var response pb.TransactionResponse
	if err := c.call(ctx, write, "Transaction", request, &response); err != nil {
		return nil, err
	}
	return &response, nil
}

// Op is an operation of a transaction. Those without a function here can be built from the package raftcache/v1.
type Op = *pb.Operation

// OpGet reads a key.
func OpGet(key string) Op {
	return &pb.Operation{Operation: &pb.Operation_Get{Get: &pb.GetRequest{Key: []byte(key)}}}
}

// OpPut writes a key. Conditions belong in Txn.If.
func OpPut(key string, value []byte, options ...PutOption) Op {
	request := collect(options)
	request.Key, request.Value = []byte(key), value
	return &pb.Operation{Operation: &pb.Operation_Put{Put: request}}
}

// OpDelete removes a key.
func OpDelete(key string) Op {
	return &pb.Operation{Operation: &pb.Operation_Delete{Delete: &pb.DeleteRequest{Key: []byte(key)}}}
}

// OpIncrement adds delta to the number at key.
func OpIncrement(key string, delta int64) Op {
	return &pb.Operation{Operation: &pb.Operation_Increment{Increment: &pb.IncrementRequest{Key: []byte(key), Delta: &delta}}}
}

// PutOption is a Condition, or the result of WithTTL or WithLease.
type PutOption interface{ apply(*pb.PutRequest) }

type putOption func(*pb.PutRequest)

func (o putOption) apply(request *pb.PutRequest) { o(request) }

func collect[Option PutOption](options []Option) *pb.PutRequest {
	request := &pb.PutRequest{}
	for _, option := range options {
		option.apply(request)
	}
	return request
}

// WithTTL makes the key expire after ttl, which must be at least a millisecond.
func WithTTL(ttl time.Duration) PutOption {
	return putOption(func(r *pb.PutRequest) { r.Expiry = &pb.PutRequest_TtlMs{TtlMs: uint64(ttl.Milliseconds())} })
}

// WithLease deletes the key when the lease ends. The key must be in the lease's slot.
func WithLease(lease *Lease) PutOption {
	return putOption(func(r *pb.PutRequest) { r.Lease = lease.ID })
}

// Condition is a comparison, or the guard of a lock. In Put and Delete, a comparison must name the written key.
type Condition struct{ putOption }

// If makes a condition of any comparison that the protocol has.
func If(comparison *pb.Condition) Condition {
	return Condition{func(r *pb.PutRequest) { r.Conditions = append(r.Conditions, comparison) }}
}

// IfAbsent holds if the key does not exist.
func IfAbsent(key string) Condition {
	return If(&pb.Condition{Key: []byte(key), Target: &pb.Condition_Exists{Exists: false}})
}

// IfValue holds if the key has this value.
func IfValue(key string, value []byte) Condition {
	return If(&pb.Condition{Key: []byte(key), Target: &pb.Condition_Value{Value: value}})
}

// IfRevision holds if the key was last written at this revision, which Put and Entry.ModRevision give.
func IfRevision(key string, revision uint64) Condition {
	return If(&pb.Condition{Key: []byte(key), Target: &pb.Condition_ModRevision{ModRevision: revision}})
}

// Range is the keys from Lo up to, but without, Hi. An empty bound is open.
type Range struct {
	Lo, Hi string
}

// Key returns the range that holds only key.
func Key(key string) Range { return Range{key, key + "\x00"} }

// Prefix returns the range of the keys that begin with prefix.
func Prefix(prefix string) Range {
	for hi := []byte(prefix); len(hi) > 0; hi = hi[:len(hi)-1] {
		if hi[len(hi)-1]++; hi[len(hi)-1] != 0 {
			return Range{prefix, string(hi)}
		}
	}
	return Range{Lo: prefix}
}

// Scan calls visit for each entry of the range in key order, until visit returns false. It reads page by page, and the
// pages have no common snapshot.
func (c *Client) Scan(ctx context.Context, keys Range, visit func(*Entry) bool) error {
	request := &pb.ScanRequest{Lo: []byte(keys.Lo), Hi: []byte(keys.Hi), BytesMax: 1 << 20, Namespace: c.config.namespace}
	for {
		var page pb.ScanResponse
		if err := c.call(ctx, read, "Scan", request, &page); err != nil {
			return err
		}
		for _, entry := range page.Entries {
			if !visit(entry) {
				return nil
			}
		}
		if request.PageToken = page.NextPageToken; len(request.PageToken) == 0 {
			return nil
		}
	}
}
