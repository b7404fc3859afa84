// Runs a load in a closed or an open loop, and computes its figures.

package main

import (
	"context"
	"math"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	warmUp           = 150 * time.Millisecond
	openLoopInterval = 10 * time.Millisecond
)

// A load is a prepared scenario. Only operation is required.
type load struct {
	operation  func(context.Context, *client)
	limit      int    // the most operations, including those of the warm-up; 0 for no limit
	drain      func() // waits for the effects of the operations, as part of the measurement
	background func() // makes the loop an open one, which lasts until this returns
	verify     func() // runs after the measurement

	stateBytes *[]int64 // sizes of the state that the scenario has noted, complete after verify
}

// bench/README.md describes these fields.
type figures struct {
	OK          int              `json:"ok"`
	Seconds     float64          `json:"seconds"`
	Throughput  float64          `json:"throughput_per_s"`
	Latency     map[string]int64 `json:"latency_us"`
	CPU         float64          `json:"cpu_us"`
	DriverCores float64          `json:"driver_cores"`
	Elections   uint64           `json:"elections"`
	StateBytes  *[]int64         `json:"state_bytes,omitempty"`
}

func (r *run) measure(l load, members processes) figures {
	limit := math.MaxInt
	if l.limit > 0 {
		limit = l.limit
	}
	limit -= len(r.closedLoop(l, warmUp, limit/10))
	members.waitUntilIdle()

	self := processes{os.Getpid()}
	_, firstTerm := r.connections.position()
	membersBefore, selfBefore, start := members.cpuTime(), self.cpuTime(), time.Now()
	var latencies []time.Duration
	if l.background == nil {
		latencies = r.closedLoop(l, r.duration, limit)
	} else {
		latencies = r.openLoop(l)
	}
	seconds, selfUsed := time.Since(start).Seconds(), self.cpuTime()-selfBefore
	members.waitUntilIdle() // deferred work counts towards the load that caused it
	membersUsed := members.cpuTime() - membersBefore
	_, lastTerm := r.connections.position()

	r.verifyWrites(r.connections)
	if l.verify != nil {
		l.verify()
	}
	count := len(latencies)
	if count == 0 {
		fail("no operation began within %v", r.duration)
	}
	slices.Sort(latencies)
	percentile := func(p int) int64 { return latencies[min(count*p/100, count-1)].Microseconds() }
	return figures{
		OK:          count,
		Seconds:     seconds,
		Throughput:  float64(count) / seconds,
		Latency:     map[string]int64{"p50": percentile(50), "p99": percentile(99), "max": percentile(100)},
		CPU:         float64(membersUsed.Microseconds()) / float64(count),
		DriverCores: selfUsed.Seconds() / seconds,
		Elections:   lastTerm - firstTerm,
		StateBytes:  l.stateBytes,
	}
}

// perform runs one operation, and returns its latency from the time when it was due.
func (l load) perform(c *client, due time.Time) time.Duration {
	ctx, cancel := context.WithTimeout(untimed, c.timeout)
	defer cancel()
	l.operation(ctx, c)
	return time.Since(due)
}

func (r *run) closedLoop(l load, duration time.Duration, limit int) []time.Duration {
	var started atomic.Int64
	end := time.Now().Add(duration)
	latencies := make([][]time.Duration, len(r.clients))
	inParallel(len(r.clients), len(r.clients), func(i int) {
		for time.Now().Before(end) && started.Add(1) <= int64(limit) {
			latencies[i] = append(latencies[i], l.perform(r.clients[i], time.Now()))
		}
	})
	if l.drain != nil {
		l.drain()
	}
	return slices.Concat(latencies...)
}

// openLoop gives each operation a new client. They use the second connection, and the background the first.
func (r *run) openLoop(l load) (latencies []time.Duration) {
	var (
		isDone  atomic.Bool
		pending sync.WaitGroup
		mutex   sync.Mutex
	)
	go func() {
		l.background()
		isDone.Store(true)
	}()
	start := time.Now()
	for id := 0; !isDone.Load(); id++ {
		due := start.Add(time.Duration(id) * openLoopInterval)
		time.Sleep(time.Until(due))
		pending.Add(1)
		go func() {
			defer pending.Done()
			latency := l.perform(&client{Client: r.connections.at(1), id: id, timeout: time.Minute}, due)
			mutex.Lock()
			defer mutex.Unlock()
			latencies = append(latencies, latency)
		}()
	}
	pending.Wait()
	return latencies
}
