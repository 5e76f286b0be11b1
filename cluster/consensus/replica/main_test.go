//go:build linux

package replica

import (
	"context"
	"testing"
	"time"

	"go.uber.org/goleak"

	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// testTimeout is reached only by failing tests.
const testTimeout = 30 * time.Second

func testContext(t testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
	t.Cleanup(cancel)
	return ctx
}

// put is a command that writes a configuration key.
func put(key string, value []byte) *commandv1.Command {
	return &commandv1.Command{
		Version: fsm.CommandVersion,
		Op:      &commandv1.Command_PutConfig{PutConfig: &commandv1.PutConfig{Key: key, Value: value}},
	}
}
