//go:build linux

package engine

import (
	"testing"
	"testing/synctest"
	"time"

	"k8s.io/utils/lru"
)

func TestLargeCommandsArePaidInFull(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const limit, size, commands = 1 << 20, 4 << 20, 10
		b, start := budgets{byTenant: lru.New(1)}, time.Now()
		for range commands {
			if err := b.spend(t.Context(), "mallory", size, limit); err != nil {
				t.Fatal(err)
			}
		}
		if took, want := time.Since(start), (commands-1)*size/limit*time.Second; took < want {
			t.Errorf("the commands took %s on the bubble's clock, want at least %s", took, want)
		}
	})
}
