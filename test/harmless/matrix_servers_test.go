//go:build e2e

package harmless

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/vishvananda/netlink"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/types/known/emptypb"

	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// Each server is one process in the pod, whose arguments are PROTOCOL:PORT. It prints a line for
// [ledger.record] before it answers a request with its body, and closes no connection of its own accord.
var serverNames = []string{"go", "node", "nginx", "python", "java"}

const (
	// maxStreams is what every server allows on a connection.
	maxStreams = 100
	// podBacklog is the kernel's limit on the backlog of every server.
	podBacklog = 64
	// goServerEnv makes the test binary the server "go", which must be a process of its own to be frozen.
	goServerEnv = "TRIVET_MATRIX_SERVER"
)

// firstPorts begin the ranges in which each server has a port for each protocol.
var firstPorts = map[string]int{"low": 80, "high": 23000, control: 24000}

func serverPort(server, protocol, ports string) int {
	return firstPorts[ports] + slices.Index(serverNames, server)*len(protocols) + slices.Index(protocols, protocol)
}

// nginxServerConf leaves the log and the answers to a backend. The last parameter has the listen directives.
const nginxServerConf = `keepalive_requests 1000000; keepalive_timeout 1h; http2_max_concurrent_streams %d;
upstream backend { server unix:%s; }
server {
  %s
  location / { proxy_pass http://backend; proxy_set_header X-Peer $remote_addr:$remote_port; }
  location /matrix. { grpc_pass backend; grpc_set_header X-Peer $remote_addr:$remote_port; }
}`

// launchServer does not wait for the server to listen.
func (m *matrix) launchServer(t *testing.T, name string) *harness.Process {
	var args, env, listen []string
	for ports := range firstPorts {
		for _, protocol := range protocols {
			port := serverPort(name, protocol, ports)
			args = append(args, fmt.Sprint(protocol, ":", port))
			listen = append(listen, fmt.Sprintf("listen %d %s;", port, nginxListenOption(protocol)))
		}
	}
	switch name {
	case "go":
		args, env = slices.Insert(args, 0, os.Args[0]), []string{goServerEnv + "=1"}
	case "node":
		args = slices.Insert(args, 0, "node", programsDir+"/server.js")
	case "python":
		args = slices.Insert(args, 0, python, programsDir+"/server.py")
	case "java":
		args = slices.Concat(m.javaCommand(t), []string{"Server"}, args)
	case "nginx":
		dir := t.TempDir()
		backend := m.serveEcho(t, inPod, "unix", dir+"/backend")
		conf := fmt.Sprintf(loneNginxConf, dir, fmt.Sprintf(nginxServerConf, maxStreams, backend, strings.Join(listen, " ")))
		args = []string{harness.NGINX.Path(t), "-c", writeFile(t, "nginx.conf", conf), "-p", dir, "-e", "stderr"}
	}
	return harness.Launch(t, harness.Command{
		Name: "server-" + name, Path: "/usr/bin/env", Args: args, Env: env, Net: m.cluster.Pod, Quiet: true,
		Stdout: readLines(t, func(line string) { m.ledger.record(inPod, line) }),
	})
}

func nginxListenOption(protocol string) string {
	if protocol == protoHTTP1 {
		return ""
	}
	return "http2"
}

// serveEcho serves all protocols from this process, and stops the requests that have a breakpoint on the laptop.
func (m *matrix) serveEcho(t *testing.T, place, network, address string) net.Addr {
	ln, err := net.Listen(network, address)
	if err != nil {
		t.Fatal(err)
	}
	server := newEchoServer(func(line string) {
		if r := m.ledger.record(place, line); r != nil && r.breakpoint != nil && place == onLaptop {
			<-r.breakpoint
		}
	})
	go func() { _ = server.Serve(ln) }()
	t.Cleanup(func() { server.Close() })
	return ln.Addr()
}

// grpcPrefixBytes is the size of what precedes a gRPC message.
const grpcPrefixBytes = 5

func newEchoServer(record func(line string)) *http.Server {
	s := &http.Server{Protocols: new(http.Protocols), HTTP2: &http.HTTP2Config{MaxConcurrentStreams: maxStreams}}
	s.Protocols.SetHTTP1(true)
	s.Protocols.SetUnencryptedHTTP2(true)
	s.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(r.Body)
		if err != nil {
			panic(http.ErrAbortHandler)
		}
		message := body
		if r.URL.Path == grpcTarget {
			message = body[min(grpcPrefixBytes, len(body)):]
			w.Header().Set("Content-Type", "application/grpc")
			w.Header().Set(http.TrailerPrefix+"Grpc-Status", "0")
			w.Header()["Content-Length"] = nil
		}
		id, from := cmp.Or(r.Header.Get("X-Id"), "-"), cmp.Or(r.Header.Get("X-Peer"), r.RemoteAddr)
		record(id + " " + from + " " + describeContent(r.Method, r.RequestURI, message))
		_, _ = w.Write(body)
	})
	return s
}

func init() {
	if os.Getenv(goServerEnv) == "" {
		return
	}
	httpServer := newEchoServer(func(line string) { fmt.Println(line) })
	grpcServer := grpc.NewServer(grpc.MaxConcurrentStreams(maxStreams), grpc.UnknownServiceHandler(echoCall))
	failures := make(chan error)
	for _, arg := range os.Args[1:] {
		protocol, port, _ := strings.Cut(arg, ":")
		ln, err := net.Listen("tcp4", ":"+port)
		if err != nil {
			log.Fatal(err)
		}
		serve := httpServer.Serve
		if protocol == protoGRPC {
			serve = grpcServer.Serve
		}
		go func() { failures <- serve(ln) }()
	}
	log.Fatal(<-failures)
}

func echoCall(_ any, stream grpc.ServerStream) error {
	message := new(emptypb.Empty)
	if err := stream.RecvMsg(message); err != nil {
		return err
	}
	ctx := stream.Context()
	id := cmp.Or(strings.Join(metadata.ValueFromIncomingContext(ctx, "x-id"), ","), "-")
	from, _ := peer.FromContext(ctx)
	method, _ := grpc.Method(ctx)
	fmt.Println(id, from.Addr, describeContent(http.MethodPost, method, message.ProtoReflect().GetUnknown()))
	return stream.SendMsg(message)
}

// measureBacklogRoom returns, for each port on which a server listens, how many more connections fit into its backlog.
func (m *matrix) measureBacklogRoom(t *testing.T) map[int]int {
	room := map[int]int{}
	for _, family := range []uint8{syscall.AF_INET, syscall.AF_INET6} {
		var sockets []*netlink.Socket
		err := m.cluster.Pod.NS.Do(func() (err error) {
			sockets, err = netlink.SocketDiagTCP(family)
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
		for _, s := range sockets {
			if s.State == netlink.TCP_LISTEN {
				room[int(s.ID.SourcePort)] = int(s.WQueue) + 1 - int(s.RQueue)
			}
		}
	}
	return room
}

// awaitServers returns once every server listens and answers, and all that it has logged before is in the ledger.
func (m *matrix) awaitServers(t *testing.T) {
	for name, server := range m.servers {
		for _, protocol := range protocols {
			err := server.WaitUntil(harness.Deadline(t, waitTimeout), func() error { return m.probe(t, name, protocol) })
			if err != nil {
				t.Fatal(err)
			}
		}
	}
}

func (m *matrix) probe(t *testing.T, server, protocol string) error {
	listeners := m.measureBacklogRoom(t)
	for ports := range firstPorts {
		if port := serverPort(server, protocol, ports); listeners[port] <= 0 {
			return fmt.Errorf("port %d takes no connection", port)
		}
	}
	ctx := harness.Deadline(t, requestTimeout)
	s, err := m.open(ctx, clientKind{"go", protocol}, m.podAddress(serverPort(server, protocol, control)), false)
	if err != nil {
		return err
	}
	defer s.close()
	r := m.ledger.newRequest(protocol, "")
	s.send(ctx, r)
	if !strings.HasPrefix(r.outcome, answered) {
		return errors.New(r.outcome)
	}
	return wait.Poll(ctx, func() error {
		if !r.hasRun(inPod) {
			return errors.New("the request is not in the log")
		}
		return nil
	})
}
