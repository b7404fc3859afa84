// Scenarios with leases, and with the locks that are built on them.

package main

import (
	"context"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const ttlSeconds = 3600 // no lease expires during a benchmark

// perClient prepares something for each client.
func perClient[T any](r *run, prepare func(*client) T) []T {
	prepared := make([]T, len(r.clients))
	inParallel(len(prepared), 64, func(i int) { prepared[i] = prepare(r.clients[i]) })
	return prepared
}

func newLease(c *client) etcd.LeaseID { return must(c.Grant(untimed, ttlSeconds)).ID }

func grants(r *run) load {
	newest := perClient(r, newLease)
	return load{
		operation: func(ctx context.Context, c *client) {
			lease := must(c.Grant(ctx, ttlSeconds))
			expect(lease.ID != etcd.NoLease && lease.ID != newest[c.id] && lease.TTL == ttlSeconds, "a lease is new")
			newest[c.id] = lease.ID
		},
		verify: func() {
			expect(must(r.connections.leader().TimeToLive(untimed, newest[0])).TTL > 0, "a granted lease exists")
		},
	}
}

func leasedPuts(r *run) load {
	leases := perClient(r, newLease)
	return load{
		operation: func(ctx context.Context, c *client) { r.put(ctx, c, r.anyKey(), etcd.WithLease(leases[c.id])) },
		verify: func() {
			leader, attached := r.connections.leader(), 0
			for _, lease := range leases {
				attached += len(must(leader.TimeToLive(untimed, lease, etcd.WithAttachedKeys())).Keys)
			}
			expect(attached == len(r.written()), "every written key is attached to one lease")
		},
	}
}

// keepAlives uses the streams directly, since the client would renew only at a third of the TTL.
func keepAlives(r *run) load {
	leases := perClient(r, newLease)
	streams := perClient(r, func(c *client) pb.Lease_LeaseKeepAliveClient {
		return must(pb.NewLeaseClient(c.ActiveConnection()).LeaseKeepAlive(untimed))
	})
	return load{operation: func(_ context.Context, c *client) {
		id := int64(leases[c.id])
		check(streams[c.id].Send(&pb.LeaseKeepAliveRequest{ID: id}))
		reply := must(streams[c.id].Recv())
		expect(reply.ID == id && reply.TTL == ttlSeconds, "a renewal restores the TTL")
	}}
}

// locks acquires and releases a mutex. There is one for each key, and the clients are assigned to them in turn.
func locks(r *run) load {
	mutexes := perClient(r, func(c *client) *concurrency.Mutex {
		session := must(concurrency.NewSession(c.Client, concurrency.WithTTL(ttlSeconds)))
		return concurrency.NewMutex(session, r.key(c.id%r.keys))
	})
	fencingTokens := make([]atomic.Int64, r.keys)
	return load{operation: func(ctx context.Context, c *client) {
		mutex := mutexes[c.id]
		check(mutex.Lock(ctx))
		ownership := mutex.IsOwner()
		token := ownership.GetCompare().GetCreateRevision()
		expect(fencingTokens[c.id%r.keys].Swap(token) < token, "a lock is granted in the order of the requests")
		check(mutex.Unlock(ctx))
	}}
}
