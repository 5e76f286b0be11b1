package verdict

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"trivet/client/capture"
	"trivet/local/requests/inspector"
	"trivet/test/kit/needs"
)

// A setting is a kind of baseline and a kind of file.
type setting struct {
	// baseline is "live", "recording" or "earlier", and file is "own", "colleague", "browser" or "history".
	baseline, file string
	method         string
}

var settings = []setting{
	{"live", "own", "GET"},
	{"live", "browser", "GET"},
	{"live", "own", "POST"},
	{"recording", "own", "GET"},
	{"recording", "colleague", "GET"},
	{"recording", "browser", "GET"},
	{"recording", "history", "GET"},
	{"recording", "own", "POST"},
	{"earlier", "own", "GET"},
	{"earlier", "colleague", "GET"},
	{"earlier", "history", "GET"},
}

// TestPlantedChanges changes one thing in the answers of generated sites. With -v, it prints what became of the changes.
func TestPlantedChanges(t *testing.T) {
	t.Parallel()
	names, counts := slices.Sorted(maps.Keys(changes)), map[string]int{}
	for seed := range needs.Scale(1000, 20_000) {
		// The two numbers have no common factor, so each change meets each setting.
		name, s := names[seed%len(names)], settings[seed%len(settings)]
		c := changes[name]
		var r siteRun
		synctest.Test(t, func(t *testing.T) { r = runSite(t, uint64(seed), s, c.plant) })
		isListed := slices.ContainsFunc(r.listed, func(field string) bool { return field == "body" || strings.Contains(field, c.field) })
		switch {
		case !r.hasPassed:
			counts[r.outcome]++
		case isListed && slices.ContainsFunc(c.passesIn, func(kind string) bool { return kind == s.file || kind == s.baseline || kind == s.method }):
			counts["passed and listed"]++
		default:
			counts["missed"]++
			t.Errorf("seed %d, %+v: %q has passed, with %q listed", seed, s, name, r.listed)
		}
	}
	t.Log(counts)
}

// TestUnchangedSites counts the false alarms. A site may raise one only if it has noise that trivet asks the user to name.
func TestUnchangedSites(t *testing.T) {
	t.Parallel()
	runs, alarms, total := needs.Scale(220, 11_000), map[setting]int{}, 0
	for seed := range runs {
		s := settings[seed%len(settings)]
		var r siteRun
		synctest.Test(t, func(t *testing.T) { r = runSite(t, uint64(seed), s, nil) })
		if r.hasPassed {
			continue
		}
		alarms[s]++
		total++
		if !r.needsIgnore {
			t.Errorf("seed %d, %+v: false alarm: %s", seed, s, r.report)
		}
	}
	t.Logf("%d of %d unchanged builds have not passed: %v", total, runs, alarms)
}

// An answer is a response of a site before it is encoded.
type answer struct {
	status          int
	header, cookies map[string]string
	fields          object
	items           []any
}

// A change alters one thing. field is a part of that thing's name in a report, and passesIn has the kinds
// of baseline, file and method in which the change may pass if it is listed.
type change struct {
	field    string
	passesIn []string
	plant    func(*site, *answer)
}

func changeHeader(name, value string, passesIn ...string) change {
	return change{strings.ToLower(name), passesIn, func(_ *site, a *answer) { a.header[name] = value }}
}

func changeCookie(name, value string, passesIn ...string) change {
	return change{"set-cookie", passesIn, func(_ *site, a *answer) { a.cookies[name] = value }}
}

func changeField(name string, value any, passesIn ...string) change {
	return change{name, passesIn, func(_ *site, a *answer) { a.fields[name] = value }}
}

const (
	otherUUID = "7c9e6679-7425-40de-944b-e07fc1f90ae7"
	// lost stands for a header, cookie or field that is left out.
	lost = "lost"
)

var changes = map[string]change{
	"status 500":             {"status", nil, func(_ *site, a *answer) { a.status = 500 }},
	"status 203":             {"status", nil, func(_ *site, a *answer) { a.status = 203 }},
	"header value":           changeHeader("X-Total-Count", "1"),
	"header lost":            changeHeader("X-Total-Count", lost),
	"header added":           changeHeader("X-Debug", "on"),
	"header with an ID":      changeHeader("X-Tenant", otherUUID, "POST"),
	"header Vary lost":       changeHeader("Vary", lost, "browser"),
	"header ETag lost":       changeHeader("ETag", lost, "browser"),
	"header of policy lost":  changeHeader("Content-Security-Policy", lost, "browser"),
	"header of policy":       changeHeader("Content-Security-Policy", "default-src *"),
	"header Server":          changeHeader("Server", "other", "live", "recording", "earlier"),
	"cookie value":           changeCookie("theme", "light; Path=/; HttpOnly", "colleague"),
	"cookie attribute lost":  changeCookie("theme", "dark; Path=/"),
	"cookie path":            changeCookie("theme", "dark; Path=/admin; HttpOnly"),
	"cookie lost":            changeCookie("theme", lost, "browser"),
	"cookie added":           changeCookie("admin", "1"),
	"field value":            changeField("currency", "USD"),
	"field lost":             changeField("currency", lost),
	"field added":            changeField("cost", 3),
	"field with an ID":       changeField("owner", otherUUID),
	"field like a secret":    changeField("token_balance", 0, "colleague"),
	"field within a secret":  changeField("session", object{"room": "lobby"}, "colleague"),
	"field begins to vary":   {"currency", nil, func(s *site, a *answer) { a.fields["currency"] = s.token() }},
	"field begins to count":  {"stock", nil, func(s *site, a *answer) { a.fields["stock"] = 1000 + s.served }},
	"field becomes the time": {"created", nil, func(_ *site, a *answer) { a.fields["created"] = time.Now().UTC().Format(time.RFC3339) }},
	"link to another user":   changeField("avatar", "/avatar.png?user="+otherUUID+"&w=64"),
	"link with a number":     changeField("invoice", "/invoice.png?order=1700000001"),
	"link to another page":   changeField("next", "/items?page=1"),
	"link with a version":    changeField("script", "/app.js?v=2", "live", "recording", "earlier"),
	"link in a header":       changeHeader("Link", `</items?page=1>; rel="next"`),
	"order reversed":         {"items", nil, func(_ *site, a *answer) { slices.Reverse(a.items) }},
	"order of two":           {"items", nil, func(_ *site, a *answer) { a.items[0], a.items[1] = a.items[1], a.items[0] }},
}

// A site is a generated application whose data stands still, and whose answers have some kinds of noise.
type site struct {
	service
	noise  map[string]bool
	owner  string
	served int
}

func (s *site) token() string { return fmt.Sprintf("%016x%016x", s.random.Uint64(), s.random.Uint64()) }

// answer returns the response for a page, with the change that plant, which may be nil, makes.
func (s *site) answer(page int, plant func(*site, *answer)) (status int, header capture.Fields, body string) {
	time.Sleep(20 * time.Millisecond)
	s.served++
	now, data := time.Now().UTC(), rand.New(rand.NewPCG(uint64(page), 1))
	a := &answer{
		status: 200,
		header: map[string]string{
			"Date": now.Format(time.RFC1123), "Server": "shop", "X-Total-Count": fmt.Sprint(2 + data.IntN(500)), "X-Tenant": s.owner,
			"Content-Type": map[bool]string{true: "text/html", false: "application/json"}[s.isHTML],
			"Vary":         "Cookie", "ETag": `"1"`, "Content-Security-Policy": "default-src 'self'", "Link": `</items?page=2>; rel="next"`,
		},
		cookies: map[string]string{"theme": "dark; Path=/; HttpOnly"},
		fields: object{
			"currency": "EUR", "owner": s.owner, "token_balance": 1 + data.IntN(99), "session": object{"room": "kitchen"},
			"stock": data.IntN(99), "created": "2026-03-01T10:00:00Z", "next": "/items?page=2", "script": "/app.js?v=1",
			"avatar": "/avatar.png?user=" + s.owner + "&w=64", "invoice": "/invoice.png?order=1700000000",
		},
	}
	for id := range 2 + data.IntN(6) {
		a.items = append(a.items, object{"id": 10*page + id, "title": pick(data, sampleWords...), "price": data.IntN(1000)})
	}
	for _, kind := range slices.Sorted(maps.Keys(s.noise)) {
		noises[kind](s, a, now)
	}
	if plant != nil {
		plant(s, a)
	}
	return a.status, a.encodeHeader(), a.encodeBody(s.isHTML)
}

// noises has the values that change by themselves. The names of those in a body begin with "body".
var noises = map[string]func(*site, *answer, time.Time){
	"request ID": func(s *site, a *answer, _ time.Time) { a.header["X-Request-Id"] = fmt.Sprint(s.random.IntN(1e6)) },
	"other ID":   func(s *site, a *answer, _ time.Time) { a.header["X-Call"] = s.uuid().(string) },
	"runtime":    func(s *site, a *answer, _ time.Time) { a.header["X-Runtime"] = fmt.Sprintf("%.6f", s.random.Float64()) },
	"expires":    func(_ *site, a *answer, now time.Time) { a.header["Expires"] = now.Add(time.Hour).Format(time.RFC1123) },
	"session": func(s *site, a *answer, now time.Time) {
		a.cookies["sid"] = s.token() + "; Expires=" + now.AddDate(0, 0, 14).Format(time.RFC1123)
	},
	"csrf":         func(s *site, a *answer, _ time.Time) { a.fields["csrf_token"] = s.token() },
	"body ID":      func(s *site, a *answer, _ time.Time) { a.fields["trace"] = s.uuid() },
	"body time":    func(_ *site, a *answer, now time.Time) { a.fields["served"] = now.Format(time.RFC3339Nano) },
	"body timing":  func(s *site, a *answer, _ time.Time) { a.fields["took"] = 1 + s.random.IntN(9000) },
	"body counter": func(s *site, a *answer, _ time.Time) { a.fields["revision"] = s.served },
	"body views":   func(s *site, a *answer, _ time.Time) { a.fields["views"] = s.served },
}

func (a *answer) encodeHeader() (header capture.Fields) {
	for _, name := range slices.Sorted(maps.Keys(a.header)) {
		header = append(header, capture.Field{Name: name, Value: a.header[name]})
	}
	for _, name := range slices.Sorted(maps.Keys(a.cookies)) {
		header = append(header, capture.Field{Name: "Set-Cookie", Value: name + "=" + a.cookies[name]})
	}
	return slices.DeleteFunc(header, func(f capture.Field) bool { return strings.HasSuffix(f.Value, lost) })
}

func (a *answer) encodeBody(isHTML bool) string {
	maps.DeleteFunc(a.fields, func(_ string, v any) bool { return v == lost })
	if !isHTML {
		a.fields["items"] = a.items
		body, _ := json.Marshal(a.fields) // it has only the types of JSON
		return string(body)
	}
	var html strings.Builder
	for _, name := range slices.Sorted(maps.Keys(a.fields)) {
		fmt.Fprintf(&html, "<input name=%q value=\"%v\">\n", name, a.fields[name])
	}
	for _, item := range a.items {
		fmt.Fprintf(&html, "<li>%v</li>\n", item)
	}
	return html.String()
}

// A siteRun is the outcome of one replay.
type siteRun struct {
	hasPassed bool
	// outcome is "failed" or "not checked", unless the run has passed. listed has the excused and the masked fields.
	outcome string
	listed  []string
	// needsIgnore is set if the baseline cannot show that some noise is noise.
	needsIgnore bool
	report      []byte
}

// runSite records some requests to the seed's site, and replays them to a build with the change that plant, if any, makes.
func runSite(t *testing.T, seed uint64, in setting, plant func(*site, *answer)) (run siteRun) {
	time.Sleep(time.Until(time.Date(2027, 1, 1, 12, 0, 0, 0, time.UTC))) // a bubble begins in 2000, which is no plausible Unix time
	random := rand.New(rand.NewPCG(seed, 2))
	s := &site{service: service{random: random, isHTML: random.IntN(3) == 0}, noise: map[string]bool{}, served: 100}
	s.owner = s.uuid().(string)
	for _, kind := range slices.Sorted(maps.Keys(noises)) {
		if random.IntN(4) == 0 {
			s.noise[kind] = true
			run.needsIgnore = run.needsIgnore || (strings.HasPrefix(kind, "body") && kind != "body time" && in.method == "POST")
		}
	}
	pages := pick(random, []int{1}, []int{1}, []int{1, 1}, []int{1, 2}, []int{1, 2, 1, 2}, []int{1, 2, 3, 4, 5})
	if in.file == "history" {
		pages = pages[:1]
	}
	hasControl := len(pages) > 2 || slices.Equal(pages, []int{1, 1})
	run.needsIgnore = run.needsIgnore || (s.noise["body counter"] && in.baseline != "live" && !hasControl)
	requests := s.record(t, in, pages)
	time.Sleep(pick(random, 5*time.Second, time.Hour, 20*time.Hour))

	var baseline *Build
	if in.baseline == "live" {
		baseline = s.startBuild(t, nil)
		baseline.TakesWrites = true
	}
	_, report, err := Plan(requests, Rules{Diff: true, Writes: true, Earlier: in.baseline == "earlier"})
	for _, r := range requests {
		if err == nil && report.Failed == 0 {
			_, _, err = report.Check(t.Context(), r, *s.startBuild(t, plant), baseline)
		}
	}
	if err != nil {
		t.Fatal(err)
	}
	run.read(t, report)
	return run
}

// read takes the outcome from what a script would see of the report.
func (run *siteRun) read(t *testing.T, report *Report) {
	run.hasPassed, run.outcome = report.Failed == 0 && report.Gaps() == nil, "not checked"
	if report.Failed > 0 {
		run.outcome = "failed"
	}
	var shown struct {
		Results []struct {
			Masked  []string
			Excused []struct{ Field string }
		}
	}
	run.report, _ = json.Marshal(report) // a failure shows below
	if err := json.Unmarshal(run.report, &shown); err != nil {
		t.Fatal(err)
	}
	for _, result := range shown.Results {
		run.listed = append(run.listed, result.Masked...)
		for _, e := range result.Excused {
			run.listed = append(run.listed, e.Field)
		}
	}
}

func (s *site) startBuild(t *testing.T, plant func(*site, *answer)) *Build {
	return &Build{Name: "the baseline", CountRoundTrips: countNothing, Send: func(_ context.Context, r *inspector.Request) (inspector.Detail, error) {
		page := int(r.FullTarget[len(r.FullTarget)-1] - '0')
		return loadEntries(t, s.browse(r.Method, page, plant))[0].Detail, nil
	}}
}

// browse returns an entry of a browser's file.
func (s *site) browse(method string, page int, plant func(*site, *answer)) object {
	start := time.Now()
	status, header, body := s.answer(page, plant)
	return object{
		"startedDateTime": start, "time": time.Since(start).Milliseconds(),
		"request":  object{"method": method, "url": fmt.Sprint("http://shop/pages/", page)},
		"response": object{"status": status, "headers": header, "content": object{"text": body}},
	}
}

func loadEntries(t *testing.T, entries ...object) []*inspector.Request {
	data, _ := json.Marshal(object{"log": object{"entries": entries}}) // a failure shows below
	return loadFile(t, new(inspector.History), data)
}

func loadFile(t *testing.T, h *inspector.History, data []byte) []*inspector.Request {
	all, _, err := h.LoadFile(bytes.NewReader(data), "a.har", inspector.FileOptions{})
	if err != nil {
		t.Fatal(err)
	}
	return all
}

// record returns the requests for pages from the kind of file that the setting has.
func (s *site) record(t *testing.T, in setting, pages []int) []*inspector.Request {
	if in.file == "browser" {
		var entries []object
		for _, page := range pages {
			entries = append(entries, s.browse(in.method, page, nil))
		}
		return loadEntries(t, entries...)
	}
	dir := t.TempDir()
	ids := s.catch(t, dir, in.method, pages)
	h := inspector.Open(t.Context(), dir)
	if in.file == "history" {
		r, err := h.Load(ids[0], nil)
		if err != nil {
			t.Fatal(err)
		}
		return []*inspector.Request{r}
	}
	data, err := h.EncodeHAR(ids...)
	if err != nil {
		t.Fatal(err)
	}
	if in.file == "colleague" {
		h = inspector.Open(t.Context(), t.TempDir())
	}
	return loadFile(t, h, data)
}

// catch adds the exchanges for pages to the history in dir, and returns their IDs.
func (s *site) catch(t *testing.T, dir, method string, pages []int) (ids []string) {
	store := new(capture.Store)
	run, err := inspector.NewRun(dir, store)
	if err != nil {
		t.Fatal(err)
	}
	r := store.NewRecorder(capture.Origin{Destination: capture.Destination{Workload: "shop", Port: 80}, Pod: "shop-0"})
	for _, page := range pages {
		start := time.Now()
		status, header, body := s.answer(page, nil)
		n := r.BeginRequest(start, fmt.Appendf(nil, "%s /pages/%d HTTP/1.1", method, page))
		r.WriteHeader(n, false, []byte("Host: shop\n"))
		r.EndRequest(n)
		r.BeginResponse(n, fmt.Appendf(nil, "HTTP/1.1 %d ", status))
		for _, f := range header {
			r.WriteHeader(n, true, []byte(f.Name+": "+f.Value+"\n"))
		}
		r.WriteBody(n, true, []byte(body))
		r.End(n, time.Since(start), true)
		d, err := run.Save(n)
		if err != nil {
			t.Fatal(err)
		}
		ids = append(ids, d.ID)
	}
	return ids
}
