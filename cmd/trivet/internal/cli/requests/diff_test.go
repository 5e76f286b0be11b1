package requests

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	mathrand "math/rand/v2"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"trivet/client/capture"
	"trivet/local/requests/inspector"
)

// diff returns the command that compares p with a live baseline.
func (p *program) diff(file string, baseline *program) string {
	return p.replay(file) + " --diff --baseline " + baseline.address
}

// A shop is a database that colleagues keep changing, and that all builds share.
type shop struct {
	mu       sync.Mutex
	random   *mathrand.Rand
	products []product // the latest first
}

type product struct {
	ID    int    `json:"id"`
	Name  string `json:"name"`
	Price int    `json:"price"`
	Stock int    `json:"stock"`
}

func (s *shop) change() {
	if len(s.products) < 20 || s.random.IntN(2) == 0 {
		id := len(s.products) + 1
		s.products = slices.Insert(s.products, 0, product{ID: id, Name: fmt.Sprint("item ", id), Price: 100 + s.random.IntN(5)})
	} else {
		s.products[s.random.IntN(20)].Stock++
	}
}

// build returns a handler that adds surcharge to the price of one product in each response.
func (s *shop) build(surcharge int) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.random.IntN(5) == 0 {
			s.change()
		}
		page := slices.Clone(s.products[:20])
		page[10].Price += surcharge
		w.Header().Set("X-Request-Id", rand.Text())
		if strings.HasPrefix(r.URL.Path, "/page") {
			w.Header().Set("Content-Type", "text/html") // net/http would take some random tokens for the signature of a font
			fmt.Fprintf(w, "<form>\n<input name=\"form-%s\" value=\"%s\">\n<p>Served at %s</p>\n",
				rand.Text(), rand.Text(), time.Now().Format(time.RFC3339Nano))
			for _, p := range page {
				fmt.Fprintf(w, "<tr><td><a href=\"/p/%d\">%s</a></td>\n<td class=\"price\">%d</td>\n<td>%d left</td></tr>\n", p.ID, p.Name, p.Price, p.Stock)
			}
			return
		}
		if strings.HasPrefix(r.URL.Path, "/shuffled") {
			s.random.Shuffle(len(page), func(i, j int) { page[i], page[j] = page[j], page[i] })
		}
		_ = json.NewEncoder(w).Encode(map[string]any{"count": len(s.products), "served": time.Now(), "trace": rand.Text(), "items": page})
	}
}

// record returns what a catch would have kept of a GET.
func record(h http.HandlerFunc, target string) exchange {
	w := httptest.NewRecorder()
	h(w, httptest.NewRequest(http.MethodGet, target, nil))
	e := get(target, w.Body.String())
	e.status = fmt.Sprintf("HTTP/1.1 %d ", w.Code)
	for name := range w.Header() {
		e.responseHeader += name + ": " + w.Header().Get(name) + "\n"
	}
	return e
}

func TestDiffWhileDataChanges(t *testing.T) {
	t.Parallel()
	m, s := newMachine(t), &shop{random: mathrand.New(mathrand.NewPCG(1, 2))}
	for range 20 {
		s.change()
	}
	caught := []exchange{{line: "POST /list HTTP/1.1", header: "Host: a\n", status: "HTTP/1.1 200 "}}
	for i := range 60 {
		caught = append(caught, record(s.build(0), fmt.Sprintf("/%s/%d", []string{"list", "page", "shuffled"}[i%3], i)))
	}
	file, baseline := m.save(caught...), startProgram(t, s.build(0))
	same, wrong := startProgram(t, s.build(0)), startProgram(t, s.build(1000))

	out := m.want(0, same.diff(file, baseline), "no difference in 60 requests;", "60 compared only loosely; 1 not checked", "compared loosely: body\n")
	if first, _, _ := strings.Cut(out, "\n"); !strings.Contains(first, baseline.address+", which receives each read request at least twice") {
		t.Errorf("the first line is %q", first)
	}
	// Only the first requests of a route need many rounds.
	if len(baseline.seen) > 6*60 || strings.Contains(out, "--writes") {
		t.Errorf("the baseline got %d requests for 60; the output, which must not suggest --writes, is:\n%s", len(baseline.seen), out)
	}
	out = m.want(1, wrong.diff(file, baseline), "GET /list/{id}: 20 of 20", "GET /page/{id}: 20 of 20", "GET /shuffled/{id}: 20 of 20", `<td class="price">110`)
	if n := strings.Count(out, ".items[].price is 10"); n != 2 || strings.Count(out, "in your build") != n {
		t.Errorf("want only the price of each list:\n%s", out)
	}
	if slices.ContainsFunc(baseline.seen, func(request string) bool { return !strings.HasPrefix(request, "GET") }) {
		t.Error("the baseline got a write")
	}
	m.want(1, same.replay(file)+" --diff --baseline recording", "Comparing your build with the recording.\n")
}

// sequence returns a handler that answers with each of bodies in turn, and then with the last. A body
// may begin with a header, or with "Status: CODE", on a line that ends in "|". NEW stands for a word that never repeats.
func sequence(bodies ...string) http.HandlerFunc {
	var next atomic.Int64
	return func(w http.ResponseWriter, r *http.Request) {
		body, status := bodies[min(int(next.Add(1)), len(bodies))-1], http.StatusOK
		body = strings.ReplaceAll(body, "NEW", fmt.Sprint("x", mathrand.Uint32()))
		for head, rest, ok := strings.Cut(body, "|"); ok; head, rest, ok = strings.Cut(body, "|") {
			name, value, _ := strings.Cut(head, ": ")
			if _, err := fmt.Sscanf(head, "Status: %d", &status); err != nil {
				w.Header().Add(name, strings.ReplaceAll(value, "HOST", r.Host))
			}
			body = rest
		}
		w.WriteHeader(status)
		fmt.Fprint(w, body)
	}
}

func TestDiffWithLiveBaseline(t *testing.T) {
	t.Parallel()
	const expired = "the login has probably expired"
	for name, c := range map[string]struct {
		recorded        string // by default, the baseline's first answer
		baseline, build []string
		flags           string
		code            int
		want            string
	}{
		"heading below a random name": {
			baseline: []string{"<a id=NEW>\n<h1>Orders</h1>\n<p>3 items</p>"}, build: []string{"<a id=x3>\n<h1>Odrers</h1>\n<p>4 items</p>"},
			code: 1, want: "your build: <a id=x3> <h1>Odrers</h1> <p>4 items</p>\n      line 3",
		},
		"wrong word beside noise":   {baseline: []string{`["at 1 paid"]`, `["at 2 paid"]`}, build: []string{`["at 3 due"]`}, code: 1, want: `"at 3 due"`},
		"missing part with noise":   {baseline: []string{"a <b>1 c</b>", "a <b>2 c</b>"}, build: []string{"a "}, code: 1, want: "line 1"},
		"noise that vanishes":       {baseline: []string{`{"at":1}`, `{"at":2}`}, build: []string{`{"at":null}`}, code: 1, want: "and null in your build"},
		"random keys":               {baseline: []string{`{"m":{"NEW":1}}`}, build: []string{`{"m":{"c":1}}`}, want: "Passed"},
		"two answers agree by luck": {baseline: []string{`[1]`, `[1]`, `[2]`, `[1]`, `[3]`}, build: []string{`[5]`, `[3]`}, want: "Passed"},
		"wrong value that changes": {
			baseline: []string{`[1]`, `[1]`, `[2]`}, build: []string{`[101]`, `[102]`},
			code: 1, want: "is 2 in the baseline and 102 in",
		},
		"wrong only at first":    {baseline: []string{`[1]`}, build: []string{`[2]`, `[1]`}, want: "differed only now and then, in .[]"},
		"wrong now and then":     {baseline: []string{`[1]`}, build: []string{`[2]`, `[1]`, `[2]`, `[1]`, `[2]`}, code: 1, want: "and 2 in your build"},
		"data that changes back": {baseline: []string{`{"a":1,"b":1}`, `{"a":2,"b":1}`}, build: []string{`{"a":2,"b":2}`, `{"a":2,"b":1}`}, want: "Passed"},
		"empty token":            {baseline: []string{"NEW"}, build: []string{""}, code: 1, want: "line 1"},
		"stable order":           {baseline: []string{`[1,2,3]`}, build: []string{`[1,3,2]`}, code: 1, want: "the order of .[] is 2 at index 1"},
		"all noise":              {baseline: []string{"NEW"}, build: []string{"a3"}, code: 1, want: "answers with another body each time"},
		"masked and wrong": {
			baseline: []string{`{"session":"hunter-1"}`}, build: []string{`{"session":"hunter-2"}`},
			code: 1, want: ".session is *masked*",
		},
		"masked and random": {baseline: []string{`{"token":"hunter-NEW"}`}, build: []string{`{"token":"hunter-3"}`}, want: "Passed"},
		"redirect": {
			baseline: []string{"Status: 302|Location: /a/1|"}, build: []string{"Status: 302|Location: /b/1|"},
			code: 1, want: `header location is "/a/1" in the baseline and "/b/1" in`,
		},
		"same redirect": {
			baseline: []string{"Status: 302|Location: /a/1|"}, build: []string{"Status: 302|Location: /a/1|"},
			want: "status 302 to /a/{id}",
		},
		"redirect to TLS": {
			baseline: []string{"Status: 302|Location: http://HOST/a|"}, build: []string{"Status: 302|Location: https://HOST/a|"},
			code: 1, want: "header location",
		},
		"random references":   {baseline: []string{"<p>&#097;n&#x6e;</p>"}, build: []string{"<p>a&#110;n</p>"}, want: "Passed"},
		"missing escape":      {baseline: []string{"<p>&#60;b</p>"}, build: []string{"<p><b</p>"}, code: 1, want: "line 1"},
		"custom header":       {baseline: []string{"X-Total: 5|a"}, build: []string{"X-Total: 6|a"}, code: 1, want: "header x-total"},
		"other server":        {baseline: []string{"Server: a|Etag: 1|a"}, build: []string{"Server: b|Etag: 2|a"}, want: "Passed"},
		"ignored header":      {baseline: []string{"X-Total: 5|a"}, build: []string{"a"}, flags: "--ignore X-Total", want: "Passed"},
		"ignored pattern":     {baseline: []string{"a build-12"}, build: []string{"a build-7"}, flags: `--ignore build-\d{1,3}`, want: "Passed"},
		"ignored words":       {baseline: []string{"on web-0"}, build: []string{"on laptop"}, flags: "--ignore web-0,laptop", want: "Passed"},
		"pattern in a field":  {baseline: []string{`{"a":"v1 x"}`}, build: []string{`{"a":"v2 x"}`}, flags: `--ignore v\d`, want: "Passed"},
		"path in a list":      {baseline: []string{`[{"a":1}]`}, build: []string{`[{"a":2}]`}, flags: "--ignore .[].a", want: "Passed"},
		"path only in a list": {baseline: []string{`{"a":1}`}, build: []string{`{"a":2}`}, flags: "--ignore .[].a", code: 1, want: ".a is 1"},
		"useless ignore":      {baseline: []string{`{"a":1}`}, build: []string{`{"a":1}`}, flags: "--ignore a,b", want: "--ignore b matches no field"},
		"invalid ignore":      {baseline: []string{""}, build: []string{""}, flags: "--ignore (", code: 2, want: "missing closing )"},
		"denied": {
			recorded: "a", baseline: []string{"Status: 401|"}, build: []string{"Status: 401|"},
			code: 1, want: "401 instead of 200, so " + expired,
		},
		"sent to a login": {
			recorded: "Status: 302|Location: /a|", baseline: []string{"Status: 302|Location: /login?a|"}, build: []string{"Status: 302|Location: /login?a|"},
			code: 1, want: "302 to /login instead of 302 to /a",
		},
		"form for a password": {
			recorded: "a", baseline: []string{`<input type="password">`}, build: []string{`<input type="password">`},
			code: 1, want: expired,
		},
		"error with status 200": {
			recorded: `{"data":{"a":1}}`, baseline: []string{`{"data":null,"errors":[]}`}, build: []string{`{"data":null,"errors":[]}`},
			code: 1, want: "a body without .data",
		},
		"only the build denies": {baseline: []string{"a"}, build: []string{"Status: 403|"}, code: 1, want: "status is 200 in the baseline and 403"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := newMachine(t)
			if c.recorded == "" {
				c.recorded = c.baseline[0]
			}
			file, baseline := m.save(record(sequence(c.recorded), "/")), startProgram(t, sequence(c.baseline...))
			out := m.want(c.code, startProgram(t, sequence(c.build...)).diff(file, baseline)+" "+c.flags, c.want)
			if strings.Contains(out, "hunter") || (c.code != 0 && strings.Contains(out, "Passed")) {
				t.Errorf("the output has a credential, or a false pass:\n%s", out)
			}
		})
	}
}

func TestAnonymousPageIsNotChecked(t *testing.T) {
	t.Parallel()
	for _, personal := range []string{`<a href="/?action=logout">Bye</a> news`, "Cache-Control: no-store|news"} {
		m := newMachine(t)
		e := record(sequence(personal), "/")
		e.header += "Cookie: theme=dark\n"
		m.want(1, startProgram(t, sequence("news")).diff(m.save(e), startProgram(t, sequence("news"))), "the page for anonymous visitors")
	}
}

func TestUncheckedRouteIsNoPass(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	handle := func(w http.ResponseWriter, r *http.Request) {
		w.WriteHeader(map[string]int{"/public": 200, "/orders/1": 200, "/orders/2": 401, "/orders/3": 404, "/private": 401, "/deleted": 404}[r.URL.Path])
	}
	build, baseline := startProgram(t, handle), startProgram(t, handle)
	diff := func(paths ...string) string {
		var caught []exchange
		for _, path := range paths {
			caught = append(caught, get(path, ""))
		}
		return build.diff(m.save(caught...), baseline)
	}
	m.want(0, diff("/public", "/orders/1", "/orders/2", "/orders/3"),
		"no difference in 2 requests; 2 not checked", "Not checked: 1 request (the baseline now answers with 404 instead of 200)")
	m.want(1, diff("/public", "/orders/1", "/private"), "no request for GET /private could be checked", "-H 'Cookie: VALUE'")
	m.want(1, diff("/public", "/deleted"), "no request for GET /deleted could be checked")
	m.want(1, diff("/orders/1", "/orders/3", "/orders/3"), "most requests could not be checked")
	m.want(6, build.replay(m.save(get("/", "")))+" --diff --baseline 1", "the baseline does not answer", "--baseline recording")
	m.want(2, build.diff(m.save(get("/", "")), build), "the same program")
}

func TestDiffIsUnconditional(t *testing.T) {
	t.Parallel()
	m, cached := newMachine(t), get("/", "")
	cached.header, cached.status = cached.header+"If-None-Match: \"1\"\n", "HTTP/1.1 304 "
	serve := func(body string) *program {
		return startProgram(t, func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Etag", `"1"`)
			http.ServeContent(w, r, "", time.Time{}, strings.NewReader(body))
		})
	}
	m.want(1, serve("wrong").diff(m.save(cached), serve("right")), "your build: wrong")
}

func TestExpectJudgesRedirects(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	file := m.save(exchange{line: "POST /issues HTTP/1.1", header: "Host: a\nCookie: s=1\n", status: "HTTP/1.1 500 "})
	fixed, loggedOut := startProgram(t, sequence("Status: 302|Location: http://a/issues/7|")), startProgram(t, sequence("Status: 302|Location: /login?back=1|"))
	m.want(0, fixed.replay(file)+" --expect 2xx,3xx", "status 302 to /issues/{id}", "Passed")
	m.want(1, loggedOut.replay(file)+" --expect 2xx,3xx", "302 to /login, so the login has probably expired")
	m.want(0, loggedOut.replay(file)+" --expect 302", "status 302 to /login")
}

func TestDiffOfProtobuf(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	// Field 1 is a map, 2 a message with a time, and 3 a price.
	const first, second = "\x0a\x05\x0a\x01a\x10\x01", "\x0a\x05\x0a\x01b\x10\x02"
	file := m.save(exchange{
		header: ":method: POST\n:path: /shop.Stock/Get\n:authority: a\ncontent-type: application/grpc\nte: trailers\n", body: frame(0, ""),
		responseHeader: ":status: 200\ncontent-type: application/grpc\n",
		response:       frame(0, first+second+"\x12\x02\x08\x01\x18\x05"), trailer: "grpc-status: 0\n",
	})
	serve := func(message string) string {
		return startProgram(t, sequence("Content-Type: application/grpc|"+http.TrailerPrefix+"Grpc-Status: 0|"+frame(0, message))).replay(file) + " --diff"
	}
	m.want(0, serve(second+first+"\x12\x02\x08\x01\x18\x05"), "What was written is not checked")
	m.want(1, serve(second+first+"\x12\x02\x08\x02\x18\x06"), ".2.1 is 1 in the recording and 2 in", ".3 is 5 in the recording and 6 in")
	m.want(0, serve(second+first+"\x12\x02\x08\x02\x18\x05")+" --ignore .2.1")
}

func TestNoteOfRoundTrips(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		// Each build makes these numbers of round trips in turn, and then the last.
		baseline, build []int64
		want            string
	}{
		"more":           {[]int64{3}, []int64{50, 43}, "note  GET /: 43 round trips to postgres:5432 instead of 3 (1 request)"},
		"more than many": {[]int64{90}, []int64{130}, "130 round trips"},
		"a few more":     {[]int64{3}, []int64{9}, ""},
		"cold caches":    {[]int64{3}, []int64{80, 80, 3}, ""},
		"busy baseline":  {[]int64{60}, []int64{43}, ""},
		"not counted":    {[]int64{0}, []int64{43}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m, total := newMachine(t), new(atomic.Int64)
			serve := func(counts []int64) *program {
				var next atomic.Int64
				return startProgram(t, func(http.ResponseWriter, *http.Request) { total.Add(counts[min(int(next.Add(1)), len(counts))-1]) })
			}
			stop, err := inspector.ServeSession(m.dir, []capture.Destination{{Namespace: "shop", Workload: "api"}},
				func(context.Context, string, string) (net.Conn, error) { return nil, net.ErrClosed },
				func() map[string]int { return map[string]int{"postgres:5432": int(total.Load())} }, func(err error) { t.Error(err) })
			check(t, err)
			defer stop()
			if out := m.want(0, serve(c.build).diff(m.save(get("/", "")), serve(c.baseline)), c.want); c.want == "" && strings.Contains(out, "round trips") {
				t.Errorf("want no note:\n%s", out)
			}
		})
	}
}
