//go:build linux

package harness

import (
	"context"
	"testing"
	"time"
)

// Deadline returns a context that is canceled after d or when the test ends.
func Deadline(t testing.TB, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	t.Cleanup(cancel)
	return ctx
}
