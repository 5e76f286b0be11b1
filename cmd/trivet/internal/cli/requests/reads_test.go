package requests

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/reflection"
	reflectionv1 "google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/types/descriptorpb"

	"trivet/client/capture"
	"trivet/local/requests/inspector"
)

func post(target, body, response string) exchange {
	return exchange{line: "POST " + target + " HTTP/1.1", header: "Host: a\n", body: body, status: "HTTP/1.1 200 OK", response: response}
}

// count returns the number of the requests so far that contain text.
func (p *program) count(text string) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(slices.DeleteFunc(slices.Clone(p.seen), func(request string) bool { return !strings.Contains(request, text) }))
}

func TestGraphQL(t *testing.T) {
	t.Parallel()
	const old, current, failed = `{"data":{"total":1}}`, `{"data":{"total":2}}`, `{"data":null,"errors":[{"message":"no cart"}]}`
	m := newMachine(t)
	file := m.save(
		post("/", `{"query":"query Cart { total }"}`, old), post("/", `{"query":"{ total }"}`, old),
		post("/", `{"query":"mutation Pay { total }"}`, old),
	)
	baseline, same, failing := startProgram(t, respond(current)), startProgram(t, respond(current)), startProgram(t, respond(failed))

	out := m.want(0, same.diff(file, baseline)+" --reads /",
		"ok    query Cart: 1 request", "ok    query {total}", "possible writes: mutation Pay")
	if strings.Contains(out, "--reads") {
		t.Errorf("the output suggests declaring a mutation a read:\n%s", out)
	}
	m.want(1, startProgram(t, respond(old)).diff(file, baseline), "FAIL  query Cart", ".data.total is 2 in the baseline and 1 in your build")
	m.want(1, failing.diff(file, baseline), "status is 200 in the baseline and 200 with errors (no cart) in your build")
	m.want(1, failing.replay(file)+" --expect 2xx", "expected 2xx, now 200 with errors (no cart)")
	m.want(0, same.replay(file)+" --expect 2xx", "Passed: 2 requests with the expected status; 1 not checked.")
	if n := baseline.count("mutation") + same.count("mutation"); n > 0 {
		t.Errorf("the mutation was sent %d times", n)
	}
}

func TestDeclaredReads(t *testing.T) {
	m, baseline, build := newMachine(t), startProgram(t, respond("new")), startProgram(t, respond("new"))
	diff := build.diff(m.save(post("/shops/7/search", "", "old"), post("/orders", "", "old")), baseline)
	m.want(1, diff, "possible writes: POST /shops/{id}/search, POST /orders", "--reads 'ROUTE'", "no request was sent")
	m.want(0, diff+" --reads /shops/{id}/search", "no difference in 1 request; 1 not checked")
	m.want(2, diff+" --reads search", "is not a route")

	t.Chdir(t.TempDir())
	check(t, os.WriteFile("trivet.yaml", []byte("reads: [POST /shops/*]\n"), 0o600))
	m.want(2, diff, "need your trust")
	m.want(0, diff+" --trust", "no difference in 1 request; 1 not checked")
	m.want(0, diff, "trivet.yaml")
	m.want(1, diff+" --project none", "no request was sent")
	if n := baseline.count("/orders") + build.count("/orders"); n > 0 {
		t.Errorf("the write was sent %d times", n)
	}
}

func TestLocalBaselineGetsWriteOnce(t *testing.T) {
	t.Parallel()
	m, baseline, build := newMachine(t), startProgram(t, respond("right")), startProgram(t, respond("wrong"))
	m.want(1, build.diff(m.save(post("/orders", "a", "old")), baseline), "which gets each write once", "the baseline: right")
	baseline.wantSeen(t, "POST /orders|a")
	build.wantSeen(t, "POST /orders|a")
}

const stockService = `file {
	name: "stock.proto" package: "shop" syntax: "proto3"
	message_type { name: "Item" field { name: "price" number: 1 type: TYPE_INT32 label: LABEL_OPTIONAL } }
	service {
		name: "Stock"
		method { name: "Look" input_type: ".shop.Item" output_type: ".shop.Item" options { idempotency_level: NO_SIDE_EFFECTS } }
		method { name: "GetNext" input_type: ".shop.Item" output_type: ".shop.Item" options { idempotency_level: IDEMPOTENT } }
	}
}`

// startStock serves stockService, and answers each call with message.
func startStock(t *testing.T, message string, offersReflection bool) *program {
	var set descriptorpb.FileDescriptorSet
	check(t, prototext.Unmarshal([]byte(stockService), &set))
	files, err := protodesc.NewFiles(&set)
	check(t, err)
	server := grpc.NewServer()
	if offersReflection {
		reflectionv1.RegisterServerReflectionServer(server, reflection.NewServerV1(reflection.ServerOptions{DescriptorResolver: files}))
	}
	return startProgram(t, func(w http.ResponseWriter, r *http.Request) {
		if !strings.HasPrefix(r.URL.Path, "/shop.") {
			server.ServeHTTP(w, r)
			return
		}
		w.Header().Set("Content-Type", "application/grpc")
		w.Header().Set(http.TrailerPrefix+"Grpc-Status", "0")
		fmt.Fprint(w, frame(0, message))
	})
}

// call returns a recorded call of stockService, whose price is 1.
func call(method string) exchange {
	return exchange{
		header: ":method: POST\n:path: /shop.Stock/" + method + "\n:authority: a\ncontent-type: application/grpc\nte: trailers\n",
		body:   frame(0, ""), response: frame(0, "\x08\x01"),
		responseHeader: ":status: 200\ncontent-type: application/grpc\n", trailer: "grpc-status: 0\n",
	}
}

func TestReflectionInSession(t *testing.T) {
	t.Parallel()
	m, build := newMachine(t), startStock(t, "\x08\x02", true)
	dial := func(_ context.Context, network, _ string) (net.Conn, error) { return net.Dial(network, build.address) }
	workload := capture.Destination{Cluster: "context mine", Namespace: "shop", Workload: "api"}
	stop, err := inspector.ServeSession(m.dir, []capture.Destination{workload}, dial, nil, func(err error) { t.Error(err) })
	check(t, err)
	defer stop()
	m.want(1, "replay --diff "+m.save(call("Look"), call("GetNext")), ".price is 1 in the recording and 2 in", "1 not checked")
	if out := m.want(0, "replay --list"); strings.Contains(out, "Reflection") {
		t.Errorf("the history has the call for the schema:\n%s", out)
	}
}

func TestGRPCReflection(t *testing.T) {
	t.Parallel()
	const right, wrong = "\x08\x05", "\x10\x07" // the second has no price, and a field that the schema lacks
	for name, c := range map[string]struct {
		inBaseline, inBuild bool
		flags               string
		want                []string
	}{
		"in the baseline": {inBaseline: true, want: []string{".price is 5 in the baseline and 0 in", ".2 is absent in the baseline and 7 in"}},
		"in the build":    {inBuild: true, want: []string{".price is 5 in the baseline and 0 in"}},
		"in neither":      {want: []string{"no request was sent"}},
		"declared":        {flags: " --reads /shop.Stock/Look", want: []string{".1 is 5 in the baseline and absent in"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m, baseline, build := newMachine(t), startStock(t, right, c.inBaseline), startStock(t, wrong, c.inBuild)
			m.want(1, build.diff(m.save(call("Look"), call("GetNext")), baseline)+c.flags, c.want...)
			if n := baseline.count("/GetNext") + build.count("/GetNext"); n > 0 {
				t.Errorf("the method that may write was called %d times", n)
			}
		})
	}
}
