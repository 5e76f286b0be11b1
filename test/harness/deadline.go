package harness

import (
	"context"
	"testing"
	"time"
)

// Deadline is a context that ends with the test or after d.
func Deadline(t testing.TB, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	t.Cleanup(cancel)
	return ctx
}
