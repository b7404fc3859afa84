// Scenarios that write.

package main

import (
	"context"
	"math"
	"math/rand/v2"
	"slices"
	"sync/atomic"

	etcd "go.etcd.io/etcd/client/v3"
)

func puts(r *run) load {
	return load{operation: func(ctx context.Context, c *client) { r.put(ctx, c, r.anyKey()) }}
}

// zipfian returns a sampler with YCSB's exponent, whose popular keys are scattered. rand.Zipf needs one above 1.
func zipfian(keys int) func() int {
	cumulative, total := make([]float64, keys), 0.0
	for rank := range cumulative {
		total += math.Pow(float64(rank+1), -0.99)
		cumulative[rank] = total
	}
	byRank := rand.New(rand.NewPCG(1, 1)).Perm(keys)
	return func() int {
		rank, _ := slices.BinarySearch(cumulative, rand.Float64()*total)
		return byRank[rank]
	}
}

func ycsbA(r *run) load {
	sample := zipfian(r.keys)
	return load{operation: func(ctx context.Context, c *client) {
		if rand.IntN(2) == 0 {
			r.put(ctx, c, sample())
		} else {
			r.get(ctx, c, sample())
		}
	}}
}

// kubernetesUpdates sends the API server's txn, beside its watch. The clients have disjoint keys, so that the
// outcome of each txn is known. One in 50 has a stale revision.
func kubernetesUpdates(r *run) load {
	current := must(r.connections.leader().Get(untimed, r.prefix, r.toEnd(), etcd.WithKeysOnly())).Kvs
	var watchers watchers
	watchers.start(r, r.connections.leader(), r.prefix, withPrevious, r.toEnd())
	update := func(ctx context.Context, c *client) {
		n := rand.IntN(r.keys/len(r.clients))*len(r.clients) + c.id
		key, revision, isStale := r.key(n), current[n].ModRevision, rand.IntN(50) == 0
		if isStale {
			revision--
		}
		isUnchanged := etcd.Compare(etcd.ModRevision(key), "=", revision)
		reply := must(c.Txn(ctx).If(isUnchanged).Then(r.putOp(n)).Else(etcd.OpGet(key)).Commit())
		expect(reply.Succeeded != isStale, "a txn succeeds if and only if its revision is current")
		if reply.Succeeded {
			current[n].ModRevision = reply.Header.Revision
			r.recordWrite(n, reply.Header.Revision)
			return
		}
		pairs := reply.Responses[0].GetResponseRange().Kvs
		r.verifyRange(pairs, n, 1)
		expect(pairs[0].ModRevision == current[n].ModRevision, "the else branch reads the current version")
	}
	return load{operation: update, drain: func() { watchers.await(r.writes.Load()) }}
}

func deletes(r *run) load {
	r.applyToAll(r.putOp)
	order := rand.Perm(r.keys)
	var deleted atomic.Int64
	return load{
		limit: r.keys,
		operation: func(ctx context.Context, c *client) {
			reply := must(c.Delete(ctx, r.key(order[deleted.Add(1)-1])))
			expect(reply.Deleted == 1, "a delete finds its key")
		},
		verify: func() {
			left := must(r.connections.leader().Get(untimed, r.prefix, r.toEnd(), etcd.WithCountOnly())).Count
			expect(left == int64(r.keys)-deleted.Load(), "only the deleted keys are gone")
		},
	}
}
