package interop

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strconv"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/client/v3/mirror"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
	"go.etcd.io/etcd/client/v3/naming/resolver"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
)

// Each test needs a new cluster, and kills its leader.

func TestMutex(t *testing.T) {
	const name = appPrefix + "mutex"
	ctx, cluster := secure(t)
	holder := newSession(t, cluster.connect(byPassword))
	waiter := newSession(t, cluster.connect(watcher()))
	latecomer := newSession(t, cluster.connect(byCertificate))
	first, second := concurrency.NewMutex(holder, name), concurrency.NewMutex(waiter, name)
	require.NoError(t, first.Lock(ctx))
	require.ErrorIs(t, second.TryLock(ctx), concurrency.ErrLocked)
	locked := contend(t, waiter, func() error { return second.Lock(ctx) })

	cluster.killLeader()

	renewals, err := holder.Client().KeepAlive(ctx, holder.Lease())
	require.NoError(t, err)
	receive(t, renewals)
	requireWaiting(t, locked)
	isFirstOwner := first.IsOwner() // Unlock forgets the key
	require.True(t, holds(t, holder, isFirstOwner))
	require.NoError(t, first.Unlock(ctx))
	require.NoError(t, receive(t, locked))
	require.False(t, holds(t, holder, isFirstOwner))
	require.True(t, holds(t, waiter, second.IsOwner()))

	locked = contend(t, latecomer, func() error { return concurrency.NewMutex(latecomer, name).Lock(ctx) })
	require.NoError(t, waiter.Close()) // revokes the lease, and so releases the lock
	require.NoError(t, receive(t, locked))
}

func TestElection(t *testing.T) {
	const name = appPrefix + "election"
	ctx, cluster := secure(t)
	first := concurrency.NewElection(newSession(t, cluster.connect(byPassword)), name)
	candidate := newSession(t, cluster.connect(byCertificate))
	second := concurrency.NewElection(candidate, name)
	observer := newSession(t, cluster.connect(watcher()))
	require.NoError(t, first.Campaign(ctx, "first"))
	elected := contend(t, candidate, func() error { return second.Campaign(ctx, "second") })
	leaders := concurrency.NewElection(observer, name).Observe(ctx)
	next := func() string { return string(receive(t, leaders).Kvs[0].Value) }
	require.Equal(t, "first", next())

	cluster.killLeader()

	require.NoError(t, first.Proclaim(ctx, "still first"))
	require.Equal(t, "still first", next())
	requireWaiting(t, elected)
	require.NoError(t, first.Resign(ctx))
	require.NoError(t, receive(t, elected))
	require.Equal(t, "second", next())
	require.ErrorIs(t, first.Proclaim(ctx, "too late"), concurrency.ErrElectionNotLeader)
}

// TestSTM increments one counter from several clients, at each isolation level that prevents lost updates.
func TestSTM(t *testing.T) {
	const counter = appPrefix + "counter"
	ctx, cluster := secure(t)
	var total atomic.Int64
	var isOver atomic.Bool
	var workers []<-chan error
	for isolation, as := range map[concurrency.Isolation]login{
		concurrency.SerializableSnapshot: byPassword,
		concurrency.Serializable:         byCertificate,
		concurrency.RepeatableReads:      byPassword,
	} {
		client := cluster.connect(as)
		workers = append(workers, inBackground(func() error {
			var err error
			for i := 0; err != nil || !isOver.Load(); {
				marker := fmt.Sprintf("%sdone/%d/%d", appPrefix, isolation, i) // makes a retry idempotent
				_, err = concurrency.NewSTM(client, func(stm concurrency.STM) error {
					if stm.Get(marker) == "" {
						stm.Put(marker, "yes")
						stm.Put(counter, stm.Get(counter)+"I")
					}
					return nil
				}, concurrency.WithIsolation(isolation), concurrency.WithAbortContext(ctx))
				if err == nil {
					i++
					total.Add(1)
				} else if !isTemporary(err) {
					return err
				}
			}
			return nil
		}))
	}
	awaitMore := func() {
		goal := total.Load() + 50
		await(t, "transactions commit", func() bool { return total.Load() >= goal })
	}
	awaitMore()

	cluster.killLeader()

	awaitMore()
	isOver.Store(true)
	for _, ended := range workers {
		require.NoError(t, receive(t, ended))
	}
	found, err := cluster.clients[0].Get(ctx, counter)
	require.NoError(t, err)
	require.Len(t, found.Kvs[0].Value, int(total.Load()))
}

// TestNaming lets gRPC find a service whose address changes.
func TestNaming(t *testing.T) {
	const service = appPrefix + "service"
	ctx, cluster := secure(t)
	session := newSession(t, cluster.connect(byCertificate))
	manager, err := endpoints.NewManager(session.Client(), service)
	require.NoError(t, err)
	register := func(name string) string {
		endpoint := endpoints.Endpoint{Addr: serveHealth(t)}
		err := manager.AddEndpoint(ctx, service+"/"+name, endpoint, clientv3.WithLease(session.Lease()))
		require.NoError(t, err)
		return endpoint.Addr
	}
	builder, err := resolver.NewBuilder(cluster.connect(watcher()))
	require.NoError(t, err)
	plaintext := grpc.WithTransportCredentials(insecure.NewCredentials())
	connection, err := grpc.NewClient("etcd:///"+service, grpc.WithResolvers(builder), plaintext)
	require.NoError(t, err)
	defer connection.Close()
	awaitCallTo := func(address string) {
		await(t, "a call reaches "+address, func() bool {
			var callee peer.Peer
			_, err := grpc_health_v1.NewHealthClient(connection).Check(ctx, nil, grpc.Peer(&callee))
			return err == nil && callee.Addr.String() == address
		})
	}
	awaitCallTo(register("old"))

	cluster.killLeader()

	address := register("new")
	require.NoError(t, manager.DeleteEndpoint(ctx, service+"/old"))
	awaitCallTo(address)
	require.NoError(t, session.Close())
	await(t, "the address goes with its lease", func() bool {
		left, err := manager.List(ctx) // a serializable read, which may be stale
		return err == nil && len(left) == 0
	})
}

// TestMirror copies a prefix of several pages, and then gets each later change once and in order.
func TestMirror(t *testing.T) {
	const prefix, keys, keysPerTxn = appPrefix + "source/", 2500, 100
	ctx, cluster := secure(t)
	writer := cluster.connect(byCertificate)
	written, copied := map[string]string{}, map[string]string{}
	for len(written) < keys {
		var puts []clientv3.Op
		for range keysPerTxn {
			key := prefix + strconv.Itoa(len(written))
			written[key] = "base of " + key
			puts = append(puts, clientv3.OpPut(key, written[key]))
		}
		_, err := writer.Txn(ctx).Then(puts...).Commit()
		require.NoError(t, err)
	}
	syncer := mirror.NewSyncer(cluster.connect(watcher()), prefix, 0)
	pages, failures := syncer.SyncBase(ctx)
	change := func(op clientv3.Op) {
		_, err := writer.Do(ctx, op)
		require.NoError(t, err)
	}
	change(clientv3.OpPut(prefix+"999", "during the copy")) // in the last page
	for page := range pages {
		for _, kv := range page.Kvs {
			copied[string(kv.Key)] = string(kv.Value)
		}
	}
	require.NoError(t, <-failures)
	require.Equal(t, written, copied)
	updates := syncer.SyncUpdates(ctx)
	expect := func(wanted ...string) {
		var got []string
		for len(got) < len(wanted) {
			update := receive(t, updates)
			require.NoError(t, update.Err())
			for _, event := range update.Events {
				key := event.Kv.Key[len(prefix):]
				got = append(got, fmt.Sprintf("%s %s=%s", event.Type, key, event.Kv.Value))
			}
		}
		require.Equal(t, wanted, got)
	}
	expect("PUT 999=during the copy")
	change(clientv3.OpPut(prefix+"1", "before the kill"))

	cluster.killLeader()

	change(clientv3.OpDelete(prefix + "2"))
	change(clientv3.OpPut(prefix+"1", "after the kill"))
	expect("PUT 1=before the kill", "DELETE 2=", "PUT 1=after the kill")
}

func newSession(t *testing.T, client *clientv3.Client) *concurrency.Session {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(30))
	require.NoError(t, err)
	return session
}

func holds(t *testing.T, session *concurrency.Session, condition clientv3.Cmp) bool {
	txn, err := session.Client().Txn(t.Context()).If(condition).Commit()
	require.NoError(t, err)
	return txn.Succeeded
}

func inBackground(call func() error) <-chan error {
	result := make(chan error, 1)
	go func() { result <- call() }()
	return result
}

// contend starts a call that must wait its turn, and returns when it watches its predecessor. That its key
// exists is not enough: a kill could still cut off the answer to that write, which the client never repeats.
func contend(t *testing.T, session *concurrency.Session, call func() error) <-chan error {
	watches := announcingWatcher{session.Client().Watcher, make(chan struct{}, 1)}
	session.Client().Watcher = watches
	result := inBackground(call)
	receive(t, watches.opened)
	return result
}

type announcingWatcher struct {
	clientv3.Watcher
	opened chan struct{}
}

func (w announcingWatcher) Watch(
	ctx context.Context, key string, options ...clientv3.OpOption,
) clientv3.WatchChan {
	events := w.Watcher.Watch(ctx, key, options...)
	select {
	case w.opened <- struct{}{}:
	default:
	}
	return events
}

func requireWaiting(t *testing.T, call <-chan error) {
	t.Helper()
	select {
	case err := <-call:
		t.Fatalf("the second contender must still wait, but its call has returned %v", err)
	default:
	}
}

func isTemporary(err error) bool {
	if errors.Is(err, rpctypes.ErrFutureRev) {
		return *isEtcd // a member that lags refuses STM's reads at a revision. quorumlog waits for it
	}
	if known, ok := errors.AsType[rpctypes.EtcdError](err); ok {
		return known.Code() == codes.Unavailable
	}
	return status.Code(err) == codes.Unavailable
}

// serveHealth starts a gRPC server on loopback, and returns its address.
func serveHealth(t *testing.T) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	server := grpc.NewServer()
	grpc_health_v1.RegisterHealthServer(server, health.NewServer())
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	return listener.Addr().String()
}
