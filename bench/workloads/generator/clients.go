// Connections to the cluster, and the clients that share them.

package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"os"
	"path/filepath"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"
)

// untimed is the context of streams, and of the requests that prepare or verify a load.
var untimed = context.Background()

type connections []*etcd.Client

// A client has at most one operation in flight.
type client struct {
	*etcd.Client
	id      int
	timeout time.Duration
}

func connect(endpoints []string, count int, tlsDir string) connections {
	security := loadTLS(tlsDir)
	all := make(connections, count)
	inParallel(count, 25, func(i int) {
		all[i] = dial(endpoints[i%len(endpoints)], security)
		ctx, cancel := context.WithTimeout(untimed, time.Minute)
		defer cancel()
		must(all[i].Get(ctx, "/absent")) // completes the handshake
	})
	return all
}

func dial(endpoint string, security *tls.Config) *etcd.Client {
	return must(etcd.New(etcd.Config{Endpoints: []string{endpoint}, TLS: security, Logger: zap.NewNop()}))
}

func loadTLS(directory string) *tls.Config {
	if directory == "" {
		return nil
	}
	own := must(tls.LoadX509KeyPair(filepath.Join(directory, "member.crt"), filepath.Join(directory, "member.key")))
	authorities := x509.NewCertPool()
	authorities.AppendCertsFromPEM(must(os.ReadFile(filepath.Join(directory, "ca.crt"))))
	return &tls.Config{Certificates: []tls.Certificate{own}, RootCAs: authorities}
}

func newClients(all connections, count int, timeouts []time.Duration) []*client {
	clients := make([]*client, count)
	for i := range clients {
		clients[i] = &client{Client: all.at(i), id: i, timeout: timeouts[i/len(all)%len(timeouts)]}
	}
	return clients
}

func (all connections) at(i int) *etcd.Client { return all[i%len(all)] }

func (all connections) leader() *etcd.Client { return all[0] }

// position returns the store's revision and Raft's term.
func (all connections) position() (revision int64, term uint64) {
	header := must(all.leader().Get(untimed, "/absent")).Header
	return header.Revision, header.RaftTerm
}

// inParallel calls do(0) to do(count-1), at most limit of them at once.
func inParallel(count, limit int, do func(int)) {
	var group errgroup.Group
	group.SetLimit(limit)
	for i := range count {
		group.Go(func() error { do(i); return nil })
	}
	check(group.Wait())
}
