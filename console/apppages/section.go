package apppages

import (
	"cmp"
	"embed"
	"fmt"
	"html/template"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/client/modview"
	"trivet/client/rows/requeststats"
	"trivet/console"
	"trivet/internal/errs"
	"trivet/internal/render"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
)

//go:embed *.html *.css *.js
var files embed.FS

const refresh = 3 * time.Second

// periods lists the values of the parameter "period". The first is the default.
var periods = []string{"5m", "1m", "15m", "1h"}

// New returns the section. A nonempty namespace restricts the map.
func New(namespace string) console.Section {
	s := &section{namespace: namespace}
	return console.Section{
		Files: files,
		Funcs: template.FuncMap{
			"clean": render.Clean, "measure": measure,
			"periods": func() []string { return periods },
		},
		Pages: []console.Page{
			{
				Path: "/map", Title: "Service map", Template: "map.html", Nav: console.Nav{Group: console.Application, Key: "h"},
				Refresh: refresh, Timeout: modview.ScanTimeout, Load: s.loadMap,
			},
			{Path: "/workloads/{namespace}/{name}", Title: "Workload", Template: "traffic.html", Refresh: refresh, Timeout: modview.ScanTimeout, Load: s.loadTraffic},
		},
		Close: s.views.close,
	}
}

type section struct {
	namespace string
	views     viewSet
}

// A reading is a report, or the reason why there is none.
type reading struct {
	*requeststats.Report
	Warnings   []string
	Undeployed bool
	// Refusal is set if the user may not read requests, or there is no node to read them from.
	Refusal error
}

// read returns the report for the period that the user has selected.
func (s *section) read(r *console.Request, q requeststats.Query) (v reading, err error) {
	period := cmp.Or(r.Param("period"), periods[0])
	if !slices.Contains(periods, period) {
		return v, render.Usagef("invalid period %q", period).WithHint("use one of: %s", strings.Join(periods, ", "))
	}
	q.Period, _ = time.ParseDuration(period)
	pool, err := r.RowPool()
	if err == nil {
		v.Report, err = s.views.update(r.Context(), q, func() source {
			return requeststats.NewView(modview.NewReader(pool, nil, "trivet ui: requests"), q)
		})
	}
	switch code := errs.Code(err); {
	case err == nil && len(v.Workloads) == 0 && wasUndeployed(r):
		return reading{Undeployed: true}, nil
	case err == nil:
		modview.ReportWarnings(func(format string, args ...any) {
			v.Warnings = append(v.Warnings, strings.TrimPrefix(fmt.Sprintf(format, args...), "Warning: "))
		}, v.Report.Warnings)
		return v, nil
	case errs.Reason(err) == modview.ReasonModuleNotFound:
		v.Undeployed = true
	case code == codes.PermissionDenied || code == codes.NotFound:
		v.Refusal = err
	default:
		return v, err
	}
	r.Refresh = console.NoRefresh // each attempt is audited
	return v, nil
}

// wasUndeployed reports whether the module was stopped, which leaves its table on the nodes. Users
// who may not ask find the same in the report's warnings.
func wasUndeployed(r *console.Request) bool {
	if !r.Can(client.RoleOperator) {
		return false
	}
	resp, err := modulesvc.NewModulesClient(r.Pool).Get(r.Context(), &modulev1.GetRequest{Name: requeststats.Module})
	return err == nil && modview.NewModule(resp.GetModule()).State == "undeployed"
}
