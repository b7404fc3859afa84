// The CPU time of processes, from Linux's clocks. /proc has it only in steps of 10 ms.

package main

import (
	"time"

	"golang.org/x/sys/unix"
)

const (
	idleWindow  = 110 * time.Millisecond // includes one heartbeat
	idleCPUTime = 12 * time.Millisecond
	idleWaitMax = 5 * time.Second
)

type processes []int

// cpuClock is clock_getcpuclockid(3).
func cpuClock(pid int) int32 { return int32(^pid<<3 | 2) }

func (pids processes) cpuTime() (total time.Duration) {
	for _, pid := range pids {
		var used unix.Timespec
		if err := unix.ClockGettime(cpuClock(pid), &used); err != nil {
			fail("cannot read the CPU time of process %d: %v", pid, err)
		}
		total += time.Duration(used.Nano())
	}
	return total
}

func (pids processes) waitUntilIdle() {
	for end := time.Now().Add(idleWaitMax); time.Now().Before(end); {
		before := pids.cpuTime()
		time.Sleep(idleWindow)
		if pids.cpuTime()-before < idleCPUTime {
			return
		}
	}
}
