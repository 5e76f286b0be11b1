//go:build e2e

package harmless

import (
	"context"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"text/tabwriter"
	"time"

	"trivet/client"
	"trivet/test/kit/devtest"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

const (
	waitTimeout = time.Minute
	// idleTimeout is that of every server. It is gunicorn's default.
	idleTimeout   = 2 * time.Second
	shortDeadline = 150 * time.Millisecond
	// lanes is the number of rounds that run at once.
	lanes = 4
	// callers is their number for each path and port. The first is busy, and the last two have shortDeadline.
	callers = 6
)

var (
	// The node is restarted after each batch of rounds.
	batches, batchSize = needs.Scale(1, 4), needs.Scale(8, 28)
	rounds             = batches * batchSize
	// significance is the probability below which an excess of losses is not taken for chance.
	significance = needs.Scale(1e-4, 1e-3)
)

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

// A path is a way to a server, with the results of its filtered ports and its control ports.
type path struct {
	name            string
	server          *server
	direct          bool
	trivet, control tally
}

type fixture struct {
	cluster *harness.Cluster
	servers []*server
	paths   []*path
	key     string
	// movedByNode includes the connections of Traefik, which no caller can see.
	movedByNode int

	mu sync.Mutex
	// takeovers counts the rounds that moved a direct caller's connection.
	takeovers int // guarded by mu
	// delays has each round's time from the start until all busy callers had reached the developer.
	delays []time.Duration // guarded by mu
}

// The phases of a round.
const beforeStart, starting, active, stopping, stopped = "before the start", "starting", "active", "stopping", "stopped"

// A round is one start and stop of a filter or a catch, on a new port of every server.
type round struct {
	t     *testing.T
	phase atomic.Value
	moved atomic.Bool
}

// TestOtherCallersLoseNothing starts and stops filters and catches under callers whose requests
// match nothing. Each caller has a twin with the same schedule on a control port of the same
// process, because a request that races with an idle timeout can be lost without trivet too.
func TestOtherCallersLoseNothing(t *testing.T) {
	harness.Require(t, harness.NGINX)
	f := newFixture(t)
	for batch := range batches {
		if batch > 0 {
			if err := f.cluster.Node.Stop(); err != nil {
				t.Fatal(err)
			}
			f.cluster.StartNode(t, 0)
		}
		f.runBatch(t, batch*batchSize)
	}

	total := &path{name: "all"}
	for _, p := range f.paths {
		for i := range numCounts {
			total.trivet[i].Add(p.trivet[i].Load())
			total.control[i].Add(p.control[i].Load())
		}
		if p.direct && (p.trivet[moved].Load() == 0 || p.control[closedFirst].Load() == 0) {
			t.Errorf("%s proves nothing: no connection was moved, or none reached the idle timeout", p.name)
		}
	}
	f.paths = append(f.paths, total)
	f.report(t)
	kinds := []count{broken, raced, retransmitted}
	// A request that passes through any proxy waits for a CPU once more. So late requests say something
	// about trivet only if no CPU was lacking, which the control shows.
	if isQuiet := total.control[late].Load() == 0; isQuiet && needs.Scale(false, true) {
		kinds = append(kinds, late)
	} else {
		t.Log("late requests are not compared, because that takes make proof on an idle machine")
	}
	for _, p := range f.paths {
		p.checkLosses(t, kinds)
	}
	if got, want := total.trivet[sent].Load(), needs.Scale[int64](200, 20_000); got < want {
		t.Errorf("%d requests were sent, want at least %d", got, want)
	}
	if f.takeovers <= rounds/2 {
		t.Errorf("only %d of %d rounds took over an old connection", f.takeovers, rounds)
	}
	for _, s := range f.servers {
		seen := map[string]bool{}
		for request := range strings.Lines(s.received.String()) {
			if seen[request] && request != "/.trivet\n" { // the node's own, on each connection that it takes over
				t.Errorf("%s got a request twice: %s", s.name, request)
			}
			seen[request] = true
		}
	}
}

func newFixture(t *testing.T) *fixture {
	c := harness.Start(t)
	f := &fixture{cluster: c}
	for i, name := range needs.Scale([]string{"nginx", "node"}, []string{"nginx", "node", "uvicorn", "gunicorn"}) {
		s := startServer(t, c, name, 10000+1000*i)
		f.servers, f.paths = append(f.servers, s), append(f.paths, &path{name: name, server: s, direct: true})
	}
	if withTraefik := needs.Scale(false, true); withTraefik {
		startTraefik(t, c, f.servers)
		for _, s := range f.servers {
			f.paths = append(f.paths, &path{name: "traefik-" + s.name, server: s})
		}
	}

	for _, s := range f.servers {
		local := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			_, _ = io.Copy(io.Discard, r.Body)
			w.Header().Set("X-Conn", developer)
		}))
		t.Cleanup(local.Close)
		s.localPort = local.Listener.Addr().(*net.TCPAddr).Port
	}
	getenv := func(key string) string { return map[string]string{"TRIVET_CONFIG": c.Dev.ContextFile}[key] }
	user, err := client.LoadContext(client.LoadOptions{Context: harness.ClientContext, Getenv: getenv})
	if err != nil {
		t.Fatal(err)
	}
	f.key, err = user.Key(t.Context())
	if err != nil {
		t.Fatal(err)
	}

	r := &round{t: t}
	r.phase.Store(beforeStart)
	for _, p := range f.paths {
		probe := f.newCaller(r, p, p.server.port(rounds-1), 0, 0, new(tally))
		wait.For(t, 3*waitTimeout, p.name+" answers", func() error {
			defer probe.hangUp()
			_, err := probe.post("")
			return err
		})
	}
	return f
}

func (f *fixture) runBatch(t *testing.T, firstRound int) {
	var wg sync.WaitGroup
	for lane := range lanes {
		wg.Go(func() {
			t.Run(fmt.Sprint("lane", lane), func(t *testing.T) {
				for n := lane; n < batchSize; n += lanes {
					f.runRound(t, firstRound+n)
				}
			})
		})
	}
	wg.Wait()
	n, err := devtest.Metric(t.Context(), f.cluster.Node.Process, "trivet_node_existing_ended_total")
	if err != nil {
		t.Error(err)
	}
	f.movedByNode += int(n)
}

// newCaller returns the caller with an index. Callers with the same seed and index have the same schedule.
func (f *fixture) newCaller(r *round, p *path, port, index int, seed uint64, results *tally) *caller {
	c := &caller{
		ns: f.cluster.DownstreamNS.NS, addr: traefikAddr(index), port: port, name: p.name, direct: p.direct,
		random: rand.New(rand.NewPCG(seed, uint64(index))), timeout: waitTimeout, round: r, tally: results,
	}
	if p.direct {
		c.addr = netip.AddrPortFrom(f.cluster.V4.Addr().Addr(), uint16(port))
	}
	if index >= callers-2 {
		c.timeout = shortDeadline
	}
	return c
}

// command returns the arguments for a round, and the header line of the requests that they select.
func (f *fixture) command(n int) (args []string, match string) {
	name := fmt.Sprint("--name=round-", n)
	switch n % 3 {
	case 0:
		args, match = []string{"intercept", harness.Workload, name, "-o", "jsonl"}, "Trivet: "+f.key
	case 1:
		args, match = []string{"intercept", harness.Workload, name, "-o", "jsonl", "-H", "x-dev: me"}, "X-Dev: me"
	default:
		args, match = []string{"catch", harness.Workload, "--count=0"}, "X-Dev: fail"
	}
	for _, s := range f.servers {
		args = append(args, fmt.Sprintf("--port=%d:%d", s.localPort, s.port(n)))
	}
	return args, match + "\r\n"
}

// runRound sleeps only to give the callers time in each phase.
func (f *fixture) runRound(t *testing.T, n int) {
	args, match := f.command(n)
	r := &round{t: t}
	r.phase.Store(beforeStart)
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var busy []*caller
	for _, p := range f.paths {
		seed := rand.Uint64()
		for i := range callers {
			c := f.newCaller(r, p, p.server.port(n), i, seed, &p.trivet)
			twin := f.newCaller(r, p, p.server.controlPort(n), i, seed, &p.control)
			twin.name = "control-" + twin.name
			if i == 0 {
				c.match, twin.match, busy = match, match, append(busy, c)
			}
			// All callers at once would make each other late.
			delay := rand.N(idleTimeout / 2)
			for _, c := range []*caller{c, twin} {
				wg.Go(func() {
					time.Sleep(delay)
					c.run(ctx)
				})
			}
		}
	}
	for _, c := range busy {
		wait.Until(t, c.name+" answers", c.answered.Load)
	}
	time.Sleep(idleTimeout/4 + rand.N(idleTimeout/2))

	r.phase.Store(starting)
	out := new(output)
	cli := harness.Launch(t, harness.Command{
		Name: fmt.Sprint("round-", n), Path: harness.Binary(t), Args: args, Env: f.cluster.Env(harness.ClientContext), Stdout: out, Quiet: true,
	})
	await := func(desc string, cond func() bool) {
		wait.For(t, waitTimeout, fmt.Sprint(args, ": ", desc), func() error {
			switch running := cli.Running(); {
			case cond():
				return nil
			case !running:
				t.Fatalf("%s has exited: %s", args, cli.Stderr())
			}
			return fmt.Errorf("output: %.2000s%s", out, cli.Stderr())
		})
	}
	await("it starts", func() bool {
		text := out.String() + cli.Stderr()
		return strings.Contains(text, `"event":"active"`) || strings.Contains(text, "Waiting for requests")
	})
	r.phase.Store(active)
	began := time.Now()
	for _, c := range busy {
		await("it gets a request of "+c.name, func() bool {
			return c.reached.Load() || (args[0] == "catch" && strings.Contains(out.String()+cli.Stderr(), "POST /"+c.name+"/"))
		})
	}
	delay := time.Since(began)
	time.Sleep(idleTimeout + rand.N(idleTimeout/2) - delay)

	r.phase.Store(stopping)
	if err := cli.Signal(syscall.SIGINT); err != nil {
		t.Fatal(err)
	}
	await("it stops", func() bool { return !cli.Running() })
	r.phase.Store(stopped)
	time.Sleep(idleTimeout)

	f.mu.Lock()
	defer f.mu.Unlock()
	f.delays = append(f.delays, delay)
	if r.moved.Load() {
		f.takeovers++
	}
}

// checkLosses applies a sign test: if trivet is harmless, a loss is as likely to be the control's.
func (p *path) checkLosses(t *testing.T, kinds []count) {
	for _, kind := range kinds {
		got, control := p.trivet[kind].Load(), p.control[kind].Load()
		if chance := chanceOfHeads(got, got+control); chance < significance {
			t.Errorf("%s: %d requests were %s with trivet and %d in the control, which has a chance of %.1g", p.name, got, countNames[kind], control, chance)
		}
	}
}

// chanceOfHeads returns the probability that a fair coin shows heads at least k times in n tosses.
func chanceOfHeads(k, n int64) (chance float64) {
	logFactorial := func(n int64) float64 {
		v, _ := math.Lgamma(float64(n + 1))
		return v
	}
	for ; k <= n; k++ {
		chance += math.Exp(logFactorial(n) - logFactorial(k) - logFactorial(n-k) - float64(n)*math.Ln2)
	}
	return chance
}

func (f *fixture) report(t *testing.T) {
	var text strings.Builder
	table := tabwriter.NewWriter(&text, 0, 0, 2, ' ', 0)
	fmt.Fprint(table, "trivet/control\t", strings.Join(countNames[:], "\t"))
	for _, p := range f.paths {
		fmt.Fprint(table, "\n", p.name)
		for i := range numCounts {
			fmt.Fprintf(table, "\t%d/%d", p.trivet[i].Load(), p.control[i].Load())
		}
	}
	_ = table.Flush()
	load, _ := os.ReadFile("/proc/loadavg")
	t.Logf("load average %s%s", load, &text)
	t.Logf("%d starts and stops, %d with a takeover; the node took over %d connections, with those of Traefik", len(f.delays), f.takeovers, f.movedByNode)
	slices.Sort(f.delays)
	if len(f.delays) > 0 {
		t.Logf("all busy callers reached the developer after %v (median), at most %v", f.delays[len(f.delays)/2], slices.Max(f.delays))
	}
}
