// This file shows profiles with the web interface of pprof.

package profiling

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/google/pprof/driver"
	"github.com/google/pprof/profile"

	"trivet/internal/rows/stackprof"
)

// pprofViews omits the views that run programs or use local files.
var pprofViews = []string{"flamegraph", "top", "peek"}

// pprofStyle hides the links to other views, and follows the fonts and the theme of the embedding
// page. pprof's scripts choose light colors, so the dark theme inverts them.
const pprofStyle = `<style>
#graphbtn, #list, #disasm, #config, #download, #action-source, #action-source-tab, .header :is(.title, .description) { display: none }
html { color-scheme: light dark }
body { color-scheme: light; color: #18222d; font: 13px Inter, system-ui, sans-serif }
html, body, .header, #stack-holder, #current-details { background: none }
.header { box-shadow: none }
.header .menu-name { font-family: inherit; text-transform: none }
#search { border-radius: 6px }
#current-details, .boxtext { font-size: 12px !important }
.not-inlined { border-top-color: #fff }
@media (prefers-color-scheme: dark) { body { filter: invert(0.9) hue-rotate(180deg) } }
</style>`

// pprofMu serializes uses of the driver, which has global state.
var pprofMu sync.Mutex

// fileStyle hides the menus, which need a server.
const fileStyle = `<style>#view, #sample, #refine, #action-menu { display: none !important }</style>`

// writeFlameGraph writes the flame graph of p as a page that needs no server and no other file.
func writeFlameGraph(p *stackprof.Profile, w io.Writer) error {
	var data bytes.Buffer
	if err := p.WritePprof(&data); err != nil {
		return err
	}
	r, err := http.NewRequest(http.MethodGet, "/flamegraph", nil)
	if err != nil {
		return err
	}
	page := &pageBuffer{header: make(http.Header), status: http.StatusOK}
	ServeFlameGraph(page, r, "flamegraph", data.Bytes())
	if page.status != http.StatusOK {
		return fmt.Errorf("pprof: %s", bytes.TrimSpace(page.Bytes()))
	}
	_, err = w.Write(append(page.Bytes(), fileStyle...))
	return err
}

// A pageBuffer is an [http.ResponseWriter] in memory.
type pageBuffer struct {
	bytes.Buffer
	header http.Header
	status int
}

func (b *pageBuffer) Header() http.Header    { return b.header }
func (b *pageBuffer) WriteHeader(status int) { b.status = status }

// ServeFlameGraph serves one page of pprof's web interface for an encoded profile. pprof sets
// a content security policy that admits only its own scripts.
func ServeFlameGraph(w http.ResponseWriter, r *http.Request, view string, data []byte) {
	if !slices.Contains(pprofViews, view) {
		http.Error(w, "For this view, download the profile and run go tool pprof.", http.StatusNotFound)
		return
	}
	pprofMu.Lock()
	defer pprofMu.Unlock()
	host := pprofHost{data}
	err := driver.PProf(&driver.Options{
		Flagset: pprofFlags{new(flag.FlagSet)}, Fetch: host, Sym: host, Obj: host, UI: host,
		HTTPServer: func(args *driver.HTTPServerArgs) error {
			args.Handlers["/"+view].ServeHTTP(w, r)
			return nil
		},
	})
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
	} else if strings.HasPrefix(w.Header().Get("Content-Type"), "text/html") {
		_, _ = io.WriteString(w, pprofStyle)
	}
}

// A pprofHost gives the driver a profile, and keeps it from the terminal and from binaries.
type pprofHost struct{ data []byte }

func (h pprofHost) Fetch(string, time.Duration, time.Duration) (*profile.Profile, string, error) {
	p, err := profile.ParseData(h.data)
	return p, "", err
}

func (pprofHost) Open(string, uint64, uint64, uint64, string) (driver.ObjFile, error) {
	return nil, errors.ErrUnsupported
}

func (pprofHost) Disasm(string, uint64, uint64, bool) ([]driver.Inst, error) {
	return nil, errors.ErrUnsupported
}

func (pprofHost) Symbolize(string, driver.MappingSources, *profile.Profile) error { return nil }

func (pprofHost) ReadLine(string) (string, error)     { return "", io.EOF }
func (pprofHost) Print(...any)                        {}
func (pprofHost) PrintErr(...any)                     {}
func (pprofHost) IsTerminal() bool                    { return false }
func (pprofHost) WantBrowser() bool                   { return false }
func (pprofHost) SetAutoComplete(func(string) string) {}

// pprofFlags is the driver's command line.
type pprofFlags struct{ *flag.FlagSet }

func (pprofFlags) StringList(string, string, string) *[]*string { return new([]*string) }
func (pprofFlags) ExtraUsage() string                           { return "" }
func (pprofFlags) AddExtraUsage(string)                         {}

// Parse selects the web interface, whose port is never opened, and groups stacks by command.
func (f pprofFlags) Parse(func()) []string {
	if f.FlagSet.Parse([]string{"-http=localhost:1", "-tagroot=command", "profile"}) != nil {
		return nil
	}
	return f.Args()
}
