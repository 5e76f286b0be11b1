//go:build e2e

package system

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/provision"
	"trivet/internal/runtime/panics"
	"trivet/internal/timing/retry"
	"trivet/test/kit/devtest"
	"trivet/test/kit/disktest"
	"trivet/test/kit/fault"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/peersim"
	"trivet/test/kit/wait"
)

// A stallFixture is a cluster whose node, which prefers the first server, has a fault file of its own.
type stallFixture struct {
	haltFixture
	nodeFaults devtest.FaultFile
}

// startFaultyNode makes t parallel.
func startFaultyNode(t *testing.T, upstream ...string) stallFixture {
	t.Helper()
	needs.Root(t)
	harness.Require(t, harness.NGINX)
	f := stallFixture{haltFixture: startFaultyServers(t, upstream...)}
	f.nodeFaults = devtest.FaultFile(filepath.Join(f.Dir, "node-faults.json"))
	f.NodeBinary, f.Modules = filepath.Join(f.Dir, "trivet-with-faults"), true
	writeExecutable(t, f.NodeBinary, fmt.Appendf(nil, "#!/bin/sh\n%s exec %s \"$@\"\n", f.nodeFaults.Variable(), harness.Binary(t, fault.Tag)))
	f.StartAppAndNode(t)
	return f
}

// awaitAnswerFrom calls d until backend answers. A call that hangs does not hold up the next.
func awaitAnswerFrom(t *testing.T, d *harness.Downstream, backend string) {
	t.Helper()
	start := time.Now()
	wait.For(t, serverHangTimeout, backend+" answers", func() error {
		return harness.CheckBackend(harness.GetConcurrently(harness.Deadline(t, 300*time.Millisecond), 1, d), backend)
	})
	t.Logf("%s answered after %s", backend, time.Since(start))
}

func awaitNodeLogged(t *testing.T, c *harness.Cluster, text string) {
	t.Helper()
	wait.For(t, serverHangTimeout, "the node logs "+text, func() error {
		if !strings.Contains(c.Node.Stderr(), text) {
			return errors.New("it has not")
		}
		return nil
	})
}

func wantNoProcessReplaced(t *testing.T, c *harness.Cluster) {
	t.Helper()
	if log := c.Node.Stderr(); strings.Contains(log, "child process failed") || strings.Contains(log, "killing child process") {
		t.Errorf("the node has replaced a process:\n%s", log)
	}
}

// P18. The disk holds the node's state and credentials.
func TestFrozenNodeDisk(t *testing.T) {
	t.Parallel()
	disk, freeze := disktest.MountFreezable(t)
	c := harness.StartServers(t)
	c.Modules, c.Debug, c.DebugSettings = true, true, map[string]any{"allowOperators": true}
	credentials, moved := c.CredentialsDir(provision.NodesDir, harness.NodeName), filepath.Join(disk, "credentials")
	requireNoError(t, errors.Join(openSource(t, credentials).Credentials().Write(moved), os.RemoveAll(credentials),
		os.Symlink(moved, credentials), os.Symlink(disk, filepath.Join(c.Dir, harness.NodeName))))
	c.StartAppAndNode(t)
	newTestModule(t, "snoop", "1.0.0").deploy(t, c)
	traffic := c.TrafficPID(t)

	thaw := freeze()
	longEnough := time.After(needs.Scale(0, 90*time.Second))
	c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port})
	var responses []harness.Response
	caller, calling := panics.WithContext(t.Context())
	defer caller.Stop()
	caller.Go(func() {
		for retry.Sleep(calling, 50*time.Millisecond) == nil {
			responses = append(responses, c.V4.Get(t.Context()))
		}
	})
	// The second denial finds the list of the first still unsaved.
	for _, user := range []string{"mallory", "oscar"} {
		c.AddContext(t, user, issueOffline(t, c, pki.RoleOperator, user, time.Hour))
		port := startPodEcho(t, c)
		forward := startCLI(t, user, c.Env(user), "connect", "--via", "direct", harness.Workload, ":"+port)
		conn := openEchoConn(t, forward.awaitForwarding(t, port, "web-0"))
		c.MustRun(t, "admin", "identity", "deny", "operator/"+user, "--reason", "left")
		awaitClosed(t, conn)
	}
	c.MustRun(t, "module", "delete", "snoop")
	newTestModule(t, "snoop", "2.0.0").deploy(t, c)
	awaitDoctor(t, c, 1, "the disk has stalled")
	<-longEnough
	caller.Stop()
	requireNoError(t, harness.CheckBackend(responses, harness.Local))
	t.Logf("%d requests, the slowest in %s", len(responses), harness.MaxLatency(responses))
	wantNoProcessReplaced(t, c)

	// The process cannot finish exiting before the thaw, and its successor cannot write.
	requireNoError(t, syscall.Kill(traffic, syscall.SIGKILL))
	awaitNodeLogged(t, c, "child process failed")
	awaitAnswerFrom(t, c.V4, harness.Local)

	thaw()
	awaitDoctor(t, c, 0, "")
	wait.Until(t, "the denials are saved", func() bool {
		return len(openSource(t, moved).Revocations().Cutoffs) == 2
	})
}

// P4.
func TestHangOnPathOfConnections(t *testing.T) {
	testHangOnPath(t, fault.RouteLookup)
}

func TestHangOnPathOfRequests(t *testing.T) {
	needs.Proof(t)
	testHangOnPath(t, fault.RequestFilters, "--route", "/index.html")
}

func TestHangOnPathOfResponses(t *testing.T) {
	needs.Proof(t)
	testHangOnPath(t, fault.ResponseHead, "--route", "/index.html")
}

func TestHangOnPathOfDatagrams(t *testing.T) {
	needs.Proof(t)
	f := startFaultyNode(t)
	startAppDNS(t, f.Cluster)
	startActiveIntercept(t, f.Cluster, harness.InterceptOptions{Name: "names", LocalPort: harness.FreePort(t), Port: harness.UDPPortName})
	requireNoError(t, f.nodeFaults.Set(fault.Faults{HangAt: fault.FlowTable}))
	start := time.Now()
	wait.For(t, serverHangTimeout, "the application answers", func() error {
		_, err := resolve(harness.Deadline(t, 300*time.Millisecond), f.Cluster, f.V4)
		return err
	})
	t.Logf("the application answered after %s", time.Since(start))
	requireNoError(t, f.nodeFaults.Set(fault.Faults{}))
}

func TestHangOnPathToTelepresence(t *testing.T) {
	needs.Proof(t)
	for name, place := range map[string]fault.Place{"dial": fault.UpstreamDial, "copy": fault.UpstreamCopy} {
		t.Run(name, func(t *testing.T) {
			f := startFaultyNode(t, harness.Namespace)
			alice := peersim.StartLegacyClient(t.Context(), peersim.LegacyClientConfig{
				Dial: peersim.Shared(dialUpstream(t, f.Cluster, 1)), Info: clientInfo("alice", "2.20.2", harness.Namespace), Target: dialLocal, Root: true,
			})
			defer alice.Close()
			awaitPeerReady(t, alice.EventLog)
			_, err := alice.Intercept(harness.Deadline(t, waitTimeout), interceptSpec("alice", "one", harness.StartLocal(t).Port))
			requireNoError(t, err)
			awaitLocal(t, f.Cluster)
			requireNoError(t, f.nodeFaults.Set(fault.Faults{HangAt: place}))
			awaitAnswerFrom(t, f.V4, harness.App)
			requireNoError(t, f.nodeFaults.Set(fault.Faults{}))
			awaitAnswerFrom(t, f.V4, harness.Local)
		})
	}
}

func TestHangOnPathToApplication(t *testing.T) {
	f := startFaultyNode(t)
	f.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port, Args: []string{"--route", "/mine"}}).
		Await(t, waitTimeout, "active", 0)
	requireNoError(t, f.nodeFaults.Set(fault.Faults{HangAt: fault.AppDial}))
	wait.For(t, serverHangTimeout, "doctor names the hang", func() error {
		f.V4.Get(harness.Deadline(t, time.Second))
		if r := f.Trivet(t, harness.OperatorContext, "doctor"); !strings.Contains(r.Out, "was not handed to a destination") {
			return errors.New(r.Out)
		}
		return nil
	})
	awaitAnswerFrom(t, f.V4, harness.App)
	requireNoError(t, f.nodeFaults.Set(fault.Faults{}))
}

func testHangOnPath(t *testing.T, place fault.Place, flags ...string) {
	f := startFaultyNode(t)
	i := f.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port, Args: flags})
	mark := i.Mark()
	requireNoError(t, f.nodeFaults.Set(fault.Faults{HangAt: place}))
	awaitAnswerFrom(t, f.V4, harness.App)
	// The new process meets the bug too, and the one after it leaves the pod alone.
	wait.For(t, serverHangTimeout, "the intercept is not active", func() error {
		f.V4.Get(harness.Deadline(t, time.Second))
		if strings.EqualFold(f.Intercepts(t, 0)[0].Disposition, "active") {
			return errors.New("it is")
		}
		return nil
	})
	f.awaitCommand(t, harness.OperatorContext, "doctor", false, "was not handed to a destination")
	awaitNodeLogged(t, f.Cluster, "fault.Reach")
	requireNoError(t, f.nodeFaults.Set(fault.Faults{}))
	i.Await(t, waitTimeout, "active", mark)
	awaitAnswerFrom(t, f.V4, harness.Local)
}

// A breakpoint and a slow caller are no hangs of trivet.
func TestWaitingForPeersReplacesNothing(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	stopped, err := net.Listen("tcp", "127.0.0.1:0") // never accepts
	requireNoError(t, err)
	defer stopped.Close()
	port := stopped.Addr().(*net.TCPAddr).Port
	c.StartIntercept(t, harness.InterceptOptions{Name: "whole", Port: harness.AdminPortName, LocalPort: port}).
		Await(t, waitTimeout, "active", 0)
	c.StartIntercept(t, harness.InterceptOptions{Name: "filtered", LocalPort: port, Args: []string{"--route", "/mine"}}).
		Await(t, waitTimeout, "active", 0)
	const mine, other = "POST /mine HTTP/1.1\r\nHost: a\r\n", "GET / HTTP/1.1\r\nHost: a\r\n\r\n"
	upload := mine + "Content-Length: 99999999\r\n\r\n" + strings.Repeat("x", 32<<20)
	var callers sync.WaitGroup
	end := time.Now().Add(needs.Scale(6*time.Second, time.Minute))
	for _, d := range []*harness.Downstream{c.V4, c.Admin} {
		for _, input := range []string{"", "PO", mine, mine + "\r\n" + other, upload, strings.Repeat(other, 500), "\x16\x03"} {
			conn := openConn(t, d)
			requireNoError(t, conn.SetDeadline(end))
			callers.Go(func() {
				_, _ = io.WriteString(conn, input) // both may last until the deadline
				_, _ = io.Copy(io.Discard, conn)
			})
		}
	}
	callers.Wait()
	wantNoProcessReplaced(t, c)
}

// The fault stands for a wait for a peer that somebody adds to the path, without a thought for hangs.
func TestUnmarkedWaitHarmsNothing(t *testing.T) {
	f := startFaultyNode(t)
	f.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port})
	requireNoError(t, f.nodeFaults.Set(fault.Faults{HangAt: fault.UnmarkedWait}))
	var conn net.Conn
	wait.For(t, serverHangTimeout, "a request waits for longer than a hang may last", func() error {
		conn = openConn(t, f.V4)
		requireNoError(t, conn.SetDeadline(time.Now().Add(needs.Scale(6*time.Second, 25*time.Second))))
		_, _ = io.WriteString(conn, "GET / HTTP/1.1\r\nHost: a\r\n\r\n") // the read fails too
		if _, err := conn.Read(make([]byte, 1)); !errors.Is(err, os.ErrDeadlineExceeded) {
			return fmt.Errorf("it has ended: %w", err)
		}
		return nil
	})
	requireNoError(t, f.nodeFaults.Set(fault.Faults{}))
	requireNoError(t, conn.SetDeadline(time.Now().Add(waitTimeout)))
	if _, err := conn.Read(make([]byte, 1)); err != nil {
		t.Errorf("the request that has waited gets no response: %v", err)
	}
	wantNoProcessReplaced(t, f.Cluster)
}

func TestBlockedMuxCostsOneCarrier(t *testing.T) {
	f := startFaultyNode(t)
	f.StartIntercept(t, harness.InterceptOptions{Name: "other", Context: harness.OperatorContext, LocalPort: harness.StartEcho(t)}).
		Await(t, waitTimeout, "active", 0)
	others := harness.StartEchoConns(t, 2, f.V4)
	// Nothing listens yet, so only this client resets streams.
	port := harness.FreePort(t)
	f.StartIntercept(t, harness.InterceptOptions{Name: "hit", Port: harness.AdminPortName, LocalPort: port}).
		Await(t, waitTimeout, "active", 0)
	requireNoError(t, f.nodeFaults.Set(fault.Faults{HangAt: fault.ResetFrame}))
	wait.For(t, serverHangTimeout, "the node gives up the mux", func() error {
		if strings.Contains(f.Node.Stderr(), "closed a hung tunnel") {
			return nil
		}
		return fmt.Errorf("a call ended with %s", f.Admin.Get(harness.Deadline(t, waitTimeout)))
	})
	f.awaitCommand(t, harness.OperatorContext, "doctor", false, "hung, and was closed")

	local, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: port})
	requireNoError(t, err)
	defer local.Close()
	wait.For(t, waitTimeout, "a new carrier brings a connection", func() error {
		openConn(t, f.Admin)
		requireNoError(t, local.SetDeadline(time.Now().Add(time.Second)))
		conn, err := local.Accept()
		if err == nil {
			t.Cleanup(func() { conn.Close() })
		}
		return err
	})
	openEchoConn(t, f.V4)
	others.AwaitProgress(t, waitTimeout)
	requireNoError(t, f.nodeFaults.Set(fault.Faults{}))
	requireNoError(t, others.Finish(harness.Deadline(t, waitTimeout)))
	wantNoProcessReplaced(t, f.Cluster)
}

func TestNodeLeavesServerThatSendsNoChanges(t *testing.T) {
	f := startFaultyNode(t)
	requireNoError(t, f.faults(0).Set(fault.Faults{HangAt: fault.NodeUpdates}))
	f.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port, Args: []string{"--timeout", "10m"}})
	f.awaitCommand(t, harness.OperatorContext, "module deploy --bake 0 "+newTestModule(t, "snoop", "1.0.0").writeBundle(t), true, "")
	awaitAnswerFrom(t, f.V4, harness.Local)
	wantNoProcessReplaced(t, f.Cluster)

	// The handlers still hang, but a new daemon is no copy of the one that they served.
	requireNoError(t, f.Node.Stop())
	f.StartNode(t, 1)
	f.plantEverywhere(t, fault.Faults{})
}

func TestDoctorNamesInterceptThatNoNodeTakesUp(t *testing.T) {
	needs.Proof(t)
	f := startFaultyNode(t)
	f.plantEverywhere(t, fault.Faults{HangAt: fault.NodeUpdates})
	f.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port, Args: []string{"--timeout", "10m"}})
	requireNoError(t, f.Node.Stop())
	f.awaitCommand(t, harness.OperatorContext, "doctor", false, "to intercept pod")
	f.plantEverywhere(t, fault.Faults{})
}

func TestHungAcknowledgmentsAndConfirmations(t *testing.T) {
	needs.Proof(t)
	f := startFaultyNode(t)
	requireNoError(t, f.faults(0).Set(fault.Faults{HangAt: fault.AccessRounds}))
	requireNoError(t, f.nodeFaults.Set(fault.Faults{HangAt: fault.Acknowledgments}))
	f.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port})
	f.awaitCommand(t, harness.OperatorContext, "doctor", false, "waiting for changes of intercepts")
	awaitNodeLogged(t, f.Cluster, "the stream for confirmations of access has made no progress")
	awaitNodeLogged(t, f.Cluster, "hung while it handled changes of intercepts")
	requireNoError(t, f.nodeFaults.Set(fault.Faults{}))
	f.plantEverywhere(t, fault.Faults{})
	awaitAnswerFrom(t, f.V4, harness.Local)
}

func TestHungRowStoreIsReplaced(t *testing.T) {
	needs.Proof(t)
	f := startFaultyNode(t)
	requireNoError(t, f.nodeFaults.Set(fault.Faults{HangAt: fault.RowWrites}))
	f.MustRun(t, "module", "deploy", "exec-snoop", "--bake", "0") // each command gives it a row
	f.awaitCommand(t, harness.OperatorContext, "doctor", false, "rows were not stored")
	requireNoError(t, f.nodeFaults.Set(fault.Faults{}))
}
