package modulepages

import (
	"bytes"
	"cmp"
	"net/http"
	"slices"
	"strings"
	"time"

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
	// maxFunctions limits the list of a workload's hottest functions.
	maxFunctions = 20
	// maxDuration leaves half of a page's timeout to the nodes.
	maxDuration = modview.ScanTimeout / 2
)

// durations lists the choices for a recording.
var durations = []string{"3s", "10s", "30s", "60s"}

type profilePage struct{ results resultCache[*recordingView] }

// A recordingView is the data of workload-profile.html.
type recordingView struct {
	Outcome
	HasKernel bool // some stack names a kernel function
	Duration  string
	Durations []string
	Recording *profiling.Recording // nil until the form is submitted
	At        time.Time

	files map[string]console.File // by format
}

func (p *profilePage) load(r *console.Request) (any, error) {
	r.Title = r.PathValue("name")
	v := &recordingView{Duration: cmp.Or(r.Param("for"), profiling.ProfileDuration.String()), Durations: durations}
	if r.Param("for") == "" {
		return v, nil
	}
	if wantsSaved(r) {
		var saved *recordingView
		saved, v.Err = p.results.get(r.Param(resultParam))
		return cmp.Or(saved, v), nil
	}
	r.Pin(resultParam, "")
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
		v.At = time.Now()
		v.files, v.Err = encodeProfile(req.Workload, rec.Profile)
		if v.Err == nil {
			p.results.add(r, v)
		}
	}
	return v, nil
}

func namesKernel(p *stackprof.Profile) bool {
	return slices.ContainsFunc(p.Samples(), func(s stackprof.Sample) bool { return s.Kernel != "" && s.Kernel != stackprof.FrameKernel })
}

func encodeProfile(name string, p *stackprof.Profile) (map[string]console.File, error) {
	var pprof, folded bytes.Buffer
	err := cmp.Or(p.WritePprof(&pprof), p.WriteFolded(&folded))
	return map[string]console.File{
		"pprof":  {Name: name + ".pb.gz", Content: pprof.Bytes()},
		"folded": {Name: name + ".folded", Content: folded.Bytes()},
	}, err
}

func (p *profilePage) getFile(id, format string) (console.File, error) {
	v, err := p.results.get(id)
	if err != nil {
		return console.File{}, err
	}
	if file, ok := v.files[format]; ok {
		return file, nil
	}
	return console.File{}, console.NotFoundf("unknown format %q", format)
}

func (p *profilePage) download(r *console.Request) (console.File, error) {
	return p.getFile(r.PathValue("id"), r.PathValue("format"))
}

// ServeHTTP serves pprof's view of a profile.
func (p *profilePage) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	file, err := p.getFile(r.PathValue("id"), "pprof")
	if err != nil {
		http.Error(w, err.Error(), http.StatusNotFound)
		return
	}
	profiling.ServeFlameGraph(w, r, r.PathValue("view"), file.Content)
}
