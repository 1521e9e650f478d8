// The driver of the Go client. faults/languages/drivers.py has the protocol.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"log"
	"os"
	"sync"
	"time"

	"raftcache"
)

type request struct {
	ID, Token            uint64
	Op, Key, Value, Lock string
	TTLMs                int64 `json:"ttl_ms"`
}

// locks has every lock that was acquired, by its token.
var locks sync.Map

func main() {
	client, err := raftcache.Connect(context.Background(), "raftcache://"+os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	for input := json.NewDecoder(os.Stdin); input.More(); {
		var r request
		if err := input.Decode(&r); err != nil {
			log.Fatal(err)
		}
		go func() {
			var failure *raftcache.Error
			if result, err := run(client, r); err == nil {
				send(map[string]any{"id": r.ID, "result": result})
			} else if errors.As(err, &failure) {
				send(map[string]any{"id": r.ID, "error": err.Error(), "reason": failure.Reason, "definite": failure.Definite})
			} else {
				log.Fatal(err)
			}
		}()
	}
}

func run(client *raftcache.Client, r request) (any, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	value := []byte(r.Value)
	found, _ := locks.Load(r.Token)
	lock, _ := found.(*raftcache.Lock)
	switch r.Op {
	case "increment":
		return client.Increment(ctx, r.Key, 1)
	case "read":
		entry, err := client.Get(ctx, r.Key)
		if errors.Is(err, raftcache.ErrNotFound) {
			return nil, nil
		}
		return valueOf(entry), err
	case "write":
		_, err := client.Put(ctx, r.Key, value)
		return nil, err
	case "write_pair":
		puts := []raftcache.Op{raftcache.OpPut(r.Key+"a", value), raftcache.OpPut(r.Key+"b", value)}
		response, err := client.Txn(ctx, raftcache.Txn{Then: puts})
		return response.GetHeader().GetRevision(), err
	case "watch":
		watcher, err := client.Watch(context.Background(), raftcache.Prefix(r.Key))
		if err == nil {
			go forward(watcher)
		}
		return nil, err
	case "lock":
		lock, err := client.Lock(context.Background(), r.Lock, time.Duration(r.TTLMs)*time.Millisecond)
		if err != nil {
			return nil, err
		}
		locks.Store(lock.Token, lock)
		return lock.Token, nil
	case "unlock":
		return nil, lock.Release(ctx)
	case "guarded_read":
		read := raftcache.Txn{If: []raftcache.Condition{lock.Guard()}, Then: []raftcache.Op{raftcache.OpGet(r.Key)}}
		response, err := client.Txn(ctx, read)
		if err != nil {
			return nil, err
		}
		return valueOf(response.Results[0].GetGet().Entry), nil
	case "guarded_write":
		return client.Put(ctx, r.Key, value, lock.Guard())
	}
	return nil, errors.New("unknown request " + r.Op)
}

func forward(watcher *raftcache.Watcher) {
	for watcher.Next() {
		event := watcher.Event()
		send(map[string]any{"event": []any{string(event.Key), event.Revision, valueOf(event.Entry)}})
	}
	log.Fatal("the watch has ended: ", watcher.Err())
}

func valueOf(entry *raftcache.Entry) any {
	if entry == nil {
		return nil
	}
	return string(entry.Value)
}

func send(message map[string]any) {
	if err := json.NewEncoder(os.Stdout).Encode(message); err != nil {
		log.Fatal(err)
	}
}
