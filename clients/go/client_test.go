package raftcache

// These tests use scripted nodes, for the situations that real ones cannot be brought into on demand.

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"reflect"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	pb "raftcache/v1"
)

var background = context.Background()

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func errorOf[T any](_ T, err error) error { return err }

func equal[T any](t *testing.T, expected, actual T) {
	t.Helper()
	if !reflect.DeepEqual(expected, actual) {
		t.Fatalf("expected %v, got %v", expected, actual)
	}
}

func is(t *testing.T, expected, actual error) {
	t.Helper()
	if !errors.Is(actual, expected) {
		t.Fatalf("expected %v, got %v", expected, actual)
	}
}

// waitUntil is bounded by the timeout of the test run.
func waitUntil(condition func() bool) {
	for !condition() {
		time.Sleep(10 * time.Millisecond)
	}
}

func connect(t *testing.T, url string) *Client {
	c := must(Connect(background, url))
	t.Cleanup(func() { c.Close() })
	return c
}

// scriptedNode serves a node whose calls, apart from ShardMap, are numbered from 1 and passed to script.
func scriptedNode(t *testing.T, script func(number int32, call grpc.ServerStream) error) (string, *health.Server) {
	var calls atomic.Int32
	server := grpc.NewServer(grpc.MaxConcurrentStreams(1000), grpc.UnknownServiceHandler(func(_ any, call grpc.ServerStream) error {
		if method, _ := grpc.MethodFromServerStream(call); method == service+"ShardMap" {
			return call.SendMsg(&pb.ShardMapResponse{})
		}
		return script(calls.Add(1), call)
	}))
	state := health.NewServer()
	healthpb.RegisterHealthServer(server, state)
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	return listener.Addr().String(), state
}

func scripted(t *testing.T, script func(int32, grpc.ServerStream) error) *Client {
	address, _ := scriptedNode(t, script)
	return connect(t, address)
}

func refuse(call grpc.ServerStream, reason string, retryable bool) error {
	call.SetTrailer(metadata.Pairs("raftcache-reason", reason, "raftcache-definite", "true", "raftcache-transient", fmt.Sprint(retryable)))
	return status.Error(codes.Aborted, "refused")
}

func hang(call grpc.ServerStream) error {
	<-call.Context().Done()
	return status.Error(codes.Canceled, "hung")
}

func TestRetriesKeepTheKeyAndAnUnknownOutcome(t *testing.T) {
	headers := make(chan metadata.MD, 4)
	c := scripted(t, func(number int32, call grpc.ServerStream) error {
		received, _ := metadata.FromIncomingContext(call.Context())
		headers <- received
		switch number {
		case 1:
			return refuse(call, "OVERLOADED", true)
		case 2:
			return status.Error(codes.Unavailable, "broken")
		}
		return refuse(call, "FENCED", false)
	})
	for _, definite := range []bool{false, true} {
		var failure *Error
		equal(t, true, errors.As(errorOf(c.Put(background, "k", nil)), &failure))
		is(t, ErrFenced, failure)
		equal(t, definite, failure.Definite)
	}
	first, second, third, next := <-headers, <-headers, <-headers, <-headers
	equal(t, first["idempotency-key"], third["idempotency-key"])
	equal(t, false, first["idempotency-key"][0] == next["idempotency-key"][0])
	equal(t, nil, second["grpc-previous-rpc-attempts"])
	equal(t, []string{"2"}, third["grpc-previous-rpc-attempts"])
}

func TestReleaseIsSentWithAnEndedContext(t *testing.T) {
	var calls atomic.Int32
	c := scripted(t, func(number int32, call grpc.ServerStream) error {
		calls.Store(number)
		return call.SendMsg(&pb.GrantLeaseResponse{Lease: 1})
	})
	lease := must(c.Lease(background, "k", time.Hour))
	_ = lease.Release(lease.Context())
	waitUntil(func() bool { return calls.Load() >= 2 })
}

func TestCancelledWriteIsUnknownOnlyIfSent(t *testing.T) {
	ctx, cancel := context.WithCancel(background)
	c := scripted(t, func(_ int32, call grpc.ServerStream) error { cancel(); return hang(call) })
	for _, unknown := range []bool{true, false} {
		err := errorOf(c.Put(ctx, "k", nil))
		is(t, context.Canceled, err)
		equal(t, false, errors.Is(err, ErrUnavailable))
		equal(t, unknown, errors.Is(err, ErrOutcomeUnknown))
	}
}

func TestCutOffNodeGetsNoCallsUntilItServesAgain(t *testing.T) {
	answer := func(value int64) func(int32, grpc.ServerStream) error {
		return func(_ int32, call grpc.ServerStream) error { return call.SendMsg(&pb.IncrementResponse{Value: value}) }
	}
	first, state := scriptedNode(t, answer(1))
	second, _ := scriptedNode(t, answer(2))
	c := connect(t, first+","+second)
	waitUntil(c.nodes[0].healthy.Load)
	state.Shutdown()
	waitUntil(func() bool { return !c.nodes[0].healthy.Load() && c.nodes[1].healthy.Load() })
	for i := 0; i < 10; i++ {
		equal(t, 2, must(c.Increment(background, "k", 1)))
	}
	state.Resume()
	waitUntil(func() bool { return must(c.Increment(background, "k", 1)) == 1 })
}

func TestTransferHasTheWholeTimeoutAndItsOwnConnection(t *testing.T) {
	calls := make(chan context.Context, 100)
	c := scripted(t, func(_ int32, call grpc.ServerStream) error {
		calls <- call.Context()
		return call.SendMsg(&pb.IncrementResponse{})
	})
	began := time.Now()
	must(c.Increment(background, "k", 1))
	is(t, nil, (&Lease{client: c, ttl: time.Hour}).renew(background))
	transfer, renewal := <-calls, <-calls
	deadline, _ := transfer.Deadline()
	equal(t, true, deadline.Sub(began) > defaultTimeout-time.Second)
	first, _ := peer.FromContext(transfer)
	second, _ := peer.FromContext(renewal)
	equal(t, false, first.Addr.String() == second.Addr.String())
}

func TestAttemptMovesOnWhenItsNodeTurnsUnhealthy(t *testing.T) {
	arrived := make(chan bool, 100)
	first, state := scriptedNode(t, func(_ int32, call grpc.ServerStream) error { arrived <- true; return hang(call) })
	second, _ := scriptedNode(t, func(_ int32, call grpc.ServerStream) error { return call.SendMsg(&pb.IncrementResponse{}) })
	c := connect(t, first+","+second)
	waitUntil(c.nodes[0].healthy.Load)
	go func() { <-arrived; state.Shutdown() }()
	for c.nodes[0].healthy.Load() {
		must(c.Increment(background, "k", 1))
	}
}

func TestWatchersGetMoreConnectionsAndGiveTheirStreamsBack(t *testing.T) {
	c := scripted(t, func(_ int32, call grpc.ServerStream) error {
		call.SendMsg(&pb.WatchResponse{Created: true})
		return hang(call)
	})
	ctx, cancel := context.WithCancel(background)
	for i := 0; i < 1001; i++ {
		must(c.Watch(ctx, Key("k")))
	}
	cancel()
	pool := c.nodes[0].pools[waitingRead]
	equal(t, 2, len(pool))
	waitUntil(func() bool { return pool[0].streams.Load() == 0 })
}

func TestWatchResumesAfterSilenceBetweenFragments(t *testing.T) {
	positions := make(chan string, 2)
	c := scripted(t, func(number int32, call grpc.ServerStream) error {
		var request pb.WatchRequest
		call.RecvMsg(&request)
		positions <- request.GetCreate().Position
		call.SendMsg(&pb.WatchResponse{Created: true, Position: "start"})
		call.SendMsg(&pb.WatchResponse{Fragment: true, Events: []*Event{{Key: []byte("a")}}})
		if number == 1 {
			return hang(call)
		}
		call.SendMsg(&pb.WatchResponse{Position: "end", Events: []*Event{{Key: []byte("b")}}})
		return call.SendMsg(&pb.WatchResponse{Ended: true, Position: "gap", Error: &pb.ErrorDetail{Reason: "COMPACTED"}})
	})
	w := must(c.Watch(background, Range{}))
	var seen []string
	for w.Next() {
		seen = append(seen, string(w.Event().Key), w.Position())
	}
	equal(t, []string{"a", "start", "b", "end"}, seen)
	equal(t, []string{"", "start", "end"}, []string{<-positions, <-positions, w.Position()})
	is(t, ErrCompacted, w.Err())
}

func TestWatchGivesASlowRevisionMoreTime(t *testing.T) {
	c := scripted(t, func(number int32, call grpc.ServerStream) error {
		if number > 3 {
			return refuse(call, "INTERNAL", false)
		}
		call.SendMsg(&pb.WatchResponse{Created: true, Position: "start"})
		time.Sleep(firstAttemptTimeout + 300*time.Millisecond)
		return call.SendMsg(&pb.WatchResponse{Position: "end", Events: []*Event{{}}})
	})
	equal(t, true, must(c.Watch(background, Range{})).Next())
}

func TestWatchResumesWithASecretThatAnotherCallHasLoaded(t *testing.T) {
	address, _ := scriptedNode(t, func(number int32, call grpc.ServerStream) error {
		call.SendMsg(&pb.WatchResponse{Created: true})
		if received, _ := metadata.FromIncomingContext(call.Context()); received["authorization"][0] == "Bearer new" && number <= 5 {
			call.SendMsg(&pb.WatchResponse{Events: []*Event{{}}})
		}
		return refuse(call, "UNAUTHENTICATED", false)
	})
	// Streams 1 to 3 have the old token. After stream 5, the new one is refused too.
	file := t.TempDir() + "/token"
	is(t, nil, os.WriteFile(file, []byte("old"), 0o600))
	c := connect(t, address+"?token_file="+file)
	first, second := must(c.Watch(background, Range{})), must(c.Watch(background, Range{}))
	is(t, nil, os.WriteFile(file, []byte("new"), 0o600))
	equal(t, []bool{true, true, false}, []bool{first.Next(), second.Next(), second.Next()})
	is(t, ErrUnauthenticated, second.Err())
}

func TestBurstHoldsUpWritesButNoRenewal(t *testing.T) {
	c := scripted(t, func(_ int32, call grpc.ServerStream) error { return call.SendMsg(&pb.KeepAliveResponse{}) })
	for i := 0; i < inFlightMax; i++ {
		c.waitForTurn(background, write)
	}
	ctx, cancel := context.WithTimeout(background, 50*time.Millisecond)
	defer cancel()
	err := errorOf(c.Put(ctx, "k", nil))
	is(t, context.DeadlineExceeded, err)
	equal(t, false, errors.Is(err, ErrOutcomeUnknown))
	is(t, nil, (&Lease{client: c, ttl: time.Hour}).renew(background))
}

func TestLeaseIsLostWithoutRenewals(t *testing.T) {
	c := scripted(t, func(_ int32, call grpc.ServerStream) error { return hang(call) })
	<-must(c.keepAlive(background, 7, time.Second, time.Now())).Context().Done()

	paused := must(c.keepAlive(background, 7, 100*time.Minute, time.Now()))
	for i, expected := range []error{nil, context.Canceled} {
		sentAt := time.Now().Add(-time.Duration(89+i) * time.Minute)
		paused.renewedAt.Store(&sentAt)
		is(t, expected, paused.Context().Err())
	}
}

func TestLeaseIsRenewedAndReleasedWhileTheTableOfKeysIsFull(t *testing.T) {
	c := scripted(t, func(_ int32, call grpc.ServerStream) error {
		if received, _ := metadata.FromIncomingContext(call.Context()); received["idempotency-key"] != nil {
			return refuse(call, "OVERLOADED", false)
		}
		return call.SendMsg(&pb.KeepAliveResponse{})
	})
	lease := must(c.keepAlive(background, 7, time.Hour, time.Now()))
	is(t, nil, lease.renew(background))
	is(t, nil, lease.Release(background))
}

func TestClaimThatIsGrantedAfterCancellationIsFreed(t *testing.T) {
	ctx, cancel := context.WithCancel(background)
	returned, revoked := make(chan struct{}), make(chan uint64, 1)
	c := scripted(t, func(_ int32, call grpc.ServerStream) error {
		if method, _ := grpc.MethodFromServerStream(call); method == service+"Lock" {
			cancel()
			<-returned
			return call.SendMsg(&pb.LockResponse{Lease: 7, Token: 1})
		}
		var request pb.RevokeLeaseRequest
		call.RecvMsg(&request)
		revoked <- request.Lease
		return call.SendMsg(&pb.RevokeLeaseResponse{})
	})
	is(t, ErrOutcomeUnknown, errorOf(c.Lock(ctx, "k", time.Hour)))
	close(returned)
	equal(t, 7, <-revoked)
}

func TestCloseLeavesNothingRunning(t *testing.T) {
	arrived, results := make(chan bool, 100), make(chan error)
	address, _ := scriptedNode(t, func(_ int32, call grpc.ServerStream) error { arrived <- true; return hang(call) })
	before := runtime.NumGoroutine()
	c := connect(t, address)
	lease := must(c.keepAlive(background, 7, time.Hour, time.Now()))
	go func() { results <- errorOf(c.Get(background, "k")) }()
	go func() { results <- errorOf(c.Watch(background, Key("k"))) }()
	go func() { results <- errorOf(c.Lock(background, "k", time.Hour)) }()
	_, _, _ = <-arrived, <-arrived, <-arrived
	c.Close()
	for i := 0; i < 3; i++ {
		is(t, ErrClosed, <-results)
	}
	is(t, context.Canceled, lease.Context().Err())
	waitUntil(func() bool { return runtime.NumGoroutine() <= before })
}

func TestURLs(t *testing.T) {
	h := []string{"h:7400"}
	for url, expected := range map[string]config{
		"a:1, [::1],raftcache://b/ns/":          {addresses: []string{"a:1", "[::1]:7400", "b:7400"}, namespace: "ns"},
		"raftcache://ada:p%2F+@:%@h?tls=ON":     {addresses: h, user: "ada", secret: "p/+@:%", tls: true},
		"raftcache://rct_x@h?allow_plaintext=1": {addresses: h, secret: "rct_x"},
		"raftcache://h?token_file=/t&ca=/c":     {addresses: h, secretFile: "/t", tls: true, ca: "/c"},
	} {
		equal(t, expected, *must(parseURL(url)))
	}
	for _, url := range []string{
		"", "http://SECRET", "ada:SECRET", "ada:SECRET@h", "ada:SECRET/@localhost", "SECRET@localhost", "h:0", "h:65536", "::1",
		"h/a/SECRET", "h?SECRET=1", "h?tls=SECRET", "h?tls=1&tls=1", "h?ca=", "h?tls=0&ca=c", "h?key=SECRET", "h?ca=SECRET",
		"localhost?token_file=SECRET", "ada:SECRET@localhost?token_file=t", ":SECRET%00@localhost",
		"h/", "h/?tls=1", "@h", ":@h",
	} {
		err := errorOf(Connect(background, url))
		if !errors.Is(err, ErrConfig) || strings.Contains(err.Error(), "SECRET") {
			t.Errorf("%q gives %v", url, err)
		}
	}
}

func TestPasswordFilesAreUTF8WithOrWithoutAMark(t *testing.T) {
	c := config{user: "ada", secretFile: t.TempDir() + "/password"}
	for content, expected := range map[string]string{"\ufeffpw\r\n": "Basic YWRhOnB3", "pw \n": "", "p\x00w\x00": "", "p\xeb": ""} {
		equal(t, nil, os.WriteFile(c.secretFile, []byte(content), 0o600))
		header, err := c.authorization()
		equal(t, expected, header)
		equal(t, expected == "", errors.Is(err, ErrConfig))
	}
}

func TestPrefixEndsAfterItsLastKey(t *testing.T) {
	equal(t, []string{"ac", "b", ""}, []string{Prefix("ab").Hi, Prefix("a\xff").Hi, Prefix("\xff").Hi})
}
