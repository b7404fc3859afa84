package interop

import (
	"context"
	"flag"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

var (
	pids         = flag.String("pids", "", "the process ids of the members, in the order of -endpoints")
	certificates = flag.String("certificates", "", "the directory of ca.crt, and of NAME.crt and NAME.key")
	isEtcd       = flag.Bool("etcd", false, "whether the members are etcd's")
)

// A login is the name of a client certificate, and optionally a user with a password, which takes precedence.
type login struct{ certificate, user, password string }

var (
	root          = login{certificate: "root"}
	byCertificate = login{certificate: "ada"}
	byPassword    = login{certificate: "guest", user: "bob", password: "s3cret"}
)

// watcher returns the login of a client whose watch must outlast the leader. A client with a password logs in
// again to resume a watch. In etcd, that login often fails with "leader changed", which ends the watch.
func watcher() login {
	if *isEtcd {
		return byCertificate
	}
	return byPassword
}

// appPrefix begins all keys that ada and bob may read and write.
const appPrefix = "app/"

// securedCluster is a cluster with TLS and authentication. Its clients use only the leader until it is
// killed, so that the kill breaks all their calls and streams.
type securedCluster struct {
	t       *testing.T
	leader  int
	clients []*clientv3.Client
}

// secure adds the users to a new cluster, and turns authentication on.
func secure(t *testing.T) (context.Context, *securedCluster) {
	ctx, cancel := context.WithTimeout(t.Context(), 2*hang)
	t.Cleanup(cancel)
	c := &securedCluster{t: t}
	admin := c.dial(root, memberURLs()...)
	awaitRead(t, admin, appPrefix)

	must := func(_ any, err error) { t.Helper(); require.NoError(t, err) }
	readWrite := clientv3.PermissionType(clientv3.PermReadWrite)
	must(admin.RoleAdd(ctx, "root"))
	must(admin.RoleAdd(ctx, "app"))
	must(admin.RoleGrantPermission(ctx, "app", appPrefix, clientv3.GetPrefixRangeEnd(appPrefix), readWrite))
	must(admin.UserAdd(ctx, byPassword.user, byPassword.password))
	must(admin.UserGrantRole(ctx, byPassword.user, "app"))
	for user, role := range map[string]string{root.certificate: "root", byCertificate.certificate: "app"} {
		must(admin.UserAddWithOptions(ctx, user, "", &clientv3.UserAddOptions{NoPassword: true}))
		must(admin.UserGrantRole(ctx, user, role))
	}
	must(admin.AuthEnable(ctx))

	await(t, "a member leads", func() bool {
		c.leader = slices.IndexFunc(memberURLs(), func(url string) bool {
			status, err := admin.Status(ctx, url)
			return err == nil && status.Leader == status.Header.MemberId
		})
		return c.leader >= 0
	})
	return ctx, c
}

func (c *securedCluster) dial(as login, urls ...string) *clientv3.Client {
	tls, err := transport.TLSInfo{
		TrustedCAFile: filepath.Join(*certificates, "ca.crt"),
		CertFile:      filepath.Join(*certificates, as.certificate+".crt"),
		KeyFile:       filepath.Join(*certificates, as.certificate+".key"),
	}.ClientConfig()
	require.NoError(c.t, err)
	client, err := clientv3.New(clientv3.Config{
		Endpoints: urls, TLS: tls, Username: as.user, Password: as.password,
		DialTimeout: hang, Logger: zap.NewNop(),
	})
	require.NoError(c.t, err)
	c.t.Cleanup(func() { client.Close() })
	return client
}

// connect returns a client of the leader, after checking that permissions apply to it.
func (c *securedCluster) connect(as login) *clientv3.Client {
	client := c.dial(as, memberURLs()[c.leader])
	_, err := client.Get(c.t.Context(), "forbidden")
	require.ErrorIs(c.t, err, rpctypes.ErrPermissionDenied)
	c.clients = append(c.clients, client)
	return client
}

// killLeader returns when all clients are served again.
func (c *securedCluster) killLeader() {
	pid, err := strconv.Atoi(strings.Split(*pids, ",")[c.leader])
	require.NoError(c.t, err)
	require.NoError(c.t, syscall.Kill(pid, syscall.SIGKILL))
	for _, client := range c.clients {
		client.SetEndpoints(memberURLs()...)
	}
	for _, client := range c.clients {
		awaitRead(c.t, client, appPrefix)
	}
}
