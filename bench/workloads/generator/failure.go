// Failures that make the figures worthless, and so end the program.

package main

import (
	"fmt"
	"os"
)

func fail(format string, arguments ...any) {
	fmt.Fprintf(os.Stderr, format+"\n", arguments...)
	os.Exit(1)
}

func check(err error) {
	if err != nil {
		fail("%v", err)
	}
}

func must[T any](result T, err error) T {
	check(err)
	return result
}

// expect verifies a property of a reply.
func expect(holds bool, property string) {
	if !holds {
		fail("wrong reply: expected that %s", property)
	}
}
