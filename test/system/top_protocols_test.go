//go:build e2e

package system

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"trivet/internal/output/render"
	"trivet/internal/sys/cgroup"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/pgtest"
	"trivet/test/kit/wait"
)

// protocolEnv makes the test binary run runProtocol with its arguments, in the cgroup that it names.
const protocolEnv = "TRIVET_TEST_PROTOCOL"

// runProtocol makes calls on one connection. Every third fails if the fault comes "before", or else after SIGUSR1.
// Its arguments are the protocol, when the fault comes, and the address of the server, unless it is its own.
func runProtocol(args []string) {
	joinCgroup(os.Getenv(protocolEnv))
	start := make(chan os.Signal, 1)
	signal.Notify(start, syscall.SIGUSR1)
	var isFaulty atomic.Bool
	isFaulty.Store(args[1] == "before")
	go func() {
		<-start
		isFaulty.Store(true)
	}()
	call := protocolCallers[args[0]](args[2])
	for n := 0; ; n++ {
		fails := isFaulty.Load() && n%3 == 0
		if err := call(fails); (err != nil) != fails {
			log.Fatalf("call %d: %v", n, err)
		}
		if n == 3 {
			log.Print("calling")
		}
		time.Sleep(shopInterval)
	}
}

func orExit[T any](v T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return v
}

var protocolCallers = map[string]func(server string) func(fails bool) error{
	"http":     func(string) func(bool) error { return newHTTPCaller((*http.Protocols).SetHTTP1) },
	"http2":    func(string) func(bool) error { return newHTTPCaller((*http.Protocols).SetUnencryptedHTTP2) },
	"grpc":     newGRPCCaller,
	"postgres": newPostgresCaller,
	"redis":    newRedisCaller,
}

func newHTTPCaller(enable func(*http.Protocols, bool)) func(bool) error {
	protocols := new(http.Protocols)
	enable(protocols, true)
	server := &http.Server{Protocols: protocols, ReadHeaderTimeout: time.Minute}
	server.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.RawQuery == "true" {
			w.WriteHeader(http.StatusServiceUnavailable) // HPACK's static table lacks it
		}
	})
	ln := orExit(net.Listen("tcp", "127.0.0.1:0"))
	go func() { log.Fatal(server.Serve(ln)) }()
	client := &http.Client{Transport: &http.Transport{Protocols: protocols}}
	return func(fails bool) error {
		resp := orExit(client.Get(fmt.Sprint("http://", ln.Addr(), "/pay?", fails)))
		defer resp.Body.Close()
		if resp.StatusCode != http.StatusOK {
			return errors.New(resp.Status)
		}
		return nil
	}
}

func newGRPCCaller(string) func(bool) error {
	var failsNext atomic.Bool
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		if failsNext.Load() {
			return status.Error(codes.Internal, "no stock")
		}
		return stream.SendMsg(new(emptypb.Empty))
	}))
	ln := orExit(net.Listen("tcp", "127.0.0.1:0"))
	go func() { log.Fatal(server.Serve(ln)) }()
	conn := orExit(grpc.NewClient(ln.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials())))
	return func(fails bool) error {
		failsNext.Store(fails)
		return conn.Invoke(context.Background(), "/shop.Stock/Reserve", new(emptypb.Empty), new(emptypb.Empty))
	}
}

func newPostgresCaller(url string) func(bool) error {
	db := orExit(pgx.Connect(context.Background(), url))
	return func(fails bool) error {
		_, err := db.Exec(context.Background(), "SELECT 1 / (NOT $1::bool)::int", fails)
		return err
	}
}

func newRedisCaller(address string) func(bool) error {
	conn := orExit(net.Dial("tcp", address))
	replies := bufio.NewReader(conn)
	return func(fails bool) error {
		amount := map[bool]string{false: "1", true: "x"}[fails]
		orExit(io.WriteString(conn, "*3\r\n$6\r\nINCRBY\r\n$1\r\nk\r\n$1\r\n"+amount+"\r\n"))
		if reply := orExit(replies.ReadString('\n')); reply[0] == '-' {
			return errors.New(reply)
		}
		return nil
	}
}

func startRedis(t *testing.T) (address string) {
	port := fmt.Sprint(harness.FreePort(t))
	harness.Launch(t, harness.Command{Name: "redis", Path: "redis-server", Args: []string{"--bind", "127.0.0.1", "--port", port, "--save", ""}})
	address = "127.0.0.1:" + port
	wait.For(t, waitTimeout, "Redis listens", func() error {
		conn, err := net.Dial("tcp", address)
		if err == nil {
			conn.Close()
		}
		return err
	})
	return address
}

// P15. All connections are older than the recording. Whether a fault is too or not, top must show the failures, or
// say that it cannot read them.
func TestTopOverEachProtocol(t *testing.T) {
	needs.Proof(t)
	needs.Machine(t)
	needs.Programs(t, "redis-server")
	harness.Require(t)
	c := harness.StartServers(t)
	servers := map[string]string{"postgres": pgtest.Run(t).URL, "redis": startRedis(t)}
	programs, workloads := map[string]*harness.Process{}, "workloads:\n"
	for protocol := range protocolCallers {
		for _, when := range []string{"before", "after"} {
			name := protocol + "-" + when
			group := fmt.Sprintf("trivet-top-%d-%s", os.Getpid(), name)
			t.Cleanup(func() { _ = cgroup.Remove(group) }) // an empty one is harmless
			p := harness.Launch(t, harness.Command{
				Name: name, Path: os.Args[0], Args: []string{protocol, when, servers[protocol]}, Env: []string{protocolEnv + "=" + group},
			})
			wait.Until(t, name+" has made calls", func() bool { return strings.Contains(p.Stderr(), "calling") })
			const entry = "- {namespace: default, name: %s, pods: [{name: %[1]s-0, ip: 127.0.0.1, hostNetwork: true, containers: [{name: app, pid: %d}]}]}\n"
			programs[name], workloads = p, workloads+fmt.Sprintf(entry, name, p.PID())
		}
	}
	c.Modules = true
	c.AddNode(t, harness.NodeName, []byte(workloads))
	c.MustRun(t, "module", "deploy", "requests")

	awaitTop := func(name string, code int, want string) {
		wait.For(t, 2*waitTimeout, "top shows "+name, func() error {
			r := c.Trivet(t, harness.OperatorContext, "top", name)
			if r.Code != code || !strings.Contains(r.Out, want) {
				return fmt.Errorf("exit %d, want %d and %q:\n%s%s", r.Code, code, want, r.Out, r.Err)
			}
			t.Log(r.Out, r.Err)
			return nil
		})
	}
	for _, protocol := range []string{"http", "http2", "postgres", "redis"} {
		awaitTop(protocol+"-after", 0, "No problems")
	}
	awaitTop("grpc-after", render.ExitFailure, "is not known")
	for _, p := range programs {
		requireNoError(t, p.Signal(syscall.SIGUSR1))
	}
	for name := range programs {
		// These statuses are in HPACK's table from before the recording.
		if name == "grpc-before" || name == "http2-before" {
			awaitTop(name, render.ExitFailure, "the status could not be read")
		} else {
			awaitTop(name, 0, " failed with ")
		}
	}
}
