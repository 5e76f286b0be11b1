//go:build linux

package debug_test

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"

	"trivet/node/debug"
	"trivet/node/debug/logtree"
)

func TestFollowRestartsSource(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		runs := 0
		debug.Follow(ctx, "test", func(ctx context.Context, tree *logtree.Tree) error {
			runs++
			switch runs {
			case 1:
				return errors.New("no runtime")
			case 2:
				panic("planted")
			case 3:
				tree.Append(logtree.Raw("containers.a", "x", 0))
				cancel()
			}
			<-ctx.Done()
			return nil
		}, logtree.New(logtree.Config{}), slog.New(slog.DiscardHandler))
		if runs != 3 {
			t.Errorf("source ran %d times, want 3", runs)
		}
	})
}
