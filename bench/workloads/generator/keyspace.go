// Numbered keys with values that a reader can verify, and a record of the acknowledged writes.

package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"sync/atomic"

	"go.etcd.io/etcd/api/v3/mvccpb"
	etcd "go.etcd.io/etcd/client/v3"
)

// A value begins with the number of its key and an offset into the noise, from which the rest is copied.
const valueHeaderBytes = 8

type keyspace struct {
	prefix     string
	keys       int
	valueBytes func(n int) int
	noise      []byte         // incompressible unless it is JSON, and the same in every process
	revisions  []atomic.Int64 // of the newest acknowledged write of each key
	writes     atomic.Int64
}

func always(size int) func(int) int { return func(int) int { return size } }

func newKeyspace(prefix string, keys int, valueBytes func(int) int) *keyspace {
	noise := make([]byte, 2<<20)
	must(rand.NewChaCha8([32]byte{}).Read(noise))
	return &keyspace{prefix: prefix, keys: keys, valueBytes: valueBytes, noise: noise, revisions: make([]atomic.Int64, keys)}
}

// useJSON replaces the noise with JSON text: objects with the same fields, and random ids, numbers and times.
func (k *keyspace) useJSON() {
	const object = `{"id":"%016x","customer":"customer-%d","status":"%s","currency":"EUR","total":%d,` +
		`"created_at":"2025-01-%02dT%02d:%02d:%02dZ","items":[{"sku":"sku-%d","quantity":%d}]},`
	random, statuses := rand.New(rand.NewPCG(1, 1)), []string{"pending", "paid", "shipped"}
	var text []byte
	for n := random.IntN; len(text) < len(k.noise); {
		text = fmt.Appendf(text, object, random.Uint64(), n(100000), statuses[n(3)], n(100000),
			1+n(31), n(24), n(60), n(60), n(10000), 1+n(9))
	}
	copy(k.noise, text)
}

func (k *keyspace) key(n int) string { return fmt.Sprintf("%s%08d", k.prefix, n) }

func (k *keyspace) anyKey() int { return rand.IntN(k.keys) }

// toEnd extends a read to the last key with the prefix.
func (k *keyspace) toEnd() etcd.OpOption { return etcd.WithRange(etcd.GetPrefixRangeEnd(k.prefix)) }

func (k *keyspace) value(n int) string {
	value := make([]byte, k.valueBytes(n))
	offset := rand.IntN(len(k.noise) - len(value))
	binary.BigEndian.PutUint32(value, uint32(n))
	binary.BigEndian.PutUint32(value[4:], uint32(offset))
	copy(value[valueHeaderBytes:], k.noise[offset:])
	return string(value)
}

func (k *keyspace) putOp(n int) etcd.Op { return etcd.OpPut(k.key(n), k.value(n)) }

// verify checks every byte of a pair, and returns the number of its key.
func (k *keyspace) verify(pair *mvccpb.KeyValue) int {
	expect(pair != nil && len(pair.Value) >= valueHeaderBytes, "a value has a header")
	n, offset := int(binary.BigEndian.Uint32(pair.Value)), int(binary.BigEndian.Uint32(pair.Value[4:]))
	expect(string(pair.Key) == k.key(n), "a value belongs to its key")
	expect(len(pair.Value) == k.valueBytes(n), "a value has the size that was written")
	expect(offset < len(k.noise) && bytes.HasPrefix(k.noise[offset:], pair.Value[valueHeaderBytes:]), "a value is intact")
	return n
}

func (k *keyspace) verifyRange(pairs []*mvccpb.KeyValue, first, count int) {
	expect(len(pairs) == count, "a range has all of its keys")
	for i, pair := range pairs {
		expect(k.verify(pair) == first+i, "a range is in order")
	}
}

func (k *keyspace) recordWrite(n int, revision int64) {
	k.writes.Add(1)
	raise(&k.revisions[n], revision)
}

func raise(highest *atomic.Int64, revision int64) {
	for {
		known := highest.Load()
		if known >= revision || highest.CompareAndSwap(known, revision) {
			return
		}
	}
}

func (k *keyspace) put(ctx context.Context, kv etcd.KV, n int, options ...etcd.OpOption) {
	known := k.revisions[n].Load()
	revision := must(kv.Put(ctx, k.key(n), k.value(n), options...)).Header.Revision
	expect(revision > known, "a put gets a new revision")
	k.recordWrite(n, revision)
}

func (k *keyspace) get(ctx context.Context, kv etcd.KV, n int, options ...etcd.OpOption) {
	known := k.revisions[n].Load()
	pairs := must(kv.Get(ctx, k.key(n), options...)).Kvs
	k.verifyRange(pairs, n, 1)
	expect(pairs[0].ModRevision >= known, "a get sees every acknowledged write")
}

func (k *keyspace) written() (keys []int) {
	for n := range k.revisions {
		if k.revisions[n].Load() > 0 {
			keys = append(keys, n)
		}
	}
	return keys
}

// verifyWrites reads up to 100 of the written keys back, through all connections.
func (k *keyspace) verifyWrites(all connections) {
	written := k.written()
	order := rand.Perm(len(written))
	inParallel(min(100, len(written)), 50, func(i int) { k.get(untimed, all.at(i), written[order[i]]) })
}
