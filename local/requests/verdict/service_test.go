package verdict

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"time"

	"trivet/client/capture"
	"trivet/local/requests/inspector"
)

// A service is a generated application. Its pod and its build share a table that others keep changing. Its time is
// that of a synctest bubble.
type service struct {
	random *rand.Rand
	// columns has the generator of each column's values.
	columns map[string]func() any
	rows    []object
	lastID  int
	// revision counts the writes, and views the reads.
	revision, views int

	writesPerSecond float64
	nextWrite       time.Time

	// pageSize is the number of rows in a response, in the order of sortRows.
	pageSize int
	sortRows func([]object)
	shuffles bool
	isHTML   bool
	// extras has the generators of the values beside the rows. They get the clock and the latency of the machine.
	extras map[string]func(now time.Time, latency time.Duration) any
}

// A page is a response before it is encoded.
type page struct {
	header map[string]string
	fields object
	items  []object
}

var sampleWords = strings.Fields("red green blue small large old new box chair lamp table shelf oak steel glass paper")

func pick[T any](random *rand.Rand, values ...T) T { return values[random.IntN(len(values))] }

func newService(random *rand.Rand) *service {
	s := &service{
		random: random, revision: random.IntN(100000), nextWrite: time.Now(),
		writesPerSecond: pick(random, 0, 2*random.Float64(), 16, 50*random.Float64(), 50),
		pageSize:        pick(random, 3, 10, 20, 30), isHTML: random.IntN(4) == 0,
	}
	s.chooseColumns()
	s.chooseExtras()
	s.chooseOrder()
	for range s.pageSize + 2 + random.IntN(30) {
		s.insert(time.Now().Add(-time.Duration(random.Int64N(int64(24 * time.Hour)))))
	}
	return s
}

func (s *service) word() any { return pick(s.random, sampleWords...) }

func (s *service) uuid() any {
	hex := fmt.Sprintf("%016x%016x", s.random.Uint64(), s.random.Uint64())
	return strings.Join([]string{hex[:8], hex[8:12], hex[12:16], hex[16:20], hex[20:]}, "-")
}

func (s *service) chooseColumns() {
	random := s.random
	s.columns = map[string]func() any{
		"stock":  func() any { return random.IntN(5) },
		"rating": func() any { return random.Float64() },
		"state":  func() any { return pick(random, "open", "paid", "sent") },
		"ref":    s.uuid,
		"note":   func() any { return pick(random, nil, s.word()) },
		"owner":  func() any { return object{"name": s.word(), "level": random.IntN(3)} },
		"tags":   func() any { return []any{s.word(), s.word(), s.word()}[:random.IntN(4)] },
	}
	for _, name := range slices.Sorted(maps.Keys(s.columns)) {
		if random.IntN(2) == 0 {
			delete(s.columns, name)
		}
	}
	// The regressions need these.
	s.columns["price"] = func() any { return 1 + random.IntN(1000) }
	s.columns["title"] = func() any { return fmt.Sprint(s.word(), " ", s.word()) }
	s.columns["active"] = func() any { return random.IntN(2) == 0 }
}

func (s *service) chooseExtras() {
	random := s.random
	s.extras = map[string]func(time.Time, time.Duration) any{
		"took":    func(_ time.Time, latency time.Duration) any { return latency.Seconds() },
		"cache":   func(time.Time, time.Duration) any { return pick(random, "hit", "miss") },
		"tip":     func(time.Time, time.Duration) any { return s.word() },
		"nonce":   func(time.Time, time.Duration) any { return strconv.FormatUint(random.Uint64(), 36) },
		"load":    func(time.Time, time.Duration) any { return 20 + random.IntN(10) },
		"views":   func(time.Time, time.Duration) any { return s.views },
		"seconds": func(now time.Time, _ time.Duration) any { return now.Unix() },
	}
	for _, name := range slices.Sorted(maps.Keys(s.extras)) {
		if random.IntN(4) > 0 {
			delete(s.extras, name)
		}
	}
}

func (s *service) chooseOrder() {
	byID := func(a, b object) int { return a["id"].(int) - b["id"].(int) }
	order := pick(s.random,
		byID,
		func(a, b object) int { return byID(b, a) },
		func(a, b object) int {
			return cmp.Or(cmp.Compare(b["updated"].(int64), a["updated"].(int64)), byID(a, b))
		},
		func(a, b object) int { return cmp.Or(a["price"].(int)-b["price"].(int), byID(a, b)) },
	)
	s.sortRows = func(rows []object) { slices.SortFunc(rows, order) }
	s.shuffles = s.random.IntN(10) == 0
}

func (s *service) insert(at time.Time) {
	s.lastID++
	row := object{"id": s.lastID, "updated": at.UnixMilli()}
	for _, name := range slices.Sorted(maps.Keys(s.columns)) {
		row[name] = s.columns[name]()
	}
	s.rows = append(s.rows, row)
}

// catchUp makes the writes that are due. They arrive as a Poisson process.
func (s *service) catchUp() {
	for s.writesPerSecond > 0 && !s.nextWrite.After(time.Now()) {
		s.revision++
		switch i, kind := s.random.IntN(len(s.rows)), s.random.IntN(10); {
		case kind < 3:
			s.insert(s.nextWrite)
		case kind < 5 && len(s.rows) > s.pageSize+2:
			s.rows = slices.Delete(s.rows, i, i+1)
		default:
			name := pick(s.random, slices.Sorted(maps.Keys(s.columns))...)
			s.rows[i][name] = s.columns[name]()
			s.rows[i]["updated"] = s.nextWrite.UnixMilli()
		}
		s.nextWrite = s.nextWrite.Add(time.Duration(s.random.ExpFloat64() / s.writesPerSecond * float64(time.Second)))
	}
}

// read returns the page that a machine with this clock and latency makes now.
func (s *service) read(now time.Time, latency time.Duration) *page {
	s.catchUp()
	s.views++
	s.sortRows(s.rows)
	p := &page{
		header: map[string]string{
			"Cache-Control": "max-age=5", "X-Total-Count": strconv.Itoa(len(s.rows)), "X-Request-Id": s.uuid().(string),
		},
		fields: object{"revision": s.revision + 1, "servedAt": now.UnixMilli(), "date": now.UTC().Format(time.RFC3339), "trace": s.uuid()},
	}
	for _, name := range slices.Sorted(maps.Keys(s.extras)) {
		p.fields[name] = s.extras[name](now, latency)
	}
	for _, row := range s.rows[:s.pageSize] {
		p.items = append(p.items, maps.Clone(row))
	}
	if s.shuffles {
		s.random.Shuffle(len(p.items), func(i, j int) { p.items[i], p.items[j] = p.items[j], p.items[i] })
	}
	return p
}

func (s *service) encode(p *page) inspector.Detail {
	d := inspector.Detail{Summary: inspector.Summary{Method: "GET", Status: 200}, FullTarget: "/items"}
	for name, value := range p.header {
		d.Response.Header = append(d.Response.Header, capture.Field{Name: name, Value: value})
	}
	if !s.isHTML {
		p.fields["items"] = append([]object{}, p.items...)
		body, _ := json.Marshal(p.fields) // it has only the types of JSON
		d.Response.Content = string(body)
		return d
	}
	var html strings.Builder
	for _, object := range append([]object{p.fields}, p.items...) {
		html.WriteString("<tr>\n")
		for _, name := range slices.Sorted(maps.Keys(object)) {
			fmt.Fprintf(&html, "  <td class=%q>%s</td>\n", name, formatValue(object[name]))
		}
		html.WriteString("</tr>\n")
	}
	d.Response.Content = html.String()
	return d
}

// A machine runs one build of a service.
type machine struct {
	// latency is the mean time of a request, and clockSkew is added to the time.
	latency, clockSkew time.Duration
	// spoil is the regression, or nil.
	spoil func(*service, *page)
}

func (s *service) start(m machine) *Build {
	send := func(context.Context, *inspector.Request) (inspector.Detail, error) {
		latency := time.Duration((0.5 + s.random.Float64()) * float64(m.latency))
		time.Sleep(latency / 2)
		p := s.read(time.Now().Add(m.clockSkew), latency)
		if m.spoil != nil {
			m.spoil(s, p)
		}
		time.Sleep(latency / 2)
		return s.encode(p), nil
	}
	return &Build{Name: "the cluster", Send: send, CountRoundTrips: countNothing}
}

func inEachItem(spoil func(object)) func(*service, *page) {
	return func(_ *service, p *page) {
		for _, item := range p.items {
			spoil(item)
		}
	}
}

// regressions has mistakes that show in every response.
var regressions = map[string]func(*service, *page){
	"empty list":      func(_ *service, p *page) { p.items = nil },
	"last item lost":  func(_ *service, p *page) { p.items = p.items[:len(p.items)-1] },
	"item repeated":   func(_ *service, p *page) { p.items = append(p.items, p.items[0]) },
	"page off by one": func(s *service, p *page) { p.items = s.rows[1 : s.pageSize+1] },
	"reversed": func(s *service, p *page) {
		s.shuffles = false // any order is right otherwise
		slices.Reverse(p.items)
	},
	"one price wrong":    func(_ *service, p *page) { p.items[1]["price"] = p.items[1]["price"].(int) + 1 },
	"prices in cents":    inEachItem(func(item object) { item["price"] = item["price"].(int) * 100 }),
	"prices as strings":  inEachItem(func(item object) { item["price"] = fmt.Sprint(item["price"]) }),
	"title lost":         inEachItem(func(item object) { delete(item, "title") }),
	"title in capitals":  inEachItem(func(item object) { item["title"] = strings.ToUpper(item["title"].(string)) }),
	"flag inverted":      inEachItem(func(item object) { item["active"] = item["active"] == false }),
	"field added":        inEachItem(func(item object) { item["cost"] = 1 }),
	"updated in seconds": inEachItem(func(item object) { item["updated"] = item["updated"].(int64) / 1000 }),
	"counter always 0":   func(_ *service, p *page) { p.fields["revision"] = 0 },
	"counter off by one": func(_ *service, p *page) { p.fields["revision"] = p.fields["revision"].(int) + 1 },
	"clock in seconds":   func(_ *service, p *page) { p.fields["servedAt"] = p.fields["servedAt"].(int64) / 1000 },
	"wrong time zone":    func(_ *service, p *page) { p.fields["date"] = time.Now().Add(time.Hour).UTC().Format(time.RFC3339) },
	"trace empty":        func(_ *service, p *page) { p.fields["trace"] = "" },
	"header lost":        func(_ *service, p *page) { delete(p.header, "Cache-Control") },
	"total of the page":  func(_ *service, p *page) { p.header["X-Total-Count"] = strconv.Itoa(len(p.items)) },
}
