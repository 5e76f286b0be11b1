package requests

import (
	"bytes"
	"compress/gzip"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/uuid"

	"trivet/client/capture"
	"trivet/cmd/trivet/internal/cli/clitest"
	"trivet/local/requests/inspector"
	"trivet/test/kit/tcptest"
)

// A machine has its own history, and no cluster.
type machine struct {
	*clitest.Fixture
	dir string
	// port is that of the pod.
	port int
	// masking is that of a catch.
	masking capture.Masking
}

func newMachine(t *testing.T) *machine {
	fx := clitest.New(t, 0, NewReplayCommand, NewCatchCommand)
	_ = os.Remove(fx.Config)
	return &machine{Fixture: fx, dir: filepath.Dir(fx.Config), port: 1}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// An exchange is a request and a response, as lines of a head and a body. HTTP/2 has no first lines.
type exchange struct{ line, header, body, status, responseHeader, response, trailer string }

func get(target, response string) exchange {
	return exchange{line: "GET " + target + " HTTP/1.1", header: "Host: shop.test\n", status: "HTTP/1.1 200 OK", response: response}
}

// save does what "catch --save" does with the copies from a node, and returns the file.
func (m *machine) save(exchanges ...exchange) string {
	path, store := filepath.Join(m.T.TempDir(), "a.har"), &capture.Store{Cluster: "context mine", Masking: m.masking}
	run, err := inspector.NewRun(m.dir, store)
	check(m.T, err)
	run.KeepEvicted()
	file, err := inspector.NewHARFile(m.dir, path)
	check(m.T, err)
	r := store.NewRecorder(capture.Origin{Destination: capture.Destination{Namespace: "shop", Workload: "api", Port: m.port}, Pod: "api-0"})
	for _, e := range exchanges {
		var line []byte
		if e.line != "" {
			line = []byte(e.line)
		}
		n := r.BeginRequest(time.Now(), line)
		r.WriteHeader(n, false, []byte(e.header))
		r.WriteBody(n, false, []byte(e.body))
		r.EndRequest(n)
		r.BeginResponse(n, []byte(e.status))
		r.WriteHeader(n, true, []byte(e.responseHeader))
		r.WriteBody(n, true, []byte(e.response))
		r.WriteTrailer(n, true, []byte(e.trailer))
		r.End(n, time.Millisecond, true)
		d, err := run.Save(n)
		check(m.T, err)
		check(m.T, file.Add(d.ID))
		if n <= 100 && !json.Valid([]byte(read(m.T, path))) { // checking each state of a large file is quadratic
			m.T.Fatalf("the file is invalid after %d requests", n)
		}
	}
	check(m.T, file.Close())
	return path
}

func read(t *testing.T, path string) string {
	data, err := os.ReadFile(path)
	check(t, err)
	return string(data)
}

func write(t *testing.T, text string) string {
	path := filepath.Join(t.TempDir(), "b.har")
	check(t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

// want runs a command, and returns its output, which must have each of texts.
func (m *machine) want(code int, line string, texts ...string) string {
	m.T.Helper()
	out, stderr, got := m.Run(strings.Fields(line)...)
	out += stderr
	for _, text := range append(texts, "") {
		if got != code || !strings.Contains(out, text) {
			m.T.Fatalf("%s: exit code %d, want %d and %q:\n%s", line, got, code, text, out)
		}
	}
	return out
}

// A program is the user's build.
type program struct {
	address string
	mu      sync.Mutex
	seen    []string
}

func startProgram(t *testing.T, handle http.HandlerFunc) *program {
	p := new(program)
	s := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		r.Body = io.NopCloser(bytes.NewReader(body))
		p.mu.Lock()
		head := fmt.Sprintln(r.Method, r.RequestURI, r.Header.Get("Authorization"), r.Header.Get("Cookie"), r.Header.Get("Content-Encoding"))
		p.seen = append(p.seen, strings.Join(strings.Fields(head), " ")+"|"+string(body))
		p.mu.Unlock()
		handle(w, r)
	}))
	s.Config.Protocols = new(http.Protocols)
	s.Config.Protocols.SetHTTP1(true)
	s.Config.Protocols.SetUnencryptedHTTP2(true)
	s.Start()
	t.Cleanup(s.Close)
	p.address = s.Listener.Addr().String()
	return p
}

func (p *program) replay(file string) string { return "replay " + file + " --to " + p.address }

// wantSeen checks the requests since the last call.
func (p *program) wantSeen(t *testing.T, want ...string) {
	t.Helper()
	p.mu.Lock()
	defer p.mu.Unlock()
	if got := strings.Join(p.seen, "\n"); got != strings.Join(want, "\n") {
		t.Errorf("the program received %.600q, want %.600q", p.seen, want)
	}
	p.seen = nil
}

func respond(body string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, body) }
}

func gzipped(s string) string {
	var out bytes.Buffer
	w := gzip.NewWriter(&out)
	fmt.Fprint(w, s)
	w.Close()
	return out.String()
}

func TestDiffOfHundredRequests(t *testing.T) {
	order := func(path string, price int) string {
		return fmt.Sprintf(`{"path":%q,"served":%q,"trace":%q,"token":%q,"items":[{"lineId":%q,"price":%d}]}`,
			path, time.Now().Format(time.RFC3339Nano), uuid.New(), uuid.New(), uuid.New(), price)
	}
	var caught []exchange
	for i := range 100 {
		path := fmt.Sprint("/orders/", i)
		caught = append(caught, get(path, order(path, 5)))
	}
	m := newMachine(t)
	file := m.save(caught...)
	same := startProgram(t, func(w http.ResponseWriter, r *http.Request) { fmt.Fprint(w, order(r.URL.Path, 5)) })
	wrong := startProgram(t, func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, order(r.URL.Path, 5+strings.Count(r.URL.Path, "/42")))
	})
	const priceDiffers = ".items[].price is 5 in the recording and 6 in your build (1 request)"
	m.want(1, wrong.replay(file)+" --diff", "with the recording", "The cluster is not used", "FAIL  GET /orders/{id}: 1 of 100", priceDiffers, "add --ignore")
	m.want(0, same.replay(file)+" --diff", "Excused: .served (a time", "Excused: .items[].lineId, .token, .trace (it looks random")
	const ignore = ".items[].lineId,.served,.trace"
	m.want(0, same.replay(file)+" --diff --ignore "+ignore, "no difference in 100 requests")
	m.want(1, wrong.replay(file)+" --diff --ignore lineId,served,trace", priceDiffers, "1 of 100 requests failed", "replay --show")
	m.want(1, wrong.replay(file)+" --diff -o json --ignore "+ignore, `"failed": 1,`, `"field": ".items[].price"`)
	m.want(3, wrong.replay(file)+" --diff --baseline cluster", "cannot compare with the cluster")
	if info, err := os.Stat(file); runtime.GOOS != "windows" && (err != nil || info.Mode() != 0o600) {
		t.Errorf("the file is %v, %v", info, err)
	}
}

func TestDiffBodies(t *testing.T) {
	m := newMachine(t)
	for _, c := range []struct{ was, now, want string }{
		{`{"a":1,"b":[1.0]}`, `{"b": [1], "a": 1}`, ""},
		{`{"a":9007199254740993}`, `{"a":9007199254740992}`, ".a is 9007199254740993 in the recording and 9007199254740992 in"},
		{`{"a":1}`, `{"a":"1"}`, `.a is 1 in the recording and "1" in`},
		{`{"a":null}`, `{}`, ".a is null in the recording and absent in"},
		{`{"a":[]}`, `{"a":null}`, ".a is [] in the recording and null in"},
		{`[1,2]`, `[1,2,3]`, ".[]: your build has 1 item that the recording lacks, such as 3"},
		{`[{"a":1},{"a":2}]`, `[{"a":2},{"a":1}]`, `the order of .[] is {"a":2} at index 1 in the recording and {"a":2} at index 0 in`},
		{
			`[{"a":1,"b":1},{"a":2,"b":2},{"a":3,"b":3}]`, `[{"a":2,"b":2},{"a":3,"b":3}]`,
			`your build lacks 1 item that the recording has, such as {"a":1,"b":1}`,
		},
		{`[{"id":1,"n":0},{"id":2,"n":0}]`, `[{"id":3,"n":0},{"id":4,"n":0}]`, `lacks 2 items that the recording has, such as {"id":1,"n":0}`},
		{`[true,false,false]`, `[false,false,false]`, `.[] is true in the recording and false in`},
		{`{"pin":1,"next":"/a?token=abc&b=1"}`, `{"pin":22,"next":"/a?token=de&b=1"}`, ".pin is *masked* in the recording and another masked value"},
		{`{"next":"/a?token=abc&b=1"}`, `{"next":"/a?token=de&b=2"}`, `.next is "/a?token=*masked*&b=1"`},
		{`{"token":"a"}`, `{}`, "and absent in"},
		{`{"session":{"a":1}}`, `{"session":null}`, "and null in"},
		{`<meta name="csrf-token" content="k3Jd8sQw+/=">`, `<meta name="csrf-token" content="Zp9wLm4Rt8">`, ""},
		{`<link href="/a.css?1700000000">`, `<link href="/a.css?1800000000">`, ""},
		{`<img src="/chart.png?id=1">`, `<img src="/chart.png?id=2">`, "id=2"},
		{`1`, `2`, "body is 1 in the recording and 2 in"},
		{"a\nb\n", "a\nc\n", "line 2 (1 request)\n        the recording: a b \n           your build: a c \n"},
		{"a\n", "a\nb", "your build: a b"},
		{"", "a", "your build: a"},
		{strings.Repeat("é", 200) + "à", strings.Repeat("é", 200) + "è", "éè\n"},
		{"\x00\xff", "\x00\xfe", "2 bytes with the checksum"},
	} {
		m.want(min(1, len(c.want)), startProgram(t, respond(c.now)).replay(m.save(get("/", c.was)))+" --diff", c.want)
	}
	large := strings.Repeat("a", capture.MaxBody+1)
	p := startProgram(t, respond(large))
	m.want(1, p.replay(m.save(get("/", large)))+" --diff", "no request for GET / could be checked", "exceeds 1 MiB")
	if out := m.want(0, p.replay(m.save(get("/", "a")))+" --expect 2xx", "--show"); len(out) > 2000 {
		t.Errorf("the verdict follows %d bytes", len(out))
	}
	m.want(1, p.replay(m.save(get("/", "a")))+" --diff", "the recording: a\n")
}

func TestMaskedValuesAreNamed(t *testing.T) {
	m, p := newMachine(t), startProgram(t, respond(`{"session":{"user":2},"pass_rate":0.1,"n":1}`))
	file := newMachine(t).save(get("/", `{"session":{"user":1},"pass_rate":0.9,"n":1}`))
	m.want(0, p.replay(file)+" --diff", "masked values not compared in: .pass_rate, .session", "1 request; 1 compared only loosely")
	const token = "eyJhbGciOiJub25lIn0.eyJzdWIiOiIxIn0.c2ln"
	m.want(1, startProgram(t, respond(token)).replay(newMachine(t).save(get("/", token)))+" --diff", "the whole body is masked")
}

func TestVerdictIsNotBuriedInHeaders(t *testing.T) {
	m, p := newMachine(t), startProgram(t, respond("ok"))
	for flags, want := range map[string]bool{"": true, "--diff": false, "--expect 2xx": false} {
		if out := m.want(0, p.replay(m.save(get("/", "ok")))+" "+flags); strings.Contains(out, "Content-Length") != want {
			t.Errorf("with the flags %q, want headers to be %t:\n%s", flags, want, out)
		}
	}
}

func TestExpectAndWrites(t *testing.T) {
	m := newMachine(t)
	elsewhere := startProgram(t, respond(""))
	t.Setenv("HTTP_PROXY", elsewhere.address)
	p := startProgram(t, func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/crash" {
			panic(http.ErrAbortHandler)
		}
		http.Redirect(w, r, "http://"+elsewhere.address, http.StatusFound)
	})
	post := exchange{line: "POST /a HTTP/1.1", header: "Host: " + elsewhere.address + "\n", body: "b", status: "HTTP/1.1 500 "}
	m.want(1, p.replay(m.save(post))+" --expect 2xx", "status: expected 2xx, now 302")
	m.want(0, p.replay(m.save(post))+" --expect 200,3xx", "was 500", "Passed")
	m.want(1, p.replay(m.save(post))+" --diff", "status is 500 in the recording and 302 to / in your build")
	p.wantSeen(t, "POST /a|b", "POST /a|b", "POST /a|b")
	m.want(1, p.replay(m.save(post, post)), "Not checked: 2 requests (possible writes", "no request was sent")
	m.want(0, p.replay(m.save(post, get("/", ""))), "Not checked: 1 request")
	m.want(0, p.replay(m.save(post, get("/", "")))+" --writes", "Repeating 1 write with the credentials of the original callers")
	p.wantSeen(t, "GET /|", "POST /a|b", "GET /|")
	m.want(1, p.replay(m.save(get("/crash", "")))+" --expect 5xx", "a closed connection")
	m.want(2, p.replay(m.save(post))+" --expect 2x", "invalid status")
	elsewhere.wantSeen(t)
}

func TestPassIsTrue(t *testing.T) {
	m := newMachine(t)
	p := startProgram(t, func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/500":
			w.WriteHeader(http.StatusInternalServerError)
		case "/gzip":
			w.Header().Set("Content-Encoding", "gzip")
			fmt.Fprint(w, "this is not compressed")
		case "/stall":
			w.(http.Flusher).Flush()
			<-r.Context().Done()
		}
	})
	const ok = `{"request":{"method":"GET","url":"http://a.test/"},"response":{"status":200}}`
	file := func(entries ...string) string {
		return write(t, `{"log":{"entries":[`+strings.Join(entries, ",")+"]}}")
	}
	failedWrite := m.save(get("/", ""), exchange{line: "POST /a HTTP/1.1", header: "Host: a\n", status: "HTTP/1.1 500 "})
	for line, want := range map[string]string{
		p.replay(failedWrite) + " --expect 2xx":                                                  "Incomplete: a.har#2 (POST /a, was 500) was not sent",
		p.replay(m.save(get("/", ""), get("/gzip", "a"))) + " --expect 2xx":                      "cannot be decoded",
		p.replay(m.save(get("/", ""), get("/stall", "a"))) + " --diff":                           "has not ended",
		p.replay(file(ok, `{"request":{"method":"GET","url":"http://a.test/500"}}`)) + " --diff": "is no response in the recording and 500 in",
		p.replay(file(ok)) + " --site b.test":                                                    "--site a.test",
	} {
		if out := m.want(1, line, want); strings.Contains(out, "Passed") {
			t.Errorf("%s printed:\n%s", line, out)
		}
	}
	m.want(0, p.replay(failedWrite)+" --expect 2xx --writes", "Passed")
	m.want(0, p.replay(failedWrite+"#2")+" --expect 2xx", "POST /a", "Passed: 1 request")
	m.want(2, p.replay(failedWrite)+" --site b.test", "only to a browser's file")
	m.want(2, p.replay(failedWrite)+" -n elsewhere", "not elsewhere")
	m.want(3, p.replay(failedWrite+"#3"), "has only 2 requests")
	m.want(5, p.replay(file(`{"request":{"method":"POST","url":"http://a.test/","postData":{"params":[{"name":"pin","value":"*masked-1*"}]}}}`)),
		"*masked-1* in the body")

	last := &httptest.Server{Listener: tcptest.Listen(t), Config: new(http.Server)}
	last.Config.Handler = http.HandlerFunc(func(http.ResponseWriter, *http.Request) { last.Listener.Close() })
	last.Start()
	defer last.Close()
	last.Config.SetKeepAlivesEnabled(false)
	line := "replay --expect 2xx " + m.save(get("/", ""), get("/", "")) + " --to " + last.URL
	if out := m.want(5, line, "stopped after 1 of 2"); strings.Contains(out, "Passed") {
		t.Errorf("a batch that stopped printed:\n%s", out)
	}
}

func TestHeaderIsMaskedInURL(t *testing.T) {
	m, e := newMachine(t), get("/hooks/hunter-12345", "")
	e.header += "X-Api-Key: hunter-12345\n"
	if text := read(t, m.save(e)) + m.want(0, "replay --list"); strings.Contains(text, "hunter") {
		t.Errorf("the credential is in %s", text)
	}
}

func TestMaskedValuesAreNeverSent(t *testing.T) {
	owner, colleague, p := newMachine(t), newMachine(t), startProgram(t, respond("ok"))
	inHeader := get("/h", "ok")
	inHeader.header += "Authorization: Bearer hunter-1\nCookie: s=hunter-2\n"
	inBody := exchange{
		line: "POST /b?token=hunter-3 HTTP/1.1", header: "Host: a\nContent-Encoding: gzip\n",
		body: gzipped(`{"n":"old","pin":4711}`), status: "HTTP/1.1 200 ",
	}
	file := owner.save(get("/", "ok"), inHeader, inBody)
	if text := read(t, file); strings.Contains(text, "hunter") || strings.Contains(text, "encodedBody") {
		t.Errorf("the file has a credential: %s", text)
	}
	owner.want(0, p.replay(file)+" --writes")
	p.wantSeen(t, "GET /|", "GET /h Bearer hunter-1 s=hunter-2|", "POST /b?token=hunter-3 gzip|"+inBody.body)
	owner.want(0, p.replay(write(t, strings.Replace(read(t, file), "old", "new", 1)))+" --writes")
	p.wantSeen(t, "GET /|", "GET /h Bearer hunter-1 s=hunter-2|", `POST /b?token=hunter-3|{"n":"new","pin":4711}`)

	const supply = " -H Authorization:mine -H Cookie:s=mine"
	colleague.want(5, p.replay(file), "a.har#2", "-H 'Authorization: Bearer VALUE' -H 'Cookie: VALUE'")
	colleague.want(5, p.replay(file)+supply+" --writes", "replace *masked-1* in the URL", "replace *masked-2* in the body")
	inBody.header, inBody.line, inBody.body = "Host: a\n", "POST / HTTP/1.1", "\x00\x14/login?password=hunter-4"
	colleague.want(5, p.replay(owner.save(inBody)), "binary body")
	p.wantSeen(t)
	colleague.want(0, p.replay(file)+supply+" --diff", "no difference in 2")
	p.wantSeen(t, "GET / mine s=mine|", "GET /h mine s=mine|")
}

func TestCredentialsStayWithTheirRequest(t *testing.T) {
	m, p := newMachine(t), startProgram(t, respond("ok"))
	e := get("/a?token=hunter-1&q=1", "ok")
	e.header += "Cookie: s=hunter-2\nX-Note: none\n"
	text := read(t, m.save(e))
	for _, edit := range [][3]string{
		{`"workload": "api"`, `"workload": "other"`, "was for port 1 of shop/api"},
		{`"namespace": "shop"`, `"namespace": "other"`, "was for port 1 of shop/api"},
		{`"port": 1`, `"port": 2`, "was for port 1 of shop/api"},
		{"q=1", "q=*masked-2*", "masked in the URL"},
		{"q=1", "q=*masked-1*", "masked in the URL"},
		{"q=1", "s=*masked-2*", "masked in the URL"},
		{"none", "s=*masked-2*", "masked in the header X-Note"},
	} {
		if out := m.want(5, p.replay(write(t, strings.ReplaceAll(text, edit[0], edit[1]))), edit[2]); strings.Contains(out, "hunter") {
			t.Errorf("the output has a credential:\n%s", out)
		}
	}
	m.want(0, p.replay(write(t, strings.ReplaceAll(text, "q=1", "q=2"))))
	p.wantSeen(t, "GET /a?token=hunter-1&q=2 s=hunter-2|")
}

func TestBodiesReachColleagueIntact(t *testing.T) {
	owner, colleague, p := newMachine(t), newMachine(t), startProgram(t, respond(""))
	noise := make([]byte, capture.MaxBody-200)
	_, _ = rand.NewChaCha8([32]byte{}).Read(noise)
	for coding, body := range map[string]string{
		"":         "--b\r\nContent-Disposition: form-data; name=\"f\"; filename=\"a\"\r\n\r\n" + string(noise) + "\r\n--b--\r\n",
		"gzip":     gzipped("thé\r\n"),
		"identity": "\xff\x00",
	} {
		colleague.want(0, p.replay(owner.save(exchange{line: "PUT / HTTP/1.1", header: "Host: a\nContent-Encoding: " + coding + "\n", body: body})))
		p.wantSeen(t, strings.TrimSpace("PUT / "+coding)+"|"+body)
	}
	truncated := owner.save(exchange{line: "PUT / HTTP/1.1", body: strings.Repeat("a", capture.MaxBody+1)})
	owner.want(5, p.replay(truncated), "truncated")
	colleague.want(5, p.replay(truncated), "truncated")
	p.wantSeen(t)
}

func frame(flag byte, s string) string { return string([]byte{flag, 0, 0, 0, byte(len(s))}) + s }

func TestGRPC(t *testing.T) {
	call := exchange{
		header:         ":method: POST\n:path: /shop.Stock/Get\n:authority: a\ncontent-type: application/grpc\ngrpc-encoding: gzip\nte: trailers\n",
		body:           frame(1, gzipped("\x08\x01")),
		responseHeader: ":status: 200\ncontent-type: application/grpc\ngrpc-encoding: gzip\n",
		response:       frame(1, gzipped("\x08\x02")),
		trailer:        "grpc-status: 0\n",
	}
	serve := func(code string) *program {
		return startProgram(t, func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Type", "application/grpc")
			w.Header().Set(http.TrailerPrefix+"Grpc-Status", code)
			fmt.Fprint(w, frame(0, "\x08\x02"))
		})
	}
	owner, colleague, good := newMachine(t), newMachine(t), serve("0")
	file := owner.save(call)
	colleague.want(0, good.replay(file)+" --diff --expect OK", "now OK")
	good.seen = slices.DeleteFunc(good.seen, func(request string) bool { return strings.Contains(request, "ServerReflection") })
	good.wantSeen(t, "POST /shop.Stock/Get|"+call.body)
	colleague.want(1, serve("13").replay(file)+" --expect 2xx", "now Internal")
	colleague.want(1, serve("5").replay(file)+" --diff", "is OK in the recording and NotFound in")
	call.body = frame(1, gzipped("\x0a\x14/a?password=hunter-1"))
	colleague.want(5, good.replay(owner.save(call)), "binary body")
}

func TestNothingGoesToAGuessedPort(t *testing.T) {
	owner, colleague, stranger := newMachine(t), newMachine(t), startProgram(t, respond("ok"))
	owner.port = int(netip.MustParseAddrPort(stranger.address).Port())
	file := owner.save(get("/cart", "ok"), exchange{line: "POST /pay HTTP/1.1", header: "Host: a\n", status: "HTTP/1.1 500 "})
	refusal := []string{"no session or intercept says where your build of api runs", "--to PORT", " run api -n shop"}
	for _, args := range []string{"", file + " --diff", file + " --writes", file + "#2 --expect 2xx"} {
		owner.want(5, "replay "+args, refusal...)
	}
	colleague.want(5, "replay "+file, refusal...)
	owner.want(0, "replay --curl", "http://localhost:PORT/pay", "Replace PORT")
	owner.want(0, "replay --curl --to 3000", "http://localhost:3000/pay")
	stranger.wantSeen(t)
}

func TestFileFindsSessionOfColleague(t *testing.T) {
	colleague, p := newMachine(t), startProgram(t, respond("ok"))
	owner := newMachine(t)
	file := owner.save(get("/a", "ok"), get("/b", "ok"))
	stop, err := inspector.ServeSession(colleague.dir, []capture.Destination{{Cluster: "context theirs", Namespace: "shop", Workload: "api"}},
		func(_ context.Context, network, _ string) (net.Conn, error) { return net.Dial(network, p.address) }, nil, func(err error) { t.Error(err) })
	check(t, err)
	defer stop()
	colleague.want(0, "replay --diff "+file, "no difference in 2")
	p.wantSeen(t, "GET /a|", "GET /b|")
}

func TestInterruptPrintsSummary(t *testing.T) {
	m, waiting := newMachine(t), make(chan struct{})
	p := startProgram(t, func(_ http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/hang" {
			close(waiting)
			<-r.Context().Done()
		}
	})
	r := m.Start(strings.Fields(p.replay(m.save(get("/", ""), get("/hang", ""), get("/", ""))) + " --diff")...)
	<-waiting
	r.Interrupt()
	if code := r.Wait(); code != 130 {
		t.Errorf("exit code %d, want 130", code)
	}
	p.wantSeen(t, "GET /|", "GET /hang|")
}

// Playwright recorded chromium.har from a page whose server answered as the one here does.
func TestChromium(t *testing.T) {
	m := newMachine(t)
	p := startProgram(t, func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		switch {
		case r.URL.Path == "/":
			w.Header().Set("Content-Type", "text/html")
			fmt.Fprint(w, `<script src=/app.js></script><img src="data:image/gif;base64,R0lGODlhAQABAAAAACw=">`)
		case r.URL.Path == "/old":
			http.Redirect(w, r, "/api/items/7", http.StatusFound)
		case r.Header.Get("If-None-Match") != "":
			w.WriteHeader(http.StatusNotModified)
		case r.URL.Path == "/cached":
			fmt.Fprint(w, `{"v":1}`)
		default:
			fmt.Fprintf(w, `{"method":%q,"url":%q,"cookie_count":%d,"size":%d}`, r.Method, r.RequestURI, len(r.Header.Get("Cookie")), r.ContentLength)
		}
	})
	const file = "testdata/chromium.har"
	m.want(2, "replay "+file, "--to PORT")
	m.want(0, p.replay(file)+" --diff --writes", "no difference in 8 requests", "static files", "WebSockets", "--site stats.test", "whole request body")
	p.wantSeen(t, "GET /|", "GET /api/items/12?q=a|b sid=abc|", "GET /old sid=abc|", "GET /api/items/7 sid=abc|",
		"GET /cached sid=abc|", "GET /cached sid=abc|", `POST /api/order sid=abc|{"item":"thé"}`, "POST /api/form sid=abc|a=b+c%26d")
	m.want(0, p.replay(file)+" --diff --site stats.test")
	p.wantSeen(t, "GET /hit|")
}

func TestOtherExports(t *testing.T) {
	m, p := newMachine(t), startProgram(t, respond("ok"))
	file := func(entries ...string) string {
		return write(t, "\ufeff"+`{"log":{"entries":[`+strings.Join(entries, ",")+"]}}")
	}
	const cached = `{"request":{"method":"GET","url":"https://u:p@a.test?b#c","httpVersion":"h3","headers":[{"name":":path","value":"/?b"},
		{"name":"cookie","value":"a=1"},{"name":"cookie","value":"b=2"}]},"response":{"status":304,"content":{"size":2,"text":"b2s=","encoding":"base64"}}}`
	const form = `{"request":{"method":"POST","url":"http://a.test/",` +
		`"postData":{"mimeType":"application/x-www-form-urlencoded","params":[{"name":"a","value":"b&c"}]}},
		"response":{"status":200,"content":{"size":2}}}`
	m.want(1, p.replay(file(cached, form, `{"request":{"method":"GET","url":"data:,a"}}`))+" --diff --writes", "static files", "2 not checked")
	m.want(1, p.replay(file(form))+" --diff", "no request for POST / could be checked", "--expect 2xx")
	p.wantSeen(t, "GET /?b a=1; b=2|", "POST /|a=b%26c", "POST /|a=b%26c")
	for path, want := range map[string]string{
		write(t, `{"log":{"entries":[`+cached): "not a valid HAR file: line 2",
		write(t, `{}`):                         "not a HAR file",
		file():                                 "has no requests",
		file(cached, `{}`):                     "request 2: it lacks a method",
		file(cached, `{"request":[]}`):         "unexpected array in",
		file(strings.Replace(cached, "b2s=", "!", 1)): "damaged",
	} {
		m.want(1, p.replay(path), want)
	}
	m.want(5, p.replay(file(strings.Replace(cached, "a=1", `a\r\nb: c`, 1))), "invalid header")
	m.want(3, p.replay("none.har"), "nor a file")
	p.wantSeen(t)
}

func TestSaveKeepsOtherFiles(t *testing.T) {
	m := newMachine(t)
	source, old := write(t, "package main"), m.save(get("/old", ""), get("/", ""))
	edited := m.save(get("/old", ""))
	check(t, os.WriteFile(edited, []byte(strings.Replace(read(t, edited), "/old", "/new", 1)), 0o600))
	for _, path := range []string{source, edited, "testdata/chromium.har"} {
		m.want(5, "catch api --save "+path, "replaces only its own unchanged files")
	}
	m.want(2, "catch api --save -", "standard output")
	m.want(2, "catch api --save "+filepath.Join(source, "a.har"), "cannot write")
	_, _, code := m.Run("catch", "api", "--save", old)
	if code == 0 || code == 5 || !strings.Contains(read(t, old), "/old") || read(t, source) != "package main" {
		t.Errorf("a catch without a cluster exited with %d, or changed a file", code)
	}
}

func TestSessionOnSharedLocalhostIsNoDestination(t *testing.T) {
	m, stranger := newMachine(t), startProgram(t, respond("ok"))
	m.port = int(netip.MustParseAddrPort(stranger.address).Port())
	file := m.save(get("/pay", "ok"))
	stop, err := inspector.ServeSession(m.dir, []capture.Destination{{Cluster: "context mine", Namespace: "shop", Workload: "api"}},
		nil, nil, func(err error) { t.Error(err) })
	check(t, err)
	defer stop()
	for _, line := range []string{"replay", "replay " + file + " --expect 2xx", "replay " + file + " --diff"} {
		m.want(5, line, "shares this machine's localhost", "--to PORT")
	}
	h := inspector.Open(t.Context(), m.dir)
	list, err := h.List(t.Context(), "")
	check(t, err)
	if _, err := h.Replay(t.Context(), list.Matches[0].ID); err == nil || !strings.Contains(err.Error(), "shares") {
		t.Errorf("the console's replay: %v", err)
	}
	m.want(0, "replay --curl", "http://localhost:PORT/pay")
	m.want(0, stranger.replay(file)+" --expect 2xx")
	stranger.wantSeen(t, "GET /pay|")
}
