package modulepages

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"net/http"
	"slices"
	"strings"
	"sync"

	"google.golang.org/protobuf/types/known/durationpb"

	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/cmd/trivet/internal/modview"
	"trivet/internal/config"
	"trivet/internal/output/render"
	"trivet/internal/rows/stackprof"
	"trivet/local/profiling"
	profilev1 "trivet/proto/trivet/profile/v1"
)

const (
	// maxProfiles limits the cache. A new profile evicts the oldest.
	maxProfiles = 4
	// maxFunctions limits the list of a workload's hottest functions.
	maxFunctions = 20
	// maxDuration leaves half of a page's timeout to the nodes.
	maxDuration = modview.ScanTimeout / 2
)

// durations lists the choices for a recording.
var durations = []string{"3s", "10s", "30s", "60s"}

// A profileCache keeps recent profiles, so that the flame graph and the downloads of a
// page have the same samples and need no further scan.
type profileCache struct {
	mu     sync.Mutex
	recent []*savedProfile // oldest first
}

type savedProfile struct {
	id    string
	files map[string]console.File // by format
}

// A recordingView is the data of workload-profile.html.
type recordingView struct {
	Outcome
	ID        string // of the saved profile; empty without samples
	HasKernel bool   // some stack names a kernel function
	Duration  string
	Durations []string
	Recording *profiling.Recording // nil until the form is submitted
}

func (c *profileCache) loadWorkloadProfile(r *console.Request) (any, error) {
	r.Title = r.PathValue("name")
	v := &recordingView{Duration: cmp.Or(r.Param("for"), profiling.ProfileDuration.String()), Durations: durations}
	if r.Param("for") == "" {
		return v, nil
	}
	duration, err := config.ParseDuration(v.Duration)
	if err != nil || duration > maxDuration {
		v.Err = render.Usagef("invalid duration %q", v.Duration).WithHint("select up to %s", maxDuration)
		return v, nil
	}
	req := &profilev1.RecordRequest{
		Namespace: r.PathValue("namespace"), Workload: console.ObjectName(r.PathValue("name")), Pod: strings.TrimSpace(r.Param("pod")),
		Duration: durationpb.New(duration),
	}
	v.Recording, v.Err = profiling.RecordProfile(r.Context(), newReader(r, "profile "+req.Workload), req)
	if rec := v.Recording; rec != nil {
		v.Warnings, v.HasKernel = rec.Profile.Comments, namesKernel(rec.Profile)
		rec.Functions = rec.Functions[:min(len(rec.Functions), maxFunctions)]
		if rec.Samples > 0 {
			v.ID, v.Err = c.add(req.Workload, rec.Profile)
		}
	}
	return v, nil
}

func namesKernel(p *stackprof.Profile) bool {
	return slices.ContainsFunc(p.Samples(), func(s stackprof.Sample) bool { return s.Kernel != "" && s.Kernel != stackprof.FrameKernel })
}

func (c *profileCache) add(name string, p *stackprof.Profile) (id string, err error) {
	var pprof, folded bytes.Buffer
	if err := cmp.Or(p.WritePprof(&pprof), p.WriteFolded(&folded)); err != nil {
		return "", err
	}
	saved := &savedProfile{id: rand.Text(), files: map[string]console.File{
		"pprof":  {Name: name + ".pb.gz", Content: pprof.Bytes()},
		"folded": {Name: name + ".folded", Content: folded.Bytes()},
	}}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.recent = append(c.recent, saved)
	if len(c.recent) > maxProfiles {
		c.recent = slices.Delete(c.recent, 0, 1)
	}
	return saved.id, nil
}

func (c *profileCache) get(id, format string) (console.File, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, saved := range c.recent {
		if file, ok := saved.files[format]; ok && saved.id == id {
			return file, nil
		}
	}
	return console.File{}, console.NotFoundf("the profile is no longer in memory; reload the page")
}

func (c *profileCache) download(r *console.Request) (console.File, error) {
	return c.get(r.PathValue("id"), r.PathValue("format"))
}

// ServeHTTP serves pprof's view of a profile.
func (c *profileCache) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	file, err := c.get(r.PathValue("id"), "pprof")
	if err != nil {
		http.Error(w, err.Error(), http.StatusNotFound)
		return
	}
	profiling.ServeFlameGraph(w, r, r.PathValue("view"), file.Content)
}
