// The load generator of bench/workloads. It measures one scenario on one cluster through etcd's Go client,
// verifies the replies, and prints the figures as JSON. A failed request or a wrong reply ends it with status 1.
// The scenario "steady" differs: see steady.go.
package main

import (
	"encoding/json"
	"flag"
	"os"
	"runtime/debug"
	"strconv"
	"strings"
	"time"
)

// A run is the cluster under load, the keys that the load uses, and the shape of the load.
type run struct {
	*keyspace
	clients     []*client
	connections connections
	duration    time.Duration
	rewrites    int
}

func main() {
	var (
		endpoints   = flag.String("endpoints", "", "comma-separated URLs, the leader's first")
		pids        = flag.String("pids", "", "comma-separated process ids of all members")
		tlsDir      = flag.String("tls", "", "a directory with ca.crt, member.crt and member.key")
		connections = flag.Int("connections", 3, "connections, assigned to the endpoints in turn")
		clients     = flag.Int("clients", 64, "concurrent clients, assigned to the connections in turn")
		timeouts    = flag.String("timeouts", "60s", "comma-separated timeouts, assigned to the clients in turn")
		duration    = flag.Duration("duration", time.Second, "length of the measurement")
		prefix      = flag.String("prefix", "/kv/", "prefix of the keys")
		keys        = flag.Int("keys", 1000, "number of keys")
		valueBytes  = flag.Int("value-bytes", 256, "size of a value, at least 8")
		isJSON      = flag.Bool("json", false, "cut the values from JSON text, instead of random bytes")
		rewrites    = flag.Int("rewrites", 0, "how often list-10 writes all keys beforehand")
	)
	flag.Parse()
	prepare, isKnown := scenarios[flag.Arg(0)]
	isSteady := flag.Arg(0) == "steady"
	if !isKnown && !isSteady {
		fail("no such scenario: %q", flag.Arg(0))
	}
	debug.SetGCPercent(400) // leaves more CPU time to the servers

	r := &run{
		keyspace:    newKeyspace(*prefix, *keys, always(*valueBytes)),
		connections: connect(strings.Split(*endpoints, ","), *connections, *tlsDir),
		duration:    *duration,
		rewrites:    *rewrites,
	}
	if *isJSON {
		r.useJSON()
	}
	r.clients = newClients(r.connections, *clients, parseList(*timeouts, time.ParseDuration))
	if isSteady {
		runPhases(r)
		return
	}
	figures := r.measure(prepare(r), parseList(*pids, strconv.Atoi))
	check(json.NewEncoder(os.Stdout).Encode(figures))
}

func parseList[T any](text string, parse func(string) (T, error)) (items []T) {
	for _, word := range strings.Split(text, ",") {
		items = append(items, must(parse(word)))
	}
	return items
}
