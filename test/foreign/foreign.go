package foreign

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"

	"trivet/internal/module/bpfobject"
	"trivet/internal/module/modbundle"
	"trivet/internal/module/modinfer"
	"trivet/rowset"
	"trivet/test/kit/needs"
)

// VMDirectory is the directory of the test VM that holds VMObjects.
const VMDirectory = "objects"

// VMObjects lists the objects that run in the test VM.
var VMObjects = []string{"cilium-kprobepin", "cilium-kprobe_percpu", "cilium-ringbuffer", "filetop", "solisten"}

var ciliumDirectory = sync.OnceValues(exec.Command("go", "list", "-m", "-f", "{{.Dir}}", "github.com/cilium/ebpf").Output)

// Object returns the object of a libbpf tool or, for "cilium-NAME", of an example.
func Object(t testing.TB, name string) []byte {
	t.Helper()
	path := filepath.Join("/usr/sbin", name)
	if example, ok := strings.CutPrefix(name, "cilium-"); ok {
		dir, err := ciliumDirectory()
		files, _ := filepath.Glob(filepath.Join(strings.TrimSpace(string(dir)), "examples", example, "*_bpfel.o"))
		if len(files) != 1 {
			t.Fatalf("found objects %q for example %s: %v", files, example, err)
		}
		path = files[0]
	} else {
		needs.Programs(t, path) // from libbpf-tools
	}
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	objects := bpfobject.Embedded(data)
	if len(objects) == 0 {
		return data
	}
	return objects[0]
}

// Resolve infers the bundle for an object.
func Resolve(object []byte, o modinfer.Overrides) (*modbundle.Bundle, error) {
	bundle := &modbundle.Bundle{Objects: map[string][]byte{modbundle.AnyArchitecture: object}}
	return modinfer.Resolve(bundle, modinfer.Options{Overrides: o})
}

// A Row holds values by column name.
type Row map[string]any

// Rows collects the rows of a module. It is safe for concurrent use.
type Rows struct {
	mu   sync.Mutex
	rows []Row // guarded by mu
}

// Append is a sink for a module.
func (r *Rows) Append(b rowset.Block) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for values := range b.Rows() {
		row := make(Row)
		for i, c := range b.Columns {
			row[c.Name] = values[i].Any(c.Type)
			if c.Type == rowset.JSON {
				row[c.Name] = string(values[i].Bytes)
			}
		}
		r.rows = append(r.rows, row)
	}
}

func (r Row) matches(want Row) bool {
	for name, value := range want {
		got, ok := r[name]
		pattern, isPattern := value.(*regexp.Regexp)
		if !ok || (isPattern && !pattern.MatchString(fmt.Sprint(got))) || (!isPattern && fmt.Sprint(got) != fmt.Sprint(value)) {
			return false
		}
	}
	return true
}

// Sum adds a column over the rows whose values print like those of want or match its
// regular expressions. If column is empty, it counts these rows.
func (r *Rows) Sum(column string, want Row) (sum uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, row := range r.rows {
		n, _ := row[column].(uint64)
		if column == "" {
			n = 1
		}
		if row.matches(want) {
			sum += n
		}
	}
	return sum
}

// Check fails the test unless the result of Sum is between low and high.
func (r *Rows) Check(t testing.TB, column string, want Row, low, high uint64) {
	t.Helper()
	got := r.Sum(column, want)
	r.mu.Lock()
	defer r.mu.Unlock()
	if got < low || got > high {
		t.Errorf("Sum(%q, %v) = %d, want %d to %d; the last of %d rows are %v",
			column, want, got, low, high, len(r.rows), r.rows[max(0, len(r.rows)-5):])
	}
}
