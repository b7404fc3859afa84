// Scenarios that read.

package main

import (
	"context"
	"math/rand/v2"

	etcd "go.etcd.io/etcd/client/v3"
)

const pageKeys = 500 // Kubernetes' default

func gets(r *run) load {
	return load{operation: func(ctx context.Context, c *client) { r.get(ctx, c, r.anyKey()) }}
}

func serializableGets(r *run) load {
	return load{operation: func(ctx context.Context, c *client) { r.get(ctx, c, r.anyKey(), etcd.WithSerializable()) }}
}

// shortLists reads the ten keys that differ only in their last digit.
func shortLists(r *run) load {
	inParallel(r.rewrites, 32, func(int) { r.commit(rand.Perm(r.keys), r.putOp) })
	return load{operation: func(ctx context.Context, c *client) {
		first := rand.IntN(r.keys/10) * 10
		key := r.key(first)
		r.verifyRange(must(c.Get(ctx, key[:len(key)-1], etcd.WithPrefix())).Kvs, first, 10)
	}}
}

// pagedLists reads one page per operation. A write follows the first page, so the others are read from history.
func pagedLists(r *run) load {
	type cursor struct {
		first    int
		revision int64
	}
	cursors := make([]cursor, len(r.clients))
	return load{operation: func(ctx context.Context, c *client) {
		at := &cursors[c.id]
		page := must(c.Get(ctx, r.key(at.first), r.toEnd(), etcd.WithLimit(pageKeys), etcd.WithRev(at.revision)))
		remaining := r.keys - at.first
		r.verifyRange(page.Kvs, at.first, min(pageKeys, remaining))
		expect(int(page.Count) == remaining && page.More == (remaining > pageKeys), "a page counts the remaining keys")
		if at.first == 0 {
			at.revision = page.Header.Revision
			must(c.Put(ctx, "/tick", ""))
		}
		at.first += pageKeys
		if !page.More {
			*at = cursor{}
		}
	}}
}

// counts starts at a random key in the first percent, so that caching a reply does not help.
func counts(r *run) load {
	return load{operation: func(ctx context.Context, c *client) {
		first := r.anyKey() / 100
		reply := must(c.Get(ctx, r.key(first), r.toEnd(), etcd.WithCountOnly()))
		expect(int(reply.Count) == r.keys-first && len(reply.Kvs) == 0, "a count is exact and has no keys")
	}}
}
