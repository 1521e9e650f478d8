package raftcache

// These tests get their nodes and files from tests/clients/test_go.py, and are skipped without it.

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"

	pb "raftcache/v1"
)

func given(t *testing.T, name string) string {
	value := os.Getenv("TEST_" + name)
	if value == "" {
		t.Skip("TEST_" + name + " is not set")
	}
	return value
}

func TestGeneratedCode(t *testing.T) {
	var files descriptorpb.FileDescriptorSet
	is(t, nil, proto.Unmarshal(must(os.ReadFile(given(t, "DESCRIPTORS"))), &files))
	equal(t, len(files.File), protoregistry.GlobalFiles.NumFilesByPackage("raftcache.v1"))
	for _, file := range files.File {
		if !proto.Equal(file, protodesc.ToFileDescriptorProto(must(protoregistry.GlobalFiles.FindFileByPath(*file.Name)))) {
			t.Errorf("%s has changed: run clients/go/generate.sh", *file.Name)
		}
	}
}

func TestClusterReadsAndWrites(t *testing.T) {
	c, ctx := connect(t, given(t, "URL")), background
	revision := must(c.Put(ctx, "k", []byte("1"), IfAbsent("k"), WithTTL(time.Hour)))
	equal(t, time.Hour, (time.Duration(must(c.Get(ctx, "k")).TtlMs) * time.Millisecond).Round(time.Hour))
	is(t, ErrConditionFailed, errorOf(c.Put(ctx, "k", nil, IfAbsent("k"))))
	is(t, ErrConditionFailed, errorOf(c.Delete(ctx, "k", IfValue("k", nil))))
	equal(t, true, must(c.Delete(ctx, "k", IfRevision("k", revision))))
	is(t, ErrNotFound, errorOf(c.Get(ctx, "k")))
	equal(t, math.MaxInt64, must(c.Increment(ctx, "n", math.MaxInt64)))
	for _, ttl := range []time.Duration{0, -time.Second} {
		is(t, Reason("INVALID_REQUEST"), errorOf(c.Put(ctx, "k", nil, WithTTL(ttl))))
	}

	txn := Txn{If: []Condition{IfAbsent("{t}a")}, Then: []Op{OpIncrement("{t}a", 5), OpDelete("{t}b")}, Else: []Op{OpGet("{t}a")}}
	equal(t, true, must(c.Txn(ctx, txn)).Succeeded)
	equal(t, "5", string(must(c.Txn(ctx, txn)).Results[0].GetGet().Entry.Value))
	is(t, Reason("CROSS_SLOT"), errorOf(c.Txn(ctx, Txn{Then: []Op{OpPut("a", nil), OpPut("b", nil)}})))
}

func TestClusterCarriesLargeValues(t *testing.T) {
	c, ctx := connect(t, given(t, "URL")), background
	value, keys := bytes.Repeat([]byte{255}, 5<<20), []string{"big/a", "big/b"}
	for _, key := range keys {
		must(c.Put(ctx, key, value))
		equal(t, true, bytes.Equal(value, must(c.Get(ctx, key)).Value))
	}
	var scanned []string
	is(t, nil, c.Scan(ctx, Prefix("big/"), func(entry *Entry) bool { scanned = append(scanned, string(entry.Key)); return true }))
	equal(t, keys, scanned)
}

func TestClusterWatchResumesFromAPosition(t *testing.T) {
	c, ctx, value := connect(t, given(t, "URL")), background, make([]byte, 600<<10)
	w := must(c.Watch(ctx, Prefix("{w}")))
	w.Close()
	equal(t, false, w.Next())
	is(t, context.Canceled, w.Err())
	must(c.Txn(ctx, Txn{Then: []Op{OpPut("{w}a", value), OpPut("{w}b", value), OpPut("{w}c", value)}}))
	w = must(c.WatchFrom(ctx, Prefix("{w}"), w.Position()))
	for _, key := range []string{"{w}a", "{w}b", "{w}c"} {
		w.Next()
		is(t, nil, w.Err())
		equal(t, key, string(w.Event().Key))
	}
}

func TestClusterLeaseRenewsItselfUntilRevoked(t *testing.T) {
	c, ctx := connect(t, given(t, "URL")), background
	lease := must(c.Lease(ctx, "leased", 5*time.Second))
	granted := lease.renewedAt.Load()
	must(c.Put(ctx, "leased", nil, WithLease(lease)))
	waitUntil(func() bool { return lease.renewedAt.Load() != granted })
	is(t, nil, c.revoke(lease.ID))
	<-lease.Context().Done()
	is(t, ErrNotFound, errorOf(c.Get(ctx, "leased")))
}

func TestClusterLockQueuesAndFences(t *testing.T) {
	c, ctx := connect(t, given(t, "URL")), background
	waitForQueue := func(length uint32) {
		waitUntil(func() bool {
			var response pb.ObserveLockResponse
			is(t, nil, c.call(ctx, read, "ObserveLock", &pb.ObserveLockRequest{Name: []byte("l"), Namespace: c.config.namespace}, &response))
			return response.Holder.Waiting == length
		})
	}
	first := must(c.Lock(ctx, "l", time.Hour))
	impatient, cancel := context.WithCancel(ctx)
	failed, next := make(chan error), make(chan *Lock)
	go func() { failed <- errorOf(c.Lock(impatient, "l", time.Hour)) }()
	waitForQueue(1)
	go func() { next <- must(c.Lock(ctx, "l", time.Hour)) }()
	waitForQueue(2)
	cancel()
	is(t, context.Canceled, <-failed)
	is(t, nil, first.Release(ctx))
	must(c.Put(ctx, "guarded", nil, (<-next).Guard()))
	is(t, ErrFenced, errorOf(c.Put(ctx, "guarded", nil, first.Guard())))
	is(t, ErrFenced, errorOf(c.Delete(ctx, "guarded", first.Guard())))
	is(t, ErrFenced, errorOf(c.Txn(ctx, Txn{If: []Condition{first.Guard()}, Then: []Op{OpDelete("guarded")}})))
}

func TestSignIn(t *testing.T) {
	address, token, ctx := given(t, "ADDRESS"), given(t, "TOKEN"), background
	url := address + "?ca=ca.pem"
	for _, good := range []string{"root:password-of-root@" + url, token + "@" + url, url + "&cert=app.crt&key=app.key"} {
		c := connect(t, good)
		must(c.Put(ctx, "k", nil))
		must(c.Watch(ctx, Key("k")))
	}
	for bad, expected := range map[string]string{
		url:                       "UNAUTHENTICATED",
		"root:SECRET@" + url:      "UNAUTHENTICATED",
		address + "?ca=other.pem": "unknown authority",
		address:                   "TLS settings",
		"127.0.0.1:1,127.0.0.1:2": "connection refused",
	} {
		if text := fmt.Sprint(errorOf(Connect(ctx, bad))); !strings.Contains(text, expected) || strings.Contains(text, "SECRET") {
			t.Errorf("%s gives %s", bad, text)
		}
	}
	is(t, Reason("NAMESPACE_NOT_FOUND"), errorOf(connect(t, token+"@"+address+"/absent?ca=ca.pem").Get(ctx, "k")))
	is(t, nil, os.WriteFile("token", []byte(token+"\n"), 0o600))
	c, revoked := connect(t, url+"&token_file=token"), "Bearer rct_revoked"
	c.authorization.Store(&revoked)
	must(c.Put(ctx, "k", nil))
}

func TestFailover(t *testing.T) {
	c, ctx := connect(t, given(t, "URL")), background
	lock, w := must(c.Lock(ctx, "held", 30*time.Second)), must(c.Watch(ctx, Key("count")))
	var written, seen atomic.Int64
	var stop atomic.Bool
	var writers sync.WaitGroup
	for i := 0; i < 8; i++ {
		writers.Add(1)
		go func() {
			defer writers.Done()
			for ; !stop.Load(); written.Add(1) {
				must(c.Increment(ctx, "count", 1))
			}
		}()
	}
	go func() {
		for w.Next() {
			if expected := fmt.Sprint(seen.Add(1)); expected != string(w.Event().Entry.Value) {
				panic(fmt.Sprint("expected ", expected, ", got ", w.Event()))
			}
		}
	}()
	for index, n := range c.nodes {
		for step, action := range strings.Fields(given(t, "FAULTS")) { // Faults and their repairs alternate.
			fmt.Println("node", index, action)
			must(fmt.Scanln())
			target := written.Load() + 100
			waitUntil(func() bool { return n.healthy.Load() == (step%2 == 1) && seen.Load() > target })
		}
	}
	stop.Store(true)
	writers.Wait()
	equal(t, fmt.Sprint(written.Load()), string(must(c.Get(ctx, "count")).Value))
	waitUntil(func() bool { return seen.Load() == written.Load() })
	is(t, nil, lock.Context().Err())
}
