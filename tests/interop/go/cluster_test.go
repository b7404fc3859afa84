// Package interop runs etcd's Go client and Kubernetes' storage layer against a cluster.
// ../test_go_clients.py starts the cluster, and sets the flags.
package interop

import (
	"context"
	"flag"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
)

var endpointList = flag.String("endpoints", "", "the client URLs of the members, separated by commas")

// hang is the limit for events that are certain to come. Other work on the machine may delay them.
const hang = 2 * time.Minute

func memberURLs() []string {
	return strings.Split(*endpointList, ",")
}

// await polls a condition until it holds.
func await(t *testing.T, what string, condition func() bool) {
	t.Helper()
	require.Eventually(t, condition, hang, 20*time.Millisecond, what)
}

// awaitRead returns when the client gets an answer to a linearizable read, which needs a leader.
func awaitRead(t *testing.T, client *clientv3.Client, key string) {
	t.Helper()
	await(t, "a linearizable read", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()
		_, err := client.Get(ctx, key)
		return err == nil
	})
}

// receive returns the next value of a channel, which must not be closed.
func receive[T any](t *testing.T, channel <-chan T) T {
	t.Helper()
	select {
	case value, isOpen := <-channel:
		require.True(t, isOpen, "the channel was closed")
		return value
	case <-time.After(hang):
		t.Fatal("nothing arrived")
		panic("unreachable")
	}
}
