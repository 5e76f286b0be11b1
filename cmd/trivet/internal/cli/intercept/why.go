package intercept

import (
	"cmp"
	"fmt"
	"io"
	"maps"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/http/http1"
	"trivet/internal/http/httpfilter"
	"trivet/internal/render"
	"trivet/local/session/project"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// whyOptions holds the flags of "intercept why".
type whyOptions struct {
	workload, port, method, path, key string
	headers                           []string
}

func newWhyCmd(a *cli.App) *cobra.Command {
	var o whyOptions
	cmd := &cobra.Command{
		Use:   "why [--workload WORKLOAD] [flags]",
		Short: "Explain where a request would go",
		Long: `Explain where a request would go.

The flags describe an HTTP request, which is not sent. For each intercepted port
of the workload, the output names its destination and lists the intercepts of
all users in the order in which they are tried. Pods and workloads whose
intercepts differ are explained separately.

Connections that predate an intercept and still bypass it are listed with their
callers. Filters cannot see TLS connections, and health probes always stay with
the application.

Without --workload, the nearest trivet.yaml supplies the workload, its namespace
and its cluster.`,
		Example: `  trivet intercept why -w api --route /cart -H x-dev=me`,
		Args:    cli.NoArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := o.applyProject(a, cmd); err != nil {
				return err
			}
			req, err := o.request()
			if err != nil {
				return err
			}
			return a.WithAPI(func(q cli.Request) error { return o.run(a, q, req) })(cmd, args)
		},
	}
	f := cmd.Flags()
	f.StringVarP(&o.workload, "workload", "w", "", "Workload `name`")
	cli.CompleteFlag(cmd, "workload", a.CompleteWorkloads())
	f.StringVar(&o.port, "container-port", "", "Explain only the container `port` with this name or number")
	f.StringArrayVarP(&o.headers, "header", "H", nil, "Header of the request as `'NAME: VALUE'` (repeatable)")
	f.StringVar(&o.path, "route", "/", "Request `path`")
	f.StringVarP(&o.method, "method", "X", "GET", "Request `method`")
	f.StringVar(&o.key, "key", "", "Add trivet=`KEY` to the request's W3C baggage")
	f.SortFlags = false
	return cmd
}

// applyProject takes the first workload of the project file, unless the user has named one.
// The file's filters do not describe the request.
func (o *whyOptions) applyProject(a *cli.App, cmd *cobra.Command) error {
	if o.workload != "" {
		return nil
	}
	file, err := new(Options).openProject(a)
	if file == nil {
		return err
	}
	if err := checkKeys(file, cmd.Root()); err != nil {
		return err
	}
	if err := checkTrust(a, file, cmd.Root()); err != nil {
		return err
	}
	entries, err := selectEntries(file, "", "")
	if err != nil {
		return err
	}
	l := &projectLoader{file: file, flags: cmd.Flags()}
	settings := slices.DeleteFunc(slices.Concat(entries[0].Settings, file.Settings), func(s project.Setting) bool {
		locates := s.Name == "workload" || s.Name == "namespace" || slices.Contains(clusterFlags, s.Name)
		return !locates || !l.isRelevant(s.Name, Job{})
	})
	if err := l.apply(l.flags, settings); err != nil {
		return err
	}
	o.workload = cmp.Or(o.workload, entries[0].Name)
	a.Printer().Notef("%s", render.Clean(l.formatNotice()))
	return nil
}

// request validates the flags and builds the request that they describe.
func (o *whyOptions) request() (*http1.Request, error) {
	if o.workload == "" {
		return nil, render.Usagef("--workload is required").WithHint("run 'trivet workload list' to see the available workloads")
	}
	if !strings.HasPrefix(o.path, "/") {
		return nil, render.Usagef("invalid --route %q: must start with /", o.path)
	}
	req := &http1.Request{Method: []byte(strings.ToUpper(o.method)), Target: []byte(o.path)}
	headers := o.headers
	if o.key != "" {
		headers = append(headers, "baggage="+httpfilter.KeyName+"="+url.PathEscape(o.key))
	}
	for _, text := range headers {
		name, value, err := splitHeader(text)
		if err != nil {
			return nil, err
		}
		req.Fields = append(req.Fields, http1.Field{Name: []byte(name), Value: []byte(value)})
	}
	return req, nil
}

func (o *whyOptions) run(a *cli.App, q cli.Request, req *http1.Request) error {
	c, err := a.Context()
	if err != nil {
		return err
	}
	list, err := q.API.ListIntercepts(q.Ctx, &operatorv1.ListInterceptsRequest{Namespace: cmp.Or(c.Namespace, "default"), Workload: o.workload})
	if err != nil {
		return err
	}
	view, err := o.explain(list, req)
	if err != nil {
		return err
	}
	return render.Object(a.Printer(), view, func(w io.Writer) error { return view.print(a, w) })
}

func (o *whyOptions) explain(list *operatorv1.ListInterceptsResponse, req *http1.Request) (whyView, error) {
	view, all := whyView{Ports: []routeView{}}, map[int32]bool{}
	groups := groupPods(list)
	for _, group := range groups {
		byPort := map[int32][]*operatorv1.Intercept{}
		for _, i := range group.intercepts {
			port := i.GetContainerPort()
			if !strings.EqualFold(i.GetProtocol(), "UDP") {
				byPort[port], all[port] = append(byPort[port], i), true
			}
		}
		before := len(view.Ports)
		for _, port := range slices.Sorted(maps.Keys(byPort)) {
			if slices.ContainsFunc(byPort[port], o.selectsPort) {
				route := explainRoute(port, byPort[port], req)
				if len(groups) > 1 {
					route.Pods = group.name
				}
				view.Ports = append(view.Ports, route)
			}
		}
		if len(view.Ports) == before && len(groups) > 1 {
			view.NotIntercepted = append(view.NotIntercepted, group.name)
		}
	}
	if len(view.Ports) == 0 && len(all) > 0 {
		// The user may have named a Service port that maps to one of these.
		return view, render.Usagef("--container-port %s is not among the intercepted container ports %v", o.port, slices.Sorted(maps.Keys(all))).
			WithHint("omit --container-port to see all of them")
	}
	return view, nil
}

// A podGroup is a set of pods to which the same intercepts apply.
type podGroup struct {
	name       string
	intercepts []*operatorv1.Intercept
}

// groupPods returns a group for each pod with intercepts of its own, and one for the remaining pods of each workload.
func groupPods(list *operatorv1.ListInterceptsResponse) (groups []podGroup) {
	for _, workload := range list.GetWorkloads() {
		listFor := func(pod string) []*operatorv1.Intercept {
			return slices.DeleteFunc(slices.Clone(list.GetIntercepts()), func(i *operatorv1.Intercept) bool {
				return i.GetWorkload() != workload || cmp.Or(i.GetOnlyPod(), pod) != pod
			})
		}
		pods, rest := map[string]bool{}, "workload "+workload
		for _, i := range list.GetIntercepts() {
			if i.GetWorkload() == workload && i.GetOnlyPod() != "" {
				pods[i.GetOnlyPod()], rest = true, "any other pod of "+workload
			}
		}
		for _, pod := range slices.Sorted(maps.Keys(pods)) {
			groups = append(groups, podGroup{"pod " + pod, listFor(pod)})
		}
		groups = append(groups, podGroup{rest, listFor("")})
	}
	return groups
}

func (o *whyOptions) selectsPort(i *operatorv1.Intercept) bool {
	return o.port == "" || o.port == i.GetServicePortName() || o.port == strconv.Itoa(int(i.GetContainerPort()))
}

// whyView is the output of "intercept why".
type whyView struct {
	Ports []routeView `json:"ports"`
	// NotIntercepted describes the pods that have none of the routes in Ports.
	NotIntercepted []string `json:"notIntercepted,omitempty"`
}

type routeView struct {
	// Pods describes the pods that have this route, unless that is all of them.
	Pods        string     `json:"pods,omitempty"`
	Port        int32      `json:"port"`
	Destination string     `json:"destination"`
	Rules       []ruleView `json:"rules"`
	// Bypassing describes the connections on which the request would miss the intercepts.
	Bypassing []string `json:"bypassing,omitempty"`
}

type ruleView struct {
	Intercept string `json:"intercept"`
	Client    string `json:"client"`
	Filter    string `json:"filter,omitempty"`
	// Receives is set if the intercept gets the request or a copy.
	Receives bool   `json:"receives"`
	Result   string `json:"result"`
}

func shapeOf(i *operatorv1.Intercept) httpfilter.Shape {
	return httpfilter.ShapeOf(i.GetHeaderFilters(), i.GetPathFilters())
}

// explainRoute tries the intercepts of one port, given in ID order, as a node would.
func explainRoute(port int32, intercepts []*operatorv1.Intercept, req *http1.Request) routeView {
	slices.SortStableFunc(intercepts, func(a, b *operatorv1.Intercept) int { return shapeOf(a).Compare(shapeOf(b)) })
	route, taken := routeView{Port: port, Destination: "the application"}, false
	for _, i := range intercepts {
		rule := ruleView{Intercept: i.GetName(), Client: i.GetClient(), Filter: describeTraffic(shapeOf(i).String(), i.GetWiretap(), i.GetCatch())}
		switch filter, err := httpfilter.Parse(i.GetHeaderFilters(), i.GetPathFilters()); {
		case err != nil:
			rule.Result = err.Error()
		case !filter.Match(req):
			rule.Result = filter.Explain(req)
		case effectiveDisposition(i) != "ACTIVE":
			rule.Result = "matches, but its state is " + effectiveDisposition(i)
		case i.GetCatch() != "":
			rule.Result = "gets a copy if the application answers it and the outcome matches"
		case i.GetWiretap():
			rule.Receives, rule.Result = true, "gets a copy"
		case taken:
			rule.Result = "matches, but an earlier intercept takes the request"
		default:
			rule.Receives, rule.Result, taken = true, "takes the request", true
			route.Destination = fmt.Sprintf("intercept %s of %s", i.GetName(), i.GetClient())
		}
		// The intercepts of a port report the same connections.
		if rule.Receives && route.Bypassing == nil {
			route.Bypassing = i.GetBypassing()
		}
		route.Rules = append(route.Rules, rule)
	}
	return route
}

var ruleColumns = []render.Column[ruleView]{
	{Name: "INTERCEPT", Value: func(r ruleView) string { return r.Intercept }},
	{Name: "CLIENT", Value: func(r ruleView) string { return r.Client }},
	{Name: "FILTER", Value: func(r ruleView) string { return r.Filter }},
	{Name: "RESULT", Value: func(r ruleView) string { return r.Result }},
}

func (v whyView) print(a *cli.App, w io.Writer) error {
	if len(v.Ports) == 0 {
		_, err := fmt.Fprintln(w, "the request goes to the application: no TCP port is intercepted")
		return err
	}
	for _, route := range v.Ports {
		where := fmt.Sprint("port ", route.Port)
		if route.Pods != "" {
			where += " of " + render.Clean(route.Pods)
		}
		if _, err := fmt.Fprintf(w, "%s: the request goes to %s\n", where, render.Clean(route.Destination)); err != nil {
			return err
		}
		for _, conns := range route.Bypassing {
			if _, err := fmt.Fprintf(w, "  still with the application: %s\n", render.Clean(conns)); err != nil {
				return err
			}
		}
		if err := render.List(a.Printer(), route.Rules, 0, "intercepts", ruleColumns); err != nil {
			return err
		}
	}
	for _, pods := range v.NotIntercepted {
		if _, err := fmt.Fprintf(w, "%s: the request goes to the application\n", render.Clean(pods)); err != nil {
			return err
		}
	}
	return nil
}
