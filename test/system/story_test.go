//go:build e2e

package system

import (
	"bufio"
	"cmp"
	"fmt"
	"html"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/cookiejar"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/output/render"
	"trivet/internal/sys/cgroup"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/wait"
)

// storyEnv makes the test binary run serveOrders with its arguments.
const storyEnv = "TRIVET_TEST_STORY"

// serveOrders has the arguments "pod PORT CGROUP" or "laptop PORT FILE". The pod fails on a large
// order. The laptop stops at a breakpoint for as long as the file is locked.
func serveOrders(where, port, arg string) {
	if where == "pod" {
		joinCgroup(arg)
	}
	ln, err := net.Listen("tcp", ":"+port)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("serving orders")
	log.Fatal(http.Serve(ln, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		order, _ := io.ReadAll(r.Body)
		if where == "laptop" {
			fmt.Printf("breakpoint: %s %s\n", r.Method, order)
			breakpoint, err := os.Open(arg)
			if err := cmp.Or(err, unix.Flock(int(breakpoint.Fd()), unix.LOCK_SH), breakpoint.Close()); err != nil {
				log.Fatal(err)
			}
		} else if string(order) == "large" {
			w.WriteHeader(http.StatusInternalServerError)
		}
		fmt.Fprint(w, "answered by the ", where)
	})))
}

// A story is a developer's shell, beside other callers of the workload shop/checkout.
type story struct {
	t          *testing.T
	env        []string
	port       string
	breakpoint *os.File
	answers    []*atomic.Int64 // for each of the other callers
}

// startStory returns a story in which neither the default namespace nor the default context is of any use.
func startStory(t *testing.T) *story {
	c := harness.StartServers(t)
	callers, pod := netnstest.New(t), netnstest.New(t)
	_, end := netnstest.Connect(t, callers, pod)
	// Without a session, a replay goes to the pod's port on this machine.
	port, group := harness.FreePort(t), fmt.Sprint("trivet-story-", os.Getpid())
	t.Cleanup(func() { _ = cgroup.Remove(group) }) // an empty one is harmless
	app := harness.Launch(t, harness.Command{
		Name: "app", Path: os.Args[0], Args: []string{"pod", fmt.Sprint(port), group}, Env: []string{storyEnv + "=1"}, Net: pod,
	})
	c.Modules = true
	c.AddNode(t, harness.NodeName, fmt.Appendf(nil, `workloads: [{namespace: shop, name: checkout, kind: Deployment, pods: [
  {name: checkout-0, netns: %s, ip: %s, containers: [{name: app, pid: %d, ports: [{name: http, port: %d}]}]}]}]`, pod.Path, end.V4, app.PID(), port))
	c.MustRun(t, "module", "deploy", "requests")

	dir := t.TempDir()
	breakpoint, err := os.Create(filepath.Join(dir, "breakpoint"))
	if err := cmp.Or(err, os.Symlink(harness.Binary(t), filepath.Join(dir, "trivet"))); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { breakpoint.Close() })
	c.CLIEnv = []string{"PATH=" + dir + ":" + os.Getenv("PATH"), "http_proxy=", "HTTP_PROXY="}
	// A test that fails may leave a detached session.
	stop := exec.Command(harness.Binary(t), "stop", "--all")
	stop.Env = c.Env("")
	t.Cleanup(func() { _ = stop.Run() })
	s := &story{t: t, env: c.Env("elsewhere"), port: fmt.Sprint(port), breakpoint: breakpoint}

	checkout := harness.NewDownstream(callers, netip.AddrPortFrom(end.V4, uint16(port)))
	wait.For(t, waitTimeout, "the application answers", func() error {
		conn, err := checkout.Dial(t.Context())
		if err != nil {
			return err
		}
		return conn.Close()
	})
	s.startCaller(checkout, "small", http.StatusOK, true)
	s.startCaller(checkout, "small", http.StatusOK, false)
	s.startCaller(checkout, "large", http.StatusInternalServerError, true)
	return s
}

// startCaller sends orders until the test ends, and never retries one. The pod must answer each with status.
func (s *story) startCaller(to *harness.Downstream, order string, status int, keepAlive bool) {
	ctx, answers := s.t.Context(), new(atomic.Int64)
	s.answers = append(s.answers, answers)
	pace := time.NewTicker(10 * time.Millisecond)
	useConnection := func() error {
		conn, err := to.Dial(ctx)
		if err != nil {
			return err
		}
		defer conn.Close()
		for responses := bufio.NewReader(conn); ctx.Err() == nil; {
			<-pace.C
			_ = conn.SetDeadline(time.Now().Add(waitTimeout / 2))
			fmt.Fprintf(conn, "POST /order HTTP/1.1\r\nHost: checkout\r\nContent-Length: %d\r\n\r\n%s", len(order), order)
			resp, err := http.ReadResponse(responses, nil)
			if err != nil {
				return err
			}
			body, err := io.ReadAll(resp.Body)
			if err != nil || resp.StatusCode != status || string(body) != "answered by the pod" {
				return fmt.Errorf("status %d, body %q, error %v", resp.StatusCode, body, err)
			}
			answers.Add(1)
			if resp.Close || !keepAlive {
				break
			}
		}
		return nil
	}
	var wg sync.WaitGroup
	wg.Go(func() {
		defer pace.Stop()
		for ctx.Err() == nil {
			if err := useConnection(); err != nil && ctx.Err() == nil {
				s.t.Errorf("another caller's %s order (keep-alive: %t): %v", order, keepAlive, err)
				return
			}
		}
	})
	s.t.Cleanup(wg.Wait)
}

// awaitOthers waits until the pod has answered each of the other callers several more times.
func (s *story) awaitOthers() {
	s.t.Helper()
	for _, answers := range s.answers {
		want := answers.Load() + 20
		wait.Until(s.t, "the pod answers another caller", func() bool { return s.t.Failed() || answers.Load() >= want })
	}
	if s.t.Failed() {
		s.t.FailNow()
	}
}

// start gives a line to the shell, with the developer's program in place of COMMAND.
func (s *story) start(line string) *backgroundCLI {
	s.t.Helper()
	s.t.Log("$", line)
	program := fmt.Sprintf("env %s=1 '%s' laptop %s '%s'", storyEnv, os.Args[0], s.port, s.breakpoint.Name())
	p := new(backgroundCLI)
	p.Process = harness.Launch(s.t, harness.Command{
		Name: "shell", Path: "/bin/sh", Args: []string{"-c", "exec " + strings.Replace(line, "COMMAND", program, 1)}, Env: s.env, Stdout: &p.out,
	})
	return p
}

// run is like start, but waits for the command to exit.
func (s *story) run(line string) (output string, code int) {
	s.t.Helper()
	p := s.start(line)
	code, err := p.Wait(harness.Deadline(s.t, waitTimeout))
	if err != nil {
		s.t.Fatalf("%s: %v\n%s", line, err, p.Stderr())
	}
	return p.out.String() + p.Stderr(), code
}

// follow runs a line that must exit with code and print a match for pattern. It returns the submatches.
func (s *story) follow(line string, code int, pattern string) []string {
	s.t.Helper()
	output, got := s.run(line)
	match := regexp.MustCompile(pattern).FindStringSubmatch(output)
	if got != code || match == nil {
		s.t.Fatalf("%s: exit %d, want %d and %s:\n%s", line, got, code, pattern, output)
	}
	return match[1:]
}

// debug starts the developer's program with one line and sends it a request with another. The
// other callers must be served while that request is at the breakpoint. It returns the program.
func (s *story) debug(start, send, request string) *backgroundCLI {
	s.t.Helper()
	lock := func(how int) {
		if err := unix.Flock(int(s.breakpoint.Fd()), how); err != nil {
			s.t.Fatal(err)
		}
	}
	lock(unix.LOCK_EX)
	program := s.start(start)
	program.await(s.t, "serving orders")
	sender := s.start(send)
	program.await(s.t, "breakpoint: "+request)
	s.awaitOthers()
	lock(unix.LOCK_UN)
	sender.wantExit(s.t, 0, "answered by the laptop")
	s.awaitOthers()
	return program
}

// interrupt ends a command as Ctrl-C does.
func (s *story) interrupt(p *backgroundCLI) {
	s.t.Helper()
	_ = p.Signal(syscall.SIGINT)
	p.wantExit(s.t, render.ExitInterrupt, "")
	s.awaitOthers()
}

// copyFromConsole returns the intercept that a page offers to copy.
func (s *story) copyFromConsole(line string) string {
	s.t.Helper()
	link := s.start(line).await(s.t, `(http://[^/]+)(/\S+)\n`)
	jar, _ := cookiejar.New(nil)
	find := func(path, pattern string) string {
		resp, err := (&http.Client{Jar: jar}).Get(link[1] + path)
		if err != nil {
			s.t.Fatal(err)
		}
		defer resp.Body.Close()
		page, err := io.ReadAll(resp.Body)
		match := regexp.MustCompile(pattern).FindSubmatch(page)
		if match == nil {
			s.t.Fatalf("%s lacks %s (%v):\n%s", path, pattern, err, page)
		}
		return html.UnescapeString(string(match[1]))
	}
	return find(find(link[2], `id="next" href="([^"]*)"`), `data-copy="(trivet intercept [^"]*)"`)
}

// TestStory goes from a failing route to a breakpoint by running the commands that trivet prints,
// while other callers must get every answer from the pod.
func TestStory(t *testing.T) {
	needs.Machine(t)
	harness.Require(t)
	s := startStory(t)
	const where = " -n shop --context " + harness.ClientContext
	const catchLine = `Next: +(trivet .*catch .*)\n`
	var next []string
	wait.For(t, waitTimeout, "top shows the failures", func() error {
		s.awaitOthers()
		output, _ := s.run("trivet top" + where)
		next = regexp.MustCompile(catchLine).FindStringSubmatch(output)
		if next == nil {
			return fmt.Errorf("output:\n%s", output)
		}
		return nil
	})
	s.follow("trivet top checkout"+where, 0, catchLine)
	caught := s.follow(next[1], 0, `(?s:POST /order: 500.*)\n  (trivet .* -- COMMAND)\n  (trivet .*)\n`)
	run, replay := caught[0], caught[1]
	s.interrupt(s.debug(run, replay, "POST large"))

	// The developer forgets to start the program, and also the arguments of replay.
	const noSession = `no session or intercept.*\nHint: .*?: (trivet .* -- COMMAND)`
	for _, replay := range []string{replay, "trivet replay"} {
		s.interrupt(s.debug(s.follow(replay, render.ExitConflict, noSession)[0], replay, "POST large"))
	}

	// The README adds -p to receive live requests.
	live := strings.Replace(run, "-- COMMAND", "-p "+s.port+" --detach", 1)
	session := s.follow(live, 0, `try: (trivet .*)\n(?s:.*)to join: (trivet .*); to stop: (trivet .*)\n`)
	try, join, stop := session[0], session[1], session[2]
	s.debug(join, try, "GET")
	s.follow(replay, 0, "answered by the laptop")
	s.follow(stop, 0, "stopped")
	s.awaitOthers()

	// Nothing listens on the local port of the console's command.
	copied := s.start(s.copyFromConsole("trivet ui workloads/shop/checkout --no-open" + where))
	copied.await(t, "is active")
	s.awaitOthers()
	s.interrupt(copied)
}
