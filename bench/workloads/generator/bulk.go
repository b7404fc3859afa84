// Scenarios that work on all keys at once, and those that measure how such work delays other clients.

package main

import (
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"slices"
	"strconv"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	etcd "go.etcd.io/etcd/client/v3"
)

// applyToAll applies an operation to every key, in random order: sorted keys would flatter both stores.
func (r *run) applyToAll(operation func(n int) etcd.Op) {
	batches := slices.Collect(slices.Chunk(rand.Perm(r.keys), 50))
	inParallel(len(batches), 16, func(i int) { r.commit(batches[i], operation) })
}

func (r *run) commit(keys []int, operation func(n int) etcd.Op) {
	operations := make([]etcd.Op, len(keys))
	for i, n := range keys {
		operations[i] = operation(n)
	}
	must(r.connections.leader().Txn(untimed).Then(operations...).Commit())
}

// compactHistory returns the revision of the compaction, when the old versions have been removed.
func (r *run) compactHistory() int64 {
	revision, _ := r.connections.position()
	must(r.connections.leader().Compact(untimed, revision, etcd.WithCompactPhysical()))
	return revision
}

func once(do func()) load {
	return load{limit: 1, operation: func(context.Context, *client) { do() }}
}

func fill(r *run) load { return once(func() { r.applyToAll(r.putOp) }) }

func compact(r *run) load { return once(func() { r.compactHistory() }) }

// backup downloads a follower's snapshot as fast as it comes.
func backup(r *run) load {
	return once(func() {
		snapshot := must(r.connections.at(aFollower).Snapshot(untimed))
		defer snapshot.Close()
		expect(must(io.Copy(io.Discard, snapshot)) > 0, "a backup is not empty")
	})
}

const compactionInterval = 10 * time.Second

// putsWithCompactions compacts at intervals, each time up to the revision of the time before, as Kubernetes does.
// It notes the size of the leader's state before each compaction, and at the end.
func putsWithCompactions(r *run) load {
	leader, stop := r.connections.leader(), make(chan struct{})
	l := puts(r)
	l.stateBytes = new([]int64)
	observe := func() int64 {
		status := must(leader.Status(untimed, leader.Endpoints()[0]))
		*l.stateBytes = append(*l.stateBytes, status.DbSize)
		return status.Header.Revision
	}
	previous, compacted := observe(), int64(0)
	go func() {
		for ticks := time.Tick(compactionInterval); ; {
			select {
			case <-stop:
				return
			case <-ticks:
				revision := observe()
				if previous > compacted {
					must(leader.Compact(untimed, previous))
				}
				previous, compacted = revision, previous
			}
		}
	}()
	l.verify = func() {
		stop <- struct{}{}
		observe()
	}
	return l
}

// fillAndDelete leaves behind what the former holders of a lock do.
func fillAndDelete(r *run) load {
	return once(func() {
		r.applyToAll(r.putOp)
		r.applyToAll(func(n int) etcd.Op { return etcd.OpDelete(r.key(n)) })
		r.compactHistory()
	})
}

func putAndGet(ctx context.Context, c *client) {
	key, value := "/small/"+strconv.Itoa(c.id), strconv.Itoa(rand.Int())
	must(c.Put(ctx, key, value))
	pairs := must(c.Get(ctx, key)).Kvs
	expect(len(pairs) == 1 && string(pairs[0].Value) == value, "a get sees the put before it")
}

func besideList(r *run) load {
	return load{operation: putAndGet, background: func() {
		for end := time.Now().Add(r.duration); time.Now().Before(end); {
			r.verifyRange(must(r.connections.leader().Get(untimed, r.prefix, r.toEnd())).Kvs, 0, r.keys)
		}
	}}
}

func besideCompaction(r *run) load {
	r.applyToAll(r.putOp) // gives every key an old version
	return load{operation: putAndGet, background: func() {
		end := time.After(r.duration)
		_, err := r.connections.leader().Get(untimed, r.key(0), etcd.WithRev(r.compactHistory()-1))
		expect(errors.Is(err, rpctypes.ErrCompacted), "compacted history cannot be read")
		<-end
	}}
}
