package debugpages

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"trivet/client"
	"trivet/console"
	"trivet/console/workloadview"
	"trivet/internal/render"
	"trivet/internal/rpc/listing"
	"trivet/proto/metropolis/debugapi"
	"trivet/proto/metropolis/debugsvc"
	"trivet/proto/metropolis/logentry"
)

const (
	// maxLines is the number of entries that a page reads from each source, and shows in all.
	maxLines = 500
	// maxLineBytes cuts an entry.
	maxLineBytes = 4096
	// maxContainers limits the containers whose logs one page reads.
	maxContainers = 10
)

// A line is an entry of a log.
type line struct {
	Time         time.Time // zero if unknown
	Source, Text string
	Tone         string
}

// A logView is the argument of the "log" template.
type logView struct {
	Lines    []line // oldest first
	Warnings []string
	Err      error
}

// show keeps the last lines that contain the parameter "q", ignoring case.
func (v *logView) show(r *console.Request, lines []line) {
	query := strings.ToLower(r.Param("q"))
	lines = slices.DeleteFunc(lines, func(l line) bool { return !strings.Contains(strings.ToLower(l.Text), query) })
	v.Lines = lines[max(0, len(lines)-maxLines):]
}

// cleanText makes control characters and invalid UTF-8 visible.
func cleanText(text string) string {
	if len(text) > maxLineBytes {
		text = text[:maxLineBytes] + "…"
	}
	return render.Clean(strings.ReplaceAll(strings.TrimSuffix(text, "\r"), "\t", "    "))
}

type nodeLogsView struct {
	nodeChoice
	Log logView
}

func loadNodeLogs(r *console.Request) (any, error) {
	choice, err := chooseNode(r)
	v := &nodeLogsView{nodeChoice: choice}
	if err != nil || v.Node == "" {
		return v, err
	}
	var filters []*logentry.LogFilter
	if name := r.Param("severity"); name != "" {
		minimum, ok := logentry.LeveledLogSeverity_value[strings.ToUpper(name)]
		if !ok {
			return nil, render.Usagef("unknown severity %q", name).WithHint("use warning or error")
		}
		filters = append(filters, &logentry.LogFilter{Filter: &logentry.LogFilter_LeveledWithMinimumSeverity_{
			LeveledWithMinimumSeverity: &logentry.LogFilter_LeveledWithMinimumSeverity{Minimum: logentry.LeveledLogSeverity(minimum)},
		}})
	}
	lines, err := readNodeLog(r, v.Node, cmp.Or(r.Param("source"), "root"), filters...)
	v.Log.Err = err
	v.Log.show(r, lines)
	return v, nil
}

var severityTones = map[logentry.LeveledLogSeverity]string{
	logentry.LeveledLogSeverity_WARNING: "warn", logentry.LeveledLogSeverity_ERROR: "bad", logentry.LeveledLogSeverity_FATAL: "bad",
}

// readNodeLog returns the last entries of a source and of those below it.
func readNodeLog(r *console.Request, node, source string, filters ...*logentry.LogFilter) (lines []line, err error) {
	req := &debugapi.GetLogsRequest{
		Dn: source, BacklogMode: debugapi.GetLogsRequest_BACKLOG_COUNT, BacklogCount: maxLines, StreamMode: debugapi.GetLogsRequest_STREAM_DISABLE,
		Filters: append(filters, &logentry.LogFilter{Filter: &logentry.LogFilter_WithChildren_{WithChildren: new(logentry.LogFilter_WithChildren)}}),
	}
	err = callNode(r, node, "logs "+source, func(api debugsvc.NodeDebugServiceClient) error {
		stream, err := api.GetLogs(r.Context(), req)
		if err != nil {
			return err
		}
		return listing.ForEachMessage(stream, func(m *debugapi.GetLogsResponse) error {
			lines = append(lines, render.Map(m.GetBacklogEntries(), convertEntry)...)
			return nil
		})
	})
	return lines, err
}

func convertEntry(e *logentry.LogEntry) line {
	l := line{Source: cleanText(e.GetDn()), Text: cleanText(e.GetRaw().GetData())}
	if leveled := e.GetLeveled(); leveled != nil {
		l.Time, l.Tone = leveled.GetTimestamp().AsTime(), severityTones[leveled.GetSeverity()]
		l.Text = strings.Join(render.Map(leveled.GetLines(), cleanText), "\n")
	} else if e.GetRaw().GetOriginalLength() > int64(len(e.GetRaw().GetData())) {
		l.Text += "…"
	}
	return l
}

// A container is the source of a workload's log.
type container struct{ node, namespace, pod, name string }

func (c container) String() string { return c.pod + "/" + c.name }

type workloadLogsView struct {
	*workloadview.Workload
	Containers []string
	Log        logView
}

// loadWorkloadLogs reads with the user's own rights: from Kubernetes with the kubeconfig, and
// elsewhere from the nodes' debug service.
func loadWorkloadLogs(r *console.Request) (any, error) {
	w, err := workloadview.Find(r)
	if err != nil {
		return nil, err
	}
	v := &workloadLogsView{Workload: w}
	isSelected := func(param, name string) bool { return r.Param(param) == "" || r.Param(param) == name }
	var selected []container
	for _, pod := range w.GetPodDetails() {
		for _, name := range pod.GetContainers() {
			v.Containers = append(v.Containers, name)
			if isSelected("pod", pod.GetName()) && isSelected("container", name) {
				selected = append(selected, container{pod.GetNode(), w.GetNamespace(), pod.GetName(), name})
			}
		}
	}
	slices.Sort(v.Containers)
	v.Containers = slices.Compact(v.Containers)
	v.Log = mergeLogs(r, selected, func(c container) ([]line, error) {
		if r.Kubernetes != nil {
			return readPodLog(r.Context(), r.Kubernetes, c, r.Param("previous") != "")
		}
		// A source's name has dots only between its parts.
		parts := render.Map([]string{"containers", c.namespace, c.pod, c.name}, func(part string) string { return strings.ReplaceAll(part, ".", "_") })
		return readNodeLog(r, c.node, strings.Join(parts, "."))
	})
	if r.Kubernetes == nil || v.Log.Err != nil {
		r.Refresh = console.NoRefresh // calls to nodes and denials are audited
	}
	return v, nil
}

// mergeLogs orders the lines of containers by time. It fails only if no container can be read.
func mergeLogs(r *console.Request, containers []container, read func(container) ([]line, error)) (v logView) {
	if len(containers) > maxContainers {
		v.Warnings = append(v.Warnings, fmt.Sprintf("only %d of %d containers are shown; select a pod or a container", maxContainers, len(containers)))
		containers = containers[:maxContainers]
	}
	logs, failures := make([][]line, len(containers)), make([]error, len(containers))
	var calls errgroup.Group
	for i, c := range containers {
		calls.Go(func() error {
			logs[i], failures[i] = read(c)
			return failures[i]
		})
	}
	if err := calls.Wait(); err != nil && !slices.Contains(failures, nil) {
		return logView{Err: err}
	}
	var all []line
	for i, c := range containers {
		if failures[i] != nil {
			v.Warnings = append(v.Warnings, fmt.Sprintf("%s is missing: %s", c, render.Cause(failures[i])))
		}
		for _, l := range logs[i] {
			l.Source = c.String()
			all = append(all, l)
		}
	}
	slices.SortStableFunc(all, func(a, b line) int { return a.Time.Compare(b.Time) })
	v.show(r, all)
	return v
}

func readPodLog(ctx context.Context, k *client.Kubernetes, c container, previous bool) (lines []line, _ error) {
	log, err := k.ReadLog(ctx, c.namespace, c.pod, c.name, maxLines, previous)
	if err != nil {
		return nil, err
	}
	var last time.Time
	for text := range strings.Lines(string(log)) {
		// The kubelet reports its own failures without a time.
		stamp, rest, _ := strings.Cut(text, " ")
		if at, err := time.Parse(time.RFC3339Nano, stamp); err == nil {
			last, text = at, rest
		}
		lines = append(lines, line{Time: last, Text: cleanText(strings.TrimSuffix(text, "\n"))})
	}
	return lines, nil
}
