//go:build linux

package bench

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"trivet/dev/devenv"
	"trivet/internal/http/http1"
	"trivet/internal/timing/retry"
)

// The baselines of the filter cases. Each takes the node's place in front of the sample.
const (
	subjectNginx        = "nginx"
	subjectReverseProxy = "ReverseProxy"
)

const (
	filterCount = 50
	// filterCallers is the number of requests in flight.
	filterCallers = 32
	// The first filter matches matchedDeveloper, and none matches otherDeveloper.
	matchedDeveloper, otherDeveloper = "dev-0", "dev-x"
	filterBaggage                    = "tenant=acme,trivet=" + otherDeveloper
)

// filterKinds are the flags that the filters use in turn. Requests have all these
// headers, so that every filter has a value to examine.
var filterKinds = []string{
	"--header=x-dev=dev-%d", "--header=x-dev=^dev-%d-[a-z]+$", "--key=dev-%d", "--route=/api/dev-%d/*",
}

func filterSuites(window time.Duration) []tunnelSuite {
	cpu := roleNode.metric(metricCPUPerRequest)
	suite := func(protocol, baseline string, limit float64, load tunnelLoad) tunnelSuite {
		return tunnelSuite{
			name: "filter-" + protocol, nginx: true, filtered: true, others: []string{baseline}, programs: []string{"nginx"},
			metrics: []column{{cpu, "us"}, {metricRate, "/s"}},
			cases:   []tunnelCase{{"filter, unmatched " + protocol, load, []targetSpec{atMost(cpu, limit).times(baseline)}}},
		}
	}
	return []tunnelSuite{
		suite("HTTP", subjectNginx, 1.5, sendUnmatchedHTTP(window)),
		suite("gRPC", subjectReverseProxy, 1, sendUnmatchedGRPC(window)),
	}
}

func (t *testbed) startFilters(ctx context.Context) error {
	for i := range filterCount {
		name := fmt.Sprint("filter-", i)
		p := t.addProcess(t.localHost, name, t.exe, "intercept", devenv.SampleName, "--name", name,
			"--port", formatPort(t.addrs[0])+":"+devenv.SamplePort, fmt.Sprintf(filterKinds[i%len(filterKinds)], i))
		p.Env = []string{t.config}
		if _, err := startAndMatch(ctx, p, interceptActive); err != nil {
			return err
		}
	}
	return retry.Sleep(ctx, 2*settleTime)
}

// A sendFunc sends a request that names a developer. It returns an error unless the
// response has the expected text, which is usually the sample's.
type sendFunc func(developer string) error

func sendUnmatchedHTTP(window time.Duration) tunnelLoad {
	return func(ctx context.Context, t *testbed) (measurement, error) {
		var callers []sendFunc
		for range filterCallers {
			conn, err := t.entryHost.dial(t.entry)
			if err != nil {
				return nil, err
			}
			defer conn.Close()
			_ = conn.SetDeadline(time.Now().Add(window + answerTimeout))
			callers = append(callers, newHTTPCaller(conn, devenv.SampleAnswer))
		}
		return t.measureUnmatched(ctx, callers, window)
	}
}

func newHTTPCaller(conn io.ReadWriter, answer string) sendFunc {
	const request = "GET /api/cart?id=1 HTTP/1.1\r\nHost: shop\r\nUser-Agent: trivet-bench\r\nAccept: */*\r\n" +
		"Baggage: " + filterBaggage + "\r\nX-Dev: %s\r\n\r\n"
	in, resp, message := http1.NewReader(conn), new(http1.Response), new(bytes.Buffer)
	return func(developer string) error {
		if _, err := fmt.Fprintf(conn, request, developer); err != nil {
			return err
		}
		if err := in.ReadResponse(resp); err != nil {
			return err
		}
		message.Reset()
		err := in.CopyMessage(message, resp.BodyLength(false))
		if err == nil && !bytes.Contains(message.Bytes(), []byte(answer)) {
			return fmt.Errorf("unexpected response %q", message)
		}
		return err
	}
}

func sendUnmatchedGRPC(window time.Duration) tunnelLoad {
	return func(ctx context.Context, t *testbed) (measurement, error) {
		conn, err := grpc.NewClient("passthrough:///"+t.entry, grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
				return t.entryHost.dialContext(ctx, address)
			}))
		if err != nil {
			return nil, err
		}
		defer conn.Close()
		ctx, cancel := context.WithTimeout(ctx, window+answerTimeout)
		defer cancel()
		send := func(developer string) error {
			ctx := metadata.AppendToOutgoingContext(ctx, "baggage", filterBaggage, "x-dev", developer)
			_, err := healthpb.NewHealthClient(conn).Check(ctx, new(healthpb.HealthCheckRequest))
			return err
		}
		return t.measureUnmatched(ctx, slices.Repeat([]sendFunc{send}, filterCallers), window)
	}
}

// measureUnmatched measures the CPU time of all processes of the node, or of its stand-in.
func (t *testbed) measureUnmatched(ctx context.Context, callers []sendFunc, window time.Duration) (measurement, error) {
	if _, err := sendUnmatched(ctx, callers, window/5); err != nil { // warms up
		return nil, err
	}
	before, beforeErr := t.usage()
	requests, err := sendUnmatched(ctx, callers, window)
	after, afterErr := t.usage()
	if err := errors.Join(beforeErr, err, afterErr); err != nil {
		return nil, err
	}
	for _, send := range callers {
		if t.subject == subjectTrivet && send(matchedDeveloper) == nil {
			return nil, errors.New("a connection bypassed the filters")
		}
	}
	cpu := after[roleNode].cpu - before[roleNode].cpu
	return measurement{
		metricRate:                           requests / window.Seconds(),
		roleNode.metric(metricCPUPerRequest): float64(cpu.Microseconds()) / requests,
	}, nil
}

// sendUnmatched runs all callers for d and returns the number of requests.
func sendUnmatched(ctx context.Context, callers []sendFunc, d time.Duration) (float64, error) {
	ctx, cancel := context.WithTimeout(ctx, d)
	defer cancel()
	var (
		g        errgroup.Group
		requests atomic.Int64
	)
	for _, send := range callers {
		g.Go(func() (err error) {
			for ; err == nil && ctx.Err() == nil; requests.Add(1) {
				err = send(otherDeveloper)
			}
			return err
		})
	}
	err := g.Wait()
	return float64(requests.Load()), err
}
