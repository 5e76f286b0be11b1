package requeststats

import (
	"compress/gzip"
	"encoding/json"
	"flag"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	"trivet/client/rows"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/rowset"
	"trivet/test/kit/rowtest"
)

var recordings = flag.String("recordings", "testdata", "the `directory` of TestRecordings")

// A recording holds what a real application gave in test/incidents, up to 30 s after a fault.
type recording struct {
	Namespace string
	// Want is the kind and the workload of the first cause, or empty if there must be none.
	Want       string
	Start, End time.Time
	// Catalog is a ListWorkloadsResponse.
	Catalog json.RawMessage
	Tables  map[string]struct {
		// Schema is as for rowtest.ParseColumns. It begins with the time, which is in microseconds
		// from Start, as durations are.
		Schema string
		// Rows has the rows of each node.
		Rows map[string][][]any
	}
}

func TestRecordings(t *testing.T) {
	files, _ := filepath.Glob(filepath.Join(*recordings, "*.json.gz"))
	if len(files) == 0 {
		t.Fatal("no recordings")
	}
	for _, file := range files {
		t.Run(strings.TrimSuffix(filepath.Base(file), ".json.gz"), func(t *testing.T) {
			t.Parallel()
			r := readRecording(t, file)
			causes := r.diagnose(t)
			for _, c := range causes {
				t.Logf("%s, %s\n%s\n%v\n%v", c.When(r.End), formatCause(c), strings.Join(c.Evidence, "\n"), c.Effects, c.Next)
			}
			var got []string
			for _, c := range filter(causes, func(c Cause) bool { return c.Ended.IsZero() || r.Want == "" }) {
				got = append(got, string(c.Kind)+" "+c.Workload.Name())
			}
			if want := slices.DeleteFunc([]string{r.Want}, func(s string) bool { return s == "" }); !slices.Equal(got, want) {
				t.Errorf("causes = %q, want %q", got, want)
			}
		})
	}
}

func readRecording(t *testing.T, file string) (r recording) {
	f, err := os.Open(file)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	unzipped, err := gzip.NewReader(f)
	if err == nil {
		err = json.NewDecoder(unzipped).Decode(&r)
	}
	if err != nil {
		t.Fatal(err)
	}
	return r
}

func (r recording) diagnose(t *testing.T) []Cause {
	list := new(operatorv1.ListWorkloadsResponse)
	if err := protojson.Unmarshal(r.Catalog, list); err != nil {
		t.Fatal(err)
	}
	w := newWindow(Query{Namespace: r.Namespace, Period: DefaultPeriod})
	w.catalog = newCatalog(list.GetWorkloads())
	w.advance(r.End, nil)
	w.choosePast(r.Start)
	for name, add := range map[string]func(rows.Batch){"requests": w.add, "requests_waiting": w.addWaits, "requests_pods": w.addUsage} {
		columns := rowtest.ParseColumns(r.Tables[name].Schema)
		for node, table := range r.Tables[name].Rows {
			recent, past := rows.Block{Columns: columns}, rows.Block{Columns: columns}
			for _, values := range table {
				for i, v := range values {
					values[i] = r.decode(columns[i].Type, v)
				}
				at, block := values[0].(time.Time), &recent
				if at.Before(w.start) {
					block = &past
				}
				if block == &recent || slices.ContainsFunc(w.pastPeriods, func(p period) bool { return p.contains(at) }) {
					block.Data, block.Len = append(block.Data, rowtest.NewBlock(columns, values...).Data...), block.Len+1
				}
			}
			add(rows.Batch{Node: node, Block: recent})
			if name == Module {
				w.addPast(rows.Batch{Node: node, Block: past})
			}
		}
	}
	return w.report(r.Start).Causes
}

// decode converts a value of JSON to one for rowtest.NewBlock.
func (r recording) decode(kind rowset.Type, v any) any {
	n, isNumber := v.(float64)
	switch {
	case kind == rowset.Time:
		return r.Start.Add(time.Duration(n) * time.Microsecond)
	case isNumber && kind == rowset.Duration:
		return int(time.Duration(n) * time.Microsecond)
	case isNumber:
		return int(n)
	case v != nil && kind == rowset.IP:
		return netip.MustParseAddr(v.(string))
	}
	return v
}
