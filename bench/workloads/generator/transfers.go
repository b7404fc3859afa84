// The peer of bench/workloads/transfers.py: transfers between accounts with etcd's software transactional memory.

package main

import (
	"context"
	"math/rand/v2"
	"strconv"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// transfers moves one unit between two random accounts. They must exist, and add up to zero.
func transfers(r *run) load {
	return load{
		operation: func(ctx context.Context, c *client) {
			n := r.anyKey()
			source, target := r.key(n), r.key((n+1+rand.IntN(r.keys-1))%r.keys)
			must(concurrency.NewSTM(c.Client, func(stm concurrency.STM) error {
				stm.Put(source, strconv.Itoa(must(strconv.Atoi(stm.Get(source)))-1))
				stm.Put(target, strconv.Itoa(must(strconv.Atoi(stm.Get(target)))+1))
				return nil
			}, concurrency.WithAbortContext(ctx)))
		},
		verify: func() {
			total := 0
			for _, pair := range must(r.connections.leader().Get(untimed, r.prefix, etcd.WithPrefix())).Kvs {
				total += must(strconv.Atoi(string(pair.Value)))
			}
			expect(total == 0, "transfers keep the total")
		},
	}
}
