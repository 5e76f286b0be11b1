//go:build e2e

package harmless

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/emptypb"

	"trivet/dev/launch"
	"trivet/internal/sys/spawn"
)

// The libraries that speak gRPC, besides protoGRPC, which is the language's own with its retries turned off.
const withRetries, withConnect = "retries", "connect"

// retryConfig is the service config of withRetries.
const retryConfig = `{"methodConfig": [{"name": [{"service": "matrix.Echo"}], "retryPolicy": {"maxAttempts": 3,
"initialBackoff": "0.01s", "maxBackoff": "0.1s", "backoffMultiplier": 2, "retryableStatusCodes": ["UNAVAILABLE"]}}]}`

// A clientKind is a program and one of its libraries, which is a protocol, withRetries or withConnect.
type clientKind struct{ program, library string }

var clientKinds = []clientKind{
	{"go", protoHTTP1},
	{"go", protoHTTP2},
	{"go", protoGRPC},
	{"go", withRetries},
	{"node", protoHTTP1},
	{"node", protoHTTP2},
	{"node", protoGRPC},
	{"node", withRetries},
	{"node", withConnect},
	{"python", protoHTTP1},
	{"python", protoHTTP2},
	{"python", protoGRPC},
	{"python", withRetries},
	{"java", protoHTTP1},
	{"java", protoHTTP2},
	{"java", protoGRPC},
	{"java", withRetries},
	{"curl", protoHTTP1},
	{"curl", protoHTTP2},
	{"nginx", protoHTTP1},
	{"nginx", protoGRPC},
	{"haproxy", protoHTTP1},
	{"haproxy", protoHTTP2},
	{"haproxy", protoGRPC},
}

func (k clientKind) String() string { return k.program + "-" + k.library }

func (k clientKind) protocol() string {
	if k.library == withRetries || k.library == withConnect {
		return protoGRPC
	}
	return k.library
}

func (k clientKind) isProxy() bool { return k.program == "nginx" || k.program == "haproxy" }

func (k clientKind) keepsConnections() bool { return k.program != "curl" }

// sharesConnection reports whether concurrent requests use one lasting connection. nginx opens one for each.
func (k clientKind) sharesConnection() bool {
	return k.protocol() != protoHTTP1 && k.keepsConnections() && k.program != "nginx"
}

// multiplexes reports whether they also use it at the same time. Python's take turns; see client.py.
func (k clientKind) multiplexes() bool {
	return k.sharesConnection() && k != clientKind{"python", protoHTTP2}
}

// A session is a client with its own connections to one port. It connects for its first request.
type session struct {
	// send sends the requests at the same time, and sets their outcomes.
	send func(context.Context, ...*request)
	// sendInOrder sends the requests on one connection. It is nil if one send after another does that.
	sendInOrder func(context.Context, ...*request)
	close       func()
}

// newSession returns a session for a function that returns a request's outcome.
func newSession(call func(context.Context, *request) string, closeSession func()) session {
	send := func(ctx context.Context, requests ...*request) {
		var wg sync.WaitGroup
		for _, r := range requests {
			wg.Go(func() { r.outcome = call(ctx, r) })
		}
		wg.Wait()
	}
	return session{send: send, close: closeSession}
}

// open starts a session beside the pod. With failsOver, a proxy also has the spare server.
func (m *matrix) open(ctx context.Context, kind clientKind, address string, failsOver bool) (session, error) {
	switch kind.program {
	case "go":
		return openGo(kind.library, func(ctx context.Context) (net.Conn, error) {
			return launch.Dial(ctx, m.cluster.DownstreamNS.NS, address)
		})
	case "curl":
		return m.openCurl(kind.library, address), nil
	case "nginx", "haproxy":
		return m.openProxy(ctx, kind, address, failsOver)
	}
	return m.drivers[kind.program].open(kind.library, address), nil
}

func describeAnswer(status int, body []byte) string {
	if status != http.StatusOK {
		return fmt.Sprint(gotStatus, status)
	}
	return answered + string(body)
}

func openGo(library string, dial func(context.Context) (net.Conn, error)) (session, error) {
	switch library {
	case protoGRPC:
		return openGoGRPC(dial, grpc.WithDisableRetry())
	case withRetries:
		return openGoGRPC(dial, grpc.WithDefaultServiceConfig(retryConfig))
	}
	transport := &http.Transport{
		Protocols: new(http.Protocols), MaxIdleConnsPerHost: burstSize,
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) { return dial(ctx) },
	}
	transport.Protocols.SetHTTP1(library == protoHTTP1)
	transport.Protocols.SetUnencryptedHTTP2(library == protoHTTP2)
	call := func(ctx context.Context, r *request) string {
		req, _ := http.NewRequestWithContext(ctx, http.MethodPost, "http://app"+r.target, strings.NewReader(r.body()))
		req.Header.Set("X-Id", r.id)
		if r.key != "" {
			req.Header.Set("Trivet", r.key)
		}
		resp, err := transport.RoundTrip(req)
		if err != nil {
			return failed + err.Error()
		}
		defer resp.Body.Close()
		body, err := io.ReadAll(resp.Body)
		if err != nil {
			return failed + err.Error()
		}
		return describeAnswer(resp.StatusCode, body)
	}
	return newSession(call, transport.CloseIdleConnections), nil
}

func openGoGRPC(dial func(context.Context) (net.Conn, error), retries grpc.DialOption) (session, error) {
	conn, err := grpc.NewClient("passthrough:app", retries, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return dial(ctx) }))
	call := func(ctx context.Context, r *request) string {
		ctx = metadata.AppendToOutgoingContext(ctx, "x-id", r.id)
		if r.key != "" {
			ctx = metadata.AppendToOutgoingContext(ctx, "trivet", r.key)
		}
		message, answer := new(emptypb.Empty), new(emptypb.Empty)
		message.ProtoReflect().SetUnknown([]byte(r.body()))
		if err := conn.Invoke(ctx, r.target, message, answer); err != nil {
			return failed + err.Error()
		}
		return answered + string(answer.ProtoReflect().GetUnknown())
	}
	return newSession(call, func() { conn.Close() }), err
}

// openCurl runs curl once for each send. So its connections are always new.
func (m *matrix) openCurl(protocol, address string) session {
	parallel := func(ctx context.Context, requests ...*request) { m.runCurl(ctx, protocol, address, true, requests) }
	inOrder := func(ctx context.Context, requests ...*request) {
		m.runCurl(ctx, protocol, address, protocol == protoHTTP2, requests)
	}
	return session{send: parallel, sendInOrder: inOrder, close: func() {}}
}

func (m *matrix) runCurl(ctx context.Context, protocol, address string, isParallel bool, requests []*request) {
	args := []string{"--disable", "--silent"}
	if isParallel {
		args = append(args, "--parallel")
	}
	version := map[string]string{protoHTTP1: "--http1.1", protoHTTP2: "--http2-prior-knowledge"}[protocol]
	for _, r := range requests {
		// curl leaves out a header without a value.
		args = append(args, version, "--noproxy", "*", "--header", "x-id:"+r.id, "--header", "trivet:"+r.key, "--data-raw", r.body(),
			"--output", filepath.Join(m.dir, r.id), "--write-out", r.id+" %{exitcode} %{http_code} %{errormsg}\n",
			"http://"+address+r.target, "--next")
	}
	var out strings.Builder
	cmd := exec.CommandContext(ctx, m.curl, args[:len(args)-1]...)
	cmd.Stdout = &out
	spawner := spawn.New()
	defer spawner.Close()
	err := spawner.Start(cmd, m.cluster.DownstreamNS.NS, syscall.SIGKILL)
	if err == nil {
		err = cmd.Wait()
	}
	for _, r := range requests {
		file := filepath.Join(m.dir, r.id)
		body, _ := os.ReadFile(file) // a request that fails may leave none
		os.Remove(file)
		_, rest, _ := strings.Cut(out.String(), r.id+" ")
		result, _, _ := strings.Cut(rest, "\n")
		var status int
		if _, scanErr := fmt.Sscanf(result, "0 %d", &status); scanErr != nil {
			r.outcome = fmt.Sprintf("%s%s: %v", failed, result, err)
		} else {
			r.outcome = describeAnswer(status, body)
		}
	}
}
