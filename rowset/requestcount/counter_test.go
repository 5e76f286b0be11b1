package requestcount

import (
	"cmp"
	"fmt"
	"math"
	"math/rand/v2"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"trivet/internal/stringsx"
	"trivet/rowset"
)

// epoch begins a minute.
var epoch = time.Unix(1_800_000_000, 0)

// A request is a row of the table requests. By default, the pod api-0 has served it successfully.
type request struct {
	at, latency                            time.Duration // at is relative to epoch
	client                                 bool
	pod, route, statement, status, outcome string
	peer                                   netip.Addr
	peerWorkload, trace                    string
	pid, weight                            uint64
}

// newBlock returns rows with about as many columns as the module's.
func newBlock(requests ...request) (b rowset.Block) {
	for _, r := range requests {
		side := map[bool]string{false: "server", true: "client"}[r.client]
		b.Columns, b.Len = nil, b.Len+1
		number := func(name string, t rowset.Type, n uint64) {
			b.Columns, b.Data = append(b.Columns, rowset.Column{Name: name, Type: t}), rowset.AppendNumber(b.Data, n)
		}
		text := func(pairs ...string) {
			for pair := range slices.Chunk(pairs, 2) {
				b.Columns = append(b.Columns, rowset.Column{Name: pair[0], Type: rowset.Text})
				b.Data = rowset.AppendValue(b.Data, rowset.Text, rowset.Value{Bytes: []byte(pair[1]), Valid: pair[1] != ""})
			}
		}
		number("time", rowset.Time, uint64(epoch.Add(r.at).UnixNano()))
		number("pid", rowset.Uint, r.pid)
		text("command", "nginx", "side", side, "protocol", "http", "operation", "GET", "route", r.route, "statement", r.statement,
			"status", r.status, "outcome", cmp.Or(r.outcome, "ok"))
		number("latency", rowset.Duration, uint64(r.latency))
		for _, name := range []string{"queued", "tls", "cgroup", "http_status", "request_bytes", "response_bytes"} {
			number(name, rowset.Uint, 0)
		}
		number("peer_port", rowset.Uint, 80)
		number("weight", rowset.Uint, max(r.weight, 1))
		text("peer_address", string(r.peer.AsSlice()), "peer_host", "", "trace_id", r.trace, "namespace", "shop", "workload", "api",
			"pod", cmp.Or(r.pod, "api-0"), "container", "app", "peer_namespace", "", "peer_workload", r.peerWorkload, "peer_service", "")
	}
	return b
}

func address(i int) netip.Addr { return netip.AddrFrom4([4]byte{10, 0, byte(i >> 8), byte(i)}) }

// count passes blocks through a counter, and returns what a reader gets from each of its tables.
func count(t *testing.T, blocks ...rowset.Block) (fine, coarse []*Series) {
	t.Helper()
	c := NewCounter(Columns(false))
	for _, b := range blocks {
		c.Add(b)
	}
	fineRows, coarseRows := c.Flush(time.Time{})
	return read(t, FineStep, fineRows), read(t, CoarseStep, coarseRows)
}

// read merges rows as a node does for a scan, and then as a client does.
func read(t *testing.T, step time.Duration, blocks []rowset.Block) []*Series {
	t.Helper()
	var table *Table
	for range 2 {
		table = NewTable(step)
		for _, b := range blocks {
			if err := cmp.Or(b.Validate(), table.Merge(b)); err != nil {
				t.Fatal(err)
			}
		}
		blocks = slices.Collect(table.Blocks())
	}
	return slices.Collect(table.Series())
}

func sum(all []*Series, keep func(*Series) bool) *Cell {
	total := new(Cell)
	for _, s := range all {
		for _, c := range s.Cells {
			if keep == nil || keep(s) {
				total.Merge(c)
			}
		}
	}
	return total
}

func TestCellsDivideByIntervalAndMagnitude(t *testing.T) {
	const ms = time.Millisecond
	fine, coarse := count(t, newBlock(
		request{at: 5 * time.Second, latency: ms}, request{at: 4999 * ms, latency: 99 * ms, weight: 10},
		request{at: time.Minute, latency: ms}, request{at: time.Second, latency: 100 * ms},
	), newBlock(request{latency: 2 * ms}, request{latency: time.Minute}))
	format := func(all []*Series) (lines []string) {
		for _, c := range all[0].Cells {
			lines = append(lines, fmt.Sprint(c.First.Sub(epoch), "-", c.Last.Sub(epoch), " ", c.Requests, "/", c.Rows, " ", c.Latency))
		}
		return lines
	}
	if got, want := format(fine), []string{
		"0s-4.999s 11/2 992ms", "1s-1s 1/1 100ms", "0s-0s 1/1 1m0s", "5s-5s 1/1 1ms", "1m0s-1m0s 1/1 1ms",
	}; !slices.Equal(got, want) {
		t.Errorf("fine cells = %q, want %q", got, want)
	}
	if got, want := format(coarse), []string{"0s-5s 12/3 993ms", "1s-1s 1/1 100ms", "0s-0s 1/1 1m0s", "1m0s-1m0s 1/1 1ms"}; !slices.Equal(got, want) {
		t.Errorf("coarse cells = %q, want %q", got, want)
	}
}

func TestMinuteIsWrittenOnceItHasEnded(t *testing.T) {
	c := NewCounter(Columns(false))
	for _, step := range []struct {
		now          time.Duration
		fine, coarse uint64
	}{{10 * time.Second, 1, 0}, {50 * time.Second, 1, 0}, {61 * time.Second, 1, 2}, {62 * time.Second, 1, 0}} {
		c.Add(newBlock(request{at: step.now - time.Second}))
		fine, coarse := c.Flush(epoch.Add(step.now))
		if f, c := sum(read(t, FineStep, fine), nil).Requests, sum(read(t, CoarseStep, coarse), nil).Requests; f != step.fine || c != step.coarse {
			t.Errorf("at %v, the tables get %d and %d requests, want %d and %d", step.now, f, c, step.fine, step.coarse)
		}
	}
}

func TestFloodKeepsTotalsAndRareFailure(t *testing.T) {
	const flood = 10 * MaxSeries
	for name, vary := range map[string]func(i int) request{
		"paths":      func(i int) request { return request{route: fmt.Sprint("/wiki/page", i)} },
		"statements": func(i int) request { return request{client: true, statement: fmt.Sprint("SELECT c", i)} },
		"callers":    func(i int) request { return request{route: "/", peer: address(i)} },
		"servers":    func(i int) request { return request{client: true, route: "/", peer: address(i)} },
		"statuses":   func(i int) request { return request{route: "/", status: fmt.Sprint(i)} },
		"everything": func(i int) request {
			return request{client: i%2 == 0, route: fmt.Sprint(i), status: fmt.Sprint(i), peer: address(i), peerWorkload: fmt.Sprint("w", i)}
		},
	} {
		t.Run(name, func(t *testing.T) {
			rows := []request{{route: "/order", status: "500", outcome: "error"}, {pod: "api-1", route: "/rare"}}
			for i := range flood {
				r := vary(i)
				r.at, r.latency, r.weight = time.Duration(i)*20*time.Millisecond, time.Millisecond, 2
				rows = append(rows, r)
			}
			fine, coarse := count(t, newBlock(rows...))
			for _, all := range [][]*Series{fine, coarse} {
				if total := sum(all, nil); total.Requests != 2*flood+2 || total.Latency != 2*flood*time.Millisecond || len(all) > MaxSeries+1 {
					t.Errorf("%d series hold %d requests that took %v", len(all), total.Requests, total.Latency)
				}
				failed := sum(all, func(s *Series) bool { return s.Outcome == "error" })
				named := sum(all, func(s *Series) bool { return (s.Name == "/order" && s.Status == "500") || s.Name == "/rare" })
				if failed.Requests != 1 || named.Requests != 2 {
					t.Errorf("%d requests failed, and %d of the failure and the other pod's request have their route", failed.Requests, named.Requests)
				}
				// What has only too many values of a parameter, or too many callers, keeps its route.
				if other := sum(all, func(s *Series) bool { return s.Name == Other }); other.Requests > 0 && (name == "paths" || name == "callers") {
					t.Errorf("%d requests have lost their route", other.Requests)
				}
			}
		})
	}
}

func TestRareRouteOutlastsFlood(t *testing.T) {
	// Among other good requests, a route cannot be told from a slug until its second request.
	for status, mayLose := range map[string]uint64{"404": 0, "200": 1} {
		const intervals, perInterval = 12, 2 * MaxSeries
		c := NewCounter(Columns(false))
		var fine, coarse []rowset.Block
		for interval := range intervals {
			at := time.Duration(interval) * FineStep
			var rows []request
			for i := range perInterval {
				rows = append(rows, request{at: at, route: fmt.Sprint("/api/x", interval, "-", i), status: status})
			}
			c.Add(newBlock(slices.Insert(rows, interval%2*perInterval, request{at: at, route: "/api/payments", status: "200"})...))
			f, c := c.Flush(epoch.Add(at + FineStep))
			fine, coarse = append(fine, f...), append(coarse, c...)
		}
		for _, all := range [][]*Series{read(t, FineStep, fine), read(t, CoarseStep, coarse)} {
			kept := sum(all, func(s *Series) bool { return s.Name == "/api/payments" }).Requests
			if kept < intervals-mayLose || len(all) > MaxSeries || sum(all, nil).Requests != intervals*(perInterval+1) {
				t.Errorf("beside status %s, the route keeps %d of %d requests, in %d series", status, kept, intervals, len(all))
			}
		}
	}
}

func TestPercentilesAreWithinAccuracy(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	var rows []request
	var exact []time.Duration
	for range 5000 {
		latency := time.Duration(20e3 * math.Pow(1e6, random.Float64())) // from 20 µs to 20 s
		r := request{at: time.Duration(random.Int64N(int64(2 * time.Minute))), latency: latency, weight: 1 + random.Uint64N(3)}
		rows, exact = append(rows, r), append(exact, slices.Repeat([]time.Duration{latency}, int(r.weight))...)
	}
	slices.Sort(exact)
	fine, coarse := count(t, newBlock(rows...))
	for _, total := range []*Cell{sum(fine, nil), sum(coarse, nil)} {
		for percent := 1.0; percent <= 100; percent++ {
			q := percent / 100
			got, want := total.Percentile(q), exact[int(math.Ceil(q*float64(len(exact))))-1]
			if float64((got - want).Abs()) > Accuracy*float64(want)+1 {
				t.Errorf("percentile %v = %v, want %v", percent, got, want)
			}
		}
	}
}

func TestExamples(t *testing.T) {
	const ms = time.Millisecond
	trace := strings.Repeat("ab", 16)
	served := request{at: 10 * ms, latency: 10 * ms, pid: 1, trace: trace}
	call := func(at time.Duration, pid uint64, trace string) request {
		return request{client: true, at: at * ms, latency: 2 * ms, pid: pid, trace: trace}
	}
	sampled, elsewhere := served, call(11, 1, "")
	sampled.weight, elsewhere.pod = 2, "api-1"
	var kinds []request
	for i := range maxCalls + 1 {
		kinds = append(kinds, call(11, 1, ""))
		kinds[i].peer = address(i)
	}
	for name, test := range map[string]struct {
		rows []request
		want string // for each example, the number and the time of its calls
	}{
		"no calls":         {[]request{served}, "[0 0s]"},
		"before and after": {[]request{call(9, 1, ""), call(11, 1, ""), call(21, 1, ""), served}, "[1 2ms]"},
		"given up":         {[]request{served, call(19, 1, "")}, "[1 1ms]"},
		"another process":  {[]request{call(11, 1, ""), call(12, 2, ""), served}, "[1 2ms]"},
		"only a helper":    {[]request{call(12, 2, ""), served}, "[1 2ms]"},
		"another pod":      {[]request{elsewhere, served}, "[0 0s]"},
		"another trace":    {[]request{call(11, 1, trace), call(12, 1, trace[16:]), call(13, 1, strings.Repeat("cd", 16)), served}, "[2 4ms]"},
		"all it remembers": {append(slices.Repeat([]request{call(11, 1, "")}, recentCalls), served), "[512 1.024s]"},
		"too many calls":   {append(slices.Repeat([]request{call(11, 1, "")}, recentCalls+1), served), ""},
		"all kinds":        {append(slices.Clone(kinds[1:]), served), "[16 32ms]"},
		"too many kinds":   {append(slices.Clone(kinds), served), ""},
		"a sample":         {[]request{call(11, 1, ""), sampled}, ""},
		"many requests":    {slices.Repeat([]request{served}, 100), strings.Repeat("[0 0s]", maxExamples)},
	} {
		fine, _ := count(t, newBlock(test.rows...))
		got := ""
		for _, e := range sum(fine, nil).Examples {
			var total Call
			for _, c := range e.Calls {
				total.Count, total.Time = total.Count+c.Count, total.Time+c.Time
				if !slices.ContainsFunc(fine, func(s *Series) bool { return !s.Served && s.CallID() == c.ID }) {
					t.Errorf("%s: a call belongs to no series", name)
				}
			}
			got += fmt.Sprint([]any{total.Count, total.Time})
		}
		if got != test.want {
			t.Errorf("%s: examples = %q, want %q", name, got, test.want)
		}
	}
}

func newSampleCell() *Cell {
	c := &Cell{Examples: []Example{{}, {PID: 4242, Calls: []Call{{math.MaxUint32, 3, time.Second}, {1, 1, 0}}}}}
	c.Add(epoch.Add(time.Second), 2*maxLatency, time.Millisecond, 7)
	c.Add(epoch, 0, 0, 1)
	return c
}

func TestRoundTrip(t *testing.T) {
	full := Key{
		Namespace: "shop", Workload: "api", Pod: "api-0", Container: "app", TLS: true, Protocol: "postgres", Operation: "SELECT",
		Name:   stringsx.Truncate(strings.Repeat("é", maxStatement), maxStatement),
		Status: "23505", Outcome: "error", Peer: netip.MustParseAddrPort("[fd00::1]:5432"),
		PeerNamespace: "data", PeerWorkload: "db", PeerService: "postgres", PeerHost: "db.example",
	}
	for _, k := range []Key{full, {Command: "curl", Served: true, Peer: netip.MustParseAddrPort("10.0.0.1:0")}, {Command: Other}} {
		want := &Series{Key: k, Cells: []*Cell{newSampleCell()}}
		got := read(t, FineStep, []rowset.Block{{Columns: Columns(false), Len: 1, Data: appendRow(nil, &k, want.Cells)}})
		if len(got) != 1 || !reflect.DeepEqual(got[0], want) {
			t.Errorf("got %+v with %+v, want %+v with %+v", got[0], got[0].Cells[0], want, want.Cells[0])
		}
	}
	data := newSampleCell().appendTo(nil)
	for size := range data {
		if _, _, err := decodeCell(data[:size]); err == nil {
			t.Errorf("%d of %d bytes are a cell", size, len(data))
		}
	}
}

// FuzzCell checks that whatever a reader accepts from a node is a cell that it can add up and pass on.
func FuzzCell(f *testing.F) {
	f.Add(newSampleCell().appendTo(nil))
	f.Add([]byte{1, 0, 1, 1, 1, 0, 1, 70, 1, 1, 0})
	f.Add([]byte{1, 0, 1, 1, 1, 0, 1, 70, 1, 2, 0})                                   // the bins have more than the cell
	f.Add(append([]byte{1, 0, 1, 1, 1, 0, 1, 0xa0, 2, 100, 1}, make([]byte, 100)...)) // bins beyond the last
	f.Add([]byte("\x01\x00\x01\x01\xff\xff\xff\xff\xff\xff\xff\xff\x7f\x00\x01\x46\x01\x01\x00"))
	f.Fuzz(func(t *testing.T, data []byte) {
		c, _, err := decodeCell(data)
		if err != nil {
			return
		}
		again, rest, err := decodeCell(c.appendTo(nil))
		if err != nil || len(rest) > 0 || !reflect.DeepEqual(c, again) {
			t.Fatalf("%+v becomes %+v, %v", c, again, err)
		}
		var merged Cell
		merged.Add(epoch, 0, 0, 1)
		merged.Merge(c)
		if p := merged.Percentile(1); p < 0 || p > merged.Max || merged.low+len(merged.counts)-1 > int(lastBin) {
			t.Errorf("%+v has the greatest latency %v", merged, p)
		}
	})
}

func TestPatterns(t *testing.T) {
	paths := make(map[Path[int]]uint64)
	add := func(n int, requests uint64, format string) {
		for i := range n {
			paths[Path[int]{Protocol: "http", Name: strings.ReplaceAll(format, "*", fmt.Sprint("v", i))}] = requests
		}
	}
	add(30, 1, "/wiki/*")
	add(1, 20, "/wiki/Special:Search")
	add(25, 1, "/users/*/posts")
	add(1, 1, "/users/jane.doe")
	add(4, 1, "/projects/*")
	add(30, 1, "/api/*/{id}")
	add(30, 1, "/*")
	add(30, 2, "/rest/*")
	add(50, 3, "/shop/*")
	add(1, 2, "/shop/rare")
	add(3, 1, "/invite/{~*}.png")
	add(2, 1, "/hooks/{~*}")
	add(1, 1, "/keys/{~*}")
	add(1, 1, "/keys/{id}")
	add(1, 2, "/keys/{~ab}")
	learned := learnPatterns(paths, 50)
	for path, want := range map[string]string{
		"/wiki/v3": "/wiki/{id}", "/users/v3/posts": "/users/{id}/posts", "/users/jane.doe": "/users/{id}",
		"/wiki/Special:Search": "", "/projects/v3": "", "/api/v3/{id}": "", "/v3": "",
		"/rest/v3": "", "/shop/v3": "", "/shop/rare": "/shop/{id}",
		"/invite/{~v1}.png": "/invite/{id}.png", "/hooks/{~v1}": "", "/keys/{~v0}": "/keys/{id}", "/keys/{~ab}": "",
	} {
		if got := learned[Path[int]{Protocol: "http", Name: path}]; got != want {
			t.Errorf("%s becomes %q, want %q", path, got, want)
		}
	}
}

// BenchmarkAdd counts rows at 20,000 a second. An operation is one row, with its share of the flushes.
func BenchmarkAdd(b *testing.B) {
	const interval, blockRows = 50 * time.Microsecond, 500
	for name, vary := range map[string]func(i int, r *request){
		"one route":        func(int, *request) {},
		"100 routes":       func(i int, r *request) { r.route = fmt.Sprint("/r", i%10, "/s", i/10%10) },
		"flood of paths":   func(i int, r *request) { r.route = fmt.Sprint("/wiki/page", i) },
		"recurring paths":  func(i int, r *request) { r.route = fmt.Sprint("/wiki/page", i%2000) },
		"flood of callers": func(i int, r *request) { r.client, r.peer = false, address(i) },
	} {
		var blocks []rowset.Block
		for first := 0; first < int(FineStep/interval); first += blockRows {
			rows := make([]request, blockRows)
			for j := range rows {
				i := first + j
				rows[j] = request{
					at: time.Duration(i) * interval, latency: time.Duration(100+i%900) * time.Microsecond, client: i%2 == 0,
					route: "/", status: "200", peer: address(1),
				}
				vary(i/2, &rows[j])
			}
			blocks = append(blocks, newBlock(rows...))
		}
		b.Run(name, func(b *testing.B) {
			b.ReportAllocs()
			c := NewCounter(Columns(false))
			for i := range b.N / blockRows {
				c.Add(blocks[i%len(blocks)])
				if (i+1)%len(blocks) == 0 {
					c.Flush(time.Time{})
				}
			}
		})
	}
}
