// The objects, requests and watches of the scenario "steady". bench/README.md describes them.

package main

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	etcd "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

const (
	nodeKeys        = 2000
	eventKeys       = 1 << 20 // enough that a key has expired before it is used again
	eventTTLSeconds = 30
	listKeys        = 30
	relistKeys      = 5000
	narrowWatchers  = 300
	leasesPerMember = 50
	stampBytes      = 8
)

type request struct {
	*etcd.Client
	member int
	due    time.Time
	n      int // the number of its key
}

// A resource is a keyspace whose values end with the time when their write was due, for the watchers.
type resource struct {
	*keyspace
	newest  atomic.Int64    // the revision of the last acknowledged put
	watched []*atomic.Int64 // the revision that the watcher at each member has reached
}

func newResource(name string, keys int, size func(int) int) *resource {
	objects := &resource{keyspace: newKeyspace("/registry/"+name+"/", keys, size)}
	for i := 0; i < len(objects.noise); i += 256 {
		clear(objects.noise[i : i+128]) // so that values compress to about half
	}
	return objects
}

// podBytes follows a Pareto distribution that is bounded to 1 to 100 KB.
func podBytes(n int) int {
	const least, most, shape = 1e3, 1e5, 0.7
	_, quantile := math.Modf(float64(n) * math.Phi)
	return int(least * math.Pow(1-quantile*(1-math.Pow(least/most, shape)), -1/shape))
}

func (r *resource) stampedPut(q request, options ...etcd.OpOption) etcd.Op {
	stamp := binary.BigEndian.AppendUint64(nil, uint64(q.due.Sub(epoch)))
	return etcd.OpPut(r.key(q.n), r.value(q.n)+string(stamp), options...)
}

// unstamp removes the time from the end of a value, and returns it.
func unstamp(pair *mvccpb.KeyValue) time.Time {
	at := len(pair.Value) - stampBytes
	expect(at >= 0, "a value has the size that was written")
	stamp := binary.BigEndian.Uint64(pair.Value[at:])
	pair.Value = pair.Value[:at]
	return epoch.Add(time.Duration(stamp))
}

func (r *resource) verifyStamped(pairs []*mvccpb.KeyValue, first, count int) {
	for _, pair := range pairs {
		unstamp(pair)
	}
	r.verifyRange(pairs, first, count)
}

func (r *resource) create(ctx context.Context, q request) error {
	reply, err := q.Do(ctx, r.stampedPut(q))
	if err == nil {
		r.recordWrite(q.n, reply.Put().Header.Revision)
	}
	return err
}

func (r *resource) read(ctx context.Context, q request) error {
	known := r.revisions[q.n].Load()
	reply, err := q.Get(ctx, r.key(q.n))
	if err == nil {
		r.verifyStamped(reply.Kvs, q.n, 1)
		expect(reply.Kvs[0].ModRevision >= known, "a get sees every acknowledged write")
	}
	return err
}

func (r *resource) list(ctx context.Context, q request) error {
	reply, err := q.Get(ctx, r.key(q.n), etcd.WithRange(r.key(q.n+listKeys)), etcd.WithLimit(pageKeys))
	if err == nil {
		r.verifyStamped(reply.Kvs, q.n, min(listKeys, r.keys-q.n))
	}
	return err
}

func (r *resource) update(ctx context.Context, q request) error {
	return r.putIfAt(ctx, q, r.revisions[q.n].Load())
}

// putIfAt counts a conflict as a success. Retries would raise the rate for the slower system.
func (r *resource) putIfAt(ctx context.Context, q request, revision int64, options ...etcd.OpOption) error {
	isUnchanged := etcd.Compare(etcd.ModRevision(r.key(q.n)), "=", revision)
	reply, err := q.Txn(ctx).If(isUnchanged).Then(r.stampedPut(q, options...)).Else(etcd.OpGet(r.key(q.n))).Commit()
	if err != nil {
		return err
	}
	if reply.Succeeded {
		r.recordWrite(q.n, reply.Header.Revision)
		raise(&r.newest, reply.Header.Revision)
		return nil
	}
	pairs := reply.Responses[0].GetResponseRange().Kvs
	r.verifyStamped(pairs, q.n, 1)
	expect(pairs[0].ModRevision > revision, "only a newer version causes a conflict")
	r.recordWrite(q.n, pairs[0].ModRevision)
	return nil
}

func (r *resource) remove(ctx context.Context, q request) error {
	key := r.key(q.n)
	_, err := q.Txn(ctx).If(etcd.Compare(etcd.ModRevision(key), ">", 0)).Then(etcd.OpDelete(key)).Commit()
	return err
}

// A session is a lease with its own keep-alive stream. As in etcd's client, renewals do not wait for earlier ones.
type session struct {
	mutex    sync.Mutex
	lease    etcd.LeaseID
	stream   pb.Lease_LeaseKeepAliveClient // nil until it is needed, and after it has failed
	outcomes []chan error                  // of the renewals in flight
}

func (s *session) renew(connection *etcd.Client) <-chan error {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.stream == nil {
		s.stream = must(pb.NewLeaseClient(connection.ActiveConnection()).LeaseKeepAlive(untimed, grpc.WaitForReady(true)))
		go s.receive(s.stream)
	}
	outcome := make(chan error, 1)
	s.outcomes = append(s.outcomes, outcome)
	_ = s.stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(s.lease)}) // only Recv knows why a stream has ended
	return outcome
}

func (s *session) receive(stream pb.Lease_LeaseKeepAliveClient) {
	reply, err := stream.Recv()
	for ; err == nil; reply, err = stream.Recv() {
		s.mutex.Lock()
		expect(len(s.outcomes) > 0 && reply.TTL == ttlSeconds, "a renewal restores the TTL")
		s.outcomes[0] <- nil
		s.outcomes = s.outcomes[1:]
		s.mutex.Unlock()
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	for _, outcome := range s.outcomes {
		outcome <- err
	}
	s.stream, s.outcomes = nil, nil
}

type kubernetes struct {
	*recorder
	connections         connections
	clients             []*client
	pods, nodes, events *resource
	lastEvent           int
	eventLease          atomic.Int64
	nextCompaction      atomic.Int64
	sessions            [][]session // by member
}

func newKubernetes(r *run) *kubernetes {
	return &kubernetes{
		recorder:    newRecorder(r.clients[0].timeout),
		connections: r.connections,
		clients:     r.clients,
		pods:        newResource("pods", r.keys, podBytes),
		nodes:       newResource("leases", min(nodeKeys, r.keys), always(500)),
		events:      newResource("events", eventKeys, always(1000)),
	}
}

func (k *kubernetes) request(i int, due time.Time, n int) request {
	return request{Client: k.connections.at(i), member: i % len(k.connections), due: due, n: n}
}

// draw chooses the next request of the mix.
func (k *kubernetes) draw(random *rand.Rand) (kind string, n int, send func(context.Context, request) error) {
	pod := random.IntN(k.pods.keys)
	if random.IntN(100) < 80 {
		pod -= pod % 10
	}
	switch percent := random.IntN(100); {
	case percent < 50:
		return "get", pod, k.pods.read
	case percent < 70:
		return "write", pod, k.pods.update
	case percent < 85:
		return "write", random.IntN(k.nodes.keys), k.nodes.update
	case percent < 92:
		k.lastEvent = (k.lastEvent + 1) % eventKeys
		return "write", k.lastEvent, k.createEvent
	case percent < 94:
		return "write", max(0, k.lastEvent-random.IntN(100)), k.events.remove
	case percent < 99:
		return "renew", random.IntN(leasesPerMember), k.renew
	default:
		return "list", pod, k.pods.list
	}
}

// start creates the leases and the watches.
func (k *kubernetes) start(random *rand.Rand) {
	for member, connection := range k.connections {
		sessions := make([]session, leasesPerMember)
		inParallel(leasesPerMember, leasesPerMember, func(i int) {
			lease := retried(func() (*etcd.LeaseGrantResponse, error) { return connection.Grant(untimed, ttlSeconds) })
			sessions[i].lease = lease.ID
			retried(func() (any, error) { return nil, <-sessions[i].renew(connection) })
		})
		k.sessions = append(k.sessions, sessions)
		for _, objects := range []*resource{k.pods, k.nodes, k.events} {
			objects.watched = append(objects.watched, k.watch(member, objects, objects.prefix, etcd.WithPrevKV()))
		}
	}
	for i := range narrowWatchers {
		key := k.pods.key(random.IntN(k.pods.keys))
		k.watch(i%len(k.connections), k.pods, key[:len(key)-1])
	}
	retried(func() (any, error) { return nil, k.replaceEventLease(untimed, k.request(0, time.Now(), 0)) })
}

// retried repeats a request that is not measured, since the cluster may still be busy with the last phase.
func retried[T any](send func() (T, error)) T {
	for range 10 {
		if reply, err := send(); err == nil {
			return reply
		}
		time.Sleep(time.Second)
	}
	return must(send())
}

func (k *kubernetes) term() uint64 {
	get := func() (*etcd.GetResponse, error) { return k.connections.leader().Get(untimed, "/absent") }
	return retried(get).Header.RaftTerm
}

func (k *kubernetes) createEvent(ctx context.Context, q request) error {
	return k.events.putIfAt(ctx, q, 0, etcd.WithLease(etcd.LeaseID(k.eventLease.Load())))
}

func (k *kubernetes) replaceEventLease(ctx context.Context, q request) error {
	lease, err := q.Grant(ctx, eventTTLSeconds)
	if err == nil {
		k.eventLease.Store(int64(lease.ID))
	}
	return err
}

func (k *kubernetes) renew(ctx context.Context, q request) error {
	select {
	case err := <-k.sessions[q.member][q.n].renew(q.Client):
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// compact keeps the history since its previous call.
func (k *kubernetes) compact(ctx context.Context, q request) (err error) {
	current := k.pods.newest.Load()
	if revision := k.nextCompaction.Swap(current); 0 < revision && revision < current {
		_, err = q.Compact(ctx, revision)
	}
	return err
}

// relist reads pages at the revision of the first.
func (k *kubernetes) relist(ctx context.Context, q request) error {
	var revision int64
	for first := 0; first < min(relistKeys, k.pods.keys); first += pageKeys {
		page, err := q.Get(ctx, k.pods.key(first), k.pods.toEnd(), etcd.WithLimit(pageKeys), etcd.WithRev(revision))
		if err != nil {
			return err
		}
		k.pods.verifyStamped(page.Kvs, first, min(pageKeys, k.pods.keys-first))
		if first == 0 {
			revision = page.Header.Revision
		}
	}
	return nil
}

// watch records the delay of each put, and returns the revision that it has reached. A cancelled watch counts
// as an error, and is replaced by one from the current revision.
func (k *kubernetes) watch(member int, objects *resource, prefix string, options ...etcd.OpOption) *atomic.Int64 {
	var reached atomic.Int64
	options = append(options, etcd.WithPrefix(), etcd.WithCreatedNotify())
	open := func() (etcd.WatchChan, error) {
		replies := k.connections.at(member).Watch(untimed, prefix, options...)
		first := <-replies
		reached.Store(first.Header.Revision)
		return replies, first.Err()
	}
	replies := retried(open)
	go func() {
		for ; ; replies = retried(open) {
			err := k.receive(member, objects, replies, &reached)
			k.record("watch", member, time.Now(), fmt.Errorf("cancelled: %v", err))
		}
	}()
	return &reached
}

func (k *kubernetes) receive(member int, objects *resource, replies etcd.WatchChan, reached *atomic.Int64) (err error) {
	versions := map[string]int64{}
	for reply := range replies {
		err = reply.Err()
		for _, event := range reply.Events {
			key := string(event.Kv.Key)
			if event.Type == mvccpb.PUT {
				k.record("watch", member, unstamp(event.Kv), nil)
				objects.verify(event.Kv)
				expect(versions[key] == 0 || versions[key] == event.Kv.Version-1, "a watcher receives each version once")
				versions[key] = event.Kv.Version
			} else {
				delete(versions, key)
			}
			expect(reached.Swap(event.Kv.ModRevision) <= event.Kv.ModRevision, "events are in order")
		}
	}
	return err
}

func (k *kubernetes) awaitWatchers() {
	start := time.Now()
	for _, objects := range []*resource{k.pods, k.nodes, k.events} {
		for member, reached := range objects.watched {
			for ; reached.Load() < objects.newest.Load(); time.Sleep(time.Millisecond) {
				if time.Since(start) > k.timeout {
					k.record("watch", member, start, errors.New("did not catch up after the phase"))
					break
				}
			}
		}
	}
}
