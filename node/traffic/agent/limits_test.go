//go:build linux

package agent

import (
	"bufio"
	"context"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"runtime"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
	"weak"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/fairshare"
	"trivet/node/traffic/forward"
	"trivet/node/workload"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/fakemanager"
	"trivet/test/kit/wait"
)

func newPoolOfFiles(n int64) *fairshare.Pool {
	return fairshare.NewPool(fairshare.Cost{Bytes: 1 << 30, Files: n}, 1)
}

// A filteredPod has the filter x-dev=me, and servers that answer "app" and "laptop".
type filteredPod struct {
	*fixture
	client *nativeClient
	meter  *forward.Meter
}

func newFilteredPod(t *testing.T, namespace string, cfg forward.Config, change ...func(*nodev1.Intercept)) *filteredPod {
	p := &filteredPod{client: startNativeClient(t, startNamedServer(t, "laptop")), meter: forward.NewMeter()}
	cfg.Carriers, cfg.Meter = p.client.node, p.meter
	p.fixture = newFixture(t, fixtureOptions{app: startNamedServer(t, "app"), forwarder: cfg, pod: func(pod *workload.Pod) { pod.Namespace = namespace }})
	filter := func(i *nodev1.Intercept) { i.HeaderFilters = map[string]string{"x-dev": "me"} }
	p.activate(append([]func(*nodev1.Intercept){native, filter}, change...)...)
	return p
}

// get returns the body of the response to a request on a new connection.
func (r *fixture) get(field string) string {
	c := r.dial()
	defer c.Close()
	_, _ = io.WriteString(c, "GET / HTTP/1.0\r\n"+field+"\r\n\r\n")
	got, _ := io.ReadAll(c)
	_, body, _ := strings.Cut(string(got), "\r\n\r\n")
	return body
}

func TestFloodCostsOtherNamespaceNothing(t *testing.T) {
	t.Parallel()
	const files = 200
	shared := forward.Config{Resources: newPoolOfFiles(files)}
	flooded, other := newFilteredPod(t, "shop", shared), newFilteredPod(t, "bank", shared)
	var flood []net.Conn
	for range files {
		c := flooded.dial()
		_, _ = io.WriteString(c, "GET / HTTP/1.1\r\n")
		flood = append(flood, c)
	}
	flooded.awaitArmed(0)
	got := [...]string{flooded.get("A: b"), flooded.get("X-Dev: me"), other.get("A: b"), other.get("X-Dev: me")}
	if want := [...]string{"app", "app", "app", "laptop"}; got != want {
		t.Errorf("during the flood, requests reached %q, want %q", got, want)
	}
	wait.Until(t, "the owner is told", func() bool { return flooded.client.missed.Load() >= 2 })
	wait.Until(t, "doctor is told", func() bool {
		problems := flooded.meter.CheckOverloads()
		return len(problems) == 1 && problems[0].GetCritical() && strings.Contains(problems[0].GetMessage(), "shop/")
	})
	if problems := other.meter.CheckOverloads(); len(problems) > 0 || other.client.missed.Load() > 0 {
		t.Errorf("the other pod has the problems %v, and missed %d connections", problems, other.client.missed.Load())
	}

	for _, c := range flood {
		c.Close()
	}
	flooded.awaitArmed(1)
	if got := flooded.get("X-Dev: me"); got != "laptop" {
		t.Errorf("after the flood, a matching request reached %q", got)
	}
}

func TestOverloadedWholePortGoesToApplication(t *testing.T) {
	t.Parallel()
	resources := newPoolOfFiles(100)
	r := newFixture(t, fixtureOptions{forwarder: forward.Config{Resources: resources}})
	r.manager.OnTunnel(fakemanager.ForwardTo(startGreeter(t, "laptop")))
	r.activate(func(i *nodev1.Intercept) { i.Existing = killExisting })
	first := r.dial()
	expectGreeting(t, first, "laptop")
	var rivals []*fairshare.Account
	for _, tenant := range []string{"a", "b", "c", "d"} {
		rival := resources.Open(tenant)
		for rival.Take(fairshare.Cost{Files: 1}, fairshare.Urgent) {
		}
		rivals = append(rivals, rival)
	}
	r.awaitArmed(0)
	second := r.dial()
	expectGreeting(t, second, "app")
	for _, rival := range rivals {
		rival.Close()
	}
	r.awaitArmed(1)
	expectGreeting(t, r.dial(), "laptop")
	expectEcho(t, first, "still open")
	expectEcho(t, second, "still open")
}

func TestUnreadResponseTimesOut(t *testing.T) {
	t.Parallel()
	ended := make(chan struct{})
	app := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		defer close(ended)
		for block := make([]byte, 1<<16); ; {
			if _, err := w.Write(block); err != nil {
				return
			}
		}
	}))
	t.Cleanup(app.Close)
	r := newFixture(t, fixtureOptions{app: app.Listener.Addr().String(), forwarder: forward.Config{StallTimeout: time.Second}})
	r.activate(func(i *nodev1.Intercept) { i.PathFilters = []string{"/mine"} })
	_, _ = io.WriteString(r.dial(), "GET / HTTP/1.1\r\nHost: a\r\n\r\n")
	wait.Until(t, "the node gives up on the caller", func() bool { return isClosed(ended) })
}

func TestCostlyFilterIsSkipped(t *testing.T) {
	t.Parallel()
	p := newFilteredPod(t, "shop", forward.Config{}, func(i *nodev1.Intercept) { i.HeaderFilters = map[string]string{"cookie": `(?:\w?){1000}[YZ]`} })
	got := [...]string{p.get("Cookie: Z"), p.get("Cookie: " + strings.Repeat("a", 2000) + "Z")}
	if want := [...]string{"laptop", "app"}; got != want {
		t.Errorf("a short and a long cookie reached %q, want %q", got, want)
	}
	wait.Until(t, "the owner is told", func() bool { return p.client.missed.Load() == 1 })
}

func TestCostlyWiretapIsMatchedAside(t *testing.T) {
	t.Parallel()
	p := newFilteredPod(t, "shop", forward.Config{}, func(i *nodev1.Intercept) {
		i.Wiretap, i.HeaderFilters = true, map[string]string{"cookie": `(?:\w?){100}[YZ]`}
	})
	// The last exceeds even what is allowed off the request's path.
	for _, cookie := range []string{strings.Repeat("a", 2000), strings.Repeat("a", 2000) + "Z", strings.Repeat("Z", 60000)} {
		if got := p.get("Cookie: " + cookie); got != "app" {
			t.Errorf("request reached %q", got)
		}
	}
	p.awaitCount("routed", "clean", 3)
	if counts := p.meter.Sample().GetIntercepts()["client-1:one"]; counts.GetRequests() != 1 || counts.GetConnections() != 1 {
		t.Errorf("copies = %v, want one", counts)
	}
	wait.Until(t, "the owner is told", func() bool { return p.client.missed.Load() == 1 })
}

func TestUnknownOptionIsRefused(t *testing.T) {
	t.Parallel()
	for _, newer := range []func(*nodev1.Intercept){
		func(i *nodev1.Intercept) { i.ProtoReflect().SetUnknown([]byte{0xf8, 0x7f, 1}) }, // field 2047
		func(i *nodev1.Intercept) { i.Existing = 99 },
	} {
		r := newFixture(t, fixtureOptions{})
		r.manager.SetIntercepts(fakemanager.NewIntercept("client-1", "one", "echo", newer))
		r.expectRejection("does not support an option")
	}
}

func TestThrottledRequestsSkipFilters(t *testing.T) {
	t.Parallel()
	resources := fairshare.NewPool(fairshare.Cost{Bytes: 1 << 30, Files: 1000}, 0.1)
	p := newFilteredPod(t, "shop", forward.Config{Resources: resources})
	open := p.dial()
	responses := bufio.NewReader(open)
	ask := func() string {
		_, _ = io.WriteString(open, "GET / HTTP/1.1\r\nHost: a\r\nX-Dev: me\r\n\r\n")
		resp, err := http.ReadResponse(responses, nil)
		if err != nil {
			t.Fatal(err)
		}
		defer resp.Body.Close()
		body, _ := io.ReadAll(resp.Body)
		return string(body)
	}
	if got := ask(); got != "laptop" {
		t.Fatalf("before the flood, a matching request reached %q", got)
	}

	ctx, cancel := context.WithCancel(t.Context())
	var flood sync.WaitGroup
	defer flood.Wait()
	defer cancel()
	flood.Go(func() {
		for rival, sibling := resources.Open("bank"), resources.Open((&workload.Pod{Namespace: "shop"}).Tenant()); ctx.Err() == nil; {
			rival.Spend(time.Nanosecond)
			sibling.Spend(300 * time.Millisecond)
		}
	})
	wait.Until(t, "the pod is overloaded", func() bool { return p.get("A: b") == "app" && len(p.meter.CheckOverloads()) > 0 })
	if got := ask(); got != "app" {
		t.Errorf("while throttled, a matching request reached %q", got)
	}
}

func TestCopiesAreChargedUntilTheirClientEndsThem(t *testing.T) {
	t.Parallel()
	const copies, least = 20, 16 << 10
	answered, done := make(chan struct{}, copies), make(chan struct{})
	laptop := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		conn, _, err := http.NewResponseController(w).Hijack()
		if err != nil {
			return
		}
		defer conn.Close()
		_, _ = io.WriteString(conn, "HTTP/1.1 204 No Content\r\n\r\n")
		_, _ = io.Copy(io.Discard, conn)
		answered <- struct{}{}
		<-done
	}))
	defer laptop.Close()
	defer close(done)
	resources := newPoolOfFiles(1000)
	cfg := forward.Config{Resources: resources, Carriers: startNativeClient(t, laptop.Listener.Addr().String()).node}
	r := newFixture(t, fixtureOptions{app: startNamedServer(t, "app"), forwarder: cfg})
	r.activate(native, func(i *nodev1.Intercept) { i.Wiretap, i.HeaderFilters = true, map[string]string{"x-dev": "me"} })
	caller := r.dial()
	defer caller.Close()
	_, _ = io.WriteString(caller, strings.Repeat("GET / HTTP/1.1\r\nHost: a\r\nX-Dev: me\r\n\r\n", copies))
	for range copies {
		<-answered
	}
	if used, _ := resources.Usage(); used.Bytes < copies*least {
		t.Errorf("%d copies that the client keeps open are charged %d bytes", copies, used.Bytes)
	}
}

func TestConnectionPaysForThePodOfItsAgent(t *testing.T) {
	t.Parallel()
	const specBytes = 1 << 20
	resources := newPoolOfFiles(100)
	usage := func() int64 {
		runtime.GC()
		used, _ := resources.Usage()
		return used.Bytes
	}
	r := newFixture(t, fixtureOptions{forwarder: forward.Config{Resources: resources}, pod: withSpecOfSize(specBytes)})
	r.manager.OnTunnel(fakemanager.ForwardTo(startGreeter(t, "laptop")))
	r.activate()
	conn := r.dial()
	expectGreeting(t, conn, "laptop")
	if err := r.agent.Retire(t.Context()); err != nil {
		t.Fatal(err)
	}
	r.stopSync()
	agent := weak.Make(r.agent)
	r.agent = nil
	wait.Until(t, "the agent and its intercepts are collected", func() bool {
		runtime.GC()
		return agent.Value() == nil
	})
	if got := usage(); got < specBytes {
		t.Errorf("a connection that keeps a spec of %d bytes is charged %d", specBytes, got)
	}
	expectEcho(t, conn, "still open")
	wait.Until(t, "the spec is refunded", func() bool { return usage() < specBytes })
}

func TestPodThatItsNamespaceCannotAffordIsNotIntercepted(t *testing.T) {
	t.Parallel()
	resources := fairshare.NewPool(fairshare.Cost{Bytes: 1 << 20, Files: 100}, 1)
	r := newFixture(t, fixtureOptions{forwarder: forward.Config{Resources: resources}, pod: withSpecOfSize(1 << 20)})
	r.manager.SetIntercepts(fakemanager.NewIntercept("client-1", "one", "echo"))
	r.expectRejection("share of the node's memory")
}

func withSpecOfSize(bytes int) func(*workload.Pod) {
	return func(pod *workload.Pod) {
		pod.Containers[0].Spec = &nodev1.ContainerSpec{Volumes: []*nodev1.VolumeMount{{Path: "/" + strings.Repeat("a", bytes)}}}
	}
}

func TestRefusalsSlowTheirNamespace(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		resources := newPoolOfFiles(1)
		message := &nodev1.ReviewInterceptRequest{Message: strings.Repeat("a", maxEnvironment)}
		sentInAMinute := func(namespace string, result error) (n int) {
			for start := time.Now(); time.Since(start) < time.Minute && n < 1000; n++ {
				pod := &Agent{cfg: Config{reporting: resources.Open(namespace)}}
				_ = pod.report(t.Context(), message, func() error { return result })
			}
			return n
		}
		if n := sentInAMinute("mallory", errs.Errorf(codes.ResourceExhausted, "full")); n > 10 {
			t.Errorf("a namespace had %d large messages refused in a minute", n)
		}
		if n := sentInAMinute("shop", nil); n < 1000 {
			t.Errorf("another namespace sent only %d", n)
		}
	})
}

func TestLargeReportsAreSentOneAtATime(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		pod := &Agent{cfg: Config{reporting: newPoolOfFiles(1).Open("mallory")}}
		message := &nodev1.ReviewInterceptRequest{Message: strings.Repeat("a", maxEnvironment)}
		var wg sync.WaitGroup
		defer wg.Wait()
		sending, answered := make(chan struct{}, fairshare.MaxCalls), make(chan struct{})
		defer close(answered)
		for range fairshare.MaxCalls {
			wg.Go(func() {
				_ = pod.report(t.Context(), message, func() error {
					sending <- struct{}{}
					<-answered
					return nil
				})
			})
		}
		synctest.Wait()
		if len(sending) != 1 {
			t.Errorf("%d large messages are in flight, want 1", len(sending))
		}
	})
}
