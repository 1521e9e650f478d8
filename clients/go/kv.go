package raftcache

import (
	"context"
	"time"

	pb "raftcache/v1"
)

// Entry is a stored key with its value, version, revisions and remaining TTL.
type Entry = pb.KeyEntry

// Get returns the entry of a key, or ErrNotFound if the key does not exist. The read is linearizable, so it sees every
// write that was acknowledged before it began.
func (c *Client) Get(ctx context.Context, key string) (*Entry, error) {
	var response pb.GetResponse
	err := c.call(ctx, read, "Get", &pb.GetRequest{Key: []byte(key), Namespace: c.config.namespace}, &response)
	if err == nil && response.Entry == nil {
		err = newError(ErrNotFound, "the key does not exist")
	}
	return response.Entry, err
}

// Put stores a value under a key and returns the revision of the write. If one of the options is a condition that does
// not hold, Put changes nothing and returns ErrConditionFailed.
func (c *Client) Put(ctx context.Context, key string, value []byte, options ...PutOption) (revision uint64, err error) {
	request := OpPut(key, value, options...).GetPut()
	request.Namespace = c.config.namespace
	var response pb.PutResponse
	if err = c.call(ctx, write, "Put", request, &response); err == nil && !response.Succeeded {
		return 0, newError(ErrConditionFailed, "a condition does not hold")
	}
	return response.Header.GetRevision(), err
}

// Delete removes a key and reports whether it existed. If a condition does not hold, Delete changes nothing and returns
// ErrConditionFailed.
func (c *Client) Delete(ctx context.Context, key string, conditions ...Condition) (deleted bool, err error) {
	all := collect(conditions)
	request := &pb.DeleteRequest{Key: []byte(key), Conditions: all.Conditions, Guard: all.Guard, Namespace: c.config.namespace}
	var response pb.DeleteResponse
	if err = c.call(ctx, write, "Delete", request, &response); err == nil && !response.Succeeded {
		err = newError(ErrConditionFailed, "a condition does not hold")
	}
	return response.Deleted, err
}

// Increment atomically adds delta to the counter at key and returns the new value. A counter is a signed 64-bit integer
// that is stored as decimal text. If the key does not exist, the counter starts at 0.
func (c *Client) Increment(ctx context.Context, key string, delta int64) (int64, error) {
	request := &pb.IncrementRequest{Key: []byte(key), Delta: &delta, Namespace: c.config.namespace}
	var response pb.IncrementResponse
	err := c.call(ctx, write, "Increment", request, &response)
	return response.Value, err
}

// Txn describes a transaction. If all conditions in If hold, the operations in Then run, and otherwise those in Else.
// All keys must be in the same hash slot, so give them a common hash tag, as in "{cart:7}.items" and "{cart:7}.owner".
type Txn struct {
	If         []Condition
	Then, Else []Op
}

// Txn runs a transaction atomically. In the response, Succeeded is true if the Then branch ran, and Results contains
// the result of each operation in the branch that ran.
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

// Op is an operation in a transaction. Create one with OpGet, OpPut, OpDelete or OpIncrement. You can build other
// operations from the types in the package raftcache/v1.
type Op = *pb.Operation

// OpGet returns a transaction operation that reads a key.
func OpGet(key string) Op {
	return &pb.Operation{Operation: &pb.Operation_Get{Get: &pb.GetRequest{Key: []byte(key)}}}
}

// OpPut returns a transaction operation that writes a key. Put conditions in Txn.If instead of passing them as options.
func OpPut(key string, value []byte, options ...PutOption) Op {
	request := collect(options)
	request.Key, request.Value = []byte(key), value
	return &pb.Operation{Operation: &pb.Operation_Put{Put: request}}
}

// OpDelete returns a transaction operation that removes a key.
func OpDelete(key string) Op {
	return &pb.Operation{Operation: &pb.Operation_Delete{Delete: &pb.DeleteRequest{Key: []byte(key)}}}
}

// OpIncrement returns a transaction operation that adds delta to the counter at key.
func OpIncrement(key string, delta int64) Op {
	return &pb.Operation{Operation: &pb.Operation_Increment{Increment: &pb.IncrementRequest{Key: []byte(key), Delta: &delta}}}
}

// PutOption is an option for Put or OpPut. It is either a Condition, or the result of WithTTL or WithLease.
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

// WithLease attaches the key to a lease, so that the key is deleted when the lease ends. The key must be in the same
// hash slot as the key that was passed to Client.Lease.
func WithLease(lease *Lease) PutOption {
	return putOption(func(r *pb.PutRequest) { r.Lease = lease.ID })
}

// Condition makes a write or a transaction conditional. It is either a comparison, such as IfAbsent, or the Guard of a
// lock. A comparison that is passed to Put or Delete must refer to the key that is being written.
type Condition struct{ putOption }

// If converts a protobuf condition to a Condition. Use it for comparisons that have no function in this package.
func If(comparison *pb.Condition) Condition {
	return Condition{func(r *pb.PutRequest) { r.Conditions = append(r.Conditions, comparison) }}
}

// IfAbsent returns a condition that holds if the key does not exist.
func IfAbsent(key string) Condition {
	return If(&pb.Condition{Key: []byte(key), Target: &pb.Condition_Exists{Exists: false}})
}

// IfValue returns a condition that holds if the key has the given value.
func IfValue(key string, value []byte) Condition {
	return If(&pb.Condition{Key: []byte(key), Target: &pb.Condition_Value{Value: value}})
}

// IfRevision returns a condition that holds if the key was last written at the given revision. To check that a key has
// not changed, pass the revision that Put returned, or the ModRevision of the Entry that you read.
func IfRevision(key string, revision uint64) Condition {
	return If(&pb.Condition{Key: []byte(key), Target: &pb.Condition_ModRevision{ModRevision: revision}})
}

// Range is a range of keys from Lo (inclusive) to Hi (exclusive). An empty Lo or Hi leaves that end unbounded.
type Range struct {
	Lo, Hi string
}

// Key returns the range that contains only the given key.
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

// Scan calls visit for each entry of the range in key order, until visit returns false. A scan is not a snapshot, so
// a key that is created or deleted during the scan may or may not be visited.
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
