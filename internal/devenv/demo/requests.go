//go:build linux

package demo

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"trivet/internal/devenv"
	"trivet/internal/retry"
)

const (
	// One of the orders fails, among ten times as many other requests.
	orders, requestsPerOrder = 25, 10
	goodOrder, badOrder      = "item=tea&quantity=2", "item=tea&quantity=0"
	orderPath                = "order"
	// roundTimeout is how long the rows of the orders may take to appear.
	roundTimeout = 10 * time.Second
)

var (
	catchArgs = []string{"requests", "catch", "-w", devenv.SampleName, "--status", "5xx"}
	// failingRoute matches the problem that "trivet top" must list.
	failingRoute = regexp.MustCompile(`(?m)^(` + devenv.SampleName + `) +(POST /order) +(4% errors: HTTP 500) +(1 of 25)$`)
	// caughtRequest matches the ID that "trivet requests catch" prints.
	caughtRequest = regexp.MustCompile(`requests replay (\S+)`)
)

func (d *demo) deployModule(ctx context.Context) (string, error) {
	if d.env.ModulesReason != "" {
		return d.env.ModulesReason, errSkipped
	}
	if _, err := d.runCLI(ctx, "module", "deploy", devenv.SampleModule); err != nil {
		return "", err
	}
	return fmt.Sprintf("the eBPF module %s runs on %s; the workload did not restart", devenv.SampleModule, d.env.Node.Name), nil
}

// sendOrders sends probes and orders, the last of which fails.
func (d *demo) sendOrders(ctx context.Context) error {
	hc := newHTTPClient()
	for i := range orders {
		for range requestsPerOrder {
			if _, err := get(ctx, hc, d.env.URLs[0]+"healthz", nil); err != nil {
				return err
			}
		}
		body, want := goodOrder, http.StatusOK
		if i == orders-1 {
			body, want = badOrder, http.StatusInternalServerError
		}
		req, err := http.NewRequestWithContext(ctx, http.MethodPost, d.env.URLs[0]+orderPath, strings.NewReader(body))
		if err != nil {
			return err
		}
		req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		resp, err := hc.Do(req)
		if err != nil {
			return err
		}
		_, err = io.Copy(io.Discard, resp.Body)
		resp.Body.Close()
		if err != nil || resp.StatusCode != want {
			return errors.Join(fmt.Errorf("the order %q got status %d, want %d", body, resp.StatusCode, want), err)
		}
	}
	return nil
}

// findFailingRoute checks that top counts each order once, and suggests the next step.
func (d *demo) findFailingRoute(ctx context.Context) (string, error) {
	if d.env.ModulesReason != "" {
		return "requires the module", errSkipped
	}
	// Other traffic on this machine can make the node lose events, so there may be more rounds.
	for {
		start := time.Now()
		if err := d.sendOrders(ctx); err != nil {
			return "", err
		}
		for sent := time.Now(); time.Since(sent) < roundTimeout; {
			out, err := d.runCLI(ctx, "top", "--since", start.Add(-roundTimeout/2).Format(time.RFC3339Nano))
			if err != nil {
				return "", err
			}
			if m := failingRoute.FindStringSubmatch(out); m != nil && strings.Contains(out, strings.Join(catchArgs, " ")) {
				return fmt.Sprintf("%s: %s, %s (%s)", m[1], m[2], m[3], m[4]), nil
			}
			if retry.Sleep(ctx, pollInterval) != nil {
				return "", fmt.Errorf("trivet top does not point at the failing route:\n%s", out)
			}
		}
	}
}

// catchRequest sends orders until the one that fails has been caught.
func (d *demo) catchRequest(ctx context.Context) (string, error) {
	var out string
	g, ctx := errgroup.WithContext(ctx)
	waiting, stop := context.WithCancel(ctx)
	g.Go(func() (err error) {
		defer stop()
		out, err = d.runCLI(ctx, catchArgs...)
		return err
	})
	g.Go(func() error {
		for retry.Sleep(waiting, pollInterval) == nil {
			if err := d.sendOrders(ctx); err != nil {
				return err
			}
		}
		return nil
	})
	if err := g.Wait(); err != nil {
		return "", err
	}
	m := caughtRequest.FindStringSubmatch(out)
	if m == nil || !strings.Contains(out, "quantity: 0") {
		return "", fmt.Errorf("trivet did not catch the order %q:\n%s", badOrder, out)
	}
	d.caught = m[1]
	return fmt.Sprintf("POST /order with the body %s, and its response", badOrder), nil
}

// replayRequest checks that the local process receives the caught request with its body.
func (d *demo) replayRequest(ctx context.Context) (string, error) {
	out, err := d.runCLI(ctx, "requests", "replay", d.caught)
	if err != nil {
		return "", err
	}
	if !strings.Contains(out, backendLocal+", POST /order "+badOrder) {
		return "", fmt.Errorf("the local process did not answer the order %q:\n%s", badOrder, out)
	}
	return "the local process received POST /order with " + badOrder, nil
}
