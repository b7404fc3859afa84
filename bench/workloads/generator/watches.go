// Scenarios with watchers. A write is not done until its watchers have received it.

package main

import (
	"context"
	"sync/atomic"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
)

const (
	withPrevious    = true
	withoutPrevious = false
	deliveryTimeout = 2 * time.Minute
)

// watchers verifies and counts the events of any number of watches.
type watchers struct{ events atomic.Int64 }

func (w *watchers) start(r *run, connection *etcd.Client, key string, hasPrevious bool, options ...etcd.OpOption) {
	options = append(options, etcd.WithCreatedNotify())
	if hasPrevious {
		options = append(options, etcd.WithPrevKV())
	}
	replies := connection.Watch(etcd.WithRequireLeader(untimed), key, options...)
	first := <-replies
	check(first.Err())
	expect(first.Created, "a watch is confirmed")
	go func() {
		var revision int64
		for reply := range replies {
			check(reply.Err())
			for _, event := range reply.Events {
				n := r.verify(event.Kv)
				expect(string(event.Kv.Key[:len(key)]) == key, "an event belongs to its watch")
				expect(event.Kv.ModRevision > revision, "events are in order")
				if hasPrevious {
					isPrevious := r.verify(event.PrevKv) == n && event.PrevKv.Version == event.Kv.Version-1
					expect(isPrevious, "an event has the previous version")
				}
				revision = event.Kv.ModRevision
			}
			w.events.Add(int64(len(reply.Events)))
		}
	}()
}

func (w *watchers) await(events int64) {
	for end := time.Now().Add(deliveryTimeout); w.events.Load() < events && time.Now().Before(end); {
		time.Sleep(time.Millisecond)
	}
	expect(w.events.Load() == events, "every watcher receives each of its events once")
}

func watchesOfOwnKeys(r *run) load {
	var watchers watchers
	inParallel(r.keys, 100, func(n int) { watchers.start(r, r.connections.at(n), r.key(n), withoutPrevious) })
	return load{operation: puts(r).operation, drain: func() { watchers.await(r.writes.Load()) }}
}

// watchesOfOnePrefix has as many watchers as keys. It needs a single client.
func watchesOfOnePrefix(r *run) load {
	var watchers watchers
	inParallel(r.keys, 100, func(i int) { watchers.start(r, r.connections.at(i), r.prefix, withoutPrevious, r.toEnd()) })
	return load{operation: func(ctx context.Context, c *client) {
		r.put(ctx, c, r.anyKey())
		watchers.await(r.writes.Load() * int64(r.keys))
	}}
}
