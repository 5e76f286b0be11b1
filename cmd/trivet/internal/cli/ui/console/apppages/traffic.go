package apppages

import (
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli/intercept"
	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/internal/slicesx"
	"trivet/local/diagnosis"
	"trivet/local/requests/catch"
	"trivet/local/requeststats"
)

const (
	// chartPoints divides each of the periods into whole seconds.
	chartPoints = 60
	// maxRows limits each table of a workload's page.
	maxRows = 25
)

// A trafficView is the data of traffic.html.
type trafficView struct {
	reading
	Self requeststats.Endpoint
	// Workload is nil if it was deleted.
	Workload *console.Workload
	Total    requeststats.Traffic
	Charts   []console.Chart

	Urgent             excerpt[diagnosis.Cause]
	Noticed            excerpt[diagnosis.Observation]
	Unread             excerpt[requeststats.Unknown]
	Served, Calls      excerpt[requeststats.Route]
	Outgoing, Incoming excerpt[requeststats.Edge]
	PodTraffic         excerpt[requeststats.Pod]
}

func (s *section) loadTraffic(r *console.Request) (_ any, err error) {
	r.Title = r.PathValue("name")
	v := &trafficView{Self: requeststats.Endpoint{Namespace: r.PathValue("namespace"), Workload: console.ObjectName(r.PathValue("name"))}}
	var missing error
	v.Workload, missing = console.FindWorkload(r)
	if missing != nil && errs.Code(missing) != codes.NotFound {
		return nil, missing
	}
	v.reading, err = s.read(r, requeststats.Query{Namespace: v.Self.Namespace, Workload: v.Self.Workload, Buckets: chartPoints})
	if err != nil {
		return nil, err
	}
	// The requests of a deleted workload remain, and may not have been read yet.
	if v.Report == nil && v.Err == nil && !v.Undeployed {
		return v, nil
	}
	if v.Report == nil || len(v.Workloads)+len(v.Edges)+len(v.Causes)+len(v.Observations) == 0 {
		return v, missing
	}
	if len(v.Workloads) > 0 {
		v.Total = v.Workloads[0].Traffic
	}
	v.Charts = drawCharts(v.Buckets, v.Total)
	v.Urgent = takeFirst(v.Causes, maxCauses)
	v.Noticed = takeFirst(v.Observations, maxCauses)
	v.Unread = takeFirst(v.Unknown, maxCauses)
	routeStats := func(r requeststats.Route) requeststats.Stats { return r.Stats }
	edgeStats := func(e requeststats.Edge) requeststats.Stats { return e.Stats }
	v.Served = takeUrgent(slicesx.Filter(v.Routes, requeststats.Route.Served), routeStats)
	v.Calls = takeUrgent(slices.DeleteFunc(slices.Clone(v.Routes), requeststats.Route.Served), routeStats)
	v.Outgoing, v.Incoming = takeUrgent(v.Dependencies(v.Self), edgeStats), takeUrgent(v.Callers(v.Self), edgeStats)
	v.PodTraffic = takeUrgent(slices.Clone(v.Pods), func(p requeststats.Pod) requeststats.Stats { return p.Served })
	return v, nil
}

// listHTTPPorts returns the ports that "trivet catch" takes without a warning.
func (v *trafficView) listHTTPPorts() []client.InterceptPort {
	mayServeHTTP := func(p client.InterceptPort) bool { return intercept.GuessOtherProtocol(p) == "" }
	return slicesx.Filter(catch.ListPorts(v.Workload.Workload), mayServeHTTP)
}

// ServesHTTP reports whether a catch or an intercept can tell the workload's requests apart. It
// goes by the recorded requests, or else by the ports.
func (v *trafficView) ServesHTTP() bool {
	switch {
	case v.Workload == nil:
		return false
	case v.Total.Served.Requests == 0:
		return len(v.listHTTPPorts()) > 0
	}
	return slices.ContainsFunc(v.Routes, func(r requeststats.Route) bool { return r.Served() && r.Catchable() })
}

// Suggest returns a command that intercepts the user's own requests, or else connects to the first
// port. It returns "" if the workload serves nothing.
func (v *trafficView) Suggest(r *console.Request) string {
	w, ports := v.Workload, catch.ListPorts(v.Workload.Workload)
	switch {
	case v.ServesHTTP():
		port := "8080" // the command finds the workload's port, or lists the choices
		if i := slices.IndexFunc(ports, intercept.HasHTTPName); i >= 0 {
			port += ":" + ports[i].Name
		}
		return r.Command("intercept", w.Ref, "-n", w.GetNamespace(), "-p", port)
	case len(ports) > 0:
		// The same port on the laptop may need root, or be taken by a local database.
		return r.Command("connect", w.Ref, fmt.Sprint("8080:", ports[0].Number), "-n", w.GetNamespace())
	}
	return ""
}

// CatchPorts returns the workload's ports, if there is a choice.
func (v *trafficView) CatchPorts() []client.InterceptPort {
	if ports := catch.ListPorts(v.Workload.Workload); len(ports) > 1 {
		return ports
	}
	return nil
}

// takeUrgent sorts items and returns the first.
func takeUrgent[T any](items []T, stats func(T) requeststats.Stats) excerpt[T] {
	slices.SortStableFunc(items, func(a, b T) int { return compareUrgency(measure(stats(a)), measure(stats(b))) })
	return takeFirst(items, maxRows)
}

// drawCharts returns the rates of each side that has requests, and the latency of the first.
func drawCharts(buckets []requeststats.Bucket, total requeststats.Traffic) (charts []console.Chart) {
	buckets = buckets[:len(buckets)-1] // the requests of the last have not all ended
	times := render.Map(buckets, func(b requeststats.Bucket) int64 { return b.Start.Unix() })
	for _, side := range []struct {
		id, rateTitle, latencyTitle string
		of                          func(requeststats.Traffic) requeststats.Stats
	}{
		{"served", "Requests served", "Latency", func(t requeststats.Traffic) requeststats.Stats { return t.Served }},
		{"calls", "Calls to dependencies", "Latency of calls", func(t requeststats.Traffic) requeststats.Stats { return t.Calls }},
	} {
		if side.of(total).Requests == 0 {
			continue
		}
		rate := func(name, color string, count func(measurement) uint64) console.Series {
			return console.Series{Name: name, Color: color, Values: render.Map(buckets, func(b requeststats.Bucket) *float64 {
				if b.Duration == 0 {
					return nil // the module was not running, or is behind
				}
				return new(float64(count(measure(side.of(b.Traffic)))) / b.Duration.Seconds())
			})}
		}
		latency := func(name, color string, percentile func(requeststats.Stats) time.Duration) console.Series {
			return console.Series{Name: name, Color: color, Values: render.Map(buckets, func(b requeststats.Bucket) *float64 {
				if d := percentile(side.of(b.Traffic)); d > 0 {
					return new(d.Seconds())
				}
				return nil
			})}
		}
		charts = append(charts, console.Chart{
			ID: "chart-" + side.id, Title: side.rateTitle, Unit: console.PerSecond, Times: times,
			Series: []console.Series{
				rate("all", "accent", func(m measurement) uint64 { return m.Requests }),
				rate("failed", "bad", func(m measurement) uint64 { return m.Failed }),
			},
		})
		if len(charts) == 1 {
			charts = append(charts, console.Chart{
				ID: "chart-latency", Title: side.latencyTitle, Unit: console.Seconds, Times: times,
				Series: []console.Series{
					latency("p50", "accent", func(s requeststats.Stats) time.Duration { return s.P50 }),
					latency("p90", "info", func(s requeststats.Stats) time.Duration { return s.P90 }),
					latency("p99", "warn", func(s requeststats.Stats) time.Duration { return s.P99 }),
				},
			})
		}
	}
	return charts
}
