//go:build e2e

package compose

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/metadata"

	"trivet/cluster/consensus/engine"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

const (
	writers       = 2
	writeInterval = 40 * time.Millisecond
	writeTimeout  = 10 * time.Second
	// recoveryTimeout limits the wait for writes to resume after a fault.
	recoveryTimeout = 30 * time.Second
)

// writeLoad continuously writes unique configuration keys.
type writeLoad struct {
	stop context.CancelFunc
	wg   sync.WaitGroup

	mu    sync.Mutex
	acked []string // guarded by mu; keys whose write was acknowledged
	epoch int      // guarded by mu
	since int      // guarded by mu; acknowledged writes that began in this epoch
}

// startWrites runs the writers until the test ends.
func startWrites(t testing.TB, api operatorsvc.OperatorClient) *writeLoad {
	ctx, cancel := context.WithCancel(context.Background())
	w := &writeLoad{stop: cancel}
	for n := range writers {
		w.wg.Go(func() { w.write(ctx, api, n) })
	}
	t.Cleanup(w.close)
	return w
}

func (w *writeLoad) close() {
	w.stop()
	w.wg.Wait()
}

func (w *writeLoad) write(ctx context.Context, api operatorsvc.OperatorClient, writer int) {
	tick := time.NewTicker(writeInterval)
	defer tick.Stop()
	for n := 0; ; n++ {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
		key := fmt.Sprintf("write-%d-%d", writer, n)
		w.mu.Lock()
		epoch := w.epoch
		w.mu.Unlock()
		call, cancel := context.WithTimeout(ctx, writeTimeout)
		_, err := api.PutConfig(call, &operatorv1.PutConfigRequest{Key: key, Value: []byte(key)})
		cancel()
		if err != nil {
			continue // unacknowledged writes may be lost
		}
		w.mu.Lock()
		w.acked = append(w.acked, key)
		if epoch == w.epoch {
			w.since++
		}
		w.mu.Unlock()
	}
}

// awaitProgress waits until several writes begun after the call are acknowledged.
func (w *writeLoad) awaitProgress(t testing.TB, when string) {
	t.Helper()
	const want = 20
	w.mu.Lock()
	w.epoch++
	w.since = 0
	w.mu.Unlock()
	wait.For(t, recoveryTimeout, "writes are acknowledged "+when, func() error {
		w.mu.Lock()
		defer w.mu.Unlock()
		if w.since < want {
			return fmt.Errorf("only %d of %d", w.since, want)
		}
		return nil
	})
}

// verify stops the writers and checks that server has every acknowledged write.
func (w *writeLoad) verify(t testing.TB, server string, api operatorsvc.OperatorClient) {
	t.Helper()
	w.close()
	ctx := metadata.AppendToOutgoingContext(harness.Deadline(t, waitTimeout), engine.MetaConsistency, "linearizable")
	for _, key := range w.acked {
		got, err := api.GetConfig(ctx, &operatorv1.GetConfigRequest{Key: key})
		if err != nil || string(got.GetValue()) != key {
			t.Fatalf("%s lost the acknowledged write of %s: %q, %v", server, key, got.GetValue(), err)
		}
	}
}
