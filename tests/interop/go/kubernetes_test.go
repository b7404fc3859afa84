package interop

import (
	"context"
	"flag"
	"testing"

	"github.com/stretchr/testify/require"
	"k8s.io/apiserver/pkg/features"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/etcd3"
	etcdfeature "k8s.io/apiserver/pkg/storage/feature"
	k8s "k8s.io/apiserver/pkg/storage/testing"
	"k8s.io/apiserver/pkg/util/feature"
	gatetesting "k8s.io/component-base/featuregate/testing"
)

var rangeStream = flag.Bool("range-stream", true, "Kubernetes' feature gate EtcdRangeStream")

// TestKubernetes runs Kubernetes' own tests of its storage layer. It needs a new cluster that sends progress
// notifications every second.
func TestKubernetes(t *testing.T) {
	gates := feature.DefaultFeatureGate
	gatetesting.SetFeatureGateDuringTest(t, gates, features.EtcdRangeStream, *rangeStream)
	for _, test := range storageTests {
		t.Run(test.name, func(t *testing.T) { test.run(t.Context(), t, newPodStore(t)) })
	}
	t.Run("GetListWithoutErrorAggregation", func(t *testing.T) {
		gate := features.AllowUnsafeMalformedObjectDeletion // a store reads it when it is created
		gatetesting.SetFeatureGateDuringTest(t, gates, gate, false)
		k8s.RunTestGetListWithoutErrorAggregation(t.Context(), t, newPodStore(t), corruptObjectError())
	})
	for _, needed := range []storage.Feature{storage.RangeStream, storage.RequestWatchProgress} {
		isSupported := etcdfeature.DefaultFeatureSupportChecker.Supports(needed)
		require.True(t, isSupported, "Kubernetes avoids %s", needed)
	}
}

type storageTest func(context.Context, *testing.T, *podStore)

func plain(test func(context.Context, *testing.T, storage.Interface)) storageTest {
	return func(ctx context.Context, t *testing.T, s *podStore) { test(ctx, t, s) }
}

func transforming(test func(context.Context, *testing.T, k8s.InterfaceWithPrefixTransformer)) storageTest {
	return func(ctx context.Context, t *testing.T, s *podStore) { test(ctx, t, s) }
}

var storageTests = []struct {
	name string
	run  storageTest
}{
	{"CreateWithTTL", plain(k8s.RunTestCreateWithTTL)},
	{"CreateWithKeyExist", plain(k8s.RunTestCreateWithKeyExist)},
	{"UnconditionalDelete", plain(k8s.RunTestUnconditionalDelete)},
	{"ConditionalDelete", plain(k8s.RunTestConditionalDelete)},
	{"DeleteWithSuggestion", plain(k8s.RunTestDeleteWithSuggestion)},
	{"DeleteWithSuggestionAndConflict", plain(k8s.RunTestDeleteWithSuggestionAndConflict)},
	{"DeleteWithConflict", plain(k8s.RunTestDeleteWithConflict)},
	{"DeleteWithSuggestionOfDeletedObject", plain(k8s.RunTestDeleteWithSuggestionOfDeletedObject)},
	{"ValidateDeletionWithSuggestion", plain(k8s.RunTestValidateDeletionWithSuggestion)},
	{"ValidateDeletionWithOnlySuggestionValid", plain(k8s.RunTestValidateDeletionWithOnlySuggestionValid)},
	{"PreconditionalDeleteWithSuggestion", plain(k8s.RunTestPreconditionalDeleteWithSuggestion)},
	{"PreconditionalDeleteWithOnlySuggestionPass",
		plain(k8s.RunTestPreconditionalDeleteWithOnlySuggestionPass)},
	{"GetListRecursivePrefix", plain(k8s.RunTestGetListRecursivePrefix)},
	{"GuaranteedUpdateWithTTL", plain(k8s.RunTestGuaranteedUpdateWithTTL)},
	{"GuaranteedUpdateWithConflict", plain(k8s.RunTestGuaranteedUpdateWithConflict)},
	{"GuaranteedUpdateWithSuggestionAndConflict",
		plain(k8s.RunTestGuaranteedUpdateWithSuggestionAndConflict)},
	{"ListPaging", plain(k8s.RunTestListPaging)},
	{"NamespaceScopedList", plain(k8s.RunTestNamespaceScopedList)},
	{"KeySchema", plain(k8s.RunTestKeySchema)},
	{"Watch", plain(k8s.RunTestWatch)},
	{"DeleteTriggerWatch", plain(k8s.RunTestDeleteTriggerWatch)},
	{"WatchFromNonZero", plain(k8s.RunTestWatchFromNonZero)},
	{"DelayedWatchDelivery", plain(k8s.RunTestDelayedWatchDelivery)},
	{"WatchContextCancel", plain(k8s.RunTestWatchContextCancel)},
	{"WatcherTimeout", plain(k8s.RunTestWatcherTimeout)},
	{"WatchInitializationSignal", plain(k8s.RunTestWatchInitializationSignal)},
	{"ClusterScopedWatch", plain(k8s.RunTestClusterScopedWatch)},
	{"NamespaceScopedWatch", plain(k8s.RunTestNamespaceScopedWatch)},
	{"SendInitialEventsBackwardCompatibility", plain(k8s.RunSendInitialEventsBackwardCompatibility)},
	{"WatchSemantics", plain(k8s.RunWatchSemantics)},
	{"WatchSemanticInitialEventsExtended", plain(k8s.RunWatchSemanticInitialEventsExtended)},
	{"WatchListMatchSingle", plain(k8s.RunWatchListMatchSingle)},
	{"ListResourceVersionMatch", transforming(k8s.RunTestListResourceVersionMatch)},
	{"GuaranteedUpdateChecksStoredData", transforming(k8s.RunTestGuaranteedUpdateChecksStoredData)},
	{"TransformationFailure", transforming(k8s.RunTestTransformationFailure)},
	{"WatchError", transforming(k8s.RunTestWatchError)},
	{"WatchErrorIsBlockingFurtherEvents", transforming(k8s.RunWatchErrorIsBlockingFurtherEvents)},
	{"Create", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestCreate(ctx, t, s, s.checkStored)
	}},
	{"GuaranteedUpdate", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestGuaranteedUpdate(ctx, t, s, s.checkStored)
	}},
	{"Get", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestGet(ctx, t, s, s.increaseRevision)
	}},
	{"OptimisticConcurrency", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestOptimisticConcurrency(ctx, t, s, false, s.lists)
	}},
	{"UpdateOnce", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestUpdateOnce(ctx, t, s, "", s.codec)
	}},
	{"DeleteOnce", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestDeleteOnce(ctx, t, s, "", s.codec)
	}},
	{"DeleteWithConflictAndMissingExpectedError", func(ctx context.Context, t *testing.T, s *podStore) {
		setBroken := s.codec.isBroken.Store
		k8s.RunTestDeleteWithConflictAndMissingExpectedTransformOrDecodeError(ctx, t, s, setBroken)
	}},
	{"DeleteExpectedTransformError", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestDeleteExpectedTransformOrDecodeError(ctx, t, s, s.setUnreadable)
	}},
	{"DeleteExpectedDecodeError", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestDeleteExpectedTransformOrDecodeError(ctx, t, s, s.codec.isBroken.Store)
	}},
	{"DeleteWithSuggestionAndMissingExpectedError", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestDeleteWithSuggestionAndMissingExpectedTransformOrDecodeError(ctx, t, s)
	}},
	{"ConsistentList", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestConsistentList(ctx, t, s, s.increaseRevision, false, true, false)
	}},
	{"GetListNonRecursive", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestGetListNonRecursive(ctx, t, s.increaseRevision, s)
	}},
	{"GetListWithErrorAggregation", func(ctx context.Context, t *testing.T, s *podStore) {
		s.Interface = etcd3.NewStoreWithUnsafeCorruptObjectDeletion(s.Interface, pods)
		k8s.RunTestGetListWithErrorAggregation(ctx, t, s, corruptObjectError())
	}},
	{"ListContinuation", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestListContinuation(ctx, t, s, s.checkCalls)
	}},
	{"ListPaginationRareObject", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestListPaginationRareObject(ctx, t, s, s.checkCalls)
	}},
	{"ListContinuationWithFilter", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestListContinuationWithFilter(ctx, t, s, s.checkCalls)
	}},
	{"Stats", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestStats(ctx, t, s, s.codec, s, false)
	}},
	{"StatsWithSizes", func(ctx context.Context, t *testing.T, s *podStore) {
		require.NoError(t, s.EnableResourceSizeEstimation(s.keys))
		k8s.RunTestStats(ctx, t, s, s.codec, s, true)
	}},
	{"WatchDeleteEventObjectHaveLatestRV", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestWatchDeleteEventObjectHaveLatestRV(ctx, t, s, true, false, nil)
	}},
	{"WatchWithoutPrevKV", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestWatchDeleteEventObjectHaveLatestRV(ctx, t, s, true, true, nil)
	}},
	{"WatchWithoutPrevKVReverseError", func(ctx context.Context, t *testing.T, s *podStore) {
		s.reverseKey = func(string) (string, string, error) { return "", "", errDamaged }
		k8s.RunTestWatchWithoutPrevKVReverseError(ctx, t, s, errDamaged)
	}},
	{"WatchMultiKeyTransaction", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestWatchMultiKeyTransaction(ctx, t, s, s.client.Client)
	}},
	{"WatchWithUnsafeDelete", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestWatchWithUnsafeDelete(ctx, t, s, corruptObjectError())
	}},
	{"ProgressNotify", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunOptionalTestProgressNotify(ctx, t, s, s.increaseRevision)
	}},
	{"WatchDispatchBookmarkEvents", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestWatchDispatchBookmarkEvents(ctx, t, s, false)
	}},
	{"WatchBookmarksWithCorrectResourceVersion", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestOptionalWatchBookmarksWithCorrectResourceVersion(ctx, t, withBookmarks{s})
	}},

	// These compact. They come last, since others read from the first revision.
	{"List", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestList(ctx, t, s, s.compact, false, s.lists)
		require.Equal(t, *rangeStream, s.reads.GetStreamReadsAndReset() > 0, "lists are streamed")
	}},
	{"ListInconsistentContinuation", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestListInconsistentContinuation(ctx, t, s, s.compact)
	}},
	{"CompactRevision", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestCompactRevision(ctx, t, s, s.increaseRevision, s.compact)
	}},
	{"WatchFromZero", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestWatchFromZero(ctx, t, s, s.compact)
	}},
	{"WatchResync", func(ctx context.Context, t *testing.T, s *podStore) {
		k8s.RunTestWatchResync(ctx, t, s, false, false, s.compact, nil, nil)
	}},
}
