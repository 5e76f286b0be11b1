//go:build e2e

package system

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/prometheus/procfs"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"trivet/internal/render"
	"trivet/internal/sys/cgroup"
	"trivet/test/kit/dnstest"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/pgtest"
	"trivet/test/kit/ptytest"
	"trivet/test/kit/wait"
)

const (
	// faultyShopEnv makes the test binary run runFaultyShop with its arguments, in
	// the cgroup that it names.
	faultyShopEnv = "TRIVET_TEST_FAULTY_SHOP"
	// Each route of the shop gets shopRequests requests, and every faultEvery-th has a fault.
	shopRequests, faultEvery = 100, 25
)

// joinCgroup moves this process to a new cgroup. A node under load samples by cgroup, so the
// machine's other traffic must not share that of a workload.
func joinCgroup(name string) {
	group, err := cgroup.Make(name)
	if err != nil {
		log.Fatal(err)
	}
	if err := cgroup.Join(group); err != nil {
		log.Fatal(err)
	}
}

// runFaultyShop runs a worker that only sends queries, or the checkout service.
func runFaultyShop(args []string) {
	joinCgroup(os.Getenv(faultyShopEnv))
	ctx := context.Background()
	db, err := pgx.Connect(ctx, args[0])
	if err != nil {
		log.Fatal(err)
	}
	if len(args) == 1 {
		for n := 1; ; n++ {
			seconds := 0.01
			if n%faultEvery == 0 {
				seconds = 0.3
			}
			// A statement that was prepared before the recording began would have no text.
			if _, err := db.Exec(ctx, "SELECT pg_sleep($1)", pgx.QueryExecModeExec, seconds); err != nil {
				log.Fatal(err)
			}
		}
	}
	listen, nameServer, stock := args[1], args[2], args[3]
	handle := func(pattern string, serve func(id int) error) {
		http.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
			id, _ := strconv.Atoi(r.PathValue("id"))
			if err := serve(id); err != nil {
				http.Error(w, err.Error(), http.StatusInternalServerError)
			}
		})
	}
	handle("/healthz", func(int) error { return nil })
	handle("/price/{id}", func(id int) error {
		if id%faultEvery == 0 {
			time.Sleep(600 * time.Millisecond)
		}
		return nil
	})
	handle("/order/{id}", func(id int) error {
		if id%faultEvery == 0 {
			id--
		}
		_, err := db.Exec(ctx, "INSERT INTO orders VALUES ($1)", id)
		return err
	})
	resolver := &net.Resolver{PreferGo: true, Dial: func(context.Context, string, string) (net.Conn, error) { return net.Dial("udp", nameServer) }}
	handle("/ship/{id}", func(int) error {
		_, err := resolver.LookupIP(ctx, "ip4", "carrier.example.")
		return err
	})
	// The application hides this fault from its own callers.
	handle("/cart/{id}", func(id int) error {
		if resp, err := (&http.Client{Timeout: time.Second}).Get(fmt.Sprint(stock, "/stock/", id)); err == nil {
			resp.Body.Close()
		}
		return nil
	})
	log.Fatal(http.ListenAndServe(listen, nil))
}

// A lossyConn loses one packet for each shopRequests that it delivers.
type lossyConn struct {
	net.PacketConn
	received int
}

func (c *lossyConn) ReadFrom(p []byte) (int, net.Addr, error) {
	for {
		n, from, err := c.PacketConn.ReadFrom(p)
		if err != nil {
			return n, from, err
		}
		c.received++
		if c.received%(shopRequests+1) != 1 {
			return n, from, nil
		}
	}
}

// startFaultyShop starts the shop, and a node that records its requests. It returns a
// function that sends a round of requests.
func startFaultyShop(t *testing.T, c *harness.Cluster) (call func() error) {
	db := pgtest.Run(t)
	if _, err := db.Query(t.Context(), "CREATE TABLE orders (id int PRIMARY KEY)"); err != nil {
		t.Fatal(err)
	}
	packets, err := net.ListenPacket("udp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	dnstest.Serve(t, &lossyConn{PacketConn: packets}, dnstest.Zone{"carrier.example.": {"A 192.0.2.1"}})
	stock := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		if id, _ := strconv.Atoi(path.Base(r.URL.Path)); id%faultEvery == 0 {
			<-r.Context().Done()
		}
	}))
	t.Cleanup(stock.Close)

	nameServer, listen := packets.LocalAddr().String(), fmt.Sprint("127.0.0.1:", harness.FreePort(t))
	workloads := "workloads:\n"
	launch := func(namespace, name string, args ...string) {
		group := fmt.Sprintf("trivet-top-%d-%s", os.Getpid(), name)
		t.Cleanup(func() { _ = cgroup.Remove(group) }) // an empty one is harmless
		p := harness.Launch(t, harness.Command{Name: name, Path: os.Args[0], Args: append([]string{db.URL}, args...), Env: []string{faultyShopEnv + "=" + group}})
		workloads += fmt.Sprintf("- {namespace: %s, name: %s, pods: [{name: %[2]s-0, ip: 127.0.0.1, hostNetwork: true, containers: [{name: app, pid: %d}]}]}\n",
			namespace, name, p.PID())
	}
	launch("shop", "checkout", listen, nameServer, stock.URL)
	launch("shop", "worker")
	launch("bank", "ledger")
	c.Modules = true
	c.AddNode(t, harness.NodeName, []byte(workloads))
	c.MustRun(t, "admin", "policy", "set", "dev", "--namespaces", "shop", "--allow", "observe")

	var r harness.Result
	wait.Until(t, "the node serves rows", func() bool {
		r = c.Trivet(t, harness.ClientContext, "top", "-n", "shop")
		return r.Code != render.ExitUnavailable
	})
	r.WantFailure(t, render.ExitNotFound, "not being recorded", "trivet module deploy requests")
	c.MustRun(t, "module", "deploy", "requests", "--param", fmt.Sprint("dns_port=", netip.MustParseAddrPort(nameServer).Port()))
	return func() error {
		_, err := db.Query(t.Context(), "TRUNCATE orders")
		return cmp.Or(err, callShop("http://"+listen))
	}
}

// callShop sends the requests of each route in turn, with ten probes for each.
func callShop(url string) error {
	var g errgroup.Group
	for _, route := range []string{"/price/", "/order/", "/ship/", "/cart/"} {
		g.Go(func() error {
			for id := 1; id <= shopRequests; id++ {
				for _, target := range append(slices.Repeat([]string{"/healthz"}, 10), fmt.Sprint(route, id)) {
					resp, err := http.Get(url + target)
					if err != nil {
						return err
					}
					_, _ = io.Copy(io.Discard, resp.Body)
					resp.Body.Close()
				}
			}
			return nil
		})
	}
	return g.Wait()
}

// TestTopFindsFaults checks that one command shows five rare faults to a developer who
// may only observe one namespace, and nothing of another.
func TestTopFindsFaults(t *testing.T) {
	needs.Machine(t)
	harness.Require(t)
	c := harness.StartServers(t)
	call := startFaultyShop(t, c)
	want := []string{
		`checkout +GET /order/\{id\} +4% errors: HTTP 500 (\(.*\))? +4 of 100`,
		`checkout +GET /price/\{id\} +[\d.]+% over `,
		`checkout -> \S+ +INSERT INTO orders VALUES \S+ +4% errors: SQLSTATE 23505 +4 of 100`,
		`checkout -> \S+ +A carrier.example +1% errors: DNS timeout +1 of 100`,
		`checkout -> \S+ +GET /stock/\{id\} +[\d.]+% unanswered`,
		`worker -> \S+ +SELECT pg_sleep\S+ +[\d.]+% over `,
		`trivet top checkout -n shop`,
		`trivet catch checkout -n shop --status 5xx --route 'GET /order/\{id\}'`,
	}
	// The machine's other tests can make the node lose events, which calls for another round.
	const roundTimeout = 10 * time.Second
	var start, end time.Time
	wait.For(t, 4*waitTimeout, "top shows the faults", func() error {
		if time.Since(end) > roundTimeout {
			start = time.Now()
			if err := call(); err != nil {
				t.Fatal(err)
			}
			end = time.Now()
		}
		r := c.Trivet(t, harness.ClientContext, "top", "-n", "shop", "--since", start.Add(-roundTimeout/2).Format(time.RFC3339Nano))
		for _, pattern := range want {
			if r.Code != 0 || !regexp.MustCompile(pattern).MatchString(r.Out) {
				return fmt.Errorf("exit %d without %s:\n%s%s", r.Code, pattern, r.Out, r.Err)
			}
		}
		t.Log(r.Out, r.Err)
		return nil
	})
	if r := c.Trivet(t, harness.ClientContext, "top", "-A", "-o", "json"); !strings.Contains(r.Out, "checkout") || strings.Contains(r.Out+r.Err, "ledger") {
		t.Errorf("the developer's view of all namespaces: %s%s", r.Out, r.Err)
	}
	if r := c.MustRun(t, "top", "-A"); !strings.Contains(r.Out, "bank/ledger") {
		t.Errorf("the operator's view of all namespaces: %s%s", r.Out, r.Err)
	}
	c.Trivet(t, harness.ClientContext, "top", "-n", "bank").WantFailure(t, render.ExitDenied, "bank", "observe")
	counted := regexp.MustCompile(`HTTP 500 (?:\(.*\))? +(\d+ of \d+)`).FindStringSubmatch(c.MustRun(t, "top", "-n", "shop").Out)
	wantLiveTop(t, c, regexp.MustCompile(`HTTP 500 (?:\(.*\))? +`+counted[1]+`\b`))
}

// wantLiveTop checks that a terminal keeps showing a line, without counting its requests
// again, while the leader dies and after Ctrl-C.
func wantLiveTop(t *testing.T, c *harness.Cluster, line *regexp.Regexp) {
	screen, terminal, err := ptytest.Open()
	if err != nil {
		t.Fatal(err)
	}
	defer screen.Close()
	if err := unix.IoctlSetWinsize(int(terminal.Fd()), unix.TIOCSWINSZ, &unix.Winsize{Row: 60, Col: 140}); err != nil {
		t.Fatal(err)
	}
	cmd := exec.CommandContext(harness.Deadline(t, 2*waitTimeout), harness.Binary(t), "top", "checkout", "-n", "shop")
	cmd.Env, cmd.Stdout, cmd.Stderr = append(c.Env(harness.ClientContext), "TERM=xterm", "NO_COLOR=1"), terminal, terminal
	if err := cmp.Or(cmd.Start(), terminal.Close()); err != nil {
		t.Fatal(err)
	}
	output := bufio.NewReader(screen)
	readUntil := func(end string) (text string) {
		t.Helper()
		for !strings.HasSuffix(text, end) {
			more, err := output.ReadString(end[len(end)-1])
			text += more
			if err != nil {
				t.Fatalf("no %q in %q: %v", end, text, errors.Join(err, cmd.Wait()))
			}
		}
		return text
	}
	for i := range 4 {
		if i == 2 {
			if err := c.Dev.Servers[c.Leader(t)].Kill(); err != nil {
				t.Fatal(err)
			}
		}
		if frame := readUntil("\x1b[J"); !line.MatchString(frame) || strings.Contains(frame, "not being updated") {
			t.Errorf("update %d is stale or lacks %s:\n%s", i, line, frame)
		}
	}
	if err := cmd.Process.Signal(syscall.SIGINT); err != nil {
		t.Fatal(err)
	}
	readUntil("\x1b[?1049l")
	last, _ := io.ReadAll(output) // a terminal ends with EIO
	err = cmd.Wait()
	if cmd.ProcessState.ExitCode() != render.ExitInterrupt || !line.Match(last) {
		t.Errorf("after Ctrl-C: %v:\n%s", err, last)
	}
}

// TestTopShowsBacklogAsLate stops a worker, as a shortage of CPU would.
func TestTopShowsBacklogAsLate(t *testing.T) {
	needs.Machine(t)
	harness.Require(t)
	c := harness.StartServers(t)
	c.Modules = true
	c.AddNode(t, harness.NodeName, []byte("workloads: []\n"))
	c.MustRun(t, "module", "deploy", "requests")
	text, err := os.ReadFile(filepath.Join(c.Dir, harness.NodeName, "modules.pid"))
	requireNoError(t, err)
	procs, err := procfs.AllProcs()
	requireNoError(t, err)
	var modules, worker procfs.ProcStat
	for _, p := range procs {
		switch stat, _ := p.Stat(); strings.TrimSpace(string(text)) {
		case strconv.Itoa(stat.PID):
			modules = stat
		case strconv.Itoa(stat.PPID):
			worker = stat
		}
	}
	if worker.PID == 0 {
		t.Fatal("the node has no worker")
	}
	if self, _ := unix.Getpriority(unix.PRIO_PROCESS, 0); modules.Nice != 20-self {
		t.Errorf("reads are served at nice %d", modules.Nice)
	}
	late := regexp.MustCompile(`data up to \d\d:\d\d:\d\d, node ` + harness.NodeName + ` is \w+ behind`)
	await := func(want bool) {
		for _, args := range [][]string{{"top", "-A"}, {"sql", "SELECT count(*) FROM requests"}} {
			wait.For(t, waitTimeout, fmt.Sprint(args[0], " is late: ", want), func() error {
				if r := c.Trivet(t, harness.OperatorContext, args...); r.Code != 0 || late.MatchString(r.Err) != want {
					return fmt.Errorf("exit %d: %s", r.Code, r.Err)
				}
				return nil
			})
		}
	}
	requireNoError(t, syscall.Kill(worker.PID, syscall.SIGSTOP))
	resume := sync.OnceFunc(func() { _ = syscall.Kill(worker.PID, syscall.SIGCONT) })
	defer resume()
	await(true)
	resume()
	await(false)
}
