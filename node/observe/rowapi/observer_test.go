//go:build linux

package rowapi_test

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/rows/rowproto"
	"trivet/node/module/instance"
	"trivet/node/observe/store"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/proto/trivet/row/v1/rowsvc"
	"trivet/rowset/requestcount"
	"trivet/test/kit/errtest"
	"trivet/test/kit/rowtest"
)

const observedSchema = "n:uint secret:text namespace:text workload:text peer_namespace:text peer_workload:text peer_service:text"

// newObserved returns a fixture whose client observes the namespace shop and the workload data/cache.
func newObserved(t *testing.T) (*fixture, *rowtest.Module) {
	f := newFixture(t)
	f.api = f.dial(t, pki.RoleClient)
	f.View.Store(&carrierv1.View{Rules: []*carrierv1.ViewRule{
		{Namespaces: []string{"shop"}, Allow: true}, {Namespaces: []string{"data"}, Workloads: []string{"cache"}, Allow: true},
	}})
	return f, f.StartObservable("m", observedSchema, "secret")
}

func addSamples(m *rowtest.Module) {
	m.Add(1, 1, "s", "shop", "web", "bank", "ledger", "api")
	m.Add(1, 90, "s", "bank", "ledger", "shop", "web", nil)
	m.Add(1, 91, "s", nil, nil, nil, nil, nil)
	m.Add(1, 2, "s", "shop", nil, "data", "cache", "redis")
	m.Add(1, 92, "s", "data", "db", nil, nil, nil)
	m.Add(1, 93, "s", "data", nil, nil, nil, nil)
	m.Add(1, 3, "s", "data", "cache", "data", "db", "postgres")
}

var visibleSamples = []string{"1 shop web - - -", "2 shop - data cache redis", "3 data cache - - -"}

// formatRows returns the rows of a block without their times.
func formatRows(t *testing.T, m *rowv1.Block) (lines []string) {
	t.Helper()
	b, err := rowproto.DecodeBlock(m)
	if err != nil {
		t.Fatal(err)
	}
	for row := range b.Rows() {
		var cells []string
		for i, c := range b.Columns {
			if c.Name != "time" {
				cells = append(cells, strings.Replace(fmt.Sprint(row[i].Any(c.Type)), "<nil>", "-", 1))
			}
		}
		lines = append(lines, strings.Join(cells, " "))
	}
	return lines
}

func (f *fixture) scan(t *testing.T, req *rowv1.ScanRequest) (lines []string, gaps []*rowv1.Gap, _ error) {
	t.Helper()
	stream, err := f.api.Scan(t.Context(), req)
	for err == nil {
		var resp *rowv1.ScanResponse
		resp, err = stream.Recv()
		lines, gaps = append(lines, formatRows(t, resp.GetBlock())...), append(gaps, resp.GetGaps()...)
	}
	if errors.Is(err, io.EOF) {
		err = nil
	}
	return lines, gaps, err
}

func where(column, operator string, values ...string) []*rowv1.Condition {
	return []*rowv1.Condition{{Column: column, Operator: operator, Values: values}}
}

func TestObserverScansOnlyItsView(t *testing.T) {
	f, m := newObserved(t)
	addSamples(m)
	for name, test := range map[string]struct {
		req  *rowv1.ScanRequest
		want []string
	}{
		"all":               {&rowv1.ScanRequest{}, visibleSamples},
		"another namespace": {&rowv1.ScanRequest{Conditions: where("namespace", "=", "bank")}, nil},
		"the host":          {&rowv1.ScanRequest{Conditions: where("NAMESPACE", "is null")}, nil},
		"a hidden peer":     {&rowv1.ScanRequest{Conditions: where("peer_service", "~", "api|postgres")}, nil},
		"no peer":           {&rowv1.ScanRequest{Columns: []string{"n"}, Conditions: where("peer_namespace", "is null")}, []string{"1", "3"}},
		"a private column":  {&rowv1.ScanRequest{Conditions: where("secret", "=", "s"), AllowMissing: true}, nil},
		"top":               {&rowv1.ScanRequest{Columns: []string{"n"}, Top: &rowv1.Top{Column: "n", Descending: true, Rows: 2}}, []string{"2", "3"}},
	} {
		test.req.Module = "m"
		got, _, err := f.scan(t, test.req)
		if diff := cmp.Diff(test.want, got); diff != "" || err != nil {
			t.Errorf("%s: %v; (-want +got):\n%s", name, err, diff)
		}
	}
	if _, _, err := f.scan(t, &rowv1.ScanRequest{Module: "m", Columns: []string{"secret"}}); !errtest.Is(err, `INVALID_ARGUMENT: unknown column "secret"`) {
		t.Errorf("scan of a private column: %v", err)
	}
}

func TestObserverMergesOnlyItsView(t *testing.T) {
	f, _ := newObserved(t)
	m, old := f.StartObservableRequests(), time.Now().Add(-time.Hour)
	for i, r := range []rowtest.Request{
		{Workload: "shop/web", PeerWorkload: "bank/ledger"},
		{Workload: "shop/web", PeerWorkload: "bank/vault"},
		{Workload: "shop/web", Client: true, PeerService: "bank/ledger"},
		{Workload: "shop/web", PeerWorkload: "data/cache"},
		{Workload: "bank/ledger", PeerWorkload: "shop/web"},
		{Workload: "data/db"},
		{Command: "sshd"},
	} {
		r.Time = old
		m.AddRequests(1<<i, r)
	}
	f.Counts.Flush()
	for _, table := range []string{requestcount.FineTable, requestcount.CoarseTable} {
		req := &rowv1.ScanRequest{Module: table, Step: durationpb.New(time.Minute)}
		lines, _, err := f.scan(t, req)
		var got []string
		for _, line := range lines {
			// The cells follow the weight.
			got = append(got, strings.Fields(line)[0]+line[strings.LastIndex(line, " shop web "):])
		}
		slices.Sort(got)
		want := []string{
			"3 shop web - - - server false http - - - ok 10.0.0.1 0 - - - -",
			"4 shop web - - - client false http - - - ok 10.0.0.1 80 - - - -",
			"8 shop web - - - server false http - - - ok - 0 data cache - -",
		}
		if diff := cmp.Diff(want, got); diff != "" || err != nil {
			t.Errorf("%s: %v; (-want +got):\n%s", table, err, diff)
		}
		for _, req.Conditions = range [][]*rowv1.Condition{where("namespace", "=", "bank"), where("peer_workload", "=", "ledger")} {
			if lines, _, err := f.scan(t, req); len(lines) > 0 || err != nil {
				t.Errorf("%s where %v: %q, %v", table, req.GetConditions(), lines, err)
			}
		}
	}
}

func TestObserverGetsGapsButNoDetails(t *testing.T) {
	f, m := newObserved(t)
	addSamples(m)
	f.Store.RecordGap("m", store.Gap{Cause: store.CauseKernel, From: time.Now(), To: time.Now()})
	m.Report(instance.Counters{}, "cannot probe /srv/bank/ledger")
	resp, err := f.api.Describe(t.Context(), new(rowv1.DescribeRequest))
	if err != nil {
		t.Fatal(err)
	}
	state, end := resp.GetTables()[0].GetState(), resp.GetTables()[0].GetEndRow()
	if strings.Contains(state.String(), "bank") || len(state.GetWarnings()) != 1 {
		t.Errorf("state = %v, want a warning without details", state)
	}
	m.Add(1, 4, "s", "shop", "web", nil, nil, nil)

	got, gaps, err := f.scan(t, &rowv1.ScanRequest{Module: "m", EndRow: &end})
	if err != nil || !slices.Equal(got, visibleSamples) || len(gaps) == 0 {
		t.Errorf("rows before the end = %q with the gaps %v, %v; want the samples and a gap", got, gaps, err)
	}
	got, _, err = f.scan(t, &rowv1.ScanRequest{Module: "m", Columns: []string{"n"}, FirstRow: end})
	if !slices.Equal(got, []string{"4"}) {
		t.Errorf("rows after the end = %q, %v", got, err)
	}
}

func TestGapsReachOnlyTheirWorkloads(t *testing.T) {
	f, m := newObserved(t)
	addSamples(m)
	for _, namespace := range []string{"bank", "data", ""} {
		f.Store.RecordGap("m", store.Gap{Cause: store.CauseEvicted, From: time.Now(), To: time.Now(), Scoped: true, Namespace: namespace})
	}
	for _, scope := range [][2]string{{"shop", "web"}, {"shop", "cart"}} {
		f.Store.RecordGap("m", store.Gap{Cause: store.CauseKernel, From: time.Now(), To: time.Now(), Scoped: true, Namespace: scope[0], Workload: scope[1]})
	}
	f.View.Store(&carrierv1.View{Rules: []*carrierv1.ViewRule{
		{Namespaces: []string{"data"}, Allow: true}, {Namespaces: []string{"shop"}, Workloads: []string{"web"}, Allow: true},
	}})
	observer, operator := f.api, f.dial(t, pki.RoleOperator)
	for name, test := range map[string]struct {
		api        rowsvc.RowsClient
		conditions []*rowv1.Condition
		want       string
	}{
		"operator":            {operator, nil, "/ bank/ data/ shop/cart shop/web"},
		"namespaces":          {operator, where("NAMESPACE", "=", "bank", "other"), "bank/"},
		"another namespace":   {operator, where("namespace", "=", "other"), ""},
		"workload":            {operator, where("workload", "=", "cart"), "bank/ data/ shop/cart"},
		"another workload":    {operator, append(where("namespace", "=", "shop"), where("workload", "=", "db")...), ""},
		"later":               {operator, where("time", ">", time.Now().Add(time.Second).Format(time.RFC3339Nano)), ""},
		"host":                {operator, where("namespace", "is null"), "/"},
		"observer":            {observer, where("n", ">", "0"), "data/ shop/web"},
		"observer of another": {observer, where("namespace", "=", "bank"), ""},
	} {
		f.api = test.api
		_, gaps, err := f.scan(t, &rowv1.ScanRequest{Module: "m", Conditions: test.conditions})
		var scopes []string
		for _, g := range gaps {
			scopes = append(scopes, g.GetNamespace()+"/"+g.GetWorkload())
		}
		slices.Sort(scopes)
		if got := strings.Join(slices.Compact(scopes), " "); got != test.want || err != nil {
			t.Errorf("%s: got gaps for %q, %v; want %q", name, got, err, test.want)
		}
	}
}

func TestModulesAreHiddenUnlessObservable(t *testing.T) {
	f, m := newObserved(t)
	m.Add(1, 1, "s", "shop", "web", nil, nil, nil)
	f.Start("m", observedSchema).Add(1, 2, "s", "shop", "web", nil, nil, nil)
	hidden := f.Start("hidden", observedSchema)
	addSamples(hidden)
	if got, _, err := f.scan(t, &rowv1.ScanRequest{Module: "m", Columns: []string{"n"}}); !slices.Equal(got, []string{"1"}) {
		t.Errorf("rows = %q, %v; want only those of the observable version", got, err)
	}
	if resp, err := f.api.Describe(t.Context(), new(rowv1.DescribeRequest)); len(resp.GetTables()) != 1 {
		t.Errorf("Describe() = %v, %v; want one table", resp, err)
	}
	for _, module := range []string{"hidden", "unknown"} {
		if _, _, err := f.scan(t, &rowv1.ScanRequest{Module: module, Columns: []string{"n"}, AllowMissing: true}); errs.Code(err) != codes.NotFound {
			t.Errorf("scan of %s: %v", module, err)
		}
	}
	next := f.watch(t, &rowv1.WatchRequest{Module: "hidden", AllowMissing: true})
	if state := next().GetState(); proto.Size(state) > 0 {
		t.Errorf("state = %v, want that of an unknown module", state)
	}
	addSamples(hidden)
	f.StartObservable("hidden", observedSchema).Add(1, 7, "s", "shop", "web", nil, nil, nil)
	var got []string
	for len(got) == 0 {
		got = formatRows(t, next().GetBlock())
	}
	if want := []string{"7 s shop web - - -"}; !slices.Equal(got, want) {
		t.Errorf("watched %q, want %q", got, want)
	}
}

func TestObserverWatchFollowsItsView(t *testing.T) {
	f, m := newObserved(t)
	next := f.watch(t, &rowv1.WatchRequest{Module: "m"})
	next() // the watch has begun
	wantRows := func(want ...string) {
		t.Helper()
		var got []string
		for len(got) < len(want) {
			got = append(got, formatRows(t, next().GetBlock())...)
		}
		if !slices.Equal(got, want) {
			t.Errorf("watched %q, want %q", got, want)
		}
	}
	addSamples(m)
	wantRows(visibleSamples...)
	f.View.Store(&carrierv1.View{Rules: append(f.View.Load().GetRules(), &carrierv1.ViewRule{Namespaces: []string{"bank"}, Allow: true})})
	m.Add(1, 94, "s", "data", "db", nil, nil, nil)
	m.Add(1, 90, "s", "bank", "ledger", "data", "db", nil)
	wantRows("90 bank ledger - - -")

	// Only the last of these concerns the watch.
	m.Report(instance.Counters{Dropped: 5})
	for _, g := range []store.Gap{
		{Cause: store.CauseKernel, Namespace: "vault"},
		{Cause: store.CauseEvicted, Namespace: "bank"},
		{Cause: store.CauseKernel, Namespace: "bank"},
	} {
		g.From, g.To, g.Scoped = time.Now(), time.Now(), true
		f.Store.RecordGap("m", g)
	}
	if gaps := next().GetGaps(); len(gaps) != 1 || gaps[0].GetNamespace() != "bank" || gaps[0].GetCause() != string(store.CauseKernel) {
		t.Errorf("got the gaps %v, want the loss in bank", gaps)
	}
}

func TestWatchEndsWhenItLosesItsSelection(t *testing.T) {
	for name, conditions := range map[string][]*rowv1.Condition{
		"namespace data":     where("namespace", "=", "data"),
		"namespace data too": where("NAMESPACE", "=", "bank", "data"),
		"workload cache":     where("workload", "=", "cache"),
	} {
		t.Run(name, func(t *testing.T) {
			f, _ := newObserved(t)
			bank := &carrierv1.ViewRule{Namespaces: []string{"bank"}, Workloads: []string{"ledger"}, Allow: true}
			f.View.Store(&carrierv1.View{Rules: []*carrierv1.ViewRule{bank, {Namespaces: []string{"da*"}, Allow: true}}})
			stream, err := f.api.Watch(t.Context(), &rowv1.WatchRequest{Module: "m", Conditions: conditions})
			if err == nil {
				_, err = stream.Recv()
			}
			if err != nil {
				t.Fatal(err)
			}
			f.View.Store(&carrierv1.View{Rules: []*carrierv1.ViewRule{bank}})
			for err == nil {
				_, err = stream.Recv()
			}
			if want := "PERMISSION_DENIED: " + strings.TrimSuffix(name, " too") + " requires the permission observe"; !errtest.Is(err, want) {
				t.Errorf("the watch ended with %v, want %s", err, want)
			}
		})
	}
}

func TestWatchEndsWhenItLosesWhatItShowed(t *testing.T) {
	for name, conditions := range map[string][]*rowv1.Condition{"all": nil, "a pattern": where("namespace", "~", "^sh"), "a value": where("n", "=", "1")} {
		t.Run(name, func(t *testing.T) {
			f, m := newObserved(t)
			stream, err := f.api.Watch(t.Context(), &rowv1.WatchRequest{Module: "m", Columns: []string{"n"}, Conditions: conditions})
			for first := true; err == nil; first = false {
				var resp *rowv1.WatchResponse
				resp, err = stream.Recv()
				if first {
					m.Add(1, 1, "s", "shop", "web", nil, nil, nil)
				}
				if len(formatRows(t, resp.GetBlock())) > 0 {
					f.View.Store(&carrierv1.View{Rules: []*carrierv1.ViewRule{{Namespaces: []string{"bank"}, Allow: true}}})
				}
			}
			if want := "PERMISSION_DENIED: shop/web requires the permission observe"; !errtest.Is(err, want) {
				t.Errorf("the watch ended with %v, want %s", err, want)
			}
		})
	}
}
