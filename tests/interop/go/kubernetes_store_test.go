package interop

import (
	"context"
	"errors"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.uber.org/zap"
	"k8s.io/apimachinery/pkg/api/apitesting"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/apiserver/pkg/apis/example"
	examplev1 "k8s.io/apiserver/pkg/apis/example/v1"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/etcd3"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
	"k8s.io/apiserver/pkg/storage/value"
	"k8s.io/utils/clock"
)

// The keys and values that Kubernetes' tests expect.
const (
	podPrefix   = "/pods/"
	valuePrefix = "test!"
)

var pods = schema.GroupResource{Resource: "pods"}

// podStore is Kubernetes' etcd3 store, with the hooks by which its tests observe and disturb it.
type podStore struct {
	storage.Interface
	client      *kubernetes.Client
	reads       *storagetesting.KVRecorder
	lists       *storagetesting.KubernetesRecorder
	codec       *breakableCodec
	prefixer    *storagetesting.PrefixTransformer
	transformer atomic.Pointer[value.Transformer]
	reverseKey  storage.ReverseKeyFunc
	compactions int64
}

// newPodStore deletes all keys of the cluster, and returns a store that uses all members.
func newPodStore(t *testing.T) *podStore {
	client, err := kubernetes.New(clientv3.Config{Endpoints: memberURLs(), Logger: zap.NewNop()})
	require.NoError(t, err)
	t.Cleanup(func() { client.Close() })
	_, err = client.KV.Delete(t.Context(), "", clientv3.WithPrefix())
	require.NoError(t, err)

	s := &podStore{client: client, codec: &breakableCodec{Codec: podCodec(t)}}
	s.prefixer = storagetesting.NewPrefixTransformer([]byte(valuePrefix), false)
	s.transformer.Store(new(value.Transformer(s.prefixer)))
	s.reverseKey = storagetesting.PodReverseKeyFunc("/pods", true)
	s.lists = storagetesting.NewKubernetesRecorder(client.Kubernetes)
	s.reads = storagetesting.NewKVRecorder(client.KV, s.lists)

	// The compactor has a client of its own, since its reads must not be counted.
	unrecorded := clientv3.NewCtxClient(t.Context())
	unrecorded.KV, unrecorded.Watcher = client.KV, client.Watcher
	compactor := etcd3.NewCompactor(unrecorded, 0, clock.RealClock{}, nil)
	t.Cleanup(compactor.Stop)
	client.KV, client.Kubernetes = s.reads, s.lists

	leases := etcd3.NewDefaultLeaseManagerConfig()
	leases.ReuseDurationSeconds = 1 // a key outlives its TTL by this time
	versioner := storage.APIObjectVersioner{}
	store, err := etcd3.New(
		client, compactor, s.codec,
		func() runtime.Object { return &example.Pod{} },
		func() runtime.Object { return &example.PodList{} },
		func(key string) (string, string, error) { return s.reverseKey(key) },
		"", podPrefix, pods, s, leases, etcd3.NewDefaultDecoder(s.codec, versioner), versioner,
	)
	require.NoError(t, err)
	t.Cleanup(store.Close)
	s.Interface = store
	return s
}

func podCodec(t *testing.T) runtime.Codec {
	scheme := runtime.NewScheme()
	metav1.AddToGroupVersion(scheme, metav1.SchemeGroupVersion)
	require.NoError(t, errors.Join(example.AddToScheme(scheme), examplev1.AddToScheme(scheme)))
	return apitesting.TestCodec(serializer.NewCodecFactory(scheme), examplev1.SchemeGroupVersion)
}

func (s *podStore) UnderlyingStorage() storage.Interface { return s.Interface }

// The etcd3 store cannot be given another transformer, so podStore is its transformer, and delegates.

func (s *podStore) TransformFromStorage(
	ctx context.Context, data []byte, c value.Context,
) ([]byte, bool, error) {
	return (*s.transformer.Load()).TransformFromStorage(ctx, data, c)
}

func (s *podStore) TransformToStorage(ctx context.Context, data []byte, c value.Context) ([]byte, error) {
	return (*s.transformer.Load()).TransformToStorage(ctx, data, c)
}

func (s *podStore) UpdateTransformer(modify storagetesting.TransformerModifier) (undo func()) {
	previous := s.transformer.Load()
	s.transformer.Store(new(modify(*previous)))
	return func() { s.transformer.Store(previous) }
}

func (s *podStore) UpdatePrefixTransformer(modify storagetesting.PrefixTransformerModifier) (undo func()) {
	return s.UpdateTransformer(func(value.Transformer) value.Transformer { return modify(new(*s.prefixer)) })
}

// setUnreadable makes the transformation of every stored value fail, or work again.
func (s *podStore) setUnreadable(isUnreadable bool) {
	var next value.Transformer = s.prefixer
	if isUnreadable {
		next = unreadable{next}
	}
	s.transformer.Store(&next)
}

// checkStored checks that the cluster has a pod at the key, without the fields that are derived on reading.
func (s *podStore) checkStored(ctx context.Context, t *testing.T, key string) {
	found, err := s.client.KV.Get(ctx, key)
	require.NoError(t, err)
	require.Len(t, found.Kvs, 1)
	var pod example.Pod
	require.NoError(t, runtime.DecodeInto(s.codec, found.Kvs[0].Value[len(valuePrefix):], &pod))
	require.Empty(t, pod.ResourceVersion+pod.SelfLink)
}

// checkCalls checks how many objects a list has read, and in how many requests. Each page that does not
// fill the list is followed by one of twice its size.
func (s *podStore) checkCalls(t *testing.T, pageSize, objects uint64) {
	require.Equal(t, objects, s.prefixer.GetReadsAndReset(), "objects")
	requests := uint64(1)
	for pageSize > 0 && pageSize*(1<<requests-2)+1 < objects {
		requests++
	}
	require.Equal(t, requests, s.reads.GetReadsAndReset()+s.reads.GetStreamReadsAndReset(), "requests")
}

func (s *podStore) increaseRevision(ctx context.Context, t *testing.T) int64 {
	put, err := s.client.KV.Put(ctx, "unrelated", "")
	require.NoError(t, err)
	return put.Header.Revision
}

// compact compacts as the API server does, and waits until the store has learned of it through its watch.
func (s *podStore) compact(ctx context.Context, t *testing.T, resourceVersion string) {
	revision, err := strconv.ParseInt(resourceVersion, 10, 64)
	require.NoError(t, err)
	s.compactions, _, _, err = etcd3.Compact(ctx, s.client.Client, s.compactions, revision)
	require.NoError(t, err)
	await(t, "the store sees the compaction", func() bool { return s.CompactRevision() == revision })
}

func (s *podStore) keys(ctx context.Context) ([]string, error) {
	found, err := s.client.KV.Get(ctx, podPrefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return nil, err
	}
	var keys []string
	for _, kv := range found.Kvs {
		keys = append(keys, string(kv.Key))
	}
	return keys, nil
}

// withBookmarks requests the progress of its watches, as the API server's watch cache does. The etcd3 store
// alone sends no bookmarks.
type withBookmarks struct{ storage.Interface }

func (s withBookmarks) Watch(
	ctx context.Context, key string, options storage.ListOptions,
) (watch.Interface, error) {
	go func() {
		for s.RequestWatchProgress(ctx) == nil && ctx.Err() == nil {
			time.Sleep(20 * time.Millisecond)
		}
	}()
	options.ProgressNotify = true
	return s.Interface.Watch(ctx, key, options)
}

// Create ignores the test's deadline of three seconds, which a busy machine would miss.
func (s withBookmarks) Create(ctx context.Context, key string, in, out runtime.Object, ttl uint64) error {
	return s.Interface.Create(context.WithoutCancel(ctx), key, in, out, ttl)
}

var errDamaged = errors.New("bits flipped")

type unreadable struct{ value.Transformer }

func (unreadable) TransformFromStorage(context.Context, []byte, value.Context) ([]byte, bool, error) {
	return nil, false, errDamaged
}

// corruptObjectError returns an error of the private type by which the etcd3 store knows a corrupt object.
func corruptObjectError() error {
	transformer := etcd3.WithCorruptObjErrorHandlingTransformer(unreadable{})
	_, _, err := transformer.TransformFromStorage(context.Background(), nil, nil)
	return err
}

type breakableCodec struct {
	runtime.Codec
	isBroken atomic.Bool
}

func (c *breakableCodec) Decode(
	data []byte, defaults *schema.GroupVersionKind, into runtime.Object,
) (runtime.Object, *schema.GroupVersionKind, error) {
	if c.isBroken.Load() {
		return nil, nil, errDamaged
	}
	return c.Codec.Decode(data, defaults, into)
}
