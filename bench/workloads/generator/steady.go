// The scenario "steady": phases of load like Kubernetes', at fixed rates. steady.py sends each phase as a line
// of JSON, and gets a line back when it has ended. Failed requests are recorded, and do not end the program.

package main

import (
	"bytes"
	"context"
	"encoding/csv"
	"encoding/json"
	"errors"
	"io"
	"math/rand/v2"
	"os"
	"runtime"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

const (
	fillAttempts     = 30
	leaseInterval    = 5 * time.Second
	compactInterval  = 20 * time.Second
	relistInterval   = 5 * time.Second
	backupBytesPerS  = 125e6 // a gigabit link
	aFollower        = 1
	theOtherFollower = 2
)

var epoch = time.Now()

type phase struct {
	Rate, Seconds float64
	Activity      string // "fill", or what runs beside the requests
	Samples       string // the file for them
}

// A recorder keeps a sample of each request, as the CSV that samples.py reads.
type recorder struct {
	mutex   sync.Mutex
	rows    bytes.Buffer
	writer  *csv.Writer
	timeout time.Duration
}

func newRecorder(timeout time.Duration) *recorder {
	r := &recorder{timeout: timeout}
	r.writer = csv.NewWriter(&r.rows)
	return r
}

func (r *recorder) record(kind string, member int, due time.Time, err error) {
	microseconds := func(t time.Time) string { return strconv.FormatInt(t.Sub(epoch).Microseconds(), 10) }
	row := []string{kind, strconv.Itoa(member), microseconds(due), microseconds(time.Now()), ""}
	if err != nil {
		row[4] = err.Error()
	}
	r.mutex.Lock()
	defer r.mutex.Unlock()
	check(r.writer.Write(row))
}

// attempt sends a request, records it, and returns whether it succeeded.
func (r *recorder) attempt(kind string, q request, send func(context.Context, request) error) bool {
	ctx, cancel := context.WithDeadline(untimed, q.due.Add(r.timeout))
	defer cancel()
	err := send(ctx, q)
	r.record(kind, q.member, q.due, err)
	return err == nil
}

// save moves the samples into a file.
func (r *recorder) save(path string) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.writer.Flush()
	check(os.WriteFile(path, r.rows.Bytes(), 0o600))
	r.rows.Reset()
}

func runPhases(r *run) {
	runtime.GOMAXPROCS(runtime.NumCPU() + 1) // sleepUntil occupies one
	k := newKubernetes(r)
	random := rand.New(rand.NewPCG(1, 1)) // both systems get the same requests
	term := k.term()
	for input := json.NewDecoder(os.Stdin); input.More(); {
		var p phase
		check(input.Decode(&p))
		start, result := time.Now(), map[string]any{}
		if p.Activity == "fill" {
			k.fill(k.nodes, random)
			k.fill(k.pods, random)
			result["seconds"] = time.Since(start).Seconds()
			k.start(random)
		} else {
			k.offer(p, random, result)
			result["seconds"] = time.Since(start).Seconds()
			k.awaitWatchers()
		}
		previous := term
		term = k.term()
		result["elections"] = term - previous
		k.save(p.Samples)
		check(json.NewEncoder(os.Stdout).Encode(result))
	}
}

func (k *kubernetes) fill(objects *resource, random *rand.Rand) {
	order := random.Perm(objects.keys)
	inParallel(len(order), len(k.clients), func(i int) {
		for range fillAttempts {
			if k.attempt("write", k.request(i, time.Now(), order[i]), objects.create) {
				return
			}
			time.Sleep(100 * time.Millisecond)
		}
		fail("a put of the fill failed %d times", fillAttempts)
	})
}

// offer sends requests as a Poisson process, and returns when all have ended.
func (k *kubernetes) offer(p phase, random *rand.Rand, result map[string]any) {
	var pending sync.WaitGroup
	spawn := func(do func()) {
		pending.Add(1)
		go func() { defer pending.Done(); do() }()
	}
	start, length := time.Now(), seconds(p.Seconds)
	end := start.Add(length)
	repeat := func(kind string, member int, interval time.Duration, send func(context.Context, request) error) {
		for due := start.Add(min(interval, length) / 2); due.Before(end); due = due.Add(interval) {
			spawn(func() {
				time.Sleep(time.Until(due))
				k.attempt(kind, k.request(member, due, 0), send)
			})
		}
	}
	repeat("grant", 0, leaseInterval, k.replaceEventLease)
	repeat("compact", 0, compactInterval, k.compact)
	switch p.Activity {
	case "relist":
		repeat("relist", theOtherFollower, relistInterval, k.relist)
	case "backup":
		spawn(func() { result["backup"] = k.backup(end) })
	}
	for due := start; p.Rate > 0 && due.Before(end); due = due.Add(seconds(random.ExpFloat64() / p.Rate)) {
		kind, n, send := k.draw(random)
		q := k.request(random.IntN(len(k.connections)), due, n)
		sleepUntil(due)
		spawn(func() {
			k.record("lag", q.member, due, nil)
			k.attempt(kind, q, send)
		})
	}
	time.Sleep(time.Until(end))
	pending.Wait()
}

// backup downloads a snapshot until it is complete, or until the end of the phase.
func (k *kubernetes) backup(end time.Time) map[string]any {
	connection := dial(k.connections.at(aFollower).Endpoints()[0], nil)
	defer connection.Close()
	ctx, cancel := context.WithDeadline(untimed, end)
	defer cancel()
	start, total := time.Now(), 0.0
	snapshot, err := connection.Snapshot(ctx)
	for err == nil {
		var count int64
		count, err = io.CopyN(io.Discard, snapshot, 1<<20)
		total += float64(count)
		time.Sleep(time.Until(start.Add(seconds(total / backupBytesPerS))))
	}
	isComplete := errors.Is(err, io.EOF)
	if !isComplete && time.Now().Before(end) {
		k.record("backup", aFollower, start, err)
	}
	return map[string]any{"mib": total / (1 << 20), "seconds": time.Since(start).Seconds(), "complete": isComplete}
}

func seconds(count float64) time.Duration { return time.Duration(count * float64(time.Second)) }

// sleepUntil is more precise than time.Sleep, whose error would be a large part of a short latency.
func sleepUntil(due time.Time) {
	for time.Now().Before(due) {
		left := unix.NsecToTimespec(time.Until(due).Nanoseconds())
		_ = unix.Nanosleep(&left, nil) // the loop resumes an interrupted sleep
	}
}
