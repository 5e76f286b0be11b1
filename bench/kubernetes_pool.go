//go:build linux

package bench

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/timing/retry"
	"trivet/test/kit/kubetest"
)

const (
	// poolCallers is the number of keep-alive connections. Half of the callers match the filter.
	poolCallers = 16
	// poolPause is the time between the requests of a caller.
	poolPause = 10 * time.Millisecond
	// poolPhase is the number of responses before a filter starts, and before it stops.
	poolPhase = 50 * poolCallers
	// poolTimeout is the time after which a request has failed.
	poolTimeout = 3 * time.Second
)

// A busyPool sends POST requests, which are never retried, on connections that it keeps.
type busyPool struct {
	// app and laptop count responses, and failed the failed requests that match no filter.
	app, laptop, failed atomic.Int64
}

// measurePool starts and restarts a filter behind a keep-alive pool under load.
func (b *kubernetesBench) measurePool(ctx context.Context) error {
	if b.Runs <= 0 {
		return nil
	}
	var first, restarted []float64
	var failed int64
	for range b.Runs {
		var pool busyPool
		stop := pool.start(ctx, b)
		seconds, err := b.timeFilters(ctx, &pool)
		stop()
		if err != nil {
			return fmt.Errorf("busy pool: %w", err)
		}
		first, restarted, failed = append(first, seconds[0]), append(restarted, seconds[1]), failed+pool.failed.Load()
		fmt.Fprintf(b.Progress, "busy pool: %.2f s, %.2f s after a restart; %d of %d other requests failed\n",
			seconds[0], seconds[1], pool.failed.Load(), pool.app.Load())
		// The ports of the old pods stay on the routing path for minutes.
		for _, args := range [][]string{{"delete", "pods", "-l", "app=web"}, {"rollout", "status", "deployment/web", "--timeout=2m"}} {
			if _, err := b.cluster.Kubectl(ctx, nil, append([]string{"-n", "bench"}, args...)...); err != nil {
				return err
			}
		}
	}
	const what = "command to first matching request"
	b.addLimit("busy pool: "+what+", median s", b.res.Add("busy pool", what, "s", first).Median, 5)
	b.res.Add("busy pool, restart", what, "s", restarted)
	b.addLimit("busy pool: failed requests of other callers", float64(failed), 1)
	return nil
}

// timeFilters runs the same filter twice, and returns the seconds until each got a request.
func (b *kubernetesBench) timeFilters(ctx context.Context, pool *busyPool) (seconds [2]float64, _ error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	await := func(counter *atomic.Int64, more int64) error {
		for want := counter.Load() + more; counter.Load() < want; {
			if err := retry.Sleep(ctx, time.Millisecond); err != nil {
				return err
			}
		}
		return nil
	}
	for i := range seconds {
		if err := await(&pool.app, poolPhase); err != nil {
			return seconds, fmt.Errorf("wait for the application: %w", err)
		}
		running, interrupt := context.WithCancel(ctx)
		cmd := b.command(running, "intercept", "web", "-p", b.localPort, "--header", "x-dev=me", "--quiet")
		start := time.Now()
		if err := b.cluster.Net(kubetest.Laptop).Do(cmd.Start); err != nil {
			interrupt()
			return seconds, err
		}
		err := await(&pool.laptop, 1)
		seconds[i] = time.Since(start).Seconds()
		if err == nil {
			err = await(&pool.laptop, poolPhase) // until every connection has moved
		}
		interrupt()
		_ = cmd.Wait()
		if err != nil {
			return seconds, fmt.Errorf("wait for matching requests: %w", err)
		}
	}
	return seconds, nil
}

// start runs the callers until stop is called.
func (p *busyPool) start(ctx context.Context, b *kubernetesBench) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	transport := &http.Transport{DialContext: b.cluster.Dialer(kubetest.Node1), MaxIdleConnsPerHost: poolCallers}
	var wg sync.WaitGroup
	for i := range poolCallers {
		dev := []string{"me", "other"}[i%2]
		wg.Go(func() {
			for retry.Sleep(ctx, poolPause) == nil {
				// At first, the Service may still lead to a deleted pod.
				warm := p.app.Load() >= poolPhase
				switch body := post(ctx, transport, b.url, dev); {
				case body == "app":
					p.app.Add(1)
				case dev == "me" && body == "laptop":
					p.laptop.Add(1)
				case dev != "me" && warm && ctx.Err() == nil:
					p.failed.Add(1)
				}
			}
		})
	}
	return func() {
		cancel()
		wg.Wait()
		transport.CloseIdleConnections()
	}
}

// post returns the body of the response, or "" if the request fails.
func post(ctx context.Context, transport *http.Transport, url, dev string) string {
	ctx, cancel := context.WithTimeout(ctx, poolTimeout)
	defer cancel()
	// Without GetBody, the transport cannot send the request again.
	req, _ := http.NewRequestWithContext(ctx, http.MethodPost, url, io.NopCloser(strings.NewReader("order")))
	req.Header.Set("X-Dev", dev)
	resp, err := transport.RoundTrip(req)
	if err != nil {
		return ""
	}
	defer resp.Body.Close()
	body, _ := io.ReadAll(resp.Body)
	return string(body)
}
