package main

// A scenario prepares the cluster, and returns the load to measure. catalog.py combines them with shapes of load.
var scenarios = map[string]func(*run) load{
	"fill":              fill,
	"fill-and-delete":   fillAndDelete,
	"compact":           compact,
	"backup":            backup,
	"get":               gets,
	"get-serializable":  serializableGets,
	"list-10":           shortLists,
	"list-pages":        pagedLists,
	"count":             counts,
	"put":               puts,
	"put-and-compact":   putsWithCompactions,
	"ycsb-a":            ycsbA,
	"k8s-update":        kubernetesUpdates,
	"delete":            deletes,
	"transfers":         transfers,
	"watch-own-keys":    watchesOfOwnKeys,
	"watch-one-prefix":  watchesOfOnePrefix,
	"lock":              locks,
	"lease-put":         leasedPuts,
	"lease-keep-alive":  keepAlives,
	"lease-grant":       grants,
	"beside-list":       besideList,
	"beside-compaction": besideCompaction,
}
